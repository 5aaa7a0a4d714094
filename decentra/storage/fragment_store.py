"""One fragment's committed weights at this peer, and on its disk what leads to them: two
snapshots, and each update since the older one.

All peers add whole updates, zeros included, element by element in fp32: so they have the same
bits.

Every method blocks, and belongs into the thread for tensors. No network.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch
from torch import Tensor

from decentra.compression.packet import decode_packet
from decentra.errors import IntegrityError, RejectedPayload
from decentra.fragments.layout import Fragment
from decentra.fragments.raw import FLOAT_BYTES, float_view, floats_at, is_finite
from decentra.ids import Buffer, Digest, FragmentId, digest_of
from decentra.storage.files import Blobs
from decentra.storage.mapped import mapped_zeros

# N elements of a fragment

# updates between two snapshots, and their bytes where the fragment is smaller
MAX_STEPS, MIN_BYTES = 64, 1 << 20
# further snapshots that a storage peer has, for going back: each about half as long ago as the one before
NUM_OLDER = 4


@dataclass(frozen=True, slots=True)
class Step:
    """An entry of the log moved the fragment by ``update`` to ``weights``."""

    entry: int
    update: Digest
    weights: Digest


@dataclass(frozen=True, slots=True)
class Record:
    """Files of a fragment on disk. ``snapshots``: (entry, digest of the weights after it), at most
    two, older first; ``steps``: since the older one.

    ``older``: snapshots from before them.
    """

    fragment: FragmentId
    snapshots: tuple[tuple[int, Digest], ...] = ()
    steps: tuple[Step, ...] = ()
    older: tuple[tuple[int, Digest], ...] = ()

    @property
    def files(self) -> tuple[Digest, ...]:
        return (
            *(digest for _, digest in (*self.older, *self.snapshots)),
            *(step.update for step in self.steps),
        )


def thinned(
    entries: Sequence[tuple[int, Digest]], now: int, most: int
) -> tuple[tuple[int, Digest], ...]:
    """``most`` of these snapshots: the first one, and others whose distances from entry ``now``
    fall about evenly by a factor.
    """
    left = list(entries)
    while len(left) > most:
        before = [
            (now - left[i + 1][0]) / max(1, now - left[i - 1][0]) for i in range(1, len(left) - 1)
        ] or [0.0]
        del left[1 + before.index(max(before))]
    return tuple(left)


@dataclass
class FragmentStore:
    """``values_N``: fp32 [N]; empty until ``load`` or ``replace_by``. ``is_large``: memory is
    short, so what ``check`` computes is computed again.
    """

    fragment: Fragment
    store: Blobs
    num_older: int = 0  # NUM_OLDER at a storage peer
    is_large: bool = False
    folder: Path | None = None  # the values are mapped from a file there; None: in memory
    values_N: Tensor = field(default_factory=lambda: torch.empty(0))
    digest: Digest = Digest("")  # noqa: RUF009
    entry: int = 0  # that gave them
    record: Record = field(init=False)
    # an update that was checked, and the weights after it
    _next: tuple[Digest, Tensor] | None = None
    _bytes_since: int = 0  # updates since the newest snapshot

    def __post_init__(self) -> None:
        self.record = Record(self.fragment.id)

    def load(self, record: Record) -> bool:
        """Go on from what an earlier process left. False where nothing of it can be read."""
        self.keep(record)
        for entry, digest in reversed(record.snapshots):
            if (found := self._fold(entry, digest, record.steps)) is not None:
                values_N, self.digest, self.entry, self._bytes_since = found
                self.values_N = self._placed(values_N)
                return True
        self.keep(Record(self.fragment.id))
        return False

    def replace_by(self, entry: int, digest: Digest, values_N: Tensor) -> None:
        """Go on from whole weights. Raises OSError, and nothing has changed then."""
        self._write_snapshot(digest, values_N)
        self.values_N = self._placed(values_N)
        self.digest, self.entry, self._next = digest, entry, None
        self._note_snapshot(is_only=True)

    def move_to(self, folder: Path | None) -> None:
        """Keeps the values in a file in `folder` from now on, or in memory if that is None."""
        if folder != self.folder:
            self.folder = folder
            self.values_N = self._placed(self.values_N.clone())

    def _placed(self, values_N: Tensor) -> Tensor:
        """Returns the values where they are to be kept. On a full disk they stay in memory."""
        if self.folder is None:
            return values_N
        try:
            return mapped_zeros(self.folder, tuple(values_N.shape), values_N.dtype).copy_(values_N)
        except OSError:
            return values_N

    def check(self, update: Digest, update_N: Tensor) -> Digest:
        """Returns the digest of the weights after an update, which is not applied yet.

        ``update_N``, fp32 [N], is overwritten. Raises RejectedPayload for one that cannot be.
        """
        after_N = update_N.add_(self.values_N)
        if not is_finite(after_N):
            raise RejectedPayload(
                "not-finite", f"weights of {self.fragment.id} would not be finite after this update"
            )
        self._next = None if self.is_large else (update, after_N)
        return digest_of_weights(after_N)

    def apply(self, step: Step, packet: bytes, update_N: Tensor | None = None) -> None:
        """An update is in the log; ``update_N``: decoded. Raises OSError, and nothing has changed
        then.
        """
        self.store.put(step.update, packet)
        # other peers delete their weights once the host has applied the last update
        if self.num_older:
            self.store.sync(step.update)
        self.store.pin(step.update)
        if self._next is not None and self._next[0] == step.update:
            self.values_N = self._next[1]
        else:  # in place: a copy would be as large as the fragment
            self.values_N.add_(
                decode_packet(packet, self.fragment).dense() if update_N is None else update_N
            )
        self._next, self.digest, self.entry = None, step.weights, step.entry
        self.record = replace(self.record, steps=(*self.record.steps, step))
        self._bytes_since += len(packet)

    def tidy(self) -> None:
        """Write a snapshot where updates became many since the last one. Raises OSError,
        IntegrityError.
        """
        newest = self.record.snapshots[-1][0] if self.record.snapshots else 0
        num_steps = sum(one.entry > newest for one in self.record.steps)
        if (
            self._bytes_since >= max(MIN_BYTES, FLOAT_BYTES * self.fragment.num_elements)
            or num_steps >= MAX_STEPS
        ):
            self._write_snapshot(self.digest, self.verify())
            self._note_snapshot()

    def verify(self) -> Tensor:
        """The values, once they are those of the log. Where they are not, since memory fails, they
        are made again from disk. Raises IntegrityError.
        """
        if digest_of_weights(self.values_N) != self.digest:
            self._next, values_N = None, self._from_disk(self.digest)
            if values_N is None:
                raise IntegrityError(
                    f"{self.fragment.id}: its weights are not those of the log, also when made again from disk"
                )
            self.values_N = self._placed(values_N)
        return self.values_N

    def at(self, digest: Digest) -> Tensor | None:
        """Weights that the fragment has or had lately, fp32 [N]; None for others."""
        return self.values_N if digest == self.digest else self._from_disk(digest)

    def _from_disk(self, digest: Digest) -> Tensor | None:
        entries = {step.weights: step.entry for step in self.record.steps} | {
            name: entry for entry, name in self.record.snapshots
        }
        for entry, snapshot in reversed(self.record.snapshots if digest in entries else ()):
            steps = [step for step in self.record.steps if step.entry <= entries[digest]]
            if (
                entry <= entries[digest]
                and (found := self._fold(entry, snapshot, steps)) is not None
                and found[1] == digest
            ):
                return found[0]
        return None

    def _fold(
        self, entry: int, snapshot: Digest, steps: Sequence[Step]
    ) -> tuple[Tensor, Digest, int, int] | None:
        """(values, their digest, the entry that gave them, bytes of updates) after a snapshot and
        these steps, as far as all is there.
        """
        blob = self.store.read(snapshot)
        if blob is None:
            return None
        values_N, digest, num_bytes = decode_weights(self.fragment, blob), snapshot, 0
        for step in steps:
            if step.entry <= entry:
                continue
            if (packet := self.store.read(step.update)) is None:
                break  # the rest is fetched again
            values_N.add_(decode_packet(packet, self.fragment).dense())
            entry, digest, num_bytes = step.entry, step.weights, num_bytes + len(packet)
        return (
            (values_N, digest, entry, num_bytes) if digest_of_weights(values_N) == digest else None
        )

    def _write_snapshot(self, digest: Digest, values_N: Tensor) -> None:
        self.store.put(digest, float_view(values_N))
        self.store.sync(digest)

    def _note_snapshot(self, *, is_only: bool = False) -> None:
        """It is on disk, so the oldest one can go, with the updates that led from it."""
        snapshots = (
            ((self.entry, self.digest),)
            if is_only
            else (*self.record.snapshots, (self.entry, self.digest))[-2:]
        )
        steps = (
            ()
            if is_only
            else tuple(step for step in self.record.steps if step.entry > snapshots[0][0])
        )
        past = [one for one in (*self.record.older, *self.record.snapshots) if one not in snapshots]
        self._bytes_since = 0
        self.keep(
            Record(
                self.fragment.id,
                snapshots,
                steps,
                thinned(past, self.entry, self.num_older) if self.num_older else (),
            )
        )

    def keep(self, record: Record) -> None:
        """Pin the files of ``record`` instead of those before."""
        before, self.record = self.record, record
        self.store.pin(*record.files, instead_of=before.files)


def newest_until(record: Record, number: int) -> tuple[int, Digest] | None:
    """The newest weights that a peer has on disk from until entry ``number``, and the entry that
    gave them.
    """
    known = (
        *record.older,
        *record.snapshots,
        *((step.entry, step.weights) for step in record.steps),
    )
    return max((one for one in known if one[0] <= number), default=None)


def decode_weights(fragment: Fragment, blob: Buffer) -> Tensor:
    """Little-endian fp32 [N], as snapshots hold them. Raises RejectedPayload."""
    size = memoryview(blob).nbytes
    if size != FLOAT_BYTES * fragment.num_elements:
        raise RejectedPayload(
            "size",
            f"weights of {fragment.id} have {FLOAT_BYTES * fragment.num_elements} bytes, got {size}",
        )
    values_N = floats_at(blob, 0, fragment.num_elements)
    if not is_finite(values_N):
        raise RejectedPayload(
            "not-finite",
            f"the weights of {fragment.id} hold infinite or NaN values; fetch them from another peer",
        )
    return values_N


def digest_of_weights(values_N: Tensor) -> Digest:
    return digest_of(float_view(values_N))
