"""Computes the gradients of a batch in parts, and takes smaller parts when memory runs out.

A failed backward pass leaves a part of its gradients behind, so the whole batch starts again.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import TypeVar

import torch

from decentra.errors import TrainingError
from decentra.runtime import activity, devices, job

Result = TypeVar("Result")


class MicroBatcher:
    """Holds the size of a micro-batch, which only shrinks.

    Args:
        size: The rows of one forward pass, at first.
        device: Where the model computes.
        num_ranks: With several, a rank cannot start again: the others wait in its collectives.
            It ends, and the launcher of `decentra join` starts all ranks with a smaller size.
    """

    def __init__(self, size: int, device: torch.device, num_ranks: int = 1) -> None:
        self.size = size
        self._device = device
        self._num_ranks = num_ranks

    def run(self, compute: Callable[[], Result], discard: Callable[[], None]) -> Result:
        """Calls `compute`, again and with a smaller `size` until the memory is enough.

        Args:
            compute: Computes gradients in micro-batches of `size` rows.
            discard: Frees the gradients.

        Raises:
            TrainingError: One row is too much, or this is one of several ranks.
        """
        while True:
            try:
                return compute()
            except RuntimeError as error:
                if not devices.is_out_of_memory(error):
                    raise
                self._shrink(error)
            # Only now has the traceback let go of the activations.
            discard()
            gc.collect()
            devices.release_cached_memory(self._device)

    def _shrink(self, error: RuntimeError) -> None:
        smaller_size = self.size // 2
        if smaller_size and job.leave_note(job.MICRO_BATCH_NOTE, str(smaller_size)):
            raise TrainingError(
                f"{self._device} ran out of memory; "
                f"the peer starts again with micro-batches of {smaller_size}"
            ) from error
        if smaller_size and self._num_ranks > 1:
            raise TrainingError(
                f"{self._device} ran out of memory with micro-batches of {self.size}. "
                f"Start the job again with {job.MICRO_BATCH_VARIABLE}={smaller_size}"
            ) from error
        if not smaller_size:
            raise TrainingError(
                f"{self._device} ran out of memory with micro-batches of {self.size}. "
                "Close other programs that use it, or join with fewer --bits, "
                "fewer experts (--num-experts) or shorter rows"
            ) from error
        self.size = smaller_size
        activity.print_line(
            f"{self._device} ran out of memory; "
            f"the same batch is now taken in micro-batches of {self.size}"
        )
