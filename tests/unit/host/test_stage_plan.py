"""What `decentra stage` makes of its options, in any order of stages."""

import zlib
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import DatasetSpec, Manifest, StopSpec
from decentra.config.resolve import resolve
from decentra.config.stages import WARMUP_GROWTH, decode_stage
from decentra.errors import ConfigError
from decentra.host.stage_plan import StageRequest
from decentra.protocol import limits, log
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
from tests.support.coordinating import DENSE, manifest
from tests.support.public_data import listed_dataset
from tests.support.staging import next_stage

RUN_KEY = Keypair.from_seed(bytes(32))
ROUND_TOKENS = 1000
LR = 0.01
DATASET = DatasetSpec.model_validate(listed_dataset("text"))


def new_run(stop: StopSpec, **changes: Any) -> RunState:
    rules: Manifest = manifest().model_copy(
        update={"stop": stop, "sft": {"learning_rate": LR}, **changes}
    )
    state = new_run_state(resolve(rules))
    state.apply(1, state.snapshot())
    return state


def train(state: RunState, num_rounds: int) -> None:
    """Adds rounds until the budget is used up."""
    for _ in range(num_rounds):
        if state.progress == 1:
            return
        weights = state.fragment_states[DENSE].weights
        updates = [
            log.Update(fragment, weights, 1, weights, (), tokens=(ROUND_TOKENS,))
            for fragment in state.fragment_states
        ]
        state.apply(state.number + 1, log.Commit((), tuple(updates)))


def start(state: RunState, **request: Any) -> None:
    staged = next_stage(manifest(), state, RUN_KEY, **request)
    state.apply(state.number + 1, replace(staged, start=state.counts))


def rounds_until_end(state: RunState) -> int:
    train(state, 10_000)
    return state.num_rounds


