"""Holds a peer's copy of the global model, called the committed weights.

These weights are the result of applying all updates in the log. Earlier weights can be
reconstructed by replaying stored updates on a checkpoint.

Terms:
    store: A `FragmentStore`, which holds one fragment's weights and tracks its files.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import BinaryIO

from torch import Tensor

from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.deltas.fragments.vectors import as_bytes
from decentra.errors import IntegrityError
from decentra.ids import Digest, FragmentId, compute_digest, get_experts
from decentra.peer.dependencies import Dependencies
from decentra.protocol import fragment_progress, log
from decentra.protocol.messages import NO_DIGEST, RoundCheckpoint
from decentra.storage.files import BlobStore
from decentra.storage.fragment_files import FragmentFiles, RoundIndex
from decentra.storage.fragment_store import (
    CheckedUpdate,
    FragmentStore,
    StoreOptions,
    add_updates,
    read_weights,
)

MAX_REPLAYED_ELEMENTS = 1 << 23  # per job; a job always replays at least one update


class WeightTable(Mapping[FragmentId, FragmentStore]):
    """Maps each fragment that this peer has to its store.

    Digests and entry numbers can be read at any time. Updates are applied in place, so only one job
    at a time may access the tensors. Hold `lock` from selecting the stores for a job until its
    results have been written back. The coroutines of this class acquire the lock themselves.

    Attributes:
        layout: The model's fragments.
        checkpoints: The list of files for each checkpoint. `EarlierRounds` maintains it.
        lock: Guards the tensors, and the delta trackers that change together with them.
        saves_memory: Whether to save memory by recomputing values or keeping them on disk.
    """

    def __init__(self, layout: Layout, deps: Dependencies, *, is_storage_peer: bool) -> None:
        self.layout = layout
        self.checkpoints: dict[RoundCheckpoint, RoundIndex] = {}
        self.lock = asyncio.Lock()
        self.saves_memory = layout.is_large
        self._deps = deps
        self._is_storage_peer = is_storage_peer
        self._stores: dict[FragmentId, FragmentStore] = {}
        self._states: dict[FragmentId, log.FragmentState] = {}
        self._trained: frozenset[FragmentId] = frozenset()
        self._replay_lock = asyncio.Lock()
        self._replayed: dict[Digest, bytes | None] = {}  # only the newest result

    def __getitem__(self, fragment: FragmentId) -> FragmentStore:
        return self._stores[fragment]

    def __contains__(self, fragment: object) -> bool:
        return fragment in self._stores

    def __iter__(self) -> Iterator[FragmentId]:
        return iter(self._stores)

    def __len__(self) -> int:
        return len(self._stores)

    def digests(self) -> dict[FragmentId, Digest]:
        """Returns the digest of each fragment's weights."""
        return {fragment: store.digest for fragment, store in self._stores.items()}

    def get_state(self, fragment: FragmentId) -> log.FragmentState | None:
        """Returns the log state that corresponds to a fragment's weights, if it is known."""
        return self._states.get(fragment)

    def num_rounds(self) -> int:
        """Returns the round of these weights, which may lag behind the log."""
        return fragment_progress.num_rounds(self._states.values())

    def empty_store(self, fragment: FragmentId) -> FragmentStore:
        """Returns a store for a fragment that this peer does not have yet."""
        options = StoreOptions(
            is_storage_peer=self._is_storage_peer,
            saves_memory=self.saves_memory,
            folder=self._deps.blobs.root if self.may_map(fragment) else None,
        )
        return FragmentStore.empty(self.layout[fragment], self._deps.blobs, options)

    def put(self, store: FragmentStore, state: log.FragmentState | None = None) -> None:
        """Saves the store that a job returned and, if given, its new log state."""
        self._stores[store.fragment.id] = store
        if state is not None:
            self._states[store.fragment.id] = state

    def cache_checked_update(self, fragment: FragmentId, checked: CheckedUpdate) -> None:
        """Caches the result of a validated update until it is committed. Requires `lock`."""
        assert self.lock.locked()
        self.put(replace(self[fragment], checked=checked))

    async def verify(self, fragment: FragmentId) -> None:
        """Compares a fragment's weights with the log, and repairs them from disk if necessary.

        Raises:
            IntegrityError: The weights cannot be repaired. They are marked as corrupt.
        """
        async with self.lock:
            store = self[fragment]
            try:
                self.put(await self._deps.compute(store.verify))
            except IntegrityError:
                # Clear the digest, so that `read` cannot return the corrupt weights as a repair.
                self.put(replace(store, digest=NO_DIGEST, checked=None))
                raise

    def may_map(self, fragment: FragmentId) -> bool:
        """Returns whether a fragment may be kept in a memory-mapped file.

        This applies to the experts of a large model that this peer does not train.
        """
        is_expert = bool(get_experts(self.layout[fragment].module))
        return self.layout.is_large and is_expert and fragment not in self._trained

    def is_mapped(self, fragment: FragmentId) -> bool:
        """Returns whether a fragment's values are kept in a file; see `residency`."""
        return self[fragment].options.folder is not None

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        """Sets the fragments that this peer trains, and moves them into memory."""
        self._trained = trained
        for fragment in sorted(trained & self._stores.keys()):
            await self.move(fragment, is_mapped=False)

    async def move(self, fragment: FragmentId, *, is_mapped: bool) -> None:
        """Moves a fragment's values to a file or to memory."""
        folder = self._deps.blobs.root if is_mapped else None
        async with self.lock:
            self.put(await self._deps.compute(self[fragment].move_to, folder))

    def get_checkpoints(self, fragment: FragmentId) -> list[FragmentFiles]:
        """Returns a fragment's files in each of the `checkpoints`."""
        checkpoint_files = [
            files for index in self.checkpoints.values() for files in index.fragments
        ]
        return [files for files in checkpoint_files if files.fragment == fragment]

    async def read(self, fragment: FragmentId, digest: Digest) -> bytes | None:
        """Returns the blob with this digest, or None if it is unavailable.

        If the blob is not stored as a file, it is built from the fragment's current or earlier
        weights.
        """
        blob = await self._deps.compute(self._deps.blobs.read, digest)
        if blob is not None or fragment not in self:
            return blob
        if self[fragment].digest == digest:
            async with self.lock:
                if self[fragment].digest == digest:  # an update may have acquired the lock first
                    return await self._deps.compute(self[fragment].to_bytes)
        for files in (self[fragment].files, *self.get_checkpoints(fragment)):
            for chain in files.replay_chains(digest):
                if blob := await self._replay_serially(chain):
                    return blob
        return None

    async def open_blob(self, fragment: FragmentId, digest: Digest) -> BinaryIO | None:
        """Like `read`, but returns a file for the caller to close."""
        blobs = self._deps.blobs
        file: BinaryIO | None = await self._deps.compute(blobs.open, digest)
        if file is None and (blob := await self.read(fragment, digest)) is not None:
            file = await self._deps.compute(blobs.spool, blob)
        return file

    async def restore(self, files: FragmentFiles) -> None:
        """Reconstructs weights from a checkpoint and its updates, and stores them as a blob.

        Raises:
            IntegrityError: One of the files is missing or corrupt.
            OSError: The disk is full.
        """
        blob = await self._replay(files)
        if blob is None:
            raise IntegrityError(f"a stored file of {files.fragment} is missing or damaged")
        await self._deps.compute(_store_synced, self._deps.blobs, files.newest_weights, blob)

    async def _replay_serially(self, files: FragmentFiles) -> bytes | None:
        """Reconstructs earlier weights, one request at a time, and caches the latest result.

        Replays are expensive, and any authenticated peer can request them. Running one at a time
        limits the load.
        """
        digest = files.newest_weights
        async with self._replay_lock:
            if not self._replayed.get(digest):
                self._replayed = {digest: await self._replay(files)}
            return self._replayed[digest]

    async def _replay(self, files: FragmentFiles) -> bytes | None:
        """Returns the weights after a checkpoint and its updates, or None if a file is corrupt.

        This does not need `lock`. The work is split into short jobs, so that the jobs of the
        current round can run in between.
        """
        compute = self._deps.compute
        blobs = self._deps.blobs
        fragment = self.layout[files.fragment]
        _, first_weights = files.checkpoints[0]
        values_N = await compute(read_weights, blobs, fragment, first_weights)
        if values_N is None:
            return None
        steps_per_job = max(1, MAX_REPLAYED_ELEMENTS // fragment.num_elements)
        for first in range(0, len(files.steps), steps_per_job):
            steps = files.steps[first : first + steps_per_job]
            await compute(add_updates, blobs, fragment, values_N, steps)
        return await compute(_verified_blob, values_N, files.newest_weights)

    async def compute_initial(self, fragment: FragmentId, digest: Digest) -> bytes | None:
        """Computes a fragment's initial weights, and returns them if they have this digest."""
        compute_values = self._deps.model.compute_initial
        return await self._deps.compute(
            _initial_blob, compute_values, self.layout[fragment], digest
        )


def _initial_blob(
    compute_values: Callable[[Fragment], Tensor], fragment: Fragment, digest: Digest
) -> bytes | None:
    return _verified_blob(compute_values(fragment), digest)


def _verified_blob(values_N: Tensor, digest: Digest) -> bytes | None:
    blob = as_bytes(values_N)
    return bytes(blob) if compute_digest(blob) == digest else None


def _store_synced(blobs: BlobStore, digest: Digest, blob: bytes) -> None:
    blobs.put(digest, blob)
    blobs.sync(digest)
