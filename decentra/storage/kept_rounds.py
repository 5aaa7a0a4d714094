"""Keeps the weights of some earlier rounds on the host's disk. No network.

No weights are copied: the checkpoints and updates that lead to a round get one more pin. A blob,
the round's index, lists them, so a reader fetches all of a round by digests.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from decentra.ids import Digest, digest_of
from decentra.protocol import serialization
from decentra.storage.files import BlobStore
from decentra.storage.fragment_store import FragmentFiles

MAX_INDEX_BYTES = 64 << 20


@dataclass(frozen=True)
class RoundIndex:
    """For each fragment, one checkpoint and the updates that lead from it to a round."""

    fragments: tuple[FragmentFiles, ...]

    @staticmethod
    def parse(blob: bytes) -> RoundIndex:
        """Returns the index in a blob, or raises `RejectedPayload`."""
        return serialization.from_bytes(RoundIndex, blob, max_bytes=MAX_INDEX_BYTES)

    @property
    def digests(self) -> list[Digest]:
        """The names of all the files."""
        return [digest for files in self.fragments for digest in files.digests]


class KeptRounds:
    """Pins the files of rounds. Each round is named by the digest of its index.

    Args:
        blobs: The host's blobs.
        index_of: Returns the files of a recent round, or None if the host lacks them.
        max_rounds: How many rounds the disk may hold.
    """

    def __init__(
        self, blobs: BlobStore, index_of: Callable[[int], RoundIndex | None], max_rounds: int
    ) -> None:
        self._blobs = blobs
        self._index_of = index_of
        self._max_rounds = max_rounds
        self._pinned: dict[Digest, list[Digest]] = {}

    def keep(self, number: int, others: Collection[Digest]) -> Digest | None:
        """Keeps a recent round.

        Args:
            number: The round.
            others: The rounds that will stay beside it.

        Returns:
            Its name, or None if its files are gone or the others leave no room.

        Raises:
            OSError: The disk is full.
        """
        index = self._index_of(number)
        if index is None:
            return None
        blob = serialization.to_bytes(index)
        name = digest_of(blob)
        if len({name, *others}) > self._max_rounds:
            return None
        self._blobs.put(name, blob)
        self._blobs.sync(name)
        return name if self.pin(name) else None

    def pin(self, name: Digest) -> bool:
        """Pins a round whose index is stored, and returns whether all its files are there."""
        if name not in self._pinned:
            blob = self._blobs.read(name)
            if blob is None:
                return False
            self._pinned[name] = [name, *RoundIndex.parse(blob).digests]
            self._blobs.pin(*self._pinned[name])
        # Until they are pinned, a new checkpoint in the worker thread may delete them.
        return all(map(self._blobs.has, self._pinned[name]))

    def release_except(self, names: Collection[Digest]) -> None:
        """Releases all other rounds. Their files are deleted unless they have another use."""
        for name in self._pinned.keys() - names:
            self._blobs.pin(instead_of=self._pinned.pop(name))
