"""The state file of a peer, which says what weights its folder has. No network."""

from __future__ import annotations

from dataclasses import dataclass

from decentra.ids import Digest, FragmentId
from decentra.protocol import log, serialization
from decentra.protocol.heads import SignedHead
from decentra.storage.files import Folder
from decentra.storage.fragment_store import FragmentFiles

STATE_FILE = "state"
MAX_STATE_BYTES = 1 << 26


@dataclass(frozen=True)
class PendingChange:
    """A change of one fragment that the log has, and this peer has not applied yet.

    The field names are part of the state file's format.

    Attributes:
        fragment_state: The fragment's state after the change.
        own_delta: This peer's newest delta of the fragment in the log at that point.
        update: The update that leads there. If it is None, the complete weights are fetched.
        is_stored: The update is on this peer's disk, and after a power cut perhaps nowhere else.
        includes_own_delta: The log says that the update contains a delta of this peer.
    """

    fragment_state: log.FragmentState
    own_delta: log.MergedDelta | None
    update: Digest | None = None
    is_stored: bool = False
    includes_own_delta: bool = False

    @property
    def fragment(self) -> FragmentId:
        return self.fragment_state.fragment


@dataclass(frozen=True)
class ReplicaState:
    """The content of the state file, from which the next process continues.

    Attributes:
        number: The number of the newest log entry that was received.
        digest: Its hash.
        fragment_states: The state of each fragment after it.
        files: The files of each fragment.
        own_deltas: This peer's newest merged delta of each fragment.
        pending: The changes that were received but not applied.
        revoked: The ids of the peers and invites that the log has revoked.
        signed_head: The newest signed head.
        has_skipped: `own_deltas` may be outdated.
    """

    number: int
    digest: Digest
    fragment_states: tuple[log.FragmentState, ...]
    files: tuple[FragmentFiles, ...]
    own_deltas: tuple[log.MergedDelta, ...] = ()
    pending: tuple[PendingChange, ...] = ()
    revoked: tuple[str, ...] = ()
    signed_head: SignedHead | None = None
    has_skipped: bool = False

    @property
    def head(self) -> log.Head:
        return log.Head(self.number, self.digest, self.fragment_states, self.own_deltas)


def read_replica_state(folder: Folder) -> ReplicaState | None:
    """Returns the state in a peer's folder, or None if it has none.

    Raises:
        RejectedPayload: The file is damaged.
    """
    raw = folder.read(STATE_FILE)
    if raw is None:
        return None
    return serialization.from_bytes(ReplicaState, raw, max_bytes=MAX_STATE_BYTES)
