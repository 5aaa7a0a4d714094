"""Peers come and go, are evicted from memory, and come back from their rows."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from decentra.config import AdmissionSpec
from decentra.errors import Refused, Revoked
from decentra.ids import FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.effects import Effect
from decentra.protocol.membership import RECONNECT_S
from decentra.protocol.messages import Goodbye, Hello, Role
from decentra.protocol.roster import MAX_ABSENT
from decentra.protocol.run_state import ENTRIES_PER_CHECKPOINT
from decentra.protocol.views import merge_views
from tests.unit.protocol.coordinating import (
    ANNA,
    BEN,
    CLEO,
    DENSE,
    DORA,
    Disk,
    admit,
    greet,
    manifest,
    merge,
    rejection_in,
    report,
    started,
    task_of,
)

NUM_EXPERTS = 4
EXPERTS = tuple(FragmentId(f"expert.{number}/0") for number in range(NUM_EXPERTS))
RULES = manifest((DENSE, *EXPERTS), NUM_EXPERTS, max_peers=4096, lease_s=1e6)


def visitors(count: int) -> list[PeerId]:
    return [PeerId(f"peer-{number}") for number in range(count)]


def come_and_go(coordinator: Coordinator, peers: Iterable[PeerId], now: float) -> list[Effect]:
    effects: list[Effect] = []
    for peer in peers:
        effects += greet(coordinator, peer, now)
        effects += coordinator.handle(peer, Goodbye("done"), now)
    return effects + coordinator.tick(0.0, now)


def trained_experts(coordinator: Coordinator) -> set[int]:
    return set().union(*(record.experts for record in coordinator.membership.present()))


# ---------------------------------------------------------------- presence


def test_a_peer_whose_stream_ends_has_only_a_moment_to_come_back() -> None:
    coordinator, _ = started(RULES, ANNA, BEN)
    coordinator.detach(ANNA, "p", 10.0)
    coordinator.tick(0.0, 10.0 + RECONNECT_S - 1)
    assert coordinator.peers[ANNA].is_live

    coordinator.tick(0.0, 10.0 + RECONNECT_S)
    assert [record.peer for record in coordinator.membership.present()] == [BEN]


def test_peers_that_do_not_come_back_after_a_restart_keep_no_place() -> None:
    rules = manifest(max_peers=2)
    disk = Disk()
    _, effects = started(rules, ANNA, BEN)
    disk.store(effects)

    coordinator = disk.restart(rules, 5.0)
    greet(coordinator, ANNA, 6.0)
    greet(coordinator, CLEO, 7.0)
    with pytest.raises(Refused, match="full"):
        greet(coordinator, DORA, 8.0)
    greet(coordinator, BEN, 9.0)


def test_a_change_names_the_revoked_only_when_there_are_new_ones() -> None:
    coordinator, _ = started(RULES, ANNA)
    coordinator.command(log.Revocation(ANNA, "the organiser revoked it"), 0.0)
    first = coordinator.views.take_change()
    greet(coordinator, BEN)
    second = coordinator.views.take_change()

    assert first is not None
    assert second is not None
    assert first.revoked == (ANNA,)
    assert second.revoked == ()
    assert coordinator.swarm_view().revoked == (ANNA,)
    assert merge_views([first, second]).revoked == (ANNA,)


# ---------------------------------------------------------------- eviction


@pytest.mark.parametrize("checkpoint", ["none", "is being written", "was read at a restart"])
def test_an_evicted_peer_comes_back_as_it_was(checkpoint: str) -> None:
    disk = Disk()
    coordinator, effects = started(RULES, BEN, load_row=disk.rows.get)
    effects += admit(coordinator, ANNA, token="token")
    effects += greet(coordinator, ANNA, experts=(2, 3))
    effects += coordinator.commit(0.0)
    effects += merge(coordinator, 7, ANNA)
    effects += coordinator.handle(ANNA, Goodbye("done"), 0.0)
    effects += come_and_go(coordinator, visitors(MAX_ABSENT), 1.0)
    change = coordinator.views.take_change()
    assert ANNA not in coordinator.peers
    assert change is not None
    assert ANNA in change.gone

    if checkpoint != "none":
        for number in range(ENTRIES_PER_CHECKPOINT):
            effects += coordinator.command(log.Revocation(f"{number:016x}", "used up"), 1.0)
    if checkpoint == "was read at a restart":
        disk.store(effects)
        coordinator = disk.restart(RULES, 0.0)
        assert not coordinator.peers
        greet(coordinator, BEN, 2.0)

    greet(coordinator, ANNA, 2.0)
    coordinator.commit(2.0)
    record = coordinator.peers[ANNA]
    assert (record.experts, record.token, record.contributed) == ((2, 3), "token", 1)
    assert coordinator.state.invite_uses["token"] == 1
    merged_before = report(coordinator, 7, ANNA)
    assert rejection_in(coordinator.handle(task_of(coordinator).reducer, merged_before, 2.0))


def test_an_evicted_peer_is_revoked_with_its_invite() -> None:
    coordinator, _ = started(RULES)
    admit(coordinator, ANNA, token="token")
    come_and_go(coordinator, [ANNA, *visitors(MAX_ABSENT)], 1.0)
    assert ANNA not in coordinator.peers

    invited_only = RULES.model_copy(update={"admission": AdmissionSpec(mode="invited")})
    coordinator.state.manifest = invited_only
    admit(coordinator, ANNA, 2.0)  # it needs no invite any more
    coordinator.command(log.Revocation("token", "the organiser revoked it"), 2.0)
    with pytest.raises(Revoked):
        admit(coordinator, ANNA, 2.0)


def test_many_peers_can_come_back_at_once() -> None:
    """The service checks all hellos, and a tick evicts their peers before they are handled."""
    disk = Disk()
    peers = visitors(2 * MAX_ABSENT)
    coordinator, effects = started(RULES, load_row=disk.rows.get)
    disk.store(effects + come_and_go(coordinator, peers, 0.0))

    hellos = [Hello(peer, "q", Role.TRAINER, peer, position=1, has_weights=True) for peer in peers]
    for hello in hellos:
        coordinator.check_hello(hello, 1.0)
    coordinator.tick(0.0, 1.0)
    for hello in hellos:
        coordinator.handle(hello.peer, hello, 1.0)
    assert {record.peer for record in coordinator.membership.present()} == set(peers)


# ---------------------------------------------------------------- experts


def test_orphaned_experts_are_adopted_and_given_back() -> None:
    now = RULES.placement.adoption_timeout_s
    coordinator, _ = started(RULES, ANNA)
    coordinator.tick(0.0, now - 1)
    assert len(coordinator.peers[ANNA].experts) == 1
    coordinator.tick(0.0, now)
    assert len(coordinator.peers[ANNA].experts) == NUM_EXPERTS

    for newcomer, num_left in ((BEN, 3), (CLEO, 2), (DORA, 1)):
        greet(coordinator, newcomer, now)
        assert len(coordinator.peers[ANNA].experts) == num_left
    assert len(trained_experts(coordinator)) == NUM_EXPERTS

    coordinator.handle(DORA, Goodbye("done"), now)
    assert len(trained_experts(coordinator)) == NUM_EXPERTS, "after a goodbye they do not wait"


def test_the_experts_of_a_crashed_peer_wait_for_its_restart() -> None:
    coordinator, _ = started(RULES, ANNA, BEN)
    bens_experts = set(coordinator.peers[BEN].experts)

    coordinator.handle(BEN, Goodbye("killed", is_crash=True), 0.0)
    assert bens_experts.isdisjoint(coordinator.peers[ANNA].experts)

    greet(coordinator, ANNA, RULES.placement.adoption_timeout_s)
    assert bens_experts <= set(coordinator.peers[ANNA].experts)