@pytest.mark.parametrize(("tokens", "expected"), [(10_000, 100), (300_000, 300)])
def test_a_budget_ends_with_the_later_of_its_tokens_and_its_rounds(
    tokens: int, expected: int
) -> None:
    state = new_run(StopSpec(tokens=tokens, min_rounds=100))
    train(state, expected // 2)
    assert (state.progress, state.learning_rate) == (0.5, LR)
    assert rounds_until_end(state) == expected
    assert state.milestones == {3 * expected // 4}


@pytest.mark.parametrize(
    "stop", [StopSpec(rounds=100), StopSpec(tokens=100_000), StopSpec(tokens=10, min_rounds=100)]
)
@pytest.mark.parametrize("amount", [{"num_rounds": 30}, {"num_tokens": 30_000}])
@pytest.mark.parametrize("num_rounds", [40, 100])
def test_an_extension_adds_its_amount(stop: StopSpec, amount: dict, num_rounds: int) -> None:
    state = new_run(stop)
    train(state, num_rounds)
    start(state, is_extension=True, **amount)
    assert rounds_until_end(state) == 130


@pytest.mark.parametrize("num_rounds", [10, 90])
def test_a_new_dataset_keeps_the_schedule(num_rounds: int) -> None:
    switched, unchanged = (new_run(StopSpec(rounds=100), dataset=DATASET) for _ in range(2))
    train(switched, num_rounds)
    train(unchanged, num_rounds)
    switched.apply(switched.number + 1, log.Dealt((log.DealtShard(0, "anna"),)))
    start(switched, dataset=DATASET.model_copy(update={"source": "https://example.com/"}))
    assert not switched.shards.unfinished
    while unchanged.progress < 1:
        assert switched.learning_rate == pytest.approx(unchanged.learning_rate)
        train(switched, 1)
        train(unchanged, 1)
    assert switched.progress == 1


def test_the_limits_follow_the_stage() -> None:
    state = new_run(StopSpec(tokens=1 << 40))
    first = limits.first_limit(state.rules.limit, state.stage.spec)
    start(state, is_cooldown=True, num_tokens=8000, learning_rate=2 * LR)
    assert limits.first_limit(state.rules.limit, state.stage.spec).rms == pytest.approx(
        2 * first.rms, rel=0.01
    )
    assert limits.max_tokens(state.stage.spec, state.fragment_states[DENSE]) == 1000


requests = st.sampled_from(
    [
        {"is_cooldown": True, "num_rounds": 12},
        {"is_cooldown": True, "num_tokens": 1, "lr_floor": 0.0},
        {"is_extension": True, "num_rounds": 25},
        {"is_extension": True, "num_tokens": 500},
        {"learning_rate": 10 * LR},
        {"learning_rate": LR / 10},
    ]
)


@given(st.lists(st.tuples(st.integers(1, 30), requests), max_size=6))
def test_the_learning_rate_never_jumps_up_and_a_snapshot_has_the_plan(
    orders: list[tuple[int, dict[str, Any]]],
) -> None:
    state = new_run(StopSpec(rounds=40))
    for num_rounds, request in orders:
        train(state, num_rounds)
        before = state.learning_rate
        if state.progress == 1 and "learning_rate" in request:
            with pytest.raises(ConfigError, match="--extend"):
                start(state, **request)
            continue
        start(state, **request)
        floor = 0.01 * state.stage.spec.peak_lr
        assert 0 < state.learning_rate <= 1.001 * WARMUP_GROWTH * max(before, floor)

    restored = new_run_state(state.rules)
    restored.apply(state.number, state.snapshot())
    assert (restored.stages, restored.milestones) == (state.stages, state.milestones)
    assert rounds_until_end(restored) == rounds_until_end(state) < 1000


def test_a_run_never_switches_between_public_data_and_own_files() -> None:
    with pytest.raises(ConfigError, match="own files"):
        start(new_run(StopSpec(rounds=9)), dataset=DATASET)
    chats = DatasetSpec.model_validate(listed_dataset("messages"))
    with pytest.raises(ConfigError, match="plain text"):
        start(new_run(StopSpec(rounds=9), dataset=DATASET), dataset=chats)


@pytest.mark.parametrize(
    "request_",
    [
        StageRequest(),
        StageRequest(is_cooldown=True),
        StageRequest(is_cooldown=True, num_rounds=9),
        StageRequest(is_cooldown=True, is_extension=True, num_rounds=20),
        StageRequest(num_tokens=5),
        StageRequest(learning_rate=float("nan")),
        StageRequest(lr_floor=2),
    ],
)
def test_bad_options_are_refused(request_: StageRequest) -> None:
    with pytest.raises(ConfigError):
        request_.check(has_dataset=False)


@pytest.mark.parametrize("encoded", [b"junk", zlib.compress(b"{}"), zlib.compress(b" " * 10**7)])
def test_a_malformed_stage_is_refused(encoded: bytes) -> None:
    with pytest.raises(ConfigError):
        decode_stage(encoded)


def test_a_stage_holds_a_dataset_of_700_files() -> None:
    files = [
        {"name": f"data/{n:05d}.parquet", "num_bytes": 2**31 + n**3, "num_rows": 7919 * n + 1}
        for n in range(700)
    ]
    dataset = DatasetSpec.model_validate(listed_dataset("text") | {"files": files})
    stage = resolve(manifest()).stages.first.model_copy(update={"dataset": dataset})
    assert decode_stage(stage.encode()).dataset.id == dataset.id


def test_an_extension_keeps_a_learning_rate_that_was_lowered_during_the_decay() -> None:
    state = new_run(StopSpec(rounds=100))
    train(state, 80)
    start(state, learning_rate=LR / 10)
    start(state, is_extension=True, num_rounds=100)
    assert state.stage.spec.peak_lr == LR / 10


def test_a_small_extension_does_not_shorten_the_decay() -> None:
    state = new_run(StopSpec(rounds=1000))
    train(state, 740)
    start(state, is_extension=True, num_rounds=10)
    assert state.stage.spec.lr_decay * 270 == pytest.approx(250)


def test_a_budget_beyond_a_float_is_refused_and_can_still_be_described() -> None:
    huge = 10**400
    with pytest.raises(ConfigError, match="at most"):
        StageRequest(is_cooldown=True, num_rounds=huge).check(has_dataset=False)
    assert new_run(StopSpec(tokens=huge, rounds=huge)).stage.describe()


@pytest.mark.parametrize("floor", [0.0, 0.3])
@pytest.mark.parametrize("scheduler", ["warmup_stable_decay", "constant"])
@pytest.mark.parametrize(
    "between",
    [
        {"learning_rate": LR / 2},
        {"dataset": DATASET},
        {"is_extension": True, "num_rounds": 30},
        {"is_cooldown": True, "num_rounds": 30},
    ],
)
def test_later_stages_inherit_the_floor(
    floor: float, scheduler: str, between: dict[str, Any]
) -> None:
    sft = {"learning_rate": LR, "lr_scheduler_type": scheduler}
    state = new_run(StopSpec(rounds=100), dataset=DATASET, sft=sft)
    start(state, lr_floor=floor)
    train(state, 90)
    start(state, **between)
    train(state, 5)
    start(state, is_cooldown=True, num_rounds=10)
    assert state.stage.spec.final_lr == pytest.approx(floor * state.stage.spec.peak_lr)


def test_a_new_dataset_does_not_cut_a_warm_up_short() -> None:
    state = new_run(StopSpec(rounds=100), dataset=DATASET)
    train(state, 80)
    start(state, learning_rate=10 * LR)
    start(state, dataset=DATASET)
    assert state.stage.spec.peak_lr == pytest.approx(10 * LR)
