"""Reads a run from the organiser's folder or from a peer's state directory, without a host.

Both contain the run log. Weights are stored per fragment, as a checkpoint plus the later updates.
These are saved as blobs, which are content-addressed files.

Log entries are verified against the host's signature, and weights against the digests in the log.
"""

import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from decentra.averaging.client import RunStatus
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import Layout, unpack_layout
from decentra.deltas.fragments.vectors import as_bytes
from decentra.errors import ConfigError, IntegrityError, Unreachable
from decentra.hub import sanitiser
from decentra.ids import Digest, FragmentId
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.log_encoding import (
    NumberedEntry,
    parse_entry,
    signed_after,
    without_signature,
)
from decentra.protocol.messages import (
    NO_DIGEST,
    Diagnostics,
    PeerView,
    Role,
    RoundCheckpoint,
    Share,
    SwarmView,
)
from decentra.protocol.requests import GetBlob
from decentra.runs import peer_state
from decentra.runs.cache import model_folder
from decentra.runs.losses import without_discarded
from decentra.runs.reading.host_log import load_trust, open_log_copy
from decentra.runs.reading.reader import RunReader
from decentra.runs.run_dir import LOG_FILE, RunDir
from decentra.runtime.logs import LogEvents
from decentra.storage.evaluations import read_evaluations
from decentra.storage.files import BlobStore, Folder, blob_path
from decentra.storage.fragment_files import FragmentFiles
from decentra.storage.fragment_store import FragmentStore
from decentra.storage.log_store import LogStore, entries_before
from decentra.storage.replica_state import STATE_FILE, ReplicaState, read_replica_state
from decentra.storage.round_history import RoundHistory, read_history
from decentra.storage.stored_weights import newest_on_disk

PULL_FROM_HOST_HINT = (
    "Pull with the invite while the host is online, or from the organiser's run directory"
)


@dataclass(frozen=True)
class _StoredRun:
    """The parts of a run that a folder contains.

    Attributes:
        root: The host's or peer's state directory.
        signed_log: The run's log. Its state reflects the newest weights in the folder.
        blobs: The checkpoints, updates and other files. Writes go to a temporary folder.
        layout: The mapping of tensors to fragments.
        files: The files needed to rebuild each fragment's newest weights.
        history: The index for rebuilding earlier rounds, or None for a peer's directory.
        checkpoints: The full-model checkpoints that the host has retained.
        log_file: A copy of the host's log, or None for a peer's directory.
    """

    root: Path
    signed_log: SignedLog
    blobs: BlobStore
    layout: Layout
    files: Mapping[FragmentId, FragmentFiles]
    history: RoundHistory | None = None
    checkpoints: tuple[RoundCheckpoint, ...] = ()
    log_file: Path | None = None


@dataclass(frozen=True)
class FolderReader(RunReader):
    """Reads a run from the host's state directory.

    Attributes:
        stored: The log and the weights.
    """

    stored: _StoredRun

    async def status(self) -> RunStatus:
        state = self.stored.signed_log.state
        trainers = [
            PeerView(member.peer, member.name, Role.TRAINER, is_live=False)
            for member in state.members.values()
            if member.contributed
        ]
        diagnostics = Diagnostics(checkpoints=self.stored.checkpoints)
        return RunStatus(self.manifest, state, SwarmView(peers=tuple(trainers)), diagnostics)

    async def signed_entries(self, after: int, limit: int) -> Sequence[bytes]:
        return signed_after(self.stored.signed_log.entries_after(None), after)[:limit]

    async def fetch(self, request: GetBlob, max_bytes: int) -> bytes:
        stored = self.stored
        blob = stored.blobs.read(request.digest)
        if blob is not None:
            return blob
        if request.fragment:
            return self._recompute(request.fragment, request.digest)
        raise Unreachable(f"the file {request.digest[:12]} in {stored.root} is missing or corrupt")

    async def evaluations(self) -> Sequence[PeerEvaluation] | None:
        if self.stored.history is None:
            return None
        evaluations = read_evaluations(Folder(self.stored.root))
        state = self.stored.signed_log.state
        valid = without_discarded(evaluations, state)
        return [item for item in valid if item.peer not in state.revoked]

    async def all_entries(self) -> Sequence[NumberedEntry] | None:
        if self.stored.log_file is None:
            return None
        with closing(LogStore(self.stored.log_file)) as store:
            last = self.stored.signed_log.state.number
            entries = [
                NumberedEntry(number, entry, NO_DIGEST)
                for number, _, entry in map(
                    parse_entry, map(without_signature, store.read(0, last))
                )
            ]
        return [logged for logged in entries if logged.number <= last]

    async def round_history(self) -> RoundHistory | None:
        return self.stored.history

    def _recompute(self, fragment: FragmentId, digest: Digest) -> bytes:
        stored = self.stored
        empty = FragmentStore.empty(stored.layout[fragment], stored.blobs)
        store = empty.load(stored.files[fragment])
        if store is None or store.digest != digest:
            raise IntegrityError(
                f"the weights of {fragment} in {stored.root} do not match the log: a file is "
                "missing or corrupt. Restore the folder from a backup, or pull from another peer's "
                "state directory"
            )
        return bytes(as_bytes(store.values_N))


