"""The complete weights of some earlier rounds, in a folder of a host or a peer. It blocks."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from decentra.errors import IntegrityError
from decentra.ids import Buffer, Digest, digest_of
from decentra.protocol import log, serialization
from decentra.protocol.best_weights import KeptRound, KeptRounds
from decentra.protocol.bounds import PerFragment
from decentra.storage.files import BlobStore, Folder

KEPT_DIR = "kept"  # the weights
KEPT_INDEX_FILE = "kept.json"
MAX_STATES_BYTES = 1 << 26


@dataclass(frozen=True)
class KeptStates:
    """The content of the file that `KeptRound.states` names."""

    fragment_states: PerFragment[log.FragmentState]


def parse_kept_states(data: bytes) -> tuple[log.FragmentState, ...]:
    """Parses the file that `KeptRound.states` names.

    Raises:
        RejectedPayload: It is malformed.
    """
    return serialization.from_bytes(KeptStates, data, max_bytes=MAX_STATES_BYTES).fragment_states


def read_kept_rounds(folder: Folder) -> KeptRounds:
    """Returns what a host's or a peer's folder keeps.

    Raises:
        RejectedPayload: The index is damaged.
    """
    data = folder.read(KEPT_INDEX_FILE)
    return KeptRounds() if data is None else serialization.from_bytes(KeptRounds, data)


class KeptStore:
    """Adds and deletes kept rounds. The index on disk only ever names complete weights.

    Methods that write raise OSError if the disk is full, and then leave nothing behind.

    Args:
        root: The folder of the host or the peer.
        index: What it keeps already. Rounds whose list of weights is damaged are left out.

    Attributes:
        index: What it keeps.
    """

    def __init__(self, root: Path, index: KeptRounds) -> None:
        self._folder = Folder(root)
        self._blobs = BlobStore(root / KEPT_DIR)
        self._digests: dict[KeptRound, list[Digest]] = {}
        for kept in index.rounds:
            data = self._blobs.read(kept.states)
            if data is not None:
                weights = [state.weights for state in parse_kept_states(data)]
                self._digests[kept] = [kept.states, *weights]
                self._blobs.pin(*self._digests[kept])
        self.index = replace(index, rounds=tuple(self._digests))
        self._blobs.sweep()

    def add(self, weights: Iterable[tuple[log.FragmentState, Buffer]]) -> None:
        """Keeps the weights of a later round.

        Args:
            weights: The state and the fp32 values of every fragment.

        Raises:
            IntegrityError: Some values are not those that their state names.
        """
        states = []
        pinned: list[Digest] = []
        try:
            for state, values in weights:
                if self._put(values, pinned) != state.weights:
                    raise IntegrityError(f"the weights of {state.fragment} do not match the log")
                states.append(state)
            states_file = serialization.to_bytes(KeptStates(tuple(states)))
            kept = KeptRound(log.num_rounds(states), self._put(states_file, pinned))
            self._blobs.sync(*pinned)
            self.save(replace(self.index, rounds=(*self.index.rounds, kept)))
        except (OSError, IntegrityError):
            self._blobs.pin(instead_of=pinned)
            raise
        self._digests[kept] = pinned

    def save(self, index: KeptRounds) -> None:
        """Replaces the index, and deletes the weights that it no longer names."""
        self._folder.replace(KEPT_INDEX_FILE, serialization.to_bytes(index))
        self.index = index
        for kept in self._digests.keys() - set(index.rounds):
            self._blobs.pin(instead_of=self._digests.pop(kept))

    def _put(self, data: Buffer, pinned: list[Digest]) -> Digest:
        digest = digest_of(data)
        self._blobs.pin(digest)
        pinned.append(digest)
        self._blobs.put(digest, data)
        return digest
