"""One fragment's committed weights in memory, and the files on disk that lead to them.

The disk has two checkpoints and every update since the older one. All peers add complete updates,
zeros included, element by element in fp32, so they all get the same bits.

A `FragmentStore` is an immutable value: a method that changes the weights returns a new store.
To save memory, the new store may reuse the tensor of the old one, which is then no longer valid.
The methods block, so they run in the worker thread. No network.

Shapes: N elements of a fragment.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch
from torch import Tensor

from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.vectors import FLOAT_BYTES, as_bytes, is_finite, read_floats
from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import Buffer, Digest, digest_of
from decentra.protocol.messages import NO_DIGEST
from decentra.storage.files import BlobStore
from decentra.storage.fragment_files import AppliedUpdate, Checkpoint, FragmentFiles
from decentra.storage.mapped import mapped_zeros

MAX_UPDATES_PER_CHECKPOINT = 64
# A checkpoint is also due when the updates are as large as the weights, and at least this large.
MIN_BYTES_PER_CHECKPOINT = 1 << 20
# A storage peer keeps this many more checkpoints for rollbacks, spaced about geometrically.
NUM_OLDER_CHECKPOINTS = 4


@dataclass(frozen=True, eq=False)
class CheckedUpdate:
    """The outcome of an update that is not in the log yet.

    Attributes:
        update: The digest of the update.
        weights: The digest of the weights after it.
        values_N: Those weights, fp32, or None if they were dropped to save memory.
    """

    update: Digest
    weights: Digest
    values_N: Tensor | None


@dataclass(frozen=True, eq=False)
class StoreOptions:
    """How a store uses memory and disk.

    Attributes:
        is_storage_peer: The store keeps older checkpoints for rollbacks, and syncs every update.
        saves_memory: The weights that `check` computes are dropped, and `apply` computes them
            again.
        folder: The values are mapped from a file in this folder. None keeps them in memory.
    """

    is_storage_peer: bool = False
    saves_memory: bool = False
    folder: Path | None = None


@dataclass(frozen=True, eq=False)
class FragmentStore:
    """One fragment's committed weights. Start with `empty`, then call `load` or `overwrite`.

    Attributes:
        fragment: The fragment's layout.
        blobs: The folder of checkpoints and updates.
        options: How the store uses memory and disk.
        files: The files that lead to the weights. They are pinned in `blobs`.
        values_N: The weights, fp32.
        digest: The digest of the weights according to the log. Empty if they are damaged.
        entry: The number of the log entry that gave these weights.
        checked: The newest result of `check`, which `apply` reuses.
        num_update_bytes: The size of the updates since the newest checkpoint.
    """

    fragment: Fragment
    blobs: BlobStore
    options: StoreOptions
    files: FragmentFiles
    values_N: Tensor = field(default_factory=lambda: torch.empty(0))
    digest: Digest = NO_DIGEST
    entry: int = 0
    checked: CheckedUpdate | None = None
    num_update_bytes: int = 0

    @classmethod
    def empty(
        cls, fragment: Fragment, blobs: BlobStore, options: StoreOptions = StoreOptions()
    ) -> FragmentStore:
        """Returns a store without weights. Does not block."""
        return cls(fragment, blobs, options, FragmentFiles(fragment.id))

    @property
    def is_empty(self) -> bool:
        return not self.files.checkpoints

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the updates since the newest checkpoint have become too many or too large."""
        max_bytes = max(MIN_BYTES_PER_CHECKPOINT, FLOAT_BYTES * self.fragment.num_elements)
        if self.num_update_bytes >= max_bytes:
            return True
        return len(self.files.updates_since_checkpoint()) >= MAX_UPDATES_PER_CHECKPOINT

    def load(self, files: FragmentFiles) -> FragmentStore | None:
        """Returns the newest weights that an earlier process left, or None if none are readable."""
        self.blobs.pin(*files.digests)
        for checkpoint in reversed(files.checkpoints):
            replayed = self._replay(checkpoint, files.steps)
            if replayed is not None:
                return replace(replayed, files=files, values_N=self._place(replayed.values_N))
        self.blobs.pin(instead_of=files.digests)
        return None

    def restore(self, files: FragmentFiles) -> None:
        """Computes the weights that some files lead to, and syncs them to disk without a pin.

        Raises:
            IntegrityError: One of the files is missing or damaged.
            OSError: The disk is full.
        """
        digest = files.newest_weights
        values_N = replace(self, files=files)._recompute(digest)
        if values_N is None:
            raise IntegrityError(f"a stored file of {self.fragment.id} is missing or damaged")
        self.blobs.put(digest, as_bytes(values_N))
        self.blobs.sync(digest)

    def overwrite(self, entry: int, digest: Digest, values_N: Tensor) -> FragmentStore:
        """Returns a store that starts anew from complete weights, and invalidates this one.

        Args:
            entry: The number of the log entry that gave the weights.
            digest: Their digest.
            values_N: The weights, fp32. The store may keep this tensor.

        Raises:
            OSError: The disk is full. This store is still valid then.
            RejectedPayload: The weights have another digest. This store is still valid then.
        """
        files = self._write_checkpoint((entry, digest), values_N, is_continuous=False)
        if self.is_empty:
            values_N = self._place(values_N)
        else:
            # In place, because the caller keeps the old tensor alive until its job has ended.
            values_N = self.values_N.copy_(values_N)
        return FragmentStore(
            self.fragment, self.blobs, self.options, files, values_N, digest=digest, entry=entry
        )

    def check(self, update: Digest, update_N: Tensor) -> CheckedUpdate:
        """Computes the weights after an update without applying it.

        Args:
            update: The digest of the update's packet.
            update_N: The decoded update, fp32. It is overwritten.

        Raises:
            RejectedPayload: The weights would not be finite.
        """
        after_N = update_N.add_(self.values_N)
        if not is_finite(after_N):
            raise RejectedPayload(
                "not-finite", f"weights of {self.fragment.id} would not be finite after this update"
            )
        kept_N = None if self.options.saves_memory else after_N
        return CheckedUpdate(update, digest_of_weights(after_N), kept_N)

    def apply(
        self, step: AppliedUpdate, packet: bytes, update_N: Tensor | None = None
    ) -> FragmentStore:
        """Returns the store after an update that is in the log, and invalidates this one.

        Args:
            step: What the log says about the update.
            packet: The encoded update.
            update_N: The decoded update, fp32, if the caller has it already.

        Raises:
            OSError: The disk is full. This store is still valid then.
        """
        self.blobs.put(step.update, packet)
        if self.options.is_storage_peer:
            # The other peers may delete their weights once the host has applied the last update.
            self.blobs.sync(step.update)
        self.blobs.pin(step.update)

        checked = self.checked
        if checked is not None and checked.update == step.update and checked.values_N is not None:
            values_N = checked.values_N
        else:
            if update_N is None:
                update_N = decode_packet(packet, self.fragment).dense()
            values_N = self.values_N.add_(update_N)  # a copy would be as large as the fragment
        return replace(
            self,
            files=replace(self.files, steps=(*self.files.steps, step)),
            values_N=values_N,
            digest=step.weights,
            entry=step.entry,
            checked=None,
            num_update_bytes=self.num_update_bytes + len(packet),
        )

    def verify(self) -> FragmentStore:
        """Returns a store whose values match the log, recomputed from disk if memory has failed.

        Raises:
            IntegrityError: The files do not lead to the right weights either.
        """
        if digest_of_weights(self.values_N) == self.digest:
            return self
        values_N = self._recompute(self.digest)
        if values_N is None:
            raise IntegrityError(
                f"{self.fragment.id}: its weights do not match the log, in memory or on disk"
            )
        return replace(self, values_N=self._place(values_N), checked=None)

    def take_checkpoint(self) -> FragmentStore:
        """Writes a checkpoint of weights that were just verified, and deletes the oldest files.

        Raises:
            OSError: The disk is full. This store is still valid then.
        """
        files = self._write_checkpoint((self.entry, self.digest), self.values_N, is_continuous=True)
        return replace(self, files=files, num_update_bytes=0)

    def move_to(self, folder: Path | None) -> FragmentStore:
        """Returns a store with its values in a file in `folder`, or in memory if that is None."""
        if folder == self.options.folder:
            return self
        moved = replace(self, options=replace(self.options, folder=folder))
        return replace(moved, values_N=moved._place(self.values_N.clone()))

    def can_compute(self, digest: Digest) -> bool:
        """Returns whether `read` may know these weights. Does not block."""
        return digest == self.digest or any(step.weights == digest for step in self.files.steps)

    def read(self, digest: Digest) -> bytes | None:
        """Returns the current or recent weights with this digest as fp32 bytes, or None."""
        values_N = self.values_N if digest == self.digest else self._recompute(digest)
        if values_N is None:
            return None
        return bytes(as_bytes(values_N))

    def _place(self, values_N: Tensor) -> Tensor:
        """Returns the values where they are to be kept. On a full disk they stay in memory."""
        folder = self.options.folder
        if folder is None:
            return values_N
        try:
            return mapped_zeros(folder, tuple(values_N.shape), values_N.dtype).copy_(values_N)
        except OSError:
            return values_N

    def _recompute(self, digest: Digest) -> Tensor | None:
        """Returns the weights with this digest from the files, if those lead there."""
        entry_of_weights = {step.weights: step.entry for step in self.files.steps}
        entry_of_weights |= {weights: entry for entry, weights in self.files.checkpoints}
        last_entry = entry_of_weights.get(digest)
        if last_entry is None:
            return None
        steps = [step for step in self.files.steps if step.entry <= last_entry]
        for entry, weights in reversed(self.files.checkpoints):
            if entry > last_entry:
                continue
            replayed = self._replay((entry, weights), steps)
            if replayed is not None and replayed.digest == digest:
                return replayed.values_N
        return None

    def _replay(
        self, checkpoint: Checkpoint, steps: Sequence[AppliedUpdate]
    ) -> FragmentStore | None:
        """Applies the steps to a checkpoint up to the first missing file. None means damage."""
        entry, digest = checkpoint
        blob = self.blobs.read(digest)
        if blob is None:
            return None
        values_N = decode_weights(self.fragment, blob)
        num_bytes = 0
        for step in steps:
            if step.entry <= entry:
                continue
            packet = self.blobs.read(step.update)
            if packet is None:
                break  # the rest is fetched again
            values_N.add_(decode_packet(packet, self.fragment).dense())
            entry = step.entry
            digest = step.weights
            num_bytes += len(packet)
        if digest_of_weights(values_N) != digest:
            return None
        return replace(
            self, values_N=values_N, digest=digest, entry=entry, num_update_bytes=num_bytes
        )

    def _write_checkpoint(
        self, checkpoint: Checkpoint, values_N: Tensor, *, is_continuous: bool
    ) -> FragmentFiles:
        """Syncs a checkpoint, then unpins the files that it replaces and returns those that remain.

        If it `is_continuous`, the stored updates lead to it, so the previous checkpoint stays.
        """
        entry, digest = checkpoint
        self.blobs.put(digest, as_bytes(values_N))
        self.blobs.sync(digest)

        before = self.files
        checkpoints: tuple[Checkpoint, ...] = (checkpoint,)
        steps: tuple[AppliedUpdate, ...] = ()
        if is_continuous:
            previous_entry, _ = before.checkpoints[-1]
            checkpoints = (before.checkpoints[-1], checkpoint)
            steps = tuple(step for step in before.steps if step.entry > previous_entry)
        older: tuple[Checkpoint, ...] = ()
        if self.options.is_storage_peer:
            retired = [old for old in before.older + before.checkpoints if old not in checkpoints]
            older = thin_checkpoints(retired, entry, NUM_OLDER_CHECKPOINTS)

        files = FragmentFiles(self.fragment.id, checkpoints, steps, older)
        self.blobs.pin(*files.digests, instead_of=before.digests)
        return files


