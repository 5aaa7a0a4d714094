"""Keeps the weights of earlier rounds on the host's disk. No network.

No weights are copied: the checkpoints and updates that lead to a round get one more pin. The log
lists those of a sync run's history. Any other round has a blob, its index, that lists them. So a
reader fetches all of a round by digests.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from decentra.ids import Digest, digest_of
from decentra.protocol import log, serialization
from decentra.storage.files import BlobStore
from decentra.storage.fragment_files import RoundIndex
from decentra.storage.round_history import RoundHistory


class KeptRounds:
    """Pins the files of a history, and of single rounds. These are named by their indexes' digests.

    Args:
        blobs: The host's blobs.
        history: What the host's log has so far. `follow` extends it.
    """

    def __init__(self, blobs: BlobStore, history: RoundHistory) -> None:
        self._blobs = blobs
        self._history = history
        self._pinned_history: list[list[Digest]] = []  # for each round
        self._pinned: dict[Digest, RoundIndex] = {}
        self._restored: list[Digest] = []
        self._pin_history()

    @contextmanager
    def restoring(self, index: RoundIndex) -> Iterator[None]:
        """Pins the weights that a block stores for a rollback, until the next such block succeeds.

        They may also be the checkpoint of a kept round, which that rollback is about to release.
        """
        digests = list(index.weights.values())
        self._blobs.pin(*digests)
        released = digests
        try:
            yield
            released = self._restored
            self._restored = digests
        finally:
            self._blobs.pin(instead_of=released)

    def indexes(self) -> list[RoundIndex]:
        """Returns the files of the single rounds, and of the history as far as it is stored."""
        indexes = list(self._pinned.values())
        if first_missing := self.first_missing_round():
            indexes.append(self._history.index_of(first_missing - 1))
        return indexes

    # ------------------------------------------------------------ the history

    def follow(self, number: int, entry: log.Entry) -> None:
        """Takes a new entry of the log. The updates of rounds that it takes back are released."""
        self._history.follow(number, entry)
        self._pin_history()

    def first_missing_round(self) -> int:
        """Returns the first round that the stored history does not lead to."""
        for number, digests in enumerate(self._pinned_history):
            if not all(map(self._blobs.has, digests)):
                return number
        return len(self._pinned_history)

    def _pin_history(self) -> None:
        rounds = self._history.rounds
        while len(self._pinned_history) > len(rounds):
            self._blobs.pin(instead_of=self._pinned_history.pop())
        for number in rounds[len(self._pinned_history) :]:
            self._pinned_history.append(self._history.files_of(number))
            self._blobs.pin(*self._pinned_history[-1])

    # ------------------------------------------------------------ single rounds

    def keep(self, index: RoundIndex, others: Collection[Digest], max_rounds: int) -> Digest | None:
        """Keeps a recent round.

        Args:
            index: Its files.
            others: The rounds that will stay beside it.
            max_rounds: How many single rounds the disk may hold.

        Returns:
            Its name, or None if its files are gone or the others leave no room.

        Raises:
            OSError: The disk is full.
        """
        blob = serialization.to_bytes(index)
        name = digest_of(blob)
        if len({name, *others}) > max_rounds:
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
            self._pinned[name] = RoundIndex.parse(blob)
            self._blobs.pin(name, *self._pinned[name].digests)
        # Until they are pinned, a new checkpoint in the worker thread may delete them.
        return all(map(self._blobs.has, self._pinned[name].digests))

    def release_except(self, names: Collection[Digest]) -> None:
        """Releases all other rounds. Their files are deleted unless they have another use."""
        for name in self._pinned.keys() - names:
            self._blobs.pin(instead_of=[name, *self._pinned.pop(name).digests])
