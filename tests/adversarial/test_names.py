"""A name belongs to one peer for good, and no name changes what an order means."""

from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from decentra.averaging.client import RunStatus
from decentra.config import Manifest, PeerConfig
from decentra.config.resolve import resolve
from decentra.errors import Refused, Revoked
from decentra.ids import short
from decentra.monitoring.status import build_status
from decentra.protocol.auth.credentials import get_token
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.messages import Diagnostics, Hello, PeerView, Role, SwarmView
from decentra.protocol.modes import new_run_state
from decentra.protocol.names import Subject, SubjectKind, candidates, skeleton
from tests.support.hosting import hosted, new_run, run_scenario

PEER = Keypair.from_seed(bytes(32)).peer_id


@pytest.mark.parametrize(
    "name",
    ["Alice", "aIice", "a1ice", "\u0430lice", "alic\u00e9", "\uff41lice", "ali\u3164ce", "alice."],
)
def test_look_alikes_count_as_the_same_name(name: str) -> None:
    assert skeleton(name) == skeleton("alice")


def test_different_names_stay_different() -> None:
    latin = ["anna", "hanna", "anna-2", "gpu1-11", "gpu11-1"]
    names = [*latin, "\u674e", "\u738b", "\u0410\u043d\u044f"]
    assert len(set(map(skeleton, names))) == len(names)


@given(st.text(max_size=64))
@example(PEER)
@example("0123456789abcdef")
@example("invite:0123456789abcdef")
@example("../x")
@example("\U0001f40d" * 64)
def test_every_name_that_is_given_is_a_file_name_and_never_an_id(wanted: str) -> None:
    names = list(candidates(wanted, PEER))
    assert names
    for name in names:
        assert Subject.parse(name).kind is SubjectKind.NAME
        PeerConfig(name=name)  # raises for a name that is no valid file name


def test_a_name_is_given_once_also_after_a_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        run = new_run(tmp_path)
        async with hosted(run) as host:
            invite = host.invite(20)
            first = await host.admit(invite, "anna")
            second = await host.admit(invite, "anna")
            await host.greet(second, Hello(second.key.peer_id, "p", Role.TRAINER, "anna"))
            assert [host.name_of(first), host.name_of(second)] == ["anna", "anna-2"]
            assert host.name_of(await host.admit(invite, "H0st")) == "H0st-2"
        async with hosted(run) as host:
            assert host.name_of(await host.admit(invite, "\u0410nna")) == "\u0410nna-3"
            assert host.name_of(await host.admit(invite, "ben", key=first.key)) == "anna"
            assert second.key.peer_id in await host.order("revoke", "anna-2")
            assert host.name_of(await host.admit(invite, "anna-2")) == "anna-2-2"

    run_scenario(scenario())


def test_no_name_shields_an_invite_or_a_peer_from_an_order(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path)) as host:
            invite = host.invite()
            token = get_token(invite).id
            guest = await host.admit(invite, "target")
            target = guest.key.peer_id
            for name in (token, f"invite:{token}", target, short(target), f"id:{short(target)}"):
                await host.admit(host.invite(), name)

            assert f"invite:{token}" in await host.order("revoke", f"id:{short(target)}")
            await host.order("revoke", target)
            assert host.state.revoked == {target}
            await host.order("revoke", token)
            assert host.state.revoked == {target, token}
            with pytest.raises(Revoked):
                await host.admit(invite, "later")
            for subject in ("name:nobody", f"name:{token}", "id:nobody", "invite:target", ""):
                with pytest.raises(Refused):
                    await host.order("revoke", subject)

    run_scenario(scenario())


def test_names_that_contain_the_ids_of_others_are_not_expanded_in_the_status() -> None:
    peers = [Keypair.from_seed(bytes([number]) * 32).peer_id for number in range(5)]
    views = []
    for peer, next_peer in pairwise([*peers, PEER]):
        name = " ".join([short(next_peer)] * 7)
        views.append(PeerView(peer, name, Role.TRAINER, is_live=True))
    diagnostics = Diagnostics(reason=f"waits for {short(peers[0])}")
    run = Manifest(name="run")
    state = new_run_state(resolve(run))
    status = build_status(RunStatus(run, state, SwarmView(tuple(views)), diagnostics))
    assert status["waits_for"] == f"waits for {views[0].name}"
