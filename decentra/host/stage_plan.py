"""Computes a run's next stage from the options of `decentra stage`.

A new stage can extend the budget, change the learning rate or dataset, or be a cooldown, which
decays the learning rate and then ends the run. This module performs no I/O.
"""

import math
from dataclasses import dataclass
from itertools import pairwise

from decentra.config import DatasetSpec, StopSpec, parse_config
from decentra.config.sections import MAX_COUNT, InnerSpec
from decentra.config.stages import MAX_STAGES, MAX_WARMUP_ROUNDS, MIN_COOLDOWN_ROUNDS, StageSpec
from decentra.errors import ConfigError
from decentra.protocol.run_state import RunState


@dataclass(frozen=True)
class StageRequest:
    """The options of `decentra stage`. An option that is None leaves its setting unchanged.

    Attributes:
        is_cooldown: Whether to decay the learning rate over `num_tokens` or `num_rounds`, and then
            end the run.
        is_extension: Whether to add `num_tokens` or `num_rounds` to the remaining budget.
        num_tokens: The length of the cooldown or extension in tokens.
        num_rounds: The length of the cooldown or extension in rounds.
        learning_rate: The new peak learning rate.
        lr_floor: The final learning rate, as a fraction of the peak.
        dataset: The new public dataset.
    """

    is_cooldown: bool = False
    is_extension: bool = False
    num_tokens: int | None = None
    num_rounds: int | None = None
    learning_rate: float | None = None
    lr_floor: float | None = None
    dataset: DatasetSpec | None = None

    def check(self, *, has_dataset: bool) -> None:
        """Raises ConfigError for options that contradict each other, or that change nothing."""
        num_amounts = (self.num_tokens is not None) + (self.num_rounds is not None)
        if self.is_cooldown and self.is_extension:
            raise ConfigError(
                "stage: pass either --cooldown or --extend; --extend includes learning rate decay"
            )
        if (self.is_cooldown or self.is_extension) and num_amounts != 1:
            raise ConfigError("stage: --cooldown and --extend need either --tokens or --rounds")
        if num_amounts and not (self.is_cooldown or self.is_extension):
            raise ConfigError("stage: --tokens and --rounds need --cooldown or --extend")
        if (self.num_tokens or self.num_rounds or 0) > MAX_COUNT:
            raise ConfigError(f"stage: expected at most {MAX_COUNT:.0e} tokens or rounds")
        if self.is_cooldown and (self.num_rounds or math.inf) < MIN_COOLDOWN_ROUNDS:
            raise ConfigError(
                f"--rounds: a cooldown takes at least {MIN_COOLDOWN_ROUNDS} rounds, "
                f"got {self.num_rounds}"
            )
        if self.learning_rate is not None and not 0 < self.learning_rate <= 1:
            raise ConfigError(f"--lr: expected a number in (0, 1], got {self.learning_rate:g}")
        if self.lr_floor is not None and not 0 <= self.lr_floor <= 1:
            raise ConfigError(f"--lr-floor: expected a number in [0, 1], got {self.lr_floor:g}")
        if not (num_amounts or has_dataset or self.learning_rate or self.lr_floor is not None):
            raise ConfigError(
                "stage: pass --cooldown, --extend, --lr, --lr-floor or --dataset. "
                "'decentra status' shows the current stage"
            )


def plan_stage(
    inner: InnerSpec, state: RunState, request: StageRequest, current_lr: float
) -> StageSpec:
    """Returns the next stage of a run.

    Args:
        inner: The manifest's settings of the learning rate's decay.
        state: The state of the run.
        request: The requested changes.
        current_lr: The current learning rate according to the stage's schedule.

    Raises:
        ConfigError: The request is not valid for this run.
    """
    current_spec = state.stage.spec
    if current_spec.number == MAX_STAGES:
        raise ConfigError(f"a run has at most {MAX_STAGES} stages; start a new run from its model")
    floor = _current_floor(inner, state) if request.lr_floor is None else request.lr_floor
    stable_lr = request.learning_rate or current_spec.stable_lr

    if request.is_cooldown:
        stop = {"tokens": request.num_tokens, "rounds": request.num_rounds}
        stop["min_rounds"] = MIN_COOLDOWN_ROUNDS
        peak_lr = request.learning_rate or current_lr
        stable_lr = current_spec.stable_lr
        lr_decay = 1.0
    elif request.is_extension:
        stop = _extended_budget(state, request)
        peak_lr = stable_lr
        lr_decay = _extended_decay(inner, state, parse_config(StopSpec, stop, "stage"))
    else:
        stop = _remaining_budget(state).model_dump()
        lr_decay = _remaining_decay(state)
        peak_lr = request.learning_rate or _remaining_peak(state, current_lr)

    final_lr = floor * peak_lr
    keeps_schedule = not (request.is_cooldown or request.is_extension or request.learning_rate)
    if keeps_schedule and request.lr_floor is None:
        final_lr = min(current_spec.final_lr, peak_lr)
    fields = {
        "number": current_spec.number + 1,
        "stop": stop,
        "start_lr": current_lr,
        "peak_lr": peak_lr,
        "final_lr": final_lr,
        "stable_lr": stable_lr,
        "lr_decay": lr_decay,
        "dataset": request.dataset,
    }
    stage = parse_config(StageSpec, fields, "stage")
    state.rules.stages.check(stage)
    return stage


