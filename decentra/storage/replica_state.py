"""The state file of a peer, which says what weights its folder has. No network."""

from __future__ import annotations

from dataclasses import dataclass

from decentra.ids import Digest, FragmentId
from decentra.protocol import log, serialization
from decentra.storage.files import Folder
from decentra.storage.fragment_files import FragmentFiles

STATE_FILE = "state"
MAX_STATE_BYTES = 1 << 27


@dataclass(frozen=True)
class PendingChange:
    """A change of one fragment that the log has, and this peer has not applied yet.

    The field names are part of the state file's format.

    Attributes:
        fragment_state: The fragment's state after the change.
        own_delta: This peer's newest delta of the fragment in the log at that point.
        update: The update that leads there. If it is None, the complete weights are fetched.
        is_stored: The update is on this peer's disk, and after a power cut perhaps nowhere else.
    """

    fragment_state: log.FragmentState
    own_delta: log.MergedDelta | None
    update: Digest | None = None
    is_stored: bool = False

    @property
    def fragment(self) -> FragmentId:
        return self.fragment_state.fragment

    @property
    def digest(self) -> Digest:
        """The digest of the blob that this change needs."""
        return self.update or self.fragment_state.weights


@dataclass(frozen=True)
class ReplicaState:
    """The content of the state file, from which the next process continues.

    Attributes:
        entries: The newest snapshot of the log and the entries after it, as they were signed.
        files: The files of each fragment.
        pending: The changes that were received but not applied.
    """

    entries: tuple[bytes, ...]
    files: tuple[FragmentFiles, ...]
    pending: tuple[PendingChange, ...] = ()


def read_replica_state(folder: Folder) -> ReplicaState | None:
    """Returns the state in a peer's folder, or None if it has none.

    Raises:
        RejectedPayload: The file is damaged.
    """
    raw = folder.read(STATE_FILE)
    if raw is None:
        return None
    return serialization.from_bytes(ReplicaState, raw, max_bytes=MAX_STATE_BYTES)
