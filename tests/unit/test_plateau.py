"""When a peer's learning rate decays, and what it is afterwards."""

from __future__ import annotations

import math
import random
from collections.abc import Callable

import pytest

from decentra.recipes.plateau import FLOOR, MIN_CAP_STEPS, PlateauSchedule

SMALL_EPOCH_STEPS = 30  # 250 rows
LARGE_EPOCH_STEPS = 2500  # 20,000 rows
POINT_STEPS = 15


def follow(
    schedule: PlateauSchedule, curve: Callable[[int], float] | None, max_steps: int = 10_000
) -> list[float]:
    """Returns the factor of each step until the schedule has converged. Its training loss is 1."""
    factors = []
    for step in range(1, max_steps + 1):
        schedule.add_training_loss(step, 1.0)
        if curve is not None and step % POINT_STEPS == 0:
            schedule.add_point(step, curve(step))
        factor = schedule.advance(step)
        if schedule.has_converged(step):
            break
        factors.append(factor)
    return factors


def overfitting(step: int) -> float:
    return 2 + ((step - 90) / 100) ** 2


def test_the_rate_decays_soon_after_a_small_peer_begins_to_overfit() -> None:
    schedule = PlateauSchedule(SMALL_EPOCH_STEPS, has_held_out=True)
    factors = follow(schedule, overfitting)
    assert set(factors[:90]) == {1.0}
    assert len(factors) < 90 + 3 * SMALL_EPOCH_STEPS
    assert factors == sorted(factors, reverse=True)
    assert FLOOR < factors[-1] < 2 * FLOOR


@pytest.mark.parametrize("seed", range(10))
def test_noise_does_not_stop_a_large_peer_that_improves_slowly(seed: int) -> None:
    """The loss falls by 5 % whenever the steps double, and its noise is 1 %."""
    rng = random.Random(seed)
    schedule = PlateauSchedule(LARGE_EPOCH_STEPS, has_held_out=True)
    follow(schedule, lambda step: 3 * step**-0.074 * rng.gauss(1, 0.01), LARGE_EPOCH_STEPS)
    assert schedule.decay_step is None


@pytest.mark.parametrize("seed", range(10))
def test_noise_does_not_keep_a_peer_from_converging(seed: int) -> None:
    rng = random.Random(seed)
    schedule = PlateauSchedule(SMALL_EPOCH_STEPS, has_held_out=True)
    assert len(follow(schedule, lambda _: rng.gauss(2, 0.02))) < 10 * SMALL_EPOCH_STEPS


def test_a_peer_that_begins_on_a_plateau_trains_for_more_than_an_epoch() -> None:
    """That is how it is after `decentra resume`."""
    schedule = PlateauSchedule(SMALL_EPOCH_STEPS, has_held_out=True)
    assert follow(schedule, lambda _: 2.0).count(1.0) > SMALL_EPOCH_STEPS


def test_a_few_facts_are_trained_until_their_loss_is_almost_gone() -> None:
    schedule = PlateauSchedule(epoch_steps=1, has_held_out=False)
    num_steps = len(follow(schedule, lambda step: 4 * math.exp(-step / 20)))
    assert 4 * math.exp(-schedule.decay_step / 20) < 0.01
    assert num_steps < MIN_CAP_STEPS


@pytest.mark.parametrize(
    ("has_held_out", "curve"),
    [(True, None), (True, lambda _: math.nan), (False, lambda step: 1000 - step)],
    ids=["never evaluated", "diverged", "its training loss never levels off"],
)
def test_every_peer_converges(has_held_out: bool, curve: Callable[[int], float] | None) -> None:
    schedule = PlateauSchedule(SMALL_EPOCH_STEPS, has_held_out=has_held_out)
    assert len(follow(schedule, curve)) < MIN_CAP_STEPS + SMALL_EPOCH_STEPS


def test_a_held_out_loss_that_improves_has_no_cap() -> None:
    schedule = PlateauSchedule(SMALL_EPOCH_STEPS, has_held_out=True)
    assert set(follow(schedule, lambda step: 1000 / step, 3 * MIN_CAP_STEPS)) == {1.0}


def test_a_converged_peer_trains_only_while_it_is_being_forgotten() -> None:
    schedule = PlateauSchedule(SMALL_EPOCH_STEPS, has_held_out=True)
    follow(schedule, overfitting)
    for step, training_loss, factor in ((1000, 0.9, 0.0), (1100, 1.1, FLOOR), (1200, 0.9, 0.0)):
        schedule.add_training_loss(step, training_loss)
        assert schedule.advance(step) == factor
        assert schedule.has_converged(step)
