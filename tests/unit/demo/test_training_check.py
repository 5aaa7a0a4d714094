"""`doctor --train` names what a device gets wrong. `tests/gpu` runs the whole command."""

import math
from typing import Any

import pytest
import torch

from decentra.demo.mixture_speed import time_mixture
from decentra.demo.training_check import compare_peers
from decentra.doctor.finding import Level

REFERENCE = {"num_steps": 12, "initial_held_out_loss": 5.5, "held_out_loss": 4.0, "weights": "ab"}


@pytest.mark.parametrize(
    ("differences", "failed"),
    [
        ({"held_out_loss": 4.01}, []),
        ({"num_steps": 0}, ["training"]),
        ({"weights": "cd"}, ["weights"]),
        ({"held_out_loss": 4.5}, ["arithmetic"]),
        ({"held_out_loss": math.nan}, ["training", "arithmetic"]),
    ],
    ids=str,
)
def test_a_device_is_judged_by_the_cpu(differences: dict[str, Any], failed: list[str]) -> None:
    findings = compare_peers(REFERENCE | differences, REFERENCE, duration_s=1.0)
    assert [finding.check for finding in findings if finding.level is Level.FAIL] == failed


def test_a_mixture_is_timed_beside_that_of_transformers() -> None:
    beside, ways, speed = time_mixture(torch.device("cpu"), torch.float32)
    assert "ms with adapters" in beside.detail
    assert "ms with Loop" in ways.detail
    assert "TFLOP/s, and a plain matrix multiplication" in speed.detail
