"""Peers come and go, lose their records, and come back as the log has them."""

from collections.abc import Iterable
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import AdmissionSpec
from decentra.config.resolve import resolve
from decentra.errors import HostBusy, Refused, Revoked
from decentra.ids import FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.effects import Effect
from decentra.protocol.coordination.membership import MAX_ABSENT
from decentra.protocol.messages import Goodbye
from decentra.protocol.timing import EXPIRY_S, RECONNECT_S
from tests.support.coordinating import (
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
    started,
)

NUM_EXPERTS = 4
EXPERTS = tuple(FragmentId(f"expert.{number}/0") for number in range(NUM_EXPERTS))
INVITED = log.Rights("invite")
RULES = manifest((DENSE, *EXPERTS), NUM_EXPERTS, max_peers=4096, lease_s=1e6)


def visitors(count: int) -> list[PeerId]:
    return [PeerId(f"peer-{number}") for number in range(count)]


def come_and_go(coordinator: Coordinator, peers: Iterable[PeerId], now: float) -> list[Effect]:
    effects: list[Effect] = []
    for peer in peers:
        effects += greet(coordinator, peer, now)
        effects += coordinator.handle(peer, Goodbye("done"), now)
    return effects + coordinator.tick(now)


def trained_experts(coordinator: Coordinator) -> set[int]:
    return set().union(*(record.experts for record in coordinator.membership.present()))


# ---------------------------------------------------------------- presence


def test_a_peer_whose_stream_ends_has_only_a_moment_to_come_back() -> None:
    coordinator, _ = started(RULES, ANNA, BEN)
    coordinator.detach(ANNA, "p", 10.0)
    coordinator.tick(10.0 + RECONNECT_S - 1)
    assert coordinator.peers[ANNA].is_live

    coordinator.tick(10.0 + RECONNECT_S)
    assert [record.peer for record in coordinator.membership.present_trainers()] == [BEN]


def test_peers_that_do_not_come_back_after_a_restart_keep_no_place() -> None:
    rules = manifest(max_peers=2)
    disk = Disk()
    _, effects = started(rules, ANNA, BEN)
    disk.store(effects)

    coordinator = disk.restart(rules, 5.0)
    assert coordinator.membership.has_quota(BEN, 5.0)
    greet(coordinator, ANNA, 6.0)
    greet(coordinator, CLEO, 7.0)
    with pytest.raises(Refused, match="full"):
        greet(coordinator, DORA, 8.0)
    with pytest.raises(HostBusy, match="full"):
        greet(coordinator, BEN, 9.0)
    coordinator.handle(CLEO, Goodbye("done"), 10.0)
    greet(coordinator, BEN, 11.0)


def test_a_crowd_keeps_its_places_between_joining_and_connecting() -> None:
    crowd = visitors(2 * MAX_ABSENT)
    coordinator, _ = started(manifest(max_peers=len(crowd)))
    for peer in crowd:
        admit(coordinator, peer)
    coordinator.tick(1.0)
    with pytest.raises(Refused, match="full"):
        greet(coordinator, ANNA, 1.0)
    assert all(coordinator.membership.has_quota(peer, 1.0) for peer in crowd)
    assert not any(coordinator.membership.has_quota(peer, EXPIRY_S) for peer in crowd)


@given(st.lists(st.tuples(st.sampled_from(["join", "greet", "leave", "wait"]), st.integers(0, 4))))
def test_no_history_connects_more_than_max_peers(events: list[tuple[str, int]]) -> None:
    peers = visitors(5)
    coordinator, _ = started(manifest(max_peers=2, lease_s=1e6))
    membership = coordinator.membership
    now = 0.0
    for event, number in events:
        peer = peers[number]
        was_connected = membership.has_stream(peer)
        try:
            if event == "join":
                admit(coordinator, peer, now)
            elif event == "greet":
                greet(coordinator, peer, now)
            elif event == "leave" and coordinator.membership.has_stream(peer):
                coordinator.handle(peer, Goodbye("done"), now)
            elif event == "wait":
                now += EXPIRY_S / 2
        except Refused, HostBusy:
            assert not was_connected
            assert len(membership.slot_holders(now, with_expected=True) - {peer}) >= 2
        assert sum(map(membership.has_stream, peers)) <= 2
        assert sum(membership.has_quota(each, now) for each in peers) <= 4


# ---------------------------------------------------------------- eviction