def thin_checkpoints(
    checkpoints: Sequence[Checkpoint], newest_entry: int, max_checkpoints: int
) -> tuple[Checkpoint, ...]:
    """Returns the oldest checkpoint, and others whose ages fall by about equal factors.

    Args:
        checkpoints: The candidates, oldest first.
        newest_entry: The number of the log entry from which ages are counted.
        max_checkpoints: How many to keep.
    """
    kept = list(checkpoints)
    while len(kept) > max_checkpoints:
        ages = [newest_entry - entry for entry, _ in kept]
        # Drop the checkpoint whose two neighbours are closest in age.
        closeness = {}
        for index in range(1, len(kept) - 1):
            closeness[index] = ages[index + 1] / max(1, ages[index - 1])
        del kept[max(closeness, key=closeness.__getitem__, default=1)]
    return tuple(kept)


def decode_weights(fragment: Fragment, blob: Buffer) -> Tensor:
    """Returns the weights in a checkpoint, fp32 [N].

    Args:
        fragment: The fragment's layout.
        blob: Little-endian fp32 values.

    Raises:
        RejectedPayload: The size is wrong, or a value is not finite.
    """
    num_bytes = memoryview(blob).nbytes
    expected_bytes = FLOAT_BYTES * fragment.num_elements
    if num_bytes != expected_bytes:
        raise RejectedPayload(
            "size", f"weights of {fragment.id} have {expected_bytes} bytes, got {num_bytes}"
        )
    values_N = read_floats(blob, 0, fragment.num_elements)
    if not is_finite(values_N):
        raise RejectedPayload(
            "not-finite",
            f"the weights of {fragment.id} hold infinite or NaN values; "
            "fetch them from another peer",
        )
    return values_N


def digest_of_weights(values_N: Tensor) -> Digest:
    """Returns the digest by which the log names these fp32 weights."""
    return digest_of(as_bytes(values_N))
