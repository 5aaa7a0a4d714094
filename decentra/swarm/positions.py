"""Records how many batches each step has consumed, so that a sync run can resume at that step.

A synchronous (sync) run divides each peer's steps among its rounds. After a restart or a rollback,
the peer must continue at the first step of the current round, with that step's data. The position
of a step is the number of batches consumed before it. It is recorded because it cannot always be
computed: warm-up phases and fp16 overflows consume batches without making a step.
"""

from __future__ import annotations

import os
import warnings
from pathlib import Path

from decentra.errors import ConfigError
from decentra.runs.peer_state import POSITIONS_DIR
from decentra.runtime.ranks import Ranks

ENTRY_BYTES = 8


class PositionFile:
    """A file that stores, at index `step`, the number of batches consumed before that step.

    Zero means that there is no record. Only rank 0 accesses the file.

    Args:
        state_dir: The peer's state directory.
        name: The file's name.
        ranks: The peer's ranks, which must all make the same calls.
    """

    def __init__(self, state_dir: Path, name: str, ranks: Ranks) -> None:
        self._path = state_dir / POSITIONS_DIR / name
        self._ranks = ranks
        if ranks.is_first:
            self._path.parent.mkdir(exist_ok=True)
            self._path.touch()

    def write(self, step: int, num_batches: int) -> None:
        """Records the position of a step, overwriting any record from before a rollback."""
        if self._ranks.is_first:
            with self._path.open("r+b", buffering=0) as file:
                os.pwrite(file.fileno(), num_batches.to_bytes(ENTRY_BYTES), step * ENTRY_BYTES)

    def read(self, step: int) -> int | None:
        """Returns the recorded position, or None if this machine has not reached that step."""
        entry = b""
        if self._ranks.is_first:
            with self._path.open("rb") as file:
                entry = os.pread(file.fileno(), ENTRY_BYTES, step * ENTRY_BYTES)
        return int.from_bytes(self._ranks.broadcast_bytes(entry)) or None


def declared_position(
    step: int, epoch_batches: int | None, batches_per_step: int, steps_per_epoch: int | None
) -> int:
    """Computes the number of batches before a step that has no recorded position.

    It applies to loops that call `Swarm.batches` once per epoch.

    Raises:
        ConfigError: The position depends on how the loop handles the remainder of an epoch, and
            `steps_per_epoch` is not given.
    """
    if epoch_batches and steps_per_epoch:
        num_epochs, num_steps = divmod(step, steps_per_epoch)
        return num_epochs * epoch_batches + num_steps * batches_per_step
    problem = f"the run resumes at this peer's step {step}, but no data position is saved for it"
    if epoch_batches is None and batches_per_step > 1:
        warnings.warn(
            f"{problem}. The computed position is correct only if each epoch has a multiple of "
            f"{batches_per_step} batches",
            stacklevel=6,
        )
    full_steps, remainder = divmod(epoch_batches or 0, batches_per_step)
    if remainder and step > full_steps:
        raise ConfigError(
            f"{problem}. Use swarm.batches(..., steps_per_epoch={full_steps + 1}) if the loop "
            f"steps on the last {remainder} batches of an epoch, or steps_per_epoch={full_steps} "
            "if it drops them. If it accumulates across epochs, call swarm.batches once, with "
            "num_steps"
        )
    return step * batches_per_step
