"""Tests the choice of the best weights from the peers' curves, and which rounds are kept."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from decentra.protocol import best_weights
from decentra.protocol.best_weights import Contributor, choose_best

ROUNDS = range(1, 31)

LossAt = Callable[[int], float]


def overfitting(round_number: int) -> float:
    """Is lowest at round 12, and 25 % higher at round 30."""
    return 2.0 + 0.5 * ((round_number - 12) / 18) ** 2


def improving(round_number: int) -> float:
    return 2.0 + 8.0 / (2 + round_number)


def peer(loss_at: LossAt, first: int = 1, last: int = 30, offset: int = 0) -> Contributor:
    rounds = [*range(first + offset, last, 3), last]
    return Contributor(first, tuple((number, loss_at(number)) for number in rounds))


def peers(loss_at: LossAt, num_peers: int) -> list[Contributor]:
    return [peer(loss_at, offset=offset) for offset in range(num_peers)]


def best_round(contributors: list[Contributor]) -> int:
    best = choose_best(ROUNDS, contributors)
    return ROUNDS[-1] if best is None else best.round


@pytest.mark.parametrize("num_peers", [1, 2, 3])
def test_the_lowest_loss_wins(num_peers: int) -> None:
    assert 12 <= best_round(peers(overfitting, num_peers)) <= 14
    assert best_round(peers(improving, num_peers)) == 30


def test_noise_costs_less_than_two_percent() -> None:
    for seed in range(50):
        noise = random.Random(seed)
        for loss_at in (overfitting, improving):
            noisy = peers(lambda n: loss_at(n) * noise.gauss(1, 0.01), 3)  # noqa: B023
            assert loss_at(best_round(noisy)) < 1.02 * min(map(loss_at, ROUNDS)), seed


@pytest.mark.parametrize("num_honest", [1, 2, 3])
def test_a_liar_cannot_make_earlier_weights_win(num_honest: int) -> None:
    for praised in ROUNDS:
        curve = tuple((number, -1e12 if number == praised else 1.0) for number in ROUNDS)
        assert best_round([*peers(improving, num_honest), Contributor(1, curve)]) == 30


def test_a_liar_costs_two_honest_peers_a_few_percent_at_most() -> None:
    for praised in ROUNDS:
        curve = [(number, 1.0 if abs(number - praised) < 2 else 1e9) for number in ROUNDS[:-1]]
        liar = Contributor(1, (*curve, (30, 2.0)))
        assert overfitting(best_round([*peers(overfitting, 2), liar])) < 1.08 * overfitting(12)


def test_a_single_curve_does_not_decide_for_peers_without_one() -> None:
    assert best_round([peer(overfitting), Contributor(1)]) == 30


def test_a_newcomer_is_not_given_up_for_a_small_gain() -> None:
    slightly_overfitting = peers(lambda number: 4.0 + overfitting(number), 2)  # by 8 %
    newcomer = Contributor(first_round=20)
    assert best_round(slightly_overfitting) < 20
    assert best_round([*slightly_overfitting, newcomer]) >= 20 + best_weights.LEARNING_ROUNDS


def test_a_latecomer_cannot_force_weights_that_are_much_worse() -> None:
    best = choose_best(ROUNDS, [*peers(overfitting, 2), Contributor(first_round=29)])
    assert best is not None
    assert 12 <= best.round <= 14
    assert best.num_newcomers == 1


@pytest.mark.parametrize("num_early", [1, 2])
def test_weights_from_before_half_of_the_peers_do_not_win(num_early: int) -> None:
    newcomers = [Contributor(first_round=29)] * num_early
    assert best_round([*peers(overfitting, num_early), *newcomers]) == 30


def test_a_peer_that_still_learns_much_outweighs_two_that_lose_little() -> None:
    slowly_forgotten = peers(lambda number: 2.0 + 0.002 * number, 2)
    assert best_round([*slowly_forgotten, peer(lambda number: 4.0 - 0.05 * number)]) == 30


def test_a_peer_that_left_early_does_not_block_the_choice() -> None:
    left = [peer(overfitting, last=6), peer(overfitting, last=7)]
    assert 12 <= best_round([*peers(overfitting, 2), *left]) <= 14


@pytest.mark.parametrize("weights_bytes", [10**6, 3 * 10**8, 10**10])
@pytest.mark.parametrize("slowdown", [1, 10])
def test_few_kept_rounds_include_good_weights(weights_bytes: int, slowdown: int) -> None:
    max_rounds = best_weights.max_kept_rounds(weights_bytes)
    kept: list[int] = []
    curve: list[tuple[int, float]] = []
    for newest in range(1, 30 * slowdown + 1):
        if newest % (3 * slowdown) == 0:
            curve.append((newest, overfitting(newest // slowdown)))
        contributors = [Contributor(1, tuple(curve))] * 2
        if not best_weights.is_due(newest, kept, max_rounds):
            continue
        if len(kept) == max_rounds:
            protected = best_weights.most_promising(kept, contributors)
            kept.remove(best_weights.least_needed(kept, newest, protected))
        kept.append(newest)

    best = choose_best(kept, contributors)
    assert best is not None
    assert overfitting(best.round // slowdown) < 1.02 * overfitting(12)