def _current_floor(inner: InnerSpec, state: RunState) -> float:
    """Returns the latest `--lr-floor`, or the manifest's floor if no stage has changed it.

    A stage stores only its final learning rate. The ratio to its peak is the floor, unless the
    stage took over the final learning rate of its predecessor, or has none.
    """
    floor = inner.floor_fraction
    for before, spec in pairwise(stage.spec for stage in state.stages):
        has_same_end = spec.final_lr == min(before.final_lr, spec.peak_lr)
        keeps_schedule = has_same_end and spec.stable_lr == before.stable_lr
        is_constant = not spec.lr_decay and spec.final_lr == spec.peak_lr
        if spec.peak_lr and not (keeps_schedule or is_constant):
            floor = spec.final_lr / spec.peak_lr
    return floor


def _remaining_peak(state: RunState, current_lr: float) -> float:
    """Returns the peak learning rate with which a new stage continues the present schedule."""
    current_spec = state.stage.spec
    if _remaining_decay(state) < 1:
        return current_spec.peak_lr
    if current_spec.number == 1:  # may follow any scheduler of transformers
        return current_lr
    return current_spec.learning_rate(state.progress or 0.0, num_rounds=MAX_WARMUP_ROUNDS)


def _extended_decay(inner: InnerSpec, state: RunState, stop: StopSpec) -> float:
    """Returns the fraction of the extended budget in which the learning rate decays.

    The decay phase covers at least as many rounds as it did before the extension.
    """
    if not state.stages[0].spec.lr_decay:
        return 0.0
    default = inner.decay_fraction
    if state.progress == 1 or not (state.num_rounds and state.num_tokens):
        return default
    round_tokens = state.num_tokens / state.num_rounds
    num_decaying = _remaining_decay(state) * _remaining_budget(state).expected_rounds(round_tokens)
    return min(1.0, max(default, num_decaying / stop.expected_rounds(round_tokens)))


def _remaining_decay(state: RunState) -> float:
    """Returns the fraction of the remaining budget in which the learning rate decays."""
    return min(1.0, state.stage.spec.lr_decay / (1 - (state.progress or 0.0)))


def _remaining_budget(state: RunState) -> StopSpec:
    if state.progress == 1:
        raise ConfigError("the run's budget is exhausted; also pass --extend or --cooldown")
    stop = state.stage.spec.stop
    used = state.stage_usage
    return StopSpec(
        tokens=stop.tokens and max(1, stop.tokens - used.num_tokens),
        rounds=stop.rounds and max(1, stop.rounds - used.num_rounds),
        min_rounds=max(0, (stop.min_rounds or 0) - used.num_rounds) or None,
    )


def _extended_budget(state: RunState, request: StageRequest) -> dict[str, int | None]:
    """Returns the remaining budget plus the requested extension.

    Tokens and rounds are converted using the run's mean number of tokens per round.
    """
    if state.progress == 1:
        return {"tokens": request.num_tokens, "rounds": request.num_rounds}
    left = _remaining_budget(state)
    if not left.has_budget:
        raise ConfigError("--extend: the run has no budget; use --cooldown to end it")
    if not (state.num_rounds and state.num_tokens):
        return _extended_before_first_round(left, request)

    round_tokens = state.num_tokens / state.num_rounds
    num_rounds = left.expected_rounds(round_tokens)
    if request.num_rounds is not None:
        return {"rounds": math.ceil(num_rounds) + request.num_rounds}
    num_tokens = round(num_rounds * round_tokens) + (request.num_tokens or 0)
    return {"tokens": num_tokens, "min_rounds": left.min_rounds}


def _extended_before_first_round(left: StopSpec, request: StageRequest) -> dict[str, int | None]:
    if request.num_tokens is not None and left.tokens and not left.rounds:
        return {"tokens": left.tokens + request.num_tokens, "min_rounds": left.min_rounds}
    if request.num_rounds is not None and left.rounds and not left.tokens:
        return {"rounds": left.rounds + request.num_rounds}
    raise ConfigError(
        "--extend: cannot convert between tokens and rounds before the first round. "
        "Use the same unit as the run's budget, or extend the run later"
    )
