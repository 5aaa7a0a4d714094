"""The learning rate follows a peer's own steps during warm-up, and the run's during decay."""

from __future__ import annotations

import pytest

from decentra.config import Manifest, StopSpec, TrainSpec
from decentra.recipes.pretrain import learning_rate

AFTER_WARMUP = 99


def manifest_with_end(**stop: int) -> Manifest:
    train = TrainSpec(lr=1.0, warmup_steps=10, decay_fraction=0.5)
    return Manifest(name="run", train=train, stop=StopSpec(**stop))


def rate_at(manifest: Manifest, num_steps: int, run_rounds: int, run_tokens: int) -> float:
    return learning_rate(manifest, num_steps, manifest.stop.progress(run_rounds, run_tokens))


@pytest.mark.parametrize(("num_steps", "lr"), [(0, 0.1), (4, 0.5), (9, 1.0), (1000, 1.0)])
def test_the_rate_warms_up_over_a_peers_own_steps(num_steps: int, lr: float) -> None:
    assert rate_at(manifest_with_end(), num_steps, run_rounds=0, run_tokens=0) == lr


@pytest.mark.parametrize(
    ("run_rounds", "lr"), [(0, 1.0), (50, 1.0), (75, 0.5), (100, 0.1), (120, 0.1)]
)
def test_the_rate_decays_to_a_tenth_at_the_end_of_the_run(run_rounds: int, lr: float) -> None:
    manifest = manifest_with_end(rounds=100)
    assert rate_at(manifest, AFTER_WARMUP, run_rounds, run_tokens=0) == pytest.approx(lr)


def test_the_decay_follows_the_limit_that_comes_first() -> None:
    manifest = manifest_with_end(rounds=100, tokens=1000)
    assert rate_at(manifest, AFTER_WARMUP, run_rounds=10, run_tokens=750) == 0.5


def test_a_run_without_an_end_has_no_decay() -> None:
    assert rate_at(manifest_with_end(), AFTER_WARMUP, run_rounds=10**9, run_tokens=0) == 1.0
