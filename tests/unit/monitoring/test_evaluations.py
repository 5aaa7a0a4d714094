"""Evaluations on their way from a real coordinator to `status`, the page and `history`."""

from pathlib import Path

import pytest

from decentra.config import RunKind
from decentra.ids import PeerId
from decentra.monitoring.evaluation_log import MAX_POINTS_PER_PEER
from decentra.monitoring.evaluations import loss_unit, summarise_evaluations
from decentra.monitoring.metrics import MAX_SHOWN_METRICS, run_curves, to_csv
from decentra.monitoring.page_data import organiser_details
from decentra.monitoring.prometheus import format_metrics
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.loss_trend import LossRise
from decentra.runs.run_losses import read_losses
from decentra.storage.evaluations import EVALUATIONS_FILE
from tests.support.rendering import rendered
from tests.unit.monitoring.evaluating_run import DENSE_RUN, EvaluatingRun


@pytest.fixture
def run(tmp_path: Path) -> EvaluatingRun:
    run = EvaluatingRun(tmp_path)
    run.advance_to(12)
    return run


def test_the_headline_says_whose_data_it_covers(run: EvaluatingRun) -> None:
    run.report("fred", 10, 1.0)
    run.report("gus", 10, None)
    headline = run.status()["headline"]
    assert "1.000 nats per token, initially 4.500 (on 14 rows of fred; round 10)" in headline
    assert "does not cover the data of gus." in headline
    assert "+0.250 relative to the base model" in headline

    run.report("dora", 12, 2.0)
    status = run.status()
    assert status["held_out_loss"] == 1.5
    assert "on 28 rows of dora, fred; rounds 10 to 12" in status["headline"]


def test_all_screens_have_the_same_figures_and_the_same_warning(run: EvaluatingRun) -> None:
    run.report("fred", 10, 0.88)
    assert "overfit" not in rendered(run.status()) + run.history()

    run.report("fred", 12, 0.99, loss_rise=LossRise(0.88, 10, 2.3))
    status = run.status()
    assert "fred from 0.88 to 2.3" in status["divergence"]
    assert organiser_details(status)["warning"] == status["divergence"]
    for screen in (rendered(status, width=400), run.history()):
        assert status["divergence"] in screen
        assert status["evaluation"] in screen
        assert all(figure in screen for figure in ("236", "3.1", "0.002", "+0.250"))
        assert "expert" not in screen


def test_a_rise_is_recorded_at_once_and_outlasts_the_host(run: EvaluatingRun) -> None:
    run.report("fred", 0, None)
    run.report("fred", 0, None, loss_rise=LossRise(0.4, 5, 2.3))
    run.log = run.open_log()
    assert "fred from 0.4 to 2.3" in run.history()
    assert "fred from 0.4 to 2.3" in organiser_details(run.status())["warning"]
    run.report("fred", 0, None)
    assert not run.status()["divergence"]


def test_curves_begin_with_the_base_model_and_survive_a_restart(run: EvaluatingRun) -> None:
    run.report("fred", 3, 2.0)
    run.folder.append(EVALUATIONS_FILE, b"\npeer-evaluation {torn")
    run.report("fred", 9, 1.0, general_loss=3.5)
    after_restart = run.open_log()
    after_restart.sample()

    curves = run_curves(after_restart.read())
    assert curves["held_out_loss"] == {"fred": [(0, 4.5), (3, 2.0), (9, 1.0)]}
    assert curves["forgetting"] == {"fred": [(0, 0.0), (3, 0.25), (9, 0.5)]}
    assert to_csv(after_restart.read()).splitlines()[-1].endswith(",12,9,3.1,0.4,1.0,4.5,0.5,0.002")


def test_training_losses_are_recorded_between_evaluations_and_without_any(
    run: EvaluatingRun,
) -> None:
    for num_rounds, training_loss in ((12, 0.4), (13, 0.2)):
        run.advance_to(num_rounds)
        run.report("fred", 10, 1.0, training_loss)
        run.report("gus", 0, None, training_loss, general_loss=None)
    run.advance_to(14)
    run.log.sample()

    curves = run_curves(run.log.read())
    assert curves["loss"]["fred"] == curves["loss"]["gus"] == [(12, 0.4), (13, 0.2)]
    assert curves["held_out_loss"] == {"fred": [(0, 4.5), (10, 1.0)]}


def test_a_peer_that_never_had_the_base_model_gets_its_loss_from_the_others(
    run: EvaluatingRun,
) -> None:
    run.report("fred", 3, 2.0)
    run.report("dora", 9, 2.0, general_loss=3.5, initial_general_loss=None)
    assert run.log.newest()[-1].stats.forgetting == 0.5


def test_a_false_round_does_not_put_the_others_out_of_date(run: EvaluatingRun) -> None:
    run.report("dora", 12, 2.0)
    run.report("fred", 12, 2.0)
    run.report("gus", 10**9, 1e9)
    assert run.status()["held_out_loss"] == 2.0
    assert len(run.log.read()) == 3


def test_a_long_curve_stays_bounded_and_evenly_spread(run: EvaluatingRun) -> None:
    for at_round in range(1, 1001):
        run.advance_to(at_round)
        run.report("fred", at_round, 1.0)
    rounds = [evaluation.round for evaluation in run.open_log().read()]
    assert len(rounds) <= MAX_POINTS_PER_PEER
    assert (rounds[0], rounds[-1]) == (1, 1000)
    assert sum(at_round < 500 for at_round in rounds) > 30


def test_the_evaluation_of_a_peer_that_left_long_ago_does_not_count(run: EvaluatingRun) -> None:
    evaluations = [
        PeerEvaluation(PeerId("a"), "anna", 1.0, 5, held_out_loss=4.0),
        PeerEvaluation(PeerId("b"), "ben", 9.0, 500, held_out_loss=1.0),
    ]
    summary = summarise_evaluations(
        evaluations, read_losses(run.coordinator.manifest, run.coordinator.state)
    )
    assert summary.held_out_loss == 1.0
    assert "does not cover the data of anna" in summary.description


@pytest.mark.parametrize(
    ("kind", "unit"),
    [
        (RunKind.RECIPE, "nats per token"),
        (RunKind.CUSTOM, ""),
    ],
)
def test_the_unit_follows_the_kind_of_run(kind: RunKind, unit: str) -> None:
    assert loss_unit(DENSE_RUN.model_copy(update={"kind": kind})) == unit


def test_a_logged_metric_is_in_every_view_even_if_the_loss_stays(run: EvaluatingRun) -> None:
    for num_rounds, reward in ((12, 0.125), (20, 0.875)):
        run.advance_to(num_rounds)
        run.report("fred", 0, None, 0.0, logged=(("rewards/mean", reward), ("loss", 9.0)))
    status = run.status()
    views = [
        rendered(status),
        str(organiser_details(status)),
        format_metrics(status),
        run.history(),
    ]
    for view in (*views, to_csv(run.log.read())):
        assert "rewards/mean" in view
        assert "0.875" in view
    curves = run_curves(run.log.read())
    assert curves["rewards/mean"] == {"fred": [(12, 0.125), (20, 0.875)]}
    assert curves["loss"] == {"fred": [(12, 0.0), (20, 0.0)]}


def test_ever_new_names_do_not_widen_the_views(run: EvaluatingRun) -> None:
    for number in range(100):
        run.report("gus", 3, float(number), logged=((f"name{number}", 1.0),))
    run.report("fred", 3, 1.0)
    curves = run_curves(run.log.read())
    assert len(curves) <= MAX_SHOWN_METRICS
    assert {"loss", "learning_rate"} <= curves.keys()
