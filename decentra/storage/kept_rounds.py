"""Retains the files that the host needs to roll a synchronous run back to an earlier round.

Any past round can be rebuilt from the initial weights and the updates listed in the run log, so no
weights are copied. Instead, these files are pinned in the blob store. That store holds
content-addressed files, and deletes a file when its last pin is released.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from decentra.ids import Digest
from decentra.protocol import log
from decentra.storage.files import BlobStore
from decentra.storage.fragment_files import RoundIndex
from decentra.storage.round_history import RoundHistory


class KeptRounds:
    """Pins the files that are needed to rebuild the rounds of a `RoundHistory`.

    Args:
        blobs: The host's blob store.
        history: The rounds in the host's log so far. `follow` extends the history.
    """

    def __init__(self, blobs: BlobStore, history: RoundHistory) -> None:
        self._blobs = blobs
        self.history = history
        self._pinned_history: list[list[Digest]] = []  # for each round
        self._restored: list[Digest] = []
        self._pin_history()

    @contextmanager
    def restoring(self, index: RoundIndex) -> Iterator[None]:
        """Pins the weights that the enclosed block rebuilds and stores for a rollback.

        The weights stay pinned until the next `restoring` block succeeds. The checkpoints and
        updates in `index` are pinned only during the block. Training continues meanwhile, and could
        otherwise garbage-collect them.
        """
        digests = list(index.weights.values())
        self._blobs.pin(*digests, *index.digests)
        released = digests
        try:
            yield
            released = self._restored
            self._restored = digests
        finally:
            self._blobs.pin(instead_of=released + index.digests)

    def follow(self, number: int, entry: log.Entry) -> None:
        """Processes a new log entry, and unpins the updates of any rounds that it discards."""
        self.history.follow(number, entry)
        self._pin_history()

    def first_missing_round(self) -> int:
        """Returns the first round that cannot be rebuilt from the stored files."""
        for number, digests in enumerate(self._pinned_history):
            if not all(map(self._blobs.has, digests)):
                return number
        return len(self._pinned_history)

    def _pin_history(self) -> None:
        rounds = self.history.rounds
        while len(self._pinned_history) > len(rounds):
            self._blobs.pin(instead_of=self._pinned_history.pop())
        for number in rounds[len(self._pinned_history) :]:
            self._pinned_history.append(self.history.files_of(number))
            self._blobs.pin(*self._pinned_history[-1])
