"""How a peer cuts its rows into optimizer steps. No I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass

from decentra.config.sections import StopSpec

MIN_EPOCH_STEPS = 15  # fewer rows repeat within an epoch, so that a handful of facts is learnt


@dataclass(frozen=True)
class StepSize:
    """The optimizer steps of one peer.

    Attributes:
        micro_batch_size: The rows of a forward pass on one rank.
        num_micro_batches: The passes of a step.
        learning_rate: The peak of the schedule.
        steps_per_epoch: The steps of a pass through the peer's rows.
    """

    micro_batch_size: int
    num_micro_batches: int
    learning_rate: float
    steps_per_epoch: int

    def filling_slices(self, stop: StopSpec) -> StepSize:
        """Returns more and smaller steps for the same rows, if a slice would be empty.

        An empty slice wastes a round, and its peer does not help to bound a hostile delta. The
        rate falls with the root of the batch size, as Adam needs (arXiv 2205.10287). A step has at
        least one row on each rank, so very many rounds still leave slices empty.
        """
        if stop.epochs is None or stop.epochs * self.steps_per_epoch >= stop.num_slices:
            return self
        old_rows = self.micro_batch_size * self.num_micro_batches
        epoch_rows = old_rows * self.steps_per_epoch
        needed_steps = math.ceil(stop.num_slices / stop.epochs)
        new_rows = max(1, epoch_rows // needed_steps)
        sizes_that_fit = range(1, self.micro_batch_size + 1)
        micro_batch_size = max(size for size in sizes_that_fit if new_rows % size == 0)
        return StepSize(
            micro_batch_size=micro_batch_size,
            num_micro_batches=new_rows // micro_batch_size,
            learning_rate=self.learning_rate * math.sqrt(new_rows / old_rows),
            steps_per_epoch=math.ceil(epoch_rows / new_rows),
        )
