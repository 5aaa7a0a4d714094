"""Saves and loads a replica's state file and its copy of the log."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate

from decentra.errors import DecentraError, RejectedPayload
from decentra.gossip.ports import LogCopy
from decentra.peer.ports import Ports
from decentra.peer.tasks import loop_time
from decentra.protocol import serialization
from decentra.storage.fragment_store import FragmentFiles, Snapshot
from decentra.storage.replica_state import STATE_FILE, ReplicaState, read_replica_state

SAVE_EVERY_S = 5.0
MAX_BATCH_BYTES = 2 << 20  # neighbours and a restored service get the log in batches of this size


@dataclass(frozen=True)
class _EntryBatch:
    first_number: int
    signed_entries: Sequence[bytes]


class ReplicaDisk:
    """Reads and writes the state file, and keeps the log for a host that loses its own."""

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._unwritten: list[_EntryBatch] = []
        self._num_saved_revoked = 0
        self._saved_at = -SAVE_EVERY_S
        self._saved_snapshots: list[tuple[Snapshot, ...]] | None = None

    def add_entries(self, first_number: int, signed_entries: Sequence[bytes]) -> None:
        """Queues log entries, which are written with the next `save`."""
        if self._ports.log_copy is not None:
            self._unwritten.append(_EntryBatch(first_number, signed_entries))

    async def entries_after(self, number: int, limit: int) -> Sequence[bytes]:
        """Returns signed entries for a service whose log ends at `number`.

        They are the next entries, at most `limit`, or else those from a later checkpoint on.
        """
        log_copy = self._ports.log_copy
        if log_copy is None:
            return []
        batches = self._take_unwritten()
        return await self._ports.compute(_read_entries, log_copy, batches, number, limit)

    async def read(self, after: int, limit: int) -> Sequence[bytes]:
        """Returns at most `limit` signed entries after a number, up to the first gap."""
        log_copy = self._ports.log_copy
        if log_copy is None:
            return []
        job = self._ports.compute(_read_next, log_copy, self._take_unwritten(), after, limit)
        return await asyncio.shield(job)  # a cancelled job would leave a gap in the copy

    async def load(self) -> ReplicaState | None:
        """Returns the state that an earlier process saved, or None if it is missing or damaged."""
        try:
            return await self._ports.compute(read_replica_state, self._ports.disk)
        except RejectedPayload as error:
            self._ports.events.emit("damaged-file", file=STATE_FILE, reason=str(error))
            return None

    def is_save_due(self, records: Sequence[FragmentFiles], num_revoked: int) -> bool:
        """Returns whether to save news now.

        A new snapshot deletes files that the saved state names, and a revocation has to hold after
        a restart without the host.
        """
        has_new_snapshot = [files.snapshots for files in records] != self._saved_snapshots
        has_new_revocation = num_revoked != self._num_saved_revoked
        return (
            has_new_snapshot or has_new_revocation or loop_time() >= self._saved_at + SAVE_EVERY_S
        )

    async def save(self, state: ReplicaState, *, has_weights: bool) -> None:
        """Writes the queued log entries, and the state if the replica `has_weights`.

        Raises:
            OSError: The disk is full.
        """
        began = loop_time()
        batches = self._take_unwritten()
        job = self._ports.compute(_write, self._ports, batches, state if has_weights else None)
        await asyncio.shield(job)  # a cancelled job would leave a gap in the copy of the log
        self._saved_at = began
        self._num_saved_revoked = len(state.revoked)
        self._saved_snapshots = [files.snapshots for files in state.files]

    def _take_unwritten(self) -> list[_EntryBatch]:
        batches = self._unwritten
        self._unwritten = []
        return batches


def _write(ports: Ports, batches: Sequence[_EntryBatch], state: ReplicaState | None) -> None:
    if ports.log_copy is not None:
        _append_entries(ports.log_copy, batches)
    if state is not None:
        ports.blobs.flush()
        ports.disk.replace(STATE_FILE, serialization.to_bytes(state))


def _append_entries(log_copy: LogCopy, batches: Sequence[_EntryBatch]) -> None:
    for batch in batches:
        with suppress(DecentraError, OSError):  # the disk is full, but other peers have them too
            log_copy.append(batch.signed_entries, first=batch.first_number)


def _read_next(
    log_copy: LogCopy, unwritten: Sequence[_EntryBatch], after: int, limit: int
) -> list[bytes]:
    _append_entries(log_copy, unwritten)
    return log_copy.read(after, limit)


def _read_entries(
    log_copy: LogCopy, unwritten: Sequence[_EntryBatch], after: int, limit: int
) -> list[bytes]:
    entries = _read_next(log_copy, unwritten, after, limit)
    if not entries:
        checkpoint_number, from_checkpoint = log_copy.newest()
        if checkpoint_number > after:
            entries = from_checkpoint
    return first_batch(entries)


def first_batch(entries: Sequence[bytes]) -> list[bytes]:
    """Returns as many of the first entries as fit into one message."""
    total_bytes = list(accumulate(map(len, entries)))
    return list(entries[: bisect_right(total_bytes, MAX_BATCH_BYTES)])
