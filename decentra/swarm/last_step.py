"""Learns from a loop when its last step is whole, and notices what it does after the run's end.

A batch may have several optimizer steps, and writes such as pruning after them. So a step usually
ends when the loop asks for its next batch. Many loops never do that after their last one: they save
or test the model first. If the loop's first step had no such writes, its last one ends with as many
optimizer steps as any earlier one had.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping

from decentra.ids import BUFFERS, DENSE
from decentra.models.sharing.changes import ChangeWatch, some_of_each_row
from decentra.models.sharing.shared import SharedTensor
from decentra.runtime.ranks import Ranks

TOTAL_ADVICE = (
    "total_steps counts each optimizer.step(), or inside swarm.batches each batch that has one. "
    "With a step on the rest of each epoch: epochs * math.ceil(len(loader) / batches_per_step)"
)


class LastStepWatch:
    """Takes samples of the weights in a loop's first step, and after the run's end.

    Args:
        shared: The model's shared tensors.
        ranks: They all make the same calls.

    Attributes:
        has_warned: The user knows that the loop has outlasted the run.
    """

    def __init__(self, shared: Mapping[str, SharedTensor], ranks: Ranks) -> None:
        self.has_warned = False
        self._tensors = {
            name: each for name, each in shared.items() if each.module in (DENSE, BUFFERS)
        }
        self._ranks = ranks
        self._num_updates = 0  # in the open step
        self._max_updates = 0  # the most in any earlier step; 0 during the first
        self._writes_after_updates: bool | None = None  # None while that is unknown
        self._after_update: ChangeWatch | None = None
        self._at_end: ChangeWatch | None = None

    @property
    def is_step_whole(self) -> bool:
        """Whether the loop has done all that it ever does to the weights in a step."""
        return self._writes_after_updates is False and self._num_updates == self._max_updates

    def note_update(self) -> None:
        """Call it after each optimizer step or update by hand."""
        self._num_updates += 1
        if not self._max_updates:
            self._after_update = self._sample()

    def look_for_writes(self) -> None:
        """Call it when the loop has had its chance to write after its newest update."""
        if self._after_update is not None:
            is_written = bool(self._after_update.find_changed())
            self._writes_after_updates = self._ranks.is_true_on_any(is_written)
            self._after_update = None

    def end_step(self, *, has_run_ended: bool) -> None:
        """Call it after the exchanges that follow a step."""
        if self._after_update is not None and not self._max_updates:
            self._after_update.remember()
        self._max_updates = max(self._max_updates, self._num_updates)
        self._num_updates = 0
        if has_run_ended:
            self._at_end = self._sample()

    def warn_of_lost_step(self, reason: str, declared_steps: int | None) -> None:
        """Warns once. `declared_steps` is set if the loop has made all those of a sync run."""
        advice = "End the loop when swarm.is_over is true, or loop over swarm.batches"
        if declared_steps is not None:
            advice = f"This loop makes more than the {declared_steps} steps that it has declared. "
            advice += TOTAL_ADVICE
        self._warn(
            f"the run is over ({reason}), so this step and all further ones are lost. {advice}"
        )

    def warn_of_lost_batches(self, num_batches: int, declared_steps: int) -> None:
        """Warns once that a pass ends early."""
        self._warn(
            f"the last {num_batches} batches of this pass are left out, because the loop has made "
            f"the {declared_steps} steps that it has declared. {TOTAL_ADVICE}. If you mean to end "
            "here, give swarm.batches num_steps instead"
        )

    def warn_of_lost_writes(self) -> None:
        """Warns once of writes since the run's end, unless the loop makes some after each step."""
        if self._at_end is None or self._writes_after_updates or not self._at_end.find_changed():
            return
        self._warn(
            "the loop has changed the weights after the run's end. That is lost, and the model "
            "gets the run's last weights again. Make such changes after the block"
        )

    def _warn(self, message: str) -> None:
        if not self.has_warned:
            self.has_warned = True
            warnings.warn(message, stacklevel=4)

    def _sample(self) -> ChangeWatch:
        return ChangeWatch(self._tensors, some_of_each_row)