@dataclass(frozen=True)
class PeerFolderReader(FolderReader):
    """Reads a peer's state directory. Missing model files are read from the cache."""

    async def shares(self) -> Sequence[Share]:
        raise ConfigError(
            "--without needs the run's initial weights, which a peer does not keep. "
            f"{PULL_FROM_HOST_HINT}"
        )

    async def small_file(self, name: str) -> bytes:
        if self._has_file(name):
            return await super().small_file(name)
        return sanitiser.read(self._find_cache(name), name)

    async def save_large_file(self, name: str, path: Path) -> None:
        if self._has_file(name):
            await super().save_large_file(name, path)
        else:
            shutil.copyfile(self._find_cache(name) / name, path)

    def _has_file(self, name: str) -> bool:
        return all(self.stored.blobs.read(part) is not None for part in self.manifest.files[name])

    def _find_cache(self, name: str) -> Path:
        cache = model_folder(self.manifest.run_id())
        if not (cache / name).is_file():
            raise ConfigError(
                f"the model file {name} is missing from {cache}. {PULL_FROM_HOST_HINT}"
            )
        return cache


@contextmanager
def open_run_folder(run: RunDir) -> Iterator[FolderReader]:
    """Opens the organiser's run directory. A host must have run in it at least once."""
    manifest = run.manifest()
    folder = Folder(run.host)
    trust = load_trust(run)
    events = LogEvents(run=trust.run_id[:8])
    events.emit("reading-folder", reason=f"the host is offline; reading weights from {run.root}")
    replica = _replica_state(folder, "Start 'decentra host' once, to fetch the weights")

    signed_log = SignedLog(resolve(manifest), trust)
    with _scratch_folder() as scratch:
        history = _read_host_log(run.host / LOG_FILE, scratch, signed_log)
        blob_folders = (run.host / peer_state.BLOBS_DIR, run.initial_checkpoint)
        files = _weights_on_disk(replica, signed_log, blob_folders, events)
        blobs = BlobStore(scratch, read_only_folders=blob_folders)
        stored = _StoredRun(
            run.host,
            signed_log,
            blobs,
            run.layout(manifest),
            files,
            history,
            replica.checkpoints,
            scratch / LOG_FILE,
        )
        yield FolderReader(manifest, events, trust, stored)


@contextmanager
def open_peer_folder(root: Path) -> Iterator[PeerFolderReader]:
    """Opens a peer's state directory for reading."""
    folder = Folder(root)
    replica = _replica_state(folder, PULL_FROM_HOST_HINT)
    manifest = RunDir(root).manifest()
    trust = TrustChain(manifest.run_id(), folder.read(peer_state.RUN_KEY_FILE) or b"")
    events = LogEvents(run=trust.run_id[:8])
    layout_file = folder.read(peer_state.LAYOUT_FILE) or b""
    rules = resolve(manifest)
    layout = unpack_layout(layout_file, rules)
    signed_log = SignedLog(rules, trust)
    signed_log.load(replica.entries, str(root / STATE_FILE))
    with _scratch_folder() as scratch:
        blob_folders = (root / peer_state.BLOBS_DIR, root / peer_state.FILES_DIR)
        files = _weights_on_disk(replica, signed_log, blob_folders, events)
        blobs = BlobStore(scratch, read_only_folders=blob_folders)
        blobs.put(manifest.layout_digest, layout_file)
        stored = _StoredRun(root, signed_log, blobs, layout, files)
        yield PeerFolderReader(manifest, events, trust, stored)


def _replica_state(folder: Folder, hint: str) -> ReplicaState:
    state = read_replica_state(folder)
    if state is None:
        raise ConfigError(f"{folder.root} contains no weights for this run. {hint}")
    return state


@contextmanager
def _scratch_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="decentra-") as temporary:
        yield Path(temporary)


def _read_host_log(path: Path, scratch: Path, signed_log: SignedLog) -> RoundHistory:
    """Loads the host's log into `signed_log` and returns the round history."""
    with open_log_copy(path, scratch) as store:
        history = read_history(signed_log.state.rules.weights, store)
        first, tail = store.newest()
        if signed_log.load(tail, str(path)).entries:
            signed_log.load_earlier(entries_before(store, first))
    return history


def _weights_on_disk(
    replica: ReplicaState, signed_log: SignedLog, blob_folders: Sequence[Path], events: LogEvents
) -> dict[FragmentId, FragmentFiles]:
    """Returns the files of the newest weights on disk, and rewinds the log's state to match."""

    def has_blob(digest: Digest) -> bool:
        return any(blob_path(folder, digest).is_file() for folder in blob_folders)

    entries = {}
    for signed in signed_log.entries_after(None):
        number, _, entry = parse_entry(without_signature(signed))
        entries[number] = entry
    state = signed_log.state
    newest = dict(state.fragment_states)
    num_rounds = state.num_rounds
    files = {
        fragment_files.fragment: fragment_files
        for fragment_files in replica.files
        if fragment_files.checkpoints
    }
    for fragment in state.rules.weights.initial:
        if fragment not in files or fragment not in newest:
            raise IntegrityError(f"{blob_folders[0].parent} contains no weights for {fragment}")
        files[fragment], disk_state = newest_on_disk(
            files[fragment], newest[fragment], entries, has_blob
        )
        state.fragment_states[fragment] = disk_state

    if state.fragment_states != newest:
        reason = (
            f"this folder is missing the newest updates: it is at round {state.num_rounds}, and "
            f"the run has reached round {num_rounds}"
        )
        events.emit("reading-folder", reason=reason)
    return files
