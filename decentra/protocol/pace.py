"""A trainer's side of the run's clock: its place in its rows, and how far it may go. No I/O.

`clock` has the rules. Places are in epochs over the trainer's own rows.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import ClassVar

from decentra.protocol.messages import ClockView

ROUNDING_EPOCHS = 1e-9  # places are sums of floats
AHEAD_STATE = "ahead, waits"  # what a trainer reports after its `max_steps`


def has_reached(epochs: float, target_epochs: float) -> bool:
    """Returns whether a place is at or beyond a target, apart from rounding."""
    return epochs >= target_epochs - ROUNDING_EPOCHS


@dataclass(frozen=True)
class Pace:
    """Relates a trainer's steps to the run's clock. The sidecar sends it to its trainer.

    Attributes:
        clock: The run's clock.
        budget_epochs: The manifest's `stop.epochs`.
        start_epochs: The run's epochs when it was last resumed.
        merged_steps: The trainer's steps that are in the log, or were discarded.
        merged_epochs: Its place after these steps.
    """

    TAG: ClassVar[str] = "pace"

    clock: ClockView = field(default_factory=ClockView)
    budget_epochs: float | None = None
    start_epochs: float = 0.0
    merged_steps: int = 0
    merged_epochs: float = 0.0

    def epochs_after(self, num_steps: int, steps_per_epoch: float | None) -> float | None:
        """Returns the trainer's place after `num_steps` in all; None if it counts no epochs."""
        if steps_per_epoch is None:
            return None
        return self.merged_epochs + (num_steps - self.merged_steps) / steps_per_epoch

    def max_steps(self, steps_per_epoch: float | None) -> int | None:
        """Returns the number of steps after which the trainer waits; None if it never does."""
        if steps_per_epoch is None or self.clock.max_epochs is None:
            return None
        # Half the rounding, so that the service surely sees a waiting trainer as ahead.
        lead_epochs = self.clock.max_epochs - self.merged_epochs - ROUNDING_EPOCHS / 2
        return self.merged_steps + math.ceil(lead_epochs * steps_per_epoch)

    def progress_at(self, epochs: float | None) -> float:
        """Returns the fraction of the budget that is done at a trainer's place."""
        if self.budget_epochs is None or epochs is None:
            return self.clock.progress or 0.0
        return min(1.0, max(0.0, epochs - self.start_epochs) / self.budget_epochs)
