"""Records how many batches each step has consumed, so that a sync run can resume at that step.

A synchronous (sync) run divides each peer's steps among its rounds. After a restart or a rollback,
the peer must continue at the first step of the current round, with that step's data. The position
of a step is the number of batches consumed before it. It is recorded because it cannot always be
computed: warm-up phases and fp16 overflows consume batches without making a step.
"""

import math
import os
from itertools import takewhile
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from decentra.config import manifest_from_bytes
from decentra.config.formats import Feature
from decentra.errors import ConfigError
from decentra.runs.peer_state import MANIFEST_FILE, POSITIONS_DIR
from decentra.runtime.ranks import Ranks
from decentra.swarm import fingerprints
from decentra.swarm.allowances import format_allow_argument
from decentra.swarm.fingerprints import RECORD_BYTES
from decentra.swarm.order import sample_order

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


class OrderFile:
    """A file that stores, at each position, a fingerprint of the in-memory data that was there.

    A pass over a `DataLoader` has only a few records: one of its sampler's order, followed by those
    of its dataset.

    Each rank has its own file. A rank on a machine without the state directory records nothing.

    Args:
        state_dir: The peer's state directory.
        name: The name of the corresponding `PositionFile`.
        rank: This process's rank.
        allows_any_order: Whether to continue if an earlier order cannot be restored.
    """

    def __init__(self, state_dir: Path, name: str, rank: int, *, allows_any_order: bool) -> None:
        self._state_dir = state_dir
        self._path = state_dir / POSITIONS_DIR / f"{name}.order-of-rank-{rank}"
        self._allows_any_order = allows_any_order

    def restore(
        self, loader: object, start: int, num_consumed: int, *, epoch: int, seed: int | None
    ) -> list[Any] | None:
        """Compares a pass with its earlier record, and records it.

        Data that has nothing in common with the record was generated anew, and is accepted.

        Args:
            loader: The loader of the pass.
            start: The position of the first batch of the pass.
            num_consumed: The number of its batches that earlier steps have consumed.
            epoch: The epoch of the pass.
            seed: The seed of the loader's sampler.

        Returns:
            The loader's batches, beginning with the consumed ones, or None to keep its own order.

        Raises:
            ConfigError: The examples were shuffled differently, and the order cannot be restored.
        """
        if not self._state_dir.is_dir():
            return None
        groups = fingerprints.groups_in_memory(loader)
        records = fingerprints.make_records(groups)
        has_sampler = isinstance(loader, DataLoader)
        if isinstance(loader, DataLoader):
            if self._allows_any_order:
                return None  # its sampler may have state, so it must not be iterated twice
            records.insert(0, sample_order(loader, epoch, seed).ljust(RECORD_BYTES, b"\0"))
        if not records:
            return None
        self._path.parent.mkdir(exist_ok=True)
        self._path.touch()
        # A record beyond the consumed batches may belong to the next pass.
        saved_records = self._read(start, min(num_consumed, len(records)))
        order = None
        if records[: len(saved_records)] != saved_records:
            if isinstance(loader, fingerprints.IN_MEMORY_TYPES):
                order = fingerprints.find_order(records, saved_records)
            is_resampled = has_sampler and records[0] != saved_records[0]
            if order is not None:
                records = [records[index] for index in order]
            elif is_resampled or fingerprints.has_moved_rows(groups, records, saved_records):
                self._reject(num_consumed)
        with self._path.open("r+b") as file:
            file.seek(start * RECORD_BYTES)
            file.write(b"".join(records))
        return None if order is None else [groups[index] for index in order]

    def _reject(self, num_consumed: int) -> None:
        if not self._allows_any_order:
            raise ConfigError(
                "the script has shuffled, split or changed its data differently than before the "
                f"restart, so skipping {num_consumed} batches would skip examples that were not "
                "trained on. Restore the earlier data, or accept this for one epoch with "
                f"{format_allow_argument('any_order')}. To prevent it, shuffle with "
                "DataLoader(shuffle=True), and use a fixed seed for anything else"
            )

    def _read(self, start: int, count: int) -> list[bytes]:
        """Returns up to `count` records, ending at the first position that has none."""
        with self._path.open("rb") as file:
            file.seek(start * RECORD_BYTES)
            return list(takewhile(any, (file.read(RECORD_BYTES) for _ in range(count))))


def predates_positions(state_dir: Path, ranks: Ranks) -> bool:
    """Returns whether the run was created by a release that recorded no positions."""
    content = (state_dir / MANIFEST_FILE).read_bytes() if ranks.is_first else b""
    return not manifest_from_bytes(ranks.broadcast_bytes(content)).has(Feature.POSITIONS)


def inferred_position(step: int, epoch_batches: int, batches_per_step: int, total: int) -> int:
    """Computes the number of batches before a step by the rule of format 11.

    The loop takes a step on the remainder of each epoch, or else drops it, if `total` steps are
    then a whole number of epochs. Otherwise, it completes that step in the next epoch.
    """
    exact_steps = epoch_batches / batches_per_step
    for steps_per_epoch in (math.ceil(exact_steps), math.floor(exact_steps)):
        if steps_per_epoch and total % steps_per_epoch == 0:
            return declared_position(step, epoch_batches, batches_per_step, steps_per_epoch)
    return step * batches_per_step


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
    full_steps, remainder = divmod(epoch_batches or 0, batches_per_step)
    if remainder and step > full_steps:
        raise ConfigError(
            f"the run resumes at this peer's step {step}, but no data position is saved for it. "
            f"Use swarm.batches(..., steps_per_epoch={full_steps + 1}) if the loop "
            f"steps on the last {remainder} batches of an epoch, or steps_per_epoch={full_steps} "
            "if it drops them. If it accumulates across epochs, call swarm.batches once, with "
            "num_steps"
        )
    return step * batches_per_step
