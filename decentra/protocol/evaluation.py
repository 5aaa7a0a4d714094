"""The trainers' reports of their metrics. Nothing verifies them. No I/O.

Every view shows `PeerEvaluation.metrics`, so a new metric needs only a call of `Swarm.log`.
"""

from __future__ import annotations

import operator
from dataclasses import asdict, astuple, dataclass, field, replace
from typing import ClassVar

from decentra.config.prompt_format import PromptFormat
from decentra.ids import PeerId
from decentra.protocol.bounds import Count, Label, Loss, NamedValues, Rate, Seconds, clamp_count
from decentra.protocol.loss_trend import LossRise

# These belong to the weights that a trainer evaluated last, and all others to its newest step.
EVALUATED_METRICS = ("held_out_loss", "initial_held_out_loss", "forgetting")


@dataclass(frozen=True, slots=True)
class Work:
    """The counters of a peer that only grow. Sums and differences stay within their bounds."""

    TAG: ClassVar[str] = "work"

    num_steps: Count = 0
    num_tokens: Count = 0
    sent_bytes: Count = 0
    received_bytes: Count = 0

    def __add__(self, other: Work) -> Work:
        sums = map(operator.add, astuple(self), astuple(other))
        return Work(*map(clamp_count, sums))

    def __sub__(self, other: Work) -> Work:
        differences = map(operator.sub, astuple(self), astuple(other))
        return Work(*map(clamp_count, differences))


@dataclass(frozen=True, slots=True)
class TimeSpent:
    """The seconds of a trainer's present process, from its first step to its last.

    Attributes:
        steps_s: In its steps, and whatever else its loop does.
        rows_s: Waiting for rows.
        updates_s: Applying updates and handing out deltas.
        evaluation_s: Evaluating the run's weights.
        peers_s: Waiting for other peers.
    """

    steps_s: Seconds = 0.0
    rows_s: Seconds = 0.0
    updates_s: Seconds = 0.0
    evaluation_s: Seconds = 0.0
    peers_s: Seconds = 0.0

    def fractions(self) -> dict[str, float]:
        """Returns each part of the whole, by a name such as "steps". Empty without any time."""
        total_s = sum(astuple(self))
        parts = asdict(self).items() if total_s else ()
        return {name.removesuffix("_s"): round(part_s / total_s, 4) for name, part_s in parts}


@dataclass(frozen=True, slots=True)
class LeftOutRows:
    """The rows of a public dataset that a trainer's present process could not use.

    Attributes:
        num_rows: Their number.
        num_read: All that it has read.
        reason: The most frequent one.
    """

    num_rows: Count
    num_read: Count
    reason: Label


@dataclass(frozen=True, slots=True)
class TrainingStats:
    """The figures that help people to judge a trainer's held-out loss. None stands for unknown.

    Attributes:
        num_rows: The rows that it trains on.
        num_held_out_rows: The rows that it evaluates on.
        epochs: How often it has passed through its rows, without the rounds that it missed.
        logged: The newest value of each metric that its loop has logged.
        general_loss: The loss of the weights that it evaluated last, on a general text.
        initial_general_loss: The loss of the base model on the same text.
        loss_rise: Set while its training or held-out loss stays far above its best.
        prompt_format: The format of most of its rows.
        num_idle_experts: The experts of all layers to which the router has lately sent hardly any
            of its tokens.
        num_frozen_bits: The precision to which it has rounded its frozen weights.
        time_spent: Where its time goes.
        left_out: Set once it has left out a row of the run's dataset.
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

    def without_losses(self) -> TrainingStats:
        """Returns these figures without the measurements of any weights but the initial ones."""
        return replace(self, logged=(), general_loss=None, loss_rise=None, num_idle_experts=None)

    @property
    def forgetting(self) -> float | None:
        """How much the loss on the general text has risen above that of the base model."""
        if self.general_loss is None or self.initial_general_loss is None:
            return None
        return self.general_loss - self.initial_general_loss


@dataclass(frozen=True, slots=True)
class PeerEvaluation:
    """A trainer's newest losses at one moment, as the host has recorded them.

    Attributes:
        peer: The trainer.
        name: Its name.
        time_s: The Unix time of the record.
        round: The round of the weights that it evaluated last.
        held_out_loss: Their loss on the trainer's held-out data, if it has any.
        initial_held_out_loss: The loss of the initial weights on the same data.
        stats: The trainer's other figures at that time.
        training_round: The run's round at that time.
        training_loss: Its recent training loss.
        work: Its counters.
        branch: The `RunState.branch` that both rounds belong to.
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

    @property
    def metrics(self) -> dict[str, float]:
        """All values that are known, by name. A logged one does not replace one of the fields."""
        fields = {
            "epochs": self.stats.epochs,
            "loss": self.training_loss,
            "held_out_loss": self.held_out_loss,
            "initial_held_out_loss": self.initial_held_out_loss,
            "forgetting": self.stats.forgetting,
        }
        metrics = {name: value for name, value in fields.items() if value is not None}
        for name, value in self.stats.logged:
            metrics.setdefault(name, value)
        return metrics
