"""A guest's delta counts as far as it is an independent sample of what the members send."""

import math
from collections import Counter
from typing import NamedTuple

import pytest
import torch

from decentra.deltas.outer.guests import PartJudge
from decentra.deltas.outer.inputs import split_into_parts
from decentra.deltas.outer.reference import measure_members
from decentra.deltas.verdicts import Verdict
from tests.unit.deltas.compression.helpers import fragment_of
from tests.unit.deltas.outer.two_deltas import delta

FRAGMENT = fragment_of({"large.weight": (128, 128), "small.weight": (32, 32)})
SIZE = FRAGMENT.num_elements
FIRST, SECOND = (slice(slot.offset, slot.offset + slot.size) for slot in FRAGMENT.slots)
TOKENS = 100
NUM_ROUNDS = 16

pytestmark = pytest.mark.parametrize("seed", range(3))


class Outcome(NamedTuple):
    verdict: Verdict
    tokens: int


def part(values_N, tokens):
    return split_into_parts(delta(values_N, tokens), FRAGMENT)[0]


class Rounds:
    """Honest deltas are each round's signal plus twice as much noise."""

    def __init__(self, seed):
        torch.manual_seed(seed)
        self.judge = PartJudge(FRAGMENT, max_weight=2.0)
        self.last_N = torch.randn(SIZE)
        self.fixed_N = torch.randn(SIZE)
        self.num_waits = Counter()
        self.member_cosine = None

    def honest(self):
        return self.signal_N + 2 * torch.randn(SIZE)

    def play(self, forge, num_guests=1, num_members=2, num_rounds=NUM_ROUNDS, tokens=TOKENS):
        """Returns the guests' total weight in each tensor, in members, and the first's outcome."""
        for _ in range(num_rounds):
            self.signal_N = 0.6 * self.last_N / self.last_N.std() + 0.8 * torch.randn(SIZE)
            members = [part(self.honest(), TOKENS) for _ in range(num_members)]
            self.shared_N = self.honest()
            guests = {f"g{index}": part(forge(self), tokens) for index in range(num_guests)}
            reference = measure_members(FRAGMENT, members, self.last_N)
            self.judge.observe(reference)
            judgement = self.judge.judge(guests, reference, self.num_waits, self.member_cosine)
            self.last_N = self.honest() + self.honest()
        if judgement is None:
            return torch.zeros(2), Outcome(Verdict.NO_REFERENCE, 0)
        outcome = Outcome(judgement.verdicts["g0"], judgement.tokens["g0"])
        if judgement.delta is None:
            return torch.zeros(2), outcome
        # The round's mean shows how far the guests have moved it from the members'.
        members_N = sum(member.values.dense() for member in members) / num_members
        guests_N = sum(guest.values.dense() for guest in guests.values()) / num_guests
        self.joint = judgement.delta
        fraction = self.joint.weight / (self.joint.weight + num_members * TOKENS)
        self.push_N = fraction * (self.joint.values() - members_N)
        difference_N = guests_N - members_N
        fractions_T = torch.stack(
            [
                self.push_N[span] @ difference_N[span] / difference_N[span].square().sum()
                for span in (FIRST, SECOND)
            ]
        )
        return num_members * fractions_T / (1 - fractions_T), outcome


def test_honest_guests_count_like_members_after_a_probation(seed):
    rounds = Rounds(seed)
    weights_T, first = rounds.play(Rounds.honest, 8, num_rounds=1)
    assert first.verdict is Verdict.ON_PROBATION
    assert first.tokens == 0
    weights_T, first = rounds.play(Rounds.honest, 8)
    assert rounds.joint.weight > 6 * TOKENS
    assert weights_T.min() > 6
    assert (first.verdict, first.tokens) == (Verdict.COUNTS, TOKENS)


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
    assert (first.verdict, first.tokens) == (verdict, 0)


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
    _, first = rounds.play(lambda rounds: 100 * rounds.honest(), tokens=10**9)
    assert 0 < rounds.joint.weight <= 2 * TOKENS
    assert 0 < first.tokens <= 2 * TOKENS
    assert rounds.joint.values().norm() < 2.1 * rounds.honest().norm()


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
        pushes.append(rounds.joint.values() @ rounds.fixed_N / rounds.fixed_N.square().sum())
    assert max(pushes[12:]) < 0.75 * pushes[0]


