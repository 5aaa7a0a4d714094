"""The stages of a run, and their human-readable descriptions.

A stage is a phase of training with its own budget (in rounds or tokens), learning rate and dataset.
The organiser adds one with `decentra stage`, and the run log records when it began.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decentra.config.dataset import DatasetSpec
from decentra.config.sections import MAX_COUNT, StopSpec
from decentra.config.stages import StageSpec
from decentra.protocol.messages import ResumePoint
from decentra.runtime.units import format_count, pluralise

STAGE_KIND = "stage"  # domain separator for the organiser's signature of a stage


@dataclass(frozen=True)
class Stage:
    """A stage that has begun.

    Attributes:
        spec: The stage's configuration.
        start: The run's round and token counts when the stage began.
        dataset: The stage's public dataset, which may be inherited from an earlier stage.
    """

    spec: StageSpec
    start: ResumePoint
    dataset: DatasetSpec | None

    def describe(self) -> str:
        """Returns a description of the stage's budget, learning rate and data."""
        spec = self.spec
        rate = f"a learning rate of {spec.peak_lr:.2g}"
        if spec.peak_lr > spec.start_lr:
            rate += f" (warmed up from {spec.start_lr:.2g})"
        if spec.lr_decay and spec.stop.has_budget:
            rate += f" that decays to {spec.final_lr:.2g}"
        if 0 < spec.lr_decay < 1 and spec.stop.has_budget:
            rate += f" in the last {spec.lr_decay:.0%}"
        data = "the peers' own files" if self.dataset is None else self.dataset.name
        return f"{describe_limits(spec.stop)}, at {rate}, on {data}"

    def describe_usage(self, used: ResumePoint) -> str:
        """Returns a description of the stage, and of the rounds and tokens trained in it."""
        return (
            f"Stage {self.spec.number}, after round {self.start.num_rounds}: {self.describe()}. "
            f"Trained: {format_count(used.num_tokens)} tokens in "
            f"{pluralise(used.num_rounds, 'round')}."
        )


def describe_limits(stop: StopSpec) -> str:
    """Returns a description of the budget of an asynchronous run or of one of its stages."""
    limits = []
    if stop.rounds is not None:
        limits.append(pluralise(min(stop.rounds, MAX_COUNT), "round"))
    if stop.tokens is not None:
        limits.append(f"{format_count(min(stop.tokens, MAX_COUNT))} tokens")
    text = ", or ".join(limits) or "until 'decentra stop'"
    if stop.has_budget and (stop.min_rounds or 0) > (stop.rounds or 0):
        text += f" and at least {stop.min_rounds} rounds"
    return text


def compute_usage(stages: Sequence[Stage], now: ResumePoint) -> list[ResumePoint]:
    """Returns the rounds and tokens trained in each stage, given the run's current counts."""
    ends = [*(stage.start for stage in stages[1:]), now]
    return [end.since(stage.start) for stage, end in zip(stages, ends, strict=True)]
