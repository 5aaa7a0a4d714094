"""Defines the state file that a peer reads to recover after a crash or restart.

The host records every update in a signed, append-only log. Each peer replicates this log, and
applies the updates to its replica of the global model.

The state file holds the tail of the log, an index of the weight files on disk, and the queue of
pending work. The tail starts at a snapshot, a log entry with the complete run state. Weight files
are content-addressed: each is named by its digest.
"""

import re
from dataclasses import dataclass

from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import Digest, FragmentId
from decentra.protocol import log, serialization
from decentra.protocol.log_encoding import parse_entry, without_signature
from decentra.protocol.messages import RestorePoint, RoundCheckpoint
from decentra.storage.files import Folder
from decentra.storage.fragment_files import FragmentFiles

STATE_FILE = "state"
STATE_FORMAT = 2  # The same in runs of every format.
MAX_STATE_BYTES = 1 << 27

_FIRST_LINE = re.compile(rb"decentra state ([0-9]{1,9})\n")


@dataclass(frozen=True)
class PendingChange:
    """A queued task for one fragment: apply an update, or download the full weights.

    The field names are part of the state file's format.

    Attributes:
        fragment_state: The fragment's metadata (such as its weight digest) after this task.
        own_delta: Identifies the last delta from this peer that the resulting weights include.
        update: The digest of the update to apply, or None to download the full weights.
        is_stored: Whether the update has already been saved to this peer's disk.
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
        """The digest of the file to fetch: the update, or else the full weights."""
        return self.update or self.fragment_state.weights


@dataclass(frozen=True)
class ReplicaState:
    """The contents of the state file.

    Attributes:
        entries: The newest snapshot of the log and the entries after it, with their signatures.
        files: The stored checkpoints and updates of each fragment.
        pending: The tasks that remain before the weights catch up with the log.
        recent_rounds: The recent rounds that a rollback can restore.
        checkpoints: The full-model checkpoints. Only the host keeps these.
    """

    entries: tuple[bytes, ...]
    files: tuple[FragmentFiles, ...]
    pending: tuple[PendingChange, ...] = ()
    recent_rounds: tuple[RestorePoint, ...] = ()
    checkpoints: tuple[RoundCheckpoint, ...] = ()

    def without_unapplied_entries(self) -> ReplicaState:
        """Returns the state with the log truncated to the last entry reflected in `files`.

        The snapshot is always retained, even if its weights are missing.
        """
        newest = {
            fragment_files.fragment: fragment_files.newest_entry
            for fragment_files in self.files
            if fragment_files.checkpoints
        }
        for index, signed in enumerate(self.entries):
            number, _, entry = parse_entry(without_signature(signed))
            updated_fragments = [update.fragment for update, _ in log.get_updates(entry)]
            if isinstance(entry, log.Rollback):
                updated_fragments = [fragment for fragment, _ in entry.weights]
            if any(newest.get(fragment, 0) < number for fragment in updated_fragments):
                files = tuple(
                    fragment_files.until(number - 1) or fragment_files
                    for fragment_files in self.files
                )
                points = tuple(point for point in self.recent_rounds if point.entry < number)
                return ReplicaState(self.entries[:index], files, recent_rounds=points)
        return self

    def to_bytes(self) -> bytes:
        """Serialises the state. In every format version, the first line holds the version."""
        return f"decentra state {STATE_FORMAT}\n".encode() + serialization.to_bytes(self)


def read_replica_state(folder: Folder) -> ReplicaState | None:
    """Returns the state in a peer's folder, or None if it has none.

    Raises:
        IntegrityError: The file is corrupt.
        VersionMismatch: The file is intact, but this release does not understand it.
    """
    raw = folder.read(STATE_FILE)
    if raw is None:
        return None
    first_line = _FIRST_LINE.match(raw)
    if first_line is None:
        raise _damaged("the format header is missing")
    path = f"{folder.root}/{STATE_FILE}"
    if int(first_line[1]) != STATE_FORMAT:
        raise serialization.unsupported_format_error(path, f"it has format {int(first_line[1])}")
    content = raw[first_line.end() :]
    try:
        return serialization.from_index(ReplicaState, content, path, max_bytes=MAX_STATE_BYTES)
    except RejectedPayload as error:
        raise _damaged(error.detail) from None


def _damaged(reason: str) -> IntegrityError:
    return IntegrityError(
        f"the file '{STATE_FILE}' in the state directory is corrupt ({reason}). "
        "Use another peer's directory, or restart this peer so that it fetches the weights"
    )
