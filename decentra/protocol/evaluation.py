"""The trainers' reports of their losses. Nothing verifies them. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from decentra.config.prompt_format import PromptFormat
from decentra.ids import Digest, PeerId
from decentra.protocol.bounds import Count, Label, Loss, Rate, Seconds


@dataclass(frozen=True, slots=True)
class TrainingStats:
    """The figures that help people to judge a trainer's held-out loss. None stands for unknown.

    Attributes:
        num_rows: The rows that it trains on.
        num_held_out_rows: The rows that it evaluates on.
        epochs: How often it has passed through its rows.
        learning_rate: That of its newest step.
        general_loss: The loss of the weights that it evaluated last, on a general text.
        initial_general_loss: The loss of the base model on the same text.
        best_held_out_loss: Its lowest held-out loss so far.
        is_overfitting: See `swarm.evaluation.is_overfitting`.
        prompt_format: The format of most of its rows.
    """

    num_rows: Count | None = None
    num_held_out_rows: Count | None = None
    epochs: Rate | None = None
    learning_rate: Rate | None = None
    general_loss: Loss | None = None
    initial_general_loss: Loss | None = None
    best_held_out_loss: Loss | None = None
    is_overfitting: bool = False
    prompt_format: PromptFormat | None = None

    @property
    def forgetting(self) -> float | None:
        """How much the loss on the general text has risen above that of the base model."""
        if self.general_loss is None or self.initial_general_loss is None:
            return None
        return self.general_loss - self.initial_general_loss


@dataclass(frozen=True, slots=True)
class BestRound:
    """The round with a trainer's lowest held-out loss, among those that the host could keep.

    Attributes:
        round: The round.
        held_out_loss: That loss.
        index: The blob that lists the files of its weights, see `storage.kept_rounds`.
    """

    round: Count
    held_out_loss: Loss
    index: Digest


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
        best: Its best round so far. The host keeps only that of the newest record.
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
    best: BestRound | None = None
