"""The metrics that trainers report to the host: losses, counters and timings.

The metrics are self-reported and not verified. All monitoring outputs display
`PeerEvaluation.metrics`, which includes any values that the training loop passes to `Swarm.log`. A
custom metric therefore needs no change to this module.
"""

import operator
from dataclasses import asdict, astuple, dataclass, field, replace
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.config.prompt_format import PromptFormat
from decentra.ids import Digest, PeerId
from decentra.protocol.bounds import (
    Count,
    Label,
    Loss,
    NamedValues,
    PerEarlierSet,
    Rate,
    Seconds,
    SetName,
    clamp_count,
)
from decentra.protocol.loss_trend import LossRise

# These metrics describe the weights that a trainer evaluated last. All other metrics describe its
# latest training step. A metric of an earlier set has the set's name as a suffix, after a slash.
EVALUATED_METRICS = ("held_out_loss", "initial_held_out_loss", "forgetting")
NO_WEIGHTS = Digest("")


@dataclass(frozen=True, slots=True)
class Work:
    """A peer's cumulative counters. Sums and differences are clamped to the range of `Count`."""

    TAG: ClassVar[str] = "work"

    num_steps: Count = 0
    num_tokens: Count = 0
    sent_bytes: Count = 0
    received_bytes: Count = 0

    def __add__(self, other: Work) -> Work:
        sums = map(operator.add, astuple(self), astuple(other), strict=True)
        return Work(*map(clamp_count, sums))

    def __sub__(self, other: Work) -> Work:
        differences = map(operator.sub, astuple(self), astuple(other), strict=True)
        return Work(*map(clamp_count, differences))


@dataclass(frozen=True, slots=True)
class TimeSpent:
    """A breakdown of a trainer process's time in seconds, from its first step to its latest.

    Attributes:
        steps_s: Time spent in training steps and any other code of the training loop.
        rows_s: Time spent waiting for training data.
        updates_s: Time spent applying updates and exporting deltas.
        evaluation_s: Time spent evaluating the global model.
        peers_s: Time spent waiting for other peers.
    """

    steps_s: Seconds = 0.0
    rows_s: Seconds = 0.0
    updates_s: Seconds = 0.0
    evaluation_s: Seconds = 0.0
    peers_s: Seconds = 0.0

    def fractions(self) -> dict[str, float]:
        """Returns each category's fraction of the total time, or {} if no time was recorded.

        The keys are the field names without their unit, such as "steps".
        """
        total_s = sum(astuple(self))
        parts = asdict(self).items() if total_s else ()
        return {name.removesuffix("_s"): round(part_s / total_s, 4) for name, part_s in parts}


@dataclass(frozen=True, slots=True)
class LeftOutRows:
    """Statistics on the rows of a public dataset that a trainer process skipped as unusable.

    Attributes:
        num_rows: The number of skipped rows.
        num_read: The total number of rows that the process has read.
        reason: The most frequent reason for skipping a row.
    """

    num_rows: Count
    num_read: Count
    reason: Label


@dataclass(frozen=True, slots=True)
class EarlierSet:
    """A trainer's losses on the validation set of an earlier version of the model.

    Attributes:
        name: The name that the trainer's user has chosen for the set.
        loss: The loss of the most recently evaluated weights.
        initial_loss: The loss of the run's initial weights.
    """

    name: SetName
    loss: Loss | None = None
    initial_loss: Loss | None = None