@pytest.mark.parametrize("restarts", [False, True])
def test_an_evicted_peer_comes_back_as_it_was(restarts: bool) -> None:
    coordinator, effects = started(RULES, BEN)
    effects += admit(coordinator, ANNA, rights=INVITED)
    effects += greet(coordinator, ANNA, experts=(2, 3))
    effects += coordinator.commit(0.0)
    effects += merge(coordinator, 7, ANNA)
    effects += coordinator.handle(ANNA, Goodbye("done"), 0.0)
    effects += come_and_go(coordinator, visitors(MAX_ABSENT), 1.0)
    change = coordinator.views.pop_change()
    assert ANNA not in coordinator.peers
    assert change is not None
    assert ANNA in change.gone

    if restarts:
        disk = Disk()
        disk.store(effects)
        coordinator = disk.restart(RULES, 0.0)
        greet(coordinator, BEN, 2.0)

    greet(coordinator, ANNA, 2.0)
    coordinator.commit(2.0)
    member = coordinator.state.members[ANNA]
    assert (member.rights, member.contributed) == (INVITED, 1)
    assert coordinator.peers[ANNA].experts == (2, 3)
    assert coordinator.state.invite_uses[INVITED.invite] == 1
    assert not merge(coordinator, 7, ANNA, now=2.0), "it was merged before"
    assert merge(coordinator, 8, ANNA, now=2.0)


def test_an_evicted_peer_is_revoked_with_its_invite() -> None:
    coordinator, _ = started(RULES)
    admit(coordinator, ANNA, rights=INVITED)
    come_and_go(coordinator, [ANNA, *visitors(MAX_ABSENT)], 1.0)
    assert ANNA not in coordinator.peers

    invited_only = RULES.model_copy(update={"admission": AdmissionSpec(mode="invited")})
    coordinator.state.rules = resolve(invited_only)
    admit(coordinator, ANNA, 2.0)  # it needs no invite any more
    coordinator.command(log.Revocation(INVITED.invite, "the organiser revoked it"), 2.0)
    with pytest.raises(Revoked):
        admit(coordinator, ANNA, 2.0)


# ---------------------------------------------------------------- experts


def test_orphaned_experts_are_adopted_and_given_back() -> None:
    now = RULES.placement.adoption_timeout_s
    coordinator, _ = started(RULES, ANNA)
    coordinator.tick(now - 1)
    assert len(coordinator.peers[ANNA].experts) == 1
    coordinator.tick(now)
    assert len(coordinator.peers[ANNA].experts) == NUM_EXPERTS

    for newcomer, num_left in ((BEN, 3), (CLEO, 2), (DORA, 1)):
        greet(coordinator, newcomer, now)
        assert len(coordinator.peers[ANNA].experts) == num_left
    assert len(trained_experts(coordinator)) == NUM_EXPERTS

    coordinator.handle(DORA, Goodbye("done"), now)
    assert len(trained_experts(coordinator)) == NUM_EXPERTS, "after a goodbye they do not wait"


@pytest.mark.parametrize("limits", list(product([1, 2, 3, None], repeat=2)))
def test_peers_adopt_as_much_as_they_can_hold_and_the_other_experts_rest(
    limits: tuple[int | None, ...],
) -> None:
    coordinator, _ = started(RULES)
    by_peer = dict(zip((ANNA, BEN), limits, strict=True))
    for now in (0.0, RULES.placement.adoption_timeout_s):
        for peer, limit in by_peer.items():
            greet(coordinator, peer, now, max_held_experts=limit)
    rooms = {peer: limit or NUM_EXPERTS for peer, limit in by_peer.items()}
    assert all(len(coordinator.peers[peer].experts) <= room for peer, room in rooms.items())
    assert len(trained_experts(coordinator)) == min(NUM_EXPERTS, sum(rooms.values()))


def test_a_peer_that_comes_back_with_less_memory_drops_adopted_experts() -> None:
    now = RULES.placement.adoption_timeout_s
    coordinator, _ = started(RULES, ANNA)
    coordinator.tick(now)
    assert len(coordinator.peers[ANNA].experts) == NUM_EXPERTS
    greet(coordinator, ANNA, now, process="again", max_held_experts=2)
    assert len(coordinator.peers[ANNA].experts) <= 2


def test_the_experts_of_a_crashed_peer_wait_for_its_restart() -> None:
    coordinator, _ = started(RULES, ANNA, BEN)
    bens_experts = set(coordinator.peers[BEN].experts)

    coordinator.handle(BEN, Goodbye("killed", is_crash=True), 0.0)
    assert bens_experts.isdisjoint(coordinator.peers[ANNA].experts)

    greet(coordinator, ANNA, RULES.placement.adoption_timeout_s)
    assert bens_experts <= set(coordinator.peers[ANNA].experts)
