"""What an invite allows: one person or many, until it is closed, revoked or replaced."""

from dataclasses import replace

import pytest

from decentra.config import StopSpec
from decentra.errors import Refused, Revoked
from decentra.host.expected_peers import count_expected, expect_uses
from decentra.ids import FragmentId, PeerId
from decentra.protocol import log, names
from decentra.protocol.auth.credentials import Token
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.messages import Role, Share
from decentra.runs.run_dir import RunDir
from tests.support.coordinating import (
    ANNA,
    BEN,
    CLEO,
    HOST,
    admit,
    greet,
    manifest,
    merge,
    started,
    with_shares,
)

PERSONAL = Token(uses=1, expires_at_s=0, name="anna")
FOR_MANY = Token(uses=3, expires_at_s=0)
REPLACING = Token(uses=1, expires_at_s=0, name="anna", is_replacement=True)


def join(coordinator: Coordinator, peer: PeerId, token: Token) -> None:
    applicant = Applicant(
        peer,
        Role.TRAINER,
        process="p",
        name=token.name or peer,
        rights=token.rights,
        max_uses=token.uses,
        is_replacement=token.is_replacement,
        is_named=bool(token.name),
    )
    coordinator.admit(applicant, 0.0)
    greet(coordinator, peer)


def test_a_personal_invite_admits_one_peer_again_and_again() -> None:
    coordinator, _ = started(manifest())
    join(coordinator, ANNA, PERSONAL)
    join(coordinator, ANNA, PERSONAL)
    with pytest.raises(Refused, match="used up"):
        join(coordinator, BEN, PERSONAL)


def test_closed_admission_admits_a_peer_whose_admission_the_log_has_lost() -> None:
    coordinator, _ = started(manifest())
    coordinator.command(log.AdmissionChanged(is_closed=True), 0.0)
    stranger = Applicant(ANNA, Role.TRAINER, "p", "anna")
    with pytest.raises(Refused, match="closed"):
        coordinator.admit(stranger, 0.0)
    coordinator.admit(replace(stranger, was_admitted=True), 0.0)
    assert ANNA in coordinator.state.members


def test_a_closed_invite_admits_nobody_and_expels_nobody() -> None:
    coordinator, _ = started(manifest())
    join(coordinator, ANNA, FOR_MANY)
    coordinator.command(log.InviteClosed(FOR_MANY.id), 0.0)
    with pytest.raises(Refused, match="closed"):
        join(coordinator, BEN, FOR_MANY)
    join(coordinator, ANNA, FOR_MANY)
    assert merge(coordinator, 1, ANNA)


def test_a_revoked_peer_takes_only_a_personal_invite_with_it() -> None:
    coordinator, _ = started(manifest())
    join(coordinator, ANNA, PERSONAL)
    join(coordinator, BEN, FOR_MANY)
    for peer in (ANNA, BEN):
        coordinator.command(log.Revocation(peer, "out"), 0.0)
    assert coordinator.state.revoked == {ANNA, PERSONAL.id, BEN}
    join(coordinator, CLEO, FOR_MANY)


def test_a_replacement_gets_the_name_the_share_and_the_place_of_a_revoked_key() -> None:
    coordinator, _ = started(with_shares(2, 2, max_peers=3), BEN)
    join(coordinator, ANNA, PERSONAL)
    join(coordinator, CLEO, REPLACING)

    assert coordinator.state.shares() == [Share(BEN, "ben", (0,)), Share(CLEO, "anna", (1,))]
    assert merge(coordinator, 1, CLEO, fragment=FragmentId("expert.1/0"))
    for token in (PERSONAL, REPLACING):
        with pytest.raises(Revoked):
            join(coordinator, ANNA, token)
    with pytest.raises(Refused, match="used up"):
        join(coordinator, PeerId("thief"), REPLACING)


def test_nobody_replaces_the_host() -> None:
    coordinator, _ = started(manifest())
    join(coordinator, ANNA, replace(REPLACING, name=names.HOST_NAME))
    assert coordinator.state.is_trusted(HOST)
    assert coordinator.state.members[ANNA].name != names.HOST_NAME


@pytest.mark.parametrize("revoked", ["peer", "first", "second"])
@pytest.mark.parametrize("name", ["anna", ""])
def test_a_members_second_invite_counts_and_is_revoked_with_it(name: str, revoked: str) -> None:
    second = Token(1, 0, name=name, max_experts=16, is_replacement=bool(name))
    coordinator, _ = started(manifest())
    for token in (PERSONAL, second, PERSONAL):
        join(coordinator, ANNA, token)
    assert coordinator.state.members[ANNA].rights.max_experts == 16
    with pytest.raises(Refused, match="used up"):
        join(coordinator, BEN, second)

    subjects = {"peer": ANNA, "first": PERSONAL.id, "second": second.id}
    coordinator.command(log.Revocation(subjects[revoked], "out"), 0.0)
    assert coordinator.state.revoked == set(subjects.values())


def test_a_member_cannot_use_up_the_invite_of_another_name() -> None:
    bens = Token(uses=1, expires_at_s=0, name="ben")
    coordinator, _ = started(manifest())
    join(coordinator, ANNA, PERSONAL)
    with pytest.raises(Refused, match="for ben, but this state directory belongs to anna"):
        join(coordinator, ANNA, bens)
    join(coordinator, BEN, bens)


def test_no_refusal_suggests_to_invite_a_revoked_peer_again() -> None:
    coordinator, _ = started(manifest())
    join(coordinator, ANNA, PERSONAL)
    second = Token(uses=1, expires_at_s=0, name="anna", max_experts=16)
    with pytest.raises(Refused, match="--replace anna"):
        join(coordinator, BEN, second)

    coordinator.command(log.Revocation(ANNA, "out"), 0.0)
    with pytest.raises(Refused, match="already has a peer named anna") as refusal:
        join(coordinator, BEN, second)
    assert "--replace" not in str(refusal.value)


def test_round_1_waits_only_for_trainers_that_a_multi_use_invite_can_still_bring(tmp_path) -> None:
    rules = manifest().model_copy(update={"mode": "sync", "stop": StopSpec(epochs=1, rounds=3)})
    coordinator, _ = started(rules)
    run = RunDir(tmp_path)
    token = Token(uses=4, expires_at_s=0)
    expect_uses(run, token)
    join(coordinator, ANNA, token)
    join(coordinator, BEN, token)
    assert count_expected(run, coordinator.state, 0.0) == 4

    admit(coordinator, CLEO, role=Role.STORAGE, rights=token.rights)
    coordinator.command(log.Revocation(BEN, "out"), 0.0)
    assert count_expected(run, coordinator.state, 0.0) == 2

    join(coordinator, PeerId("dora"), Token(uses=1, expires_at_s=0))
    coordinator.command(log.Participant("dora"), 0.0)
    assert count_expected(run, coordinator.state, 0.0) == 3
