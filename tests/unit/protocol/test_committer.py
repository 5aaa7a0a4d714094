"""Which updates count."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.effects import Send, Write
from decentra.protocol.limits import first_limit
from decentra.protocol.messages import (
    Goodbye,
    IncludedDelta,
    Role,
    Stamp,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)
from tests.digests import fake_digest
from tests.unit.protocol.coordinating import (
    ANNA,
    BEN,
    CLEO,
    DENSE,
    DORA,
    HOST,
    INITIAL_WEIGHTS,
    check_of,
    greet,
    manifest,
    merge,
    rejection_in,
    report,
    started,
    task_of,
)

ANNAS_DELTA = IncludedDelta(ANNA, Stamp("p", 1), num_tokens=5)


def disagreeing_check(update: UpdateReport) -> WitnessReport:
    return WitnessReport(DENSE, update.start, update.update, weights=fake_digest("other"))


def bystanders(coordinator: Coordinator) -> list[PeerId]:
    """Returns the peers that are neither the reducer nor the witness."""
    assignment = task_of(coordinator)
    return sorted(coordinator.peers.keys() - {assignment.reducer, assignment.witness})


@pytest.mark.parametrize("is_witness_first", [False, True])
def test_an_update_is_committed_once_its_witness_agrees(is_witness_first: bool) -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    assignment = task_of(coordinator)
    update = report(coordinator, 1, ANNA, BEN)
    messages = [(assignment.reducer, update), (assignment.witness, check_of(update))]
    if is_witness_first:
        messages.reverse()
    for peer, message in messages:
        assert not coordinator.commit(0.0)
        assert not coordinator.handle(peer, message, 0.0)

    senders = (log.CommittedDelta(ANNA, "p", 1, 5), log.CommittedDelta(BEN, "p", 1, 5))
    logged = log.Update(
        DENSE,
        update=update.update,
        num_bytes=9,
        weights=update.weights,
        senders=(0, 1),
        tokens=(5,),
        reducer=assignment.reducer,
        limit=first_limit(coordinator.manifest),
    )
    assert coordinator.commit(0.0) == [Write(log.Commit(senders, (logged,)))]
    assert not coordinator.commit(0.0), "it is committed only once"


def test_an_update_of_older_weights_changes_nothing() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    late = report(coordinator, 2, ANNA)
    merge(coordinator, 1, BEN)
    before = dict(coordinator.fragment_states)

    assert coordinator.handle(task_of(coordinator).reducer, late, 0.0) == []
    coordinator.handle(task_of(coordinator).witness, check_of(late), 0.0)
    assert coordinator.commit(0.0) == []
    assert coordinator.fragment_states == before


def test_a_pending_update_is_dropped_when_peers_restore_a_later_checkpoint() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    assignment = task_of(coordinator)
    update = report(coordinator, 1, ANNA)
    coordinator.handle(assignment.reducer, update, 0.0)

    later = replace(coordinator.fragment_states[DENSE], weights=fake_digest("later"), entry=900)
    coordinator.replay(1000, replace(coordinator.state.checkpoint(), fragment_states=(later,)))
    coordinator.handle(assignment.witness, check_of(update), 0.0)
    assert coordinator.commit(0.0) == []


def test_a_pending_update_is_dropped_when_its_reducer_leaves() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    reducer = task_of(coordinator).reducer
    coordinator.handle(reducer, report(coordinator, 1, ANNA, BEN), 0.0)
    coordinator.handle(reducer, Goodbye("done"), 0.0)
    assert not coordinator.commit(0.0)


def test_a_rejection_names_the_deltas_that_do_not_count() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN, CLEO, DORA)
    greet(coordinator, HOST, role=Role.STORAGE)
    coordinator.command(log.Revocation(DORA, "the organiser revoked it"), 0.0)
    coordinator.commit(0.0)
    merge(coordinator, 3, ANNA)
    coordinator.command(log.Rollback(((DENSE, INITIAL_WEIGHTS),), "back"), 0.0)

    current = Stamp("p", serial=3, num_rollbacks=1)
    stamps = {
        ANNA: current,  # was merged already
        BEN: replace(current, num_rollbacks=0),  # was encoded before the rollback
        CLEO: current,
        DORA: current,  # is revoked
        HOST: current,  # does not train
        PeerId("stranger"): current,
    }
    included = tuple(IncludedDelta(peer, stamp, 5) for peer, stamp in stamps.items())
    reducer = task_of(coordinator).reducer
    effects = coordinator.handle(reducer, report(coordinator, 3, included=included), 0.0)

    stale = tuple(delta for delta in included if delta.peer != CLEO)
    rejection = UpdateRejected(DENSE, "some of its deltas do not count any more", stale)
    assert effects == [Send(reducer, rejection)]
    assert merge(coordinator, 3, CLEO), "without them the update counts"


@pytest.mark.parametrize(
    ("process", "service", "counts"),
    [("new", "now", True), ("p", "now", False), ("new", "earlier", False)],
)
def test_a_delta_counts_only_between_the_newest_processes_of_its_trainer_and_the_service(
    process: str, service: str, counts: bool
) -> None:
    """This also holds after the trainer's stream has ended, as when its laptop sleeps."""
    coordinator, _ = started(manifest(), BEN, service_process="now")
    for annas_process in ("p", "new"):
        greet(coordinator, ANNA, process=annas_process, may_reduce=False)
        coordinator.detach(ANNA, annas_process, 0.0)
    coordinator.commit(0.0)

    delta = IncludedDelta(ANNA, Stamp(process, serial=1, service_process=service), 5)
    update = report(coordinator, 1, included=(delta,))
    effects = coordinator.handle(task_of(coordinator).reducer, update, 0.0)
    assert (effects == []) == counts
    assert (DENSE in coordinator.committer.pending) == counts


