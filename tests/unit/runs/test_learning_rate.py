"""The learning rate of a peer, over its own steps and the run's."""

from __future__ import annotations

import pytest

from decentra.config import Manifest, parse_config
from decentra.recipes.pretrain import learning_rate


def rate(steps: int, run_rounds: float = 0, run_tokens: float = 0, **stop: int) -> float:
    rules = parse_config(
        Manifest,
        {
            "name": "m",
            "train": {"lr": 1.0, "warmup_steps": 10, "decay_fraction": 0.5},
            "stop": stop,
        },
        "test",
    )
    return learning_rate(rules, steps, run_rounds, run_tokens)


def test_it_rises_with_new_moments_and_falls_towards_the_end_of_the_run() -> None:
    assert [rate(steps) for steps in (0, 4, 9, 1000)] == [0.1, 0.5, 1.0, 1.0]
    assert [rate(99, rounds, rounds=100) for rounds in (0, 50, 75, 100, 120)] == pytest.approx(
        [1.0, 1.0, 0.5, 0.1, 0.1]
    )
    assert rate(99, 10, 750, rounds=100, tokens=1000) == 0.5, "whichever end comes first"
    assert rate(99, 10**9) == 1.0, "a run without an end"
