"""Which rows a peer holds out, when it evaluates them, and when it warns of overfitting."""

from __future__ import annotations

from typing import Any

import pytest
from datasets import Dataset

from decentra.recipes import hold_out
from decentra.swarm.evaluation import EvaluationSchedule, is_overfitting

ROWS_PER_STEP = 4
STEPS_PER_ROUND = 5
GENERAL_TEXT_ROWS = 3
EVALUATED_ROW_COST = 0.4  # of a trained row


def numbered_rows(num_rows: int, num_copies: int = 1) -> Any:
    return Dataset.from_dict({"text": [f"row {number}" for number in range(num_rows)] * num_copies})


def simulate(num_steps: int, cost_s: float) -> list[int]:
    """Returns the steps, of one second each, after which a peer evaluates."""
    schedule = EvaluationSchedule()
    now = 0.0
    evaluated_steps = []
    for step in range(1, num_steps + 1):
        now += 1.0
        num_rounds = step // STEPS_PER_ROUND
        if schedule.is_due(now, num_rounds):
            schedule.record(now, now + cost_s, num_rounds)
            now += cost_s
            evaluated_steps.append(step)
    return evaluated_steps


def test_held_out_rows_are_chosen_by_their_content() -> None:
    rows = numbered_rows(400)
    training, held_out = hold_out(rows)
    assert len(training) + len(held_out) == 400
    _, held_out_of_reversed = hold_out(rows.select(reversed(range(400))))
    assert sorted(held_out_of_reversed["text"]) == sorted(held_out["text"])


def test_no_copy_of_a_held_out_row_is_trained_on() -> None:
    training, held_out = hold_out(numbered_rows(100, num_copies=3))
    assert len(set(held_out["text"])) == len(held_out) == 10
    assert set(training["text"]).isdisjoint(held_out["text"])


@pytest.mark.parametrize(("num_rows", "num_copies"), [(79, 1), (8, 100)])
def test_nothing_is_held_out_of_a_few_facts(num_rows: int, num_copies: int) -> None:
    training, held_out = hold_out(numbered_rows(num_rows, num_copies))
    assert held_out is None
    assert len(training) == num_rows * num_copies


@pytest.mark.parametrize("num_rows", [80, 200, 600])
def test_a_short_run_gets_eight_points_for_a_tenth_of_its_time(num_rows: int) -> None:
    _, held_out = hold_out(numbered_rows(num_rows))
    cost_s = (len(held_out) + GENERAL_TEXT_ROWS) * EVALUATED_ROW_COST / ROWS_PER_STEP
    steps = simulate(150, cost_s)
    assert steps[0] == STEPS_PER_ROUND
    assert len(steps) >= 8
    spent_s = (1 + len(steps)) * cost_s  # with the base model
    assert spent_s / (150 + spent_s) <= 0.1


def test_a_long_run_spends_less_on_evaluation() -> None:
    assert len(simulate(50_000, cost_s=2.0)) * 2.0 / 50_000 < 0.03


@pytest.mark.parametrize(
    ("losses", "epochs", "expected"),
    [
        ([2.0, 1.0, 1.1, 1.2], 3.0, True),
        ([2.0, 1.0, 1.1, 1.2], None, True),
        ([2.0, 1.0, 1.1, 1.2], 0.5, False),
        ([2.0, 1.0, 1.0, 1.5], 3.0, False),
        ([2.0, 1.0, 1.02, 1.03], 3.0, False),
        ([-1.0, -2.0, -2.0, -2.0], 3.0, False),
        ([], 3.0, False),
    ],
    ids=["rises", "unknown epochs", "first epoch", "one outlier", "flat", "negative", "no losses"],
)
def test_overfitting(losses: list[float], epochs: float | None, expected: bool) -> None:
    assert is_overfitting(losses, epochs) is expected
