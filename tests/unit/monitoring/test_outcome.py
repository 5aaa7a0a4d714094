"""`status --wait` succeeds only if a run has used its budget, and its model has learned."""

from pathlib import Path

import pytest

from decentra.config import StopSpec
from decentra.errors import NoResult, StoppedEarly
from decentra.monitoring.outcome import describe_failure
from decentra.protocol import log
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.loss_trend import LossRise
from tests.support.coordinating import started
from tests.unit.monitoring.evaluating_run import DENSE_RUN, EvaluatingRun
from tests.unit.monitoring.test_learning import FALLING, train
from tests.unit.protocol.test_results import ANNA, BEN, close_round, score, sync_run, trained

FLAT = (4.5,) * len(FALLING)


def failure_at_end(coordinator: Coordinator, run: EvaluatingRun | None = None) -> type | None:
    coordinator.command(log.Ended("enough"), 0.0)
    failure = describe_failure(
        coordinator.manifest, coordinator.state, [] if run is None else run.log.read()
    )
    return None if failure is None else type(failure)


@pytest.mark.parametrize(
    ("num_rounds", "annas_loss", "bens_loss", "expected"),
    [
        (3, 1.0, 1.0, None),
        (3, 2.2, 1.0, None),
        (3, 2.2, 2.0, NoResult),
        (3, None, None, NoResult),  # not finite
        (2, 1.0, 1.0, StoppedEarly),
        (0, None, None, NoResult),
    ],
)
def test_the_outcome_of_a_synchronous_run(
    num_rounds: int, annas_loss: float | None, bens_loss: float | None, expected: type | None
) -> None:
    coordinator, _ = started(sync_run(num_rounds=3), ANNA, BEN)
    for peer in (ANNA, BEN):
        score(coordinator, peer, 2.0)
    for _ in range(num_rounds):
        close_round(coordinator)
        score(coordinator, ANNA, annas_loss)
        score(coordinator, BEN, bens_loss)

    assert failure_at_end(coordinator) is expected


def test_an_earlier_round_that_was_chosen_is_a_result() -> None:
    coordinator = trained([2.0, 1.0, 3.0], sync_run(num_rounds=3))
    for peer in (ANNA, BEN):
        score(coordinator, peer, 9.0)

    assert failure_at_end(coordinator) is None
    assert coordinator.state.result.round == 1


@pytest.mark.parametrize(
    ("budget", "others", "expected"),
    [(25, FALLING, None), (None, FALLING, None), (50, FALLING, StoppedEarly), (25, FLAT, NoResult)],
)
def test_the_outcome_of_an_asynchronous_run(
    budget: int | None, others: tuple[float, ...], expected: type | None, tmp_path: Path
) -> None:
    manifest = DENSE_RUN.model_copy(update={"stop": StopSpec(rounds=budget)})
    run = train(tmp_path, FLAT, manifest, others)

    assert failure_at_end(run.coordinator, run) is expected


def test_a_run_that_has_diverged_has_no_result(tmp_path: Path) -> None:
    run = train(tmp_path, FALLING)
    for name in ("dora", "fred"):
        run.report(name, 25, 4.0, loss_rise=LossRise(lowest=2.0, best_round=20, newest=4.0))

    assert failure_at_end(run.coordinator, run) is NoResult
