"""A finished run reports the losses of its initial and final weights, once for each set of rows."""

from dataclasses import replace

import pytest

from decentra.errors import NoResult
from decentra.ids import PeerId
from decentra.monitoring.outcome import describe_failure
from decentra.protocol import log
from decentra.protocol.messages import Counters, Heartbeat
from decentra.runs.exporting.training_record import async_record
from tests.support.digests import fake_digest
from tests.unit.monitoring.evaluating_run import DENSE, STATS, EvaluatingRun


def evaluate(run, name, number, loss, initial_loss=4.0, rows=""):
    """Moves the run to a round with weights of its own, and has a peer evaluate them."""
    state = run.coordinator.state
    weights = fake_digest(str(number))
    state.fragment_states[DENSE] = replace(
        state.fragment_states[DENSE], num_updates=number, weights=weights
    )
    counters = Counters(
        num_steps=5,
        held_out_loss=loss,
        initial_held_out_loss=initial_loss,
        held_out_round=number,
        held_out_weights=state.weights,
        stats=replace(STATS, held_out_id=rows),
    )
    run.coordinator.handle(PeerId(name), Heartbeat(1, counters), 2.0)
    run.log.sample()


def end(run):
    run.coordinator.command(log.Ended("enough"), 3.0)
    return run.status()


def card_of(run):
    state = run.coordinator.state
    return async_record(
        run.coordinator.manifest, state, run.log.read(), state.num_rounds, state.weights
    )


@pytest.fixture
def run(tmp_path):
    return EvaluatingRun(tmp_path)


def test_a_peer_that_left_early_does_not_enter_the_final_loss(run):
    evaluate(run, "dora", 8, 3.0)
    evaluate(run, "fred", 10, 2.0, initial_loss=5.0)
    status = end(run)
    assert (status["initial_held_out_loss"], status["held_out_loss"]) == (5.0, 2.0)
    assert "does not cover the data of dora" in status["headline"]
    assert "earlier weights" in card_of(run).note


def test_shared_rows_count_once_and_cover_all_their_peers(run):
    evaluate(run, "dora", 8, 3.0, rows="public")
    evaluate(run, "fred", 10, 2.0, initial_loss=None, rows="public")
    evaluate(run, "gus", 10, 2.0, initial_loss=None, rows="public")
    status = end(run)
    assert (status["initial_held_out_loss"], status["held_out_loss"]) == (4.0, 2.0)
    assert "(on 14 rows of dora, fred, gus; round 10)" in status["headline"]
    assert {row[1:] for row in card_of(run).table[1:]} == {("4.000", "2.000", "10")}


def test_a_run_whose_final_weights_nobody_evaluated_has_no_loss(run):
    evaluate(run, "dora", 8, 3.0)
    run.coordinator.state.fragment_states[DENSE] = replace(
        run.coordinator.state.fragment_states[DENSE], weights=fake_digest("later")
    )
    status = end(run)
    assert status["held_out_loss"] is None
    assert "No peer has evaluated the final weights" in status["headline"]
    assert "No peer has evaluated exactly these weights" in card_of(run).note


def test_a_restart_keeps_the_initial_loss(run):
    evaluate(run, "dora", 8, 3.0)
    evaluate(run, "dora", 10, 2.0, initial_loss=None)
    assert end(run)["initial_held_out_loss"] == 4.0
    assert card_of(run).table[1:] == [("dora", "4.000", "2.000", "10")]


def test_the_outcome_follows_the_final_weights_and_not_an_earlier_gain(run):
    evaluate(run, "dora", 8, 1.0)
    evaluate(run, "fred", 10, 4.1)
    end(run)
    assert isinstance(
        describe_failure(run.coordinator.manifest, run.coordinator.state, run.log.read()), NoResult
    )


def test_the_final_losses_can_be_read_as_soon_as_the_run_has_ended(run):
    counters = Counters(held_out_loss=2.0, held_out_weights=run.coordinator.state.weights)
    run.coordinator.handle(PeerId("dora"), Heartbeat(1, counters), 2.0)
    assert [record.held_out_loss for record in run.log.read()] == [2.0]


def test_the_card_has_the_final_loss_of_weights_that_a_rollback_restored(run):
    evaluate(run, "dora", 4, 3.0)
    evaluate(run, "dora", 10, 9.0)
    state = run.coordinator.state
    rollback = log.Rollback(((DENSE, fake_digest("5")),), "a spike", restored_round=5)
    run.coordinator.command(rollback, 2.0)
    counters = Counters(
        held_out_loss=2.5,
        initial_held_out_loss=4.0,
        held_out_round=10,
        held_out_weights=state.weights,
        stats=STATS,
        branch=1,
    )
    run.coordinator.handle(PeerId("dora"), Heartbeat(1, counters), 2.0)
    assert end(run)["held_out_loss"] == 2.5
    card = async_record(run.coordinator.manifest, state, run.log.read(), 5, state.weights)
    assert card.table[1:] == [("dora", "4.000", "2.500", "5")]
    assert "No peer has evaluated" not in card.note