@dataclass(frozen=True, slots=True)
class TrainingStats:
    """Statistics that help users interpret a trainer's held-out loss. None means unknown.

    Attributes:
        num_rows: The number of training examples.
        num_held_out_rows: The number of held-out examples.
        epochs: The number of epochs trained, excluding missed rounds.
        logged: The latest value of each metric that the training loop has logged.
        general_loss: The loss of the most recently evaluated weights on a general-domain text, used
            to measure forgetting.
        initial_general_loss: The loss of the base model on the same text.
        loss_rise: Set while the training or held-out loss stays far above its minimum.
        prompt_format: The most common prompt format in the trainer's data.
        num_idle_experts: The number of MoE experts, over all layers, that have recently received
            almost no tokens.
        num_frozen_bits: The bit width of the quantized frozen weights.
        time_spent: A breakdown of the trainer's time.
        left_out: Set once the trainer has skipped a row of the run's dataset.
        earlier_sets: The losses on the validation sets of earlier versions.
        held_out_id: A digest of the held-out rows, if it is known. Peers with the same rows count
            once in a run's held-out loss.
    """

    num_rows: Count | None = None
    num_held_out_rows: Count | None = None
    epochs: Rate | None = None
    logged: NamedValues = ()
    general_loss: Loss | None = None
    initial_general_loss: Loss | None = None
    loss_rise: LossRise | None = None
    prompt_format: PromptFormat | None = None
    num_idle_experts: Count | None = None
    num_frozen_bits: Count | None = None
    time_spent: TimeSpent | None = None
    left_out: LeftOutRows | None = None
    earlier_sets: PerEarlierSet[EarlierSet] = ()
    held_out_id: Annotated[Label, Field(exclude_if=lambda value: not value)] = ""

    def without_losses(self) -> TrainingStats:
        """Returns a copy without the metrics that were measured on trained weights."""
        return replace(
            self,
            logged=(),
            general_loss=None,
            loss_rise=None,
            num_idle_experts=None,
            earlier_sets=tuple(
                replace(earlier_set, loss=None) for earlier_set in self.earlier_sets
            ),
        )

    @property
    def forgetting(self) -> float | None:
        """The increase of the loss on the general text, relative to the base model."""
        if self.general_loss is None or self.initial_general_loss is None:
            return None
        return self.general_loss - self.initial_general_loss


@dataclass(frozen=True, slots=True)
class PeerEvaluation:
    """The host's record of a trainer's latest losses at one point in time.

    Attributes:
        peer: The trainer's id.
        name: The trainer's name.
        time_s: The Unix time of the record.
        round: The round of the most recently evaluated weights.
        held_out_loss: The loss of those weights on the trainer's held-out data, if it has any.
        initial_held_out_loss: The loss of the initial weights on the same data.
        stats: The trainer's other statistics at the time of the record.
        training_round: The run's round at the time of the record.
        training_loss: The trainer's recent training loss.
        work: The trainer's cumulative counters.
        branch: The number of rollbacks so far. It distinguishes rounds that were trained again.
        weights: In an asynchronous run, the digest of the evaluated weights. Empty if the host's
            release did not record it.
    """

    TAG: ClassVar[str] = "peer-evaluation"

    peer: PeerId
    name: Label
    time_s: Seconds
    round: Count
    held_out_loss: Loss | None = None
    initial_held_out_loss: Loss | None = None
    stats: TrainingStats = field(default_factory=TrainingStats)
    training_round: Count = 0
    training_loss: Loss | None = None
    work: Work = field(default_factory=Work)
    branch: Count = 0
    weights: Annotated[Digest, Field(exclude_if=lambda value: not value)] = NO_WEIGHTS

    @property
    def metrics(self) -> dict[str, float]:
        """All available metrics by name. Built-in metrics take precedence over logged ones."""
        fields = {
            "epochs": self.stats.epochs,
            "loss": self.training_loss,
            "held_out_loss": self.held_out_loss,
            "initial_held_out_loss": self.initial_held_out_loss,
            "forgetting": self.stats.forgetting,
        }
        for earlier_set in self.stats.earlier_sets:
            fields[f"held_out_loss/{earlier_set.name}"] = earlier_set.loss
            fields[f"initial_held_out_loss/{earlier_set.name}"] = earlier_set.initial_loss
        metrics = {name: value for name, value in fields.items() if value is not None}
        for name, value in self.stats.logged:
            metrics.setdefault(name, value)
        return metrics