@pytest.mark.parametrize(
    "changes",
    [
        {"included": ()},
        {"included": (ANNAS_DELTA, ANNAS_DELTA)},
        {"included": (replace(ANNAS_DELTA, num_tokens=-1),)},
        {"included": (replace(ANNAS_DELTA, num_tokens=1 << 50),)},
        {"tokens": (1, 2)},
        {"num_bytes": 0},
    ],
)
def test_an_update_with_impossible_figures_is_rejected(changes: dict[str, Any]) -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    update = report(coordinator, 1, ANNA, **changes)
    assert rejection_in(coordinator.handle(task_of(coordinator).reducer, update, 0.0))
    assert not coordinator.committer.pending


def test_a_reducer_and_a_witness_that_disagree_are_both_told() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    assignment = task_of(coordinator)
    update = report(coordinator, 1, ANNA)
    coordinator.handle(assignment.reducer, update, 0.0)
    coordinator.handle(assignment.witness, disagreeing_check(update), 0.0)

    rejection = UpdateRejected(DENSE, "two peers got different weights")
    assert set(coordinator.commit(0.0)) == {Send(ANNA, rejection), Send(BEN, rejection)}
    assert coordinator.fragment_states[DENSE].num_updates == 0
    assert merge(coordinator, 1, ANNA), "both may try again"


def test_a_check_of_the_same_update_on_other_weights_does_not_count() -> None:
    """After a rollback, a delta that is offered again can give the same update."""
    coordinator, _ = started(manifest(), ANNA, BEN)
    assignment = task_of(coordinator)
    update = report(coordinator, 1, ANNA)
    earlier_check = replace(disagreeing_check(update), start=fake_digest("before"))
    coordinator.handle(assignment.witness, earlier_check, 0.0)
    coordinator.handle(assignment.reducer, update, 0.0)
    assert coordinator.commit(0.0) == []

    coordinator.handle(assignment.witness, check_of(update), 0.0)
    assert coordinator.commit(0.0)


def test_bystanders_cannot_commit_an_update() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN, CLEO, DORA)
    first, second = bystanders(coordinator)
    forged = report(coordinator, 1, first, weights="theirs")
    coordinator.handle(first, forged, 0.0)
    coordinator.handle(second, check_of(forged), 0.0)
    assert coordinator.commit(0.0) == []


def test_bystanders_cannot_stop_an_update() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN, CLEO, DORA)
    assignment = task_of(coordinator)
    first, second = bystanders(coordinator)
    update = report(coordinator, 1, ANNA)
    coordinator.handle(assignment.reducer, update, 0.0)

    coordinator.handle(first, disagreeing_check(update), 0.0)
    assert coordinator.commit(0.0) == []
    coordinator.handle(second, report(coordinator, 2, second), 0.0)
    assert coordinator.commit(0.0) == []

    coordinator.handle(assignment.witness, check_of(update), 0.0)
    assert coordinator.commit(0.0)
    assert coordinator.fragment_states[DENSE].weights == update.weights


def test_checks_of_unknown_fragments_take_no_memory() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    check = check_of(report(coordinator, 1, ANNA))
    for number in range(1, 101):
        coordinator.handle(ANNA, replace(check, fragment=FragmentId(f"dense/{number}")), 0.0)
    assert not coordinator.committer.witness_reports
