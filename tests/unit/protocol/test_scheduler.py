"""When reducers and witnesses are replaced, and how many trainers take turns."""

from __future__ import annotations

import pytest

from decentra.ids import PeerId
from decentra.protocol.messages import Counters, Goodbye, Heartbeat, ReducerComplaint
from decentra.protocol.reputation import COMPLAINT_S, DOUBT_S, NUM_DELAYS, SLOW_S
from decentra.protocol.turns import MIN_TURN_SIZE, Turns
from tests.unit.protocol.coordinating import (
    ANNA,
    BEN,
    CLEO,
    DORA,
    check_of,
    manifest,
    merge,
    report,
    started,
    submit,
    task_of,
)


@pytest.mark.parametrize(("later_s", "is_eligible"), [(DOUBT_S - 1, False), (DOUBT_S, True)])
def test_a_reducer_that_most_trainers_cannot_reach_is_replaced_for_a_while(
    later_s: float, is_eligible: bool
) -> None:
    coordinator, _ = started(manifest(lease_s=10_000), ANNA, BEN, CLEO, DORA)
    unreachable = task_of(coordinator).reducer
    complaint = ReducerComplaint(unreachable, "no connection")
    first, second, third = sorted(coordinator.peers.keys() - {unreachable})

    coordinator.handle(first, complaint, 0.0)
    now = COMPLAINT_S  # the first complaint has expired
    for peer in (second, second, unreachable):
        coordinator.handle(peer, complaint, now)
    coordinator.commit(now)
    assert task_of(coordinator).reducer == unreachable, "one of three trainers has complained"

    coordinator.handle(third, complaint, now)
    coordinator.commit(now)
    replacement = task_of(coordinator)
    assert unreachable not in (replacement.reducer, replacement.witness)

    now += later_s
    coordinator.tick(0.0, now)
    coordinator.handle(replacement.reducer, Goodbye("done"), now)
    coordinator.commit(now)
    assert (task_of(coordinator).reducer == unreachable) == is_eligible


def test_complaints_about_unknown_peers_take_no_memory() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    for number in range(100):
        coordinator.handle(ANNA, ReducerComplaint(PeerId(f"nobody-{number}"), "not there"), 0.0)
    assert not coordinator.scheduler.complaints.by_reducer


def test_a_witness_that_does_not_check_is_replaced() -> None:
    coordinator, _ = started(manifest(witness_timeout_s=10, lease_s=100), ANNA, BEN, CLEO)
    before = task_of(coordinator)
    update = report(coordinator, 1, ANNA)
    coordinator.handle(before.reducer, update, 0.0)

    for now, is_replaced in ((9.0, False), (10.0, True)):
        coordinator.tick(0.0, now)
        assert coordinator.commit(now) == []
        assert (task_of(coordinator).witness != before.witness) == is_replaced
    assert task_of(coordinator).reducer == before.reducer

    coordinator.handle(task_of(coordinator).witness, check_of(update), 10.0)
    assert coordinator.commit(10.0), "the new witness confirms the same update"


def test_a_witness_is_replaced_even_if_all_others_have_failed_before() -> None:
    coordinator, _ = started(manifest(witness_timeout_s=10, lease_s=1000), ANNA, BEN, CLEO)
    for serial, now in enumerate((10.0, 20.0, 30.0, 40.0), 1):
        before = task_of(coordinator)
        coordinator.handle(before.reducer, report(coordinator, serial, ANNA), now - 10)
        coordinator.tick(0.0, now)
        coordinator.commit(now)
        assert task_of(coordinator).witness != before.witness
        assert merge(coordinator, serial, ANNA, now=now)


def test_a_reducer_that_reports_a_failure_is_replaced() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    reducer = task_of(coordinator).reducer
    coordinator.handle(reducer, report(coordinator, 1, error="no space left"), 0.0)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != reducer


def test_a_reducer_that_is_slow_several_times_in_a_row_is_replaced() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN, CLEO)
    slow = task_of(coordinator).reducer
    for serial in range(1, NUM_DELAYS + 1):
        assert task_of(coordinator).reducer == slow
        submit(coordinator, report(coordinator, serial, ANNA, BEN, took_s=2 * SLOW_S))
        coordinator.commit(0.0)
    assert task_of(coordinator).reducer != slow


def test_a_peer_on_a_busy_machine_reduces_again_once_it_has_time() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN, CLEO)
    busy = task_of(coordinator).reducer
    coordinator.handle(busy, Heartbeat(1, Counters(), is_slow=True), 0.0)
    coordinator.commit(0.0)
    replacement = task_of(coordinator)
    assert busy not in (replacement.reducer, replacement.witness)

    coordinator.handle(busy, Heartbeat(1, Counters()), 0.0)
    coordinator.handle(replacement.reducer, Goodbye("done"), 0.0)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer == busy


def test_each_of_many_trainers_gets_its_turn() -> None:
    """At least half of each turn goes to the trainers that have waited longest."""
    trainers = [PeerId(f"peer-{number}") for number in range(4 * MIN_TURN_SIZE)]
    coordinator, _ = started(manifest(), *trainers)
    had_turn: set[PeerId] = set()
    for serial in range(1, 9):
        turn = coordinator.plan.current_trainers
        assert len(turn) == MIN_TURN_SIZE
        had_turn.update(turn)
        merge(coordinator, serial, *turn)
    assert had_turn == set(trainers)


def test_trainers_rest_after_their_turn() -> None:
    trainers = [PeerId(f"peer-{number}") for number in range(12)]
    turns = Turns()
    previous = turns.draw(trainers, size=4)
    for _ in range(20):
        current = turns.draw(trainers, size=4)
        assert set(current).isdisjoint(previous)
        previous = current