def test_the_judge_needs_two_members_once_and_then_one(seed):
    rounds = Rounds(seed)
    weights_T, first = rounds.play(Rounds.honest, num_members=1)
    assert (weights_T.max(), first.verdict) == (0, Verdict.NO_REFERENCE)
    rounds.play(Rounds.honest, num_rounds=2)
    assert rounds.play(Rounds.honest, num_members=1)[1].verdict is Verdict.COUNTS
    assert measure_members(FRAGMENT, [part(torch.zeros(SIZE), TOKENS)], rounds.last_N) is None


def test_the_logged_cosine_stands_in_for_a_second_member(seed):
    first_host, second_host = Rounds(seed), Rounds(seed + 10)
    first_host.play(Rounds.honest)
    second_host.member_cosine = float(first_host.judge.usual_T.sum())
    assert second_host.play(Rounds.honest, num_members=1, num_rounds=4)[1] == (
        Verdict.COUNTS,
        TOKENS,
    )
    assert second_host.play(lambda rounds: 2 * rounds.fixed_N, num_members=1)[1].tokens == 0


def test_the_members_cosine_leaves_out_the_last_update(seed):
    torch.manual_seed(seed)
    last_N, signal_N, *noises = torch.randn(5, SIZE)
    deltas = [scale * (last_N + signal_N + each) for scale, each in enumerate(noises, start=1)]
    units = [values_N / values_N.norm() for values_N in deltas]
    novel = [unit_N - unit_N @ last_N / last_N.square().sum() * last_N for unit_N in units]
    products = [novel[first] * novel[second] for first, second in [(0, 1), (0, 2), (1, 2)]]
    expected_T = torch.stack(
        [sum(each[span].sum() for each in products) / 3 for span in (FIRST, SECOND)]
    )
    reference = measure_members(FRAGMENT, [part(each, TOKENS) for each in deltas], last_N)
    torch.testing.assert_close(reference.cosines_T.float(), expected_T, rtol=1e-3, atol=0)


def test_what_the_rules_for_tensors_discard_earns_nothing(seed):
    def add_rank_one(rounds):
        values_N = rounds.honest()
        values_N[FIRST] += 2 * torch.randn(128).outer(torch.randn(128)).flatten()
        return values_N

    def only_second(rounds):
        values_N = 2 * torch.randn(SIZE)
        values_N[SECOND] = 2 * math.sqrt(5) * rounds.signal_N[SECOND]
        return values_N

    assert Rounds(seed).play(add_rank_one)[1].tokens == 0
    assert Rounds(seed).play(only_second)[1] == (Verdict.DISAGREES, 0)


def test_a_delta_whose_norm_underflows_saves_up_no_trust(seed):
    def reverse_second(rounds):
        values_N = rounds.honest()
        values_N[SECOND] *= -1
        return values_N

    rounds = Rounds(seed)
    rounds.play(lambda rounds: 1e-25 * rounds.honest(), num_rounds=1)
    assert rounds.play(reverse_second)[0][1] == 0


def test_a_guest_that_had_to_wait_earns_its_tokens_but_no_more_weight(seed):
    def play(num_waits):
        rounds = Rounds(seed)
        rounds.num_waits["g0"] = num_waits
        _, first = rounds.play(lambda rounds: 3 * rounds.honest(), tokens=9 * TOKENS)
        return first.tokens, rounds.joint.weight

    (waited_tokens, waited_weight), (tokens, weight) = play(8), play(0)
    assert tokens <= 2 * TOKENS
    assert waited_tokens > 8 * TOKENS
    assert waited_weight == weight
