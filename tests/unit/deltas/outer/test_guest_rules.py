"""A guest's delta counts as far as it is an independent sample of what the members send."""

import pytest
import torch

from decentra.deltas.compression.packet import encode_packet
from decentra.deltas.outer.guests import GuestJudge
from decentra.deltas.verdicts import Verdict
from tests.unit.deltas.compression.helpers import fragment_of
from tests.unit.deltas.outer.two_deltas import delta

FRAGMENT = fragment_of({"large.weight": (128, 128), "small.weight": (32, 32)})
SIZE = FRAGMENT.num_elements
SECOND = slice(FRAGMENT.slots[1].offset, None)
TOKENS = 100
NUM_ROUNDS = 16

pytestmark = pytest.mark.parametrize("seed", range(3))


class Rounds:
    """Honest deltas are each round's signal plus twice as much noise."""

    def __init__(self, seed):
        torch.manual_seed(seed)
        self.judge = GuestJudge(max_weight=2.0)
        self.last_N = torch.randn(SIZE)
        self.fixed_N = torch.randn(SIZE)

    def honest(self):
        return self.signal_N + 2 * torch.randn(SIZE)

    def play(self, forge, num_guests=1, num_members=2, num_rounds=NUM_ROUNDS, tokens=TOKENS):
        """Returns the guests' total weight in each tensor, in members, and the first's delta."""
        for _ in range(num_rounds):
            self.signal_N = 0.6 * self.last_N / self.last_N.std() + 0.8 * torch.randn(SIZE)
            members = {f"m{index}": delta(self.honest(), TOKENS) for index in range(num_members)}
            self.shared_N = self.honest()
            guests = {f"g{index}": delta(forge(self), tokens) for index in range(num_guests)}
            (self.mean,), accepted = self.judge.judge(FRAGMENT, members, guests)
            self.last_N = self.honest() + self.honest()
            self.judge.record_update(FRAGMENT.id, encode_packet(FRAGMENT, self.last_N, "fp32"))
        return torch.zeros(2) if self.mean is None else self.mean.weights_T / TOKENS, accepted["g0"]


def test_honest_guests_count_like_members_after_a_probation(seed):
    rounds = Rounds(seed)
    weights_T, first = rounds.play(Rounds.honest, 8, num_rounds=1)
    assert first.verdict is Verdict.ON_PROBATION
    assert first.tokens == (0,)
    weights_T, first = rounds.play(Rounds.honest, 8)
    assert weights_T.min() > 6
    assert (first.verdict, first.tokens) == (Verdict.COUNTS, (TOKENS,))


@pytest.mark.parametrize(
    ("forge", "verdict"),
    [
        (lambda rounds: -rounds.honest(), Verdict.DISAGREES),
        (lambda rounds: 2 * rounds.fixed_N, Verdict.DISAGREES),
        (lambda rounds: rounds.last_N, Verdict.DISAGREES),
        (lambda rounds: rounds.honest() / 1000, Verdict.TOO_SHORT),
    ],
    ids=["reversed", "fixed", "echo", "short"],
)
def test_a_useless_delta_has_no_weight_and_earns_nothing(forge, verdict, seed):
    weights_T, first = Rounds(seed).play(forge, 8)
    assert weights_T.max() < 0.1
    assert (first.verdict, first.tokens) == (verdict, (0,))


def test_a_guest_stops_counting_in_the_round_in_which_it_turns(seed):
    rounds = Rounds(seed)
    rounds.play(Rounds.honest)
    weights_T, _ = rounds.play(lambda rounds: -rounds.honest(), num_rounds=1)
    assert weights_T.max() == 0


@pytest.mark.parametrize(
    "forge",
    [lambda rounds: rounds.shared_N, lambda rounds: rounds.honest() + 2 * rounds.fixed_N],
    ids=["one delta", "a common push"],
)
def test_more_keys_gain_no_weight_for_what_they_share(forge, seed):
    weights_T, first = Rounds(seed).play(forge, 20)
    assert weights_T.max() < 1.5
    assert first.verdict is Verdict.COPIES


def test_each_tensor_is_judged(seed):
    def reverse_second(rounds):
        values_N = rounds.honest()
        values_N[SECOND] *= -1
        return values_N

    weights_T, _ = Rounds(seed).play(reverse_second)
    assert weights_T[1] == 0 < weights_T[0]


def test_length_and_tokens_are_bounded_by_the_members(seed):
    rounds = Rounds(seed)
    weights_T, first = rounds.play(lambda rounds: 100 * rounds.honest(), tokens=10**9)
    assert 0 < weights_T.max() <= 2
    assert 0 < first.tokens[0] <= 2 * TOKENS
    assert rounds.mean.values_n.norm() < 2.1 * rounds.honest().norm()


def test_noise_in_a_single_direction_loses_weight(seed):
    def add_rank_one(rounds):
        values_N = rounds.honest()
        values_N[SECOND] += 2 * torch.randn(32).outer(torch.randn(32)).flatten()
        return values_N

    weights_T, _ = Rounds(seed).play(add_rank_one)
    assert weights_T[1] < 0.5 * weights_T[0]


def test_a_repeated_push_is_damped(seed):
    rounds = Rounds(seed)
    pushes = []
    for _ in range(24):
        rounds.play(lambda rounds: rounds.honest() + rounds.fixed_N, num_rounds=1)
        pushes.append(rounds.mean.values_n @ rounds.fixed_N / rounds.fixed_N.square().sum())
    assert max(pushes[12:]) < 0.75 * pushes[0]


def test_the_judge_needs_two_members_once_and_then_one(seed):
    rounds = Rounds(seed)
    weights_T, first = rounds.play(Rounds.honest, num_members=1)
    assert (weights_T.max(), first.verdict) == (0, Verdict.NO_REFERENCE)
    rounds.play(Rounds.honest, num_rounds=2)
    assert rounds.play(Rounds.honest, num_members=1)[1].verdict is Verdict.COUNTS
    assert rounds.play(Rounds.honest, num_members=0, num_rounds=1)[0].max() == 0
