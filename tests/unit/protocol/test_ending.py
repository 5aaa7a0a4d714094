"""When a run stops, and when it is over."""

from decentra.ids import FragmentId, get_fragment_module, is_trained
from decentra.protocol import log
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.ending import GRACE_S
from decentra.protocol.messages import Counters, Heartbeat
from tests.support.coordinating import (
    ANNA,
    BEN,
    DENSE,
    HOST,
    manifest,
    merge,
    started,
)

DONE = Heartbeat(1, Counters(), is_done=True)
NOT_DONE = Heartbeat(1, Counters())


def is_over_at(coordinator: Coordinator, now: float) -> bool:
    """The host has the newest weights."""
    coordinator.handle(HOST, Heartbeat(coordinator.state.number, Counters()), now)
    coordinator.tick(now)
    coordinator.commit(now)
    return coordinator.state.is_over


def test_a_run_ends_when_all_trainers_are_done() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    coordinator.command(log.Stopping("enough"), 0.0)
    coordinator.handle(ANNA, DONE, 0.0)
    assert not is_over_at(coordinator, 1.0)

    coordinator.handle(BEN, DONE, 1.0)
    assert is_over_at(coordinator, 1.0)


def test_a_run_ends_without_a_trainer_that_is_never_done() -> None:
    """The trainer gets the patience, counted from the stop and not from the last commit."""
    rules = manifest(lease_s=20)
    coordinator, _ = started(rules, ANNA, BEN)
    merge(coordinator, 1, ANNA, BEN, now=5.0)

    def send_heartbeats(now: float) -> None:
        coordinator.handle(ANNA, DONE, now)
        coordinator.handle(BEN, NOT_DONE, now)

    send_heartbeats(1000.0)
    coordinator.command(log.Stopping("enough"), 1000.0)
    assert not is_over_at(coordinator, 1000.0)
    deadline = 1000.0 + GRACE_S
    send_heartbeats(deadline - 1)
    assert not is_over_at(coordinator, deadline - 1)
    assert is_over_at(coordinator, deadline)


def test_a_run_whose_trainers_are_all_slow_waits_until_a_second_stop() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    coordinator.command(log.Stopping("enough"), 0.0)
    for now in (0.0, 3600.0):
        coordinator.handle(ANNA, NOT_DONE, now)
        coordinator.handle(BEN, NOT_DONE, now)
        assert not is_over_at(coordinator, now)
    assert "anna, ben; to end it without them: decentra stop" in coordinator.waits_for(now)
    coordinator.command(log.Stopping("now"), now)
    assert is_over_at(coordinator, now)


def test_a_trainer_that_sends_on_after_a_stop_has_two_deltas_and_a_deadline() -> None:
    """It holds back its deltas of a second fragment."""
    coordinator, _ = started(manifest((DENSE, FragmentId("dense/1"))), ANNA, BEN)
    coordinator.command(log.Stopping("enough"), 0.0)
    deadline = 1 + int(GRACE_S)
    for sequence_number in range(1, deadline):
        coordinator.handle(ANNA, DONE, sequence_number)
        coordinator.handle(BEN, NOT_DONE, sequence_number)
        merge(coordinator, sequence_number, BEN, now=sequence_number)
        assert not is_over_at(coordinator, sequence_number)
    assert coordinator.state.fragment_states[DENSE].num_updates == 2
    assert is_over_at(coordinator, deadline)


def test_a_run_does_not_wait_for_a_trainer_that_has_no_delta_left() -> None:
    coordinator, _ = started(manifest(), ANNA)
    coordinator.command(log.Stopping("enough"), 0.0)
    state = coordinator.state
    experts = state.members[ANNA].experts
    fragments = [f for f in state.fragment_states if is_trained(get_fragment_module(f), experts)]
    for sequence_number in (1, 2):
        assert not is_over_at(coordinator, 1.0)
        for fragment in fragments:
            merge(coordinator, sequence_number, ANNA, fragment=fragment, now=1.0)
    assert is_over_at(coordinator, 1.0)


def test_a_run_ends_only_when_the_host_has_the_last_weights() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    merge(coordinator, 1, ANNA)
    coordinator.command(log.Stopping("enough"), 0.0)
    coordinator.handle(ANNA, DONE, 0.0)
    coordinator.handle(BEN, DONE, 0.0)
    coordinator.commit(1.0)
    assert not coordinator.state.is_over
    assert is_over_at(coordinator, 1.0)


OWES_LOSS = Heartbeat(1, Counters(), is_done=True, owes_evaluation=True)


def test_a_run_waits_for_the_loss_of_its_final_weights_and_merges_nothing_more() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    coordinator.command(log.Stopping("enough"), 0.0)
    coordinator.handle(ANNA, OWES_LOSS, 0.0)
    assert not is_over_at(coordinator, 1.0)
    assert not coordinator.views.clock.final_weights, "ben may still send a delta"

    coordinator.handle(BEN, DONE, 1.0)
    assert not is_over_at(coordinator, 1.0)
    final_weights = coordinator.views.clock.final_weights
    merge(coordinator, 1, BEN, now=2.0)
    assert coordinator.state.weights == final_weights

    coordinator.handle(ANNA, DONE, 2.0)
    assert is_over_at(coordinator, 2.0)


def test_a_trainer_that_never_evaluates_delays_the_end_only_by_the_grace_period() -> None:
    coordinator, _ = started(manifest(lease_s=20), ANNA, BEN)
    coordinator.command(log.Stopping("enough"), 0.0)
    for now, is_over in ((0.0, False), (GRACE_S - 1, False), (GRACE_S, True)):
        coordinator.handle(ANNA, OWES_LOSS, now)
        coordinator.handle(BEN, DONE, now)
        assert is_over_at(coordinator, now) == is_over
