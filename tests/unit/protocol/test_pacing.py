"""Which trainers are slow, and when a trainer sends a delta."""

from collections.abc import Mapping, Sequence
from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.config.sections import RoundSpec
from decentra.ids import PeerId
from decentra.protocol import pacing
from decentra.protocol.bounds import MAX_COUNT
from decentra.protocol.messages import Counters, Plan, SlowTrainers

STEP_TOKENS = 100
ROUNDS = resolve(Manifest(name="run", rounds=RoundSpec(inner_steps=5))).pacing
MALLORY = PeerId("mallory")
ANNA = PeerId("anna")


def reports_of(speeds: Sequence[int]) -> dict[PeerId, Counters]:
    """Returns the reports of trainers that make these numbers of steps in a round of a second."""
    reports = {}
    for index, speed in enumerate(speeds):
        reports[PeerId(f"peer-{index}")] = Counters(
            num_steps=1000,
            num_tokens=1000 * STEP_TOKENS,
            tokens_per_s=speed * STEP_TOKENS,
            round_steps=speed,
        )
    return reports


def slow_among(reports: Mapping[PeerId, Counters]) -> SlowTrainers:
    return pacing.find_slow_trainers(reports, dict.fromkeys(reports, (0, 1)))


def test_trainers_within_a_factor_of_two_are_not_slow() -> None:
    assert slow_among(reports_of([20, 20, 15, 10, 10])) == SlowTrainers()


def test_two_fast_trainers_set_the_pace_and_a_single_one_does_not() -> None:
    assert slow_among(reports_of([100, 5, 5, 5, 5])) == SlowTrainers()
    slow = slow_among(reports_of([100, 50, 5, 5, 5]))
    assert slow == SlowTrainers(("peer-3", "peer-4"), delta_tokens=30 * STEP_TOKENS)


def test_no_trainer_is_slow_beside_the_only_fast_trainer_of_its_expert() -> None:
    reports = reports_of([50, 50, 5, 5, 50, 5, 5, 5, 5])
    shares = dict(zip(reports, [(0,)] * 4 + [(1,)] * 4 + [(2,)], strict=True))
    assert pacing.find_slow_trainers(reports, shares).trainers == ("peer-3", "peer-8")


def test_a_trainer_without_a_report_is_not_slow() -> None:
    assert slow_among(reports_of([50, 50, 50, 0])) == SlowTrainers()


def test_no_false_report_asks_for_more_than_the_fastest_honest_trainer_does() -> None:
    """Searches all crowds of up to five honest trainers with four speeds, and nine lies."""
    lies = product([1e-9, 15.0 * STEP_TOKENS, 1e12], [0, 15, MAX_COUNT])
    liars = [Counters(1, MAX_COUNT, tokens_per_s=speed, round_steps=steps) for speed, steps in lies]
    crowds = [crowd for size in range(1, 6) for crowd in product([1, 5, 11, 20], repeat=size)]
    for speeds, liar in product(crowds, liars):
        honest = reports_of(speeds)
        slow = slow_among(honest | {MALLORY: liar})
        assert slow.delta_tokens <= STEP_TOKENS * max(speeds)
        for peer in honest.keys() & slow.trainers:
            assert 2 * honest[peer].round_steps < max(speeds)
        assert len(honest.keys() - slow.trainers) >= min(2, len(honest))


def test_a_slow_trainer_waits_for_its_tokens_and_for_no_turn() -> None:
    plan = Plan(current_trainers=(MALLORY,), slow=SlowTrainers((ANNA,), delta_tokens=1000))
    assert not pacing.is_delta_due(plan, ROUNDS, ANNA, num_steps=9, num_tokens=900)
    assert pacing.is_delta_due(plan, ROUNDS, ANNA, num_steps=10, num_tokens=1000)
    assert not pacing.is_delta_due(plan, ROUNDS, ANNA, num_steps=4, num_tokens=1000)


@given(delta_tokens=st.integers(0, MAX_COUNT))
def test_no_plan_silences_a_slow_trainer(delta_tokens: int) -> None:
    plan = Plan(slow=SlowTrainers((ANNA,), delta_tokens))
    num_steps = pacing.MAX_WITHHELD_STEPS
    assert pacing.is_delta_due(plan, ROUNDS, ANNA, num_steps=num_steps, num_tokens=num_steps)


def test_slow_trainers_do_not_shorten_the_step_of_a_turn() -> None:
    fast = [PeerId(f"fast-{index}") for index in range(4)]
    slow = [PeerId(f"slow-{index}") for index in range(10)]
    plan = Plan(current_trainers=tuple(fast[:2]), slow=SlowTrainers(tuple(slow), 1))
    assert pacing.active_fraction(plan, fast[:2] + slow[:3], fast + slow) == 0.5
