"""Computes a peer's batch size and number of optimizer steps per epoch.

A synchronous run divides each peer's steps evenly among its rounds. A peer with very few rows
(training examples) may have fewer steps than the run has rounds. It then uses smaller batches, so
that every round gets at least one step. This module performs no I/O.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from decentra.config.sections import StopSpec


@dataclass(frozen=True)
class StepSize:
    """The batch size, learning rate and epoch length of one peer.

    Attributes:
        micro_batch_size: The number of rows per forward pass on one rank.
        num_micro_batches: The number of gradient accumulation steps.
        learning_rate: The peak learning rate.
        steps_per_epoch: The number of optimizer steps in one epoch.
        num_epoch_rows: The number of rows per rank in an epoch whose last batch may be incomplete.
            None if rows are repeated to fill all of the epoch's batches.
    """

    micro_batch_size: int
    num_micro_batches: int
    learning_rate: float
    steps_per_epoch: int
    num_epoch_rows: int | None = None

    def filling_slices(self, stop: StopSpec) -> StepSize:
        """Returns a `StepSize` with smaller batches if the peer has fewer steps than rounds.

        A peer without steps in a round contributes no delta. This also weakens clipping, which
        detects a malicious delta by comparing it with the other peers' deltas. The learning rate is
        scaled with the square root of the batch size, as is appropriate for Adam (arXiv
        2205.10287). A step needs at least one row per rank, so a run with very many rounds can
        still have rounds without steps.
        """
        if stop.epochs is None or stop.epochs * self.steps_per_epoch >= stop.num_slices:
            return self
        old_rows = self.micro_batch_size * self.num_micro_batches
        epoch_rows = self.num_epoch_rows or old_rows * self.steps_per_epoch
        needed_steps = math.ceil(stop.num_slices / stop.epochs)
        new_rows = max(1, epoch_rows // needed_steps)
        sizes_that_fit = range(1, self.micro_batch_size + 1)
        micro_batch_size = max(size for size in sizes_that_fit if new_rows % size == 0)
        return StepSize(
            micro_batch_size=micro_batch_size,
            num_micro_batches=new_rows // micro_batch_size,
            learning_rate=self.learning_rate * math.sqrt(new_rows / old_rows),
            steps_per_epoch=math.ceil(epoch_rows / new_rows),
            num_epoch_rows=self.num_epoch_rows,
        )
