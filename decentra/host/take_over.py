"""Implements host failover (`decentra host --take-over`) from a peer's state directory.

The host records all updates in a signed, append-only log, which every peer replicates along with
the weights. If the host's data is lost or stale, this module rebuilds the host's directory from a
peer's replica. As in Raft, the new host starts a higher term, and peers follow the highest term.
The term is stated in a certificate signed with the run key, the organiser's private key.

The peer's directory is untrusted. Log entries are verified against the run key, and weight files
(blobs) against their hashes. This module does not use the network; the new host later downloads any
missing files from the running peers.
"""

import time
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from decentra.averaging.server import ServiceIdentity
from decentra.config import Manifest, manifest_from_bytes
from decentra.config.resolve import resolve
from decentra.errors import ConfigError, IntegrityError
from decentra.host.service import service_identity
from decentra.ids import Digest
from decentra.protocol import log
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import SignedLog, sign_entries
from decentra.protocol.lineage import CommitId
from decentra.protocol.messages import RoundCheckpoint, Term, next_number
from decentra.protocol.run_state import RunState
from decentra.runs import peer_state
from decentra.runs.peer_state import check_state_dir
from decentra.runs.run_dir import LOG_FILE, MANIFEST_FILE, RunDir
from decentra.runtime.event_loop import locked_dir
from decentra.storage.contacts import CONTACTS_FILE
from decentra.storage.evaluations import EVALUATIONS_FILE
from decentra.storage.files import BlobStore, Folder
from decentra.storage.log_store import LogStore
from decentra.storage.replica_state import STATE_FILE, ReplicaState, read_replica_state


def take_over(run: RunDir, source: Path) -> None:
    """Imports a peer's state into `run`, and issues a host certificate with a higher term.

    Args:
        run: The run directory, which must contain the run key. It may be a backup, or the directory
            of a host that was replaced.
        source: A peer's state directory, or a backup of one (see `storage.rescued`). The peer may
            be running. If the logs in `run` and `source` have forked, `source` takes precedence.

    Raises:
        ConfigError: The run key or the peer's state is missing, or they belong to different runs.
        IntegrityError: The peer's log is forged.
    """
    if not run.run_key_file.is_file():
        raise ConfigError(
            f"a take-over needs the run's key; copy run.key from your backup to {run.run_key_file}"
        )
    peer = Folder(source) if (source / STATE_FILE).is_file() else None
    state = None if peer is None else read_replica_state(peer)
    if peer is None or state is None:
        raise ConfigError(
            f"{source} has no weights; pass the state directory of a trainer or a "
            "storage peer (peers print the path at startup)"
        )
    manifest = _load_manifest(run, peer)
    if len(state.files) < len(manifest.initial_checkpoint):
        raise ConfigError(
            f"{source} has only some of the run's weights; pass another peer's state directory"
        )
    trust = TrustChain(manifest.run_id(), run.run_key().public)
    peer_log = SignedLog(resolve(manifest), trust)
    peer_log.load(state.entries, str(source / STATE_FILE))  # Verify before writing anything.
    check_state_dir(run.host)

    Folder(run.root).replace(MANIFEST_FILE, manifest.to_bytes())
    with locked_dir(run.host, "a host is running in this folder; stop it first"):
        host_log = SignedLog(resolve(manifest), trust)
        with closing(LogStore(run.host / LOG_FILE)) as store:
            host_log.load(store.newest()[1], str(run.host / LOG_FILE))
            newest_term = max(host_log.state.term, peer_log.state.term)
            generation = next_number(newest_term.generation, time.time())
            identity = service_identity(run, manifest, generation)

            new_entries = host_log.verify(state.entries).entries
            # Detect a fork. A host restarted from an old backup has a higher term, so `verify`
            # ignores the peer's entries as stale, even though the host is missing some of them.
            is_fork = not new_entries and not host_log.state.includes_commit(
                peer_log.state.last_commit
            )
            if is_fork:
                # Truncate the peer's log to the updates that it has applied. The rest cannot be
                # downloaded, because the running peers are on the other side of the fork.
                state = state.without_unapplied_entries()
                peer_log = SignedLog(resolve(manifest), trust)
                peer_log.extend(state.entries)
                state = replace(state, entries=_sign_new_term(peer_log, identity, host_log.state))
            if new_entries or is_fork or not (run.host / STATE_FILE).is_file():
                checkpoints = _shared_checkpoints(run, host_log.state, peer_log.state)
                _copy_state(peer, state, checkpoints, run, manifest)
            if (new_entries or is_fork) and not peer_log.state.includes_commit(
                host_log.state.last_commit
            ):
                Folder(run.host).delete(EVALUATIONS_FILE)  # The reported losses are now stale.
            if new_entries:
                store.append(
                    [entry.signed for entry in new_entries], first=new_entries[0].position.number
                )
            if is_fork:
                first = peer_log.position.number - len(peer_log.tail) + 1
                store.append([*peer_log.tail, *state.entries], first=first)
        for name in (CONTACTS_FILE, peer_state.KNOWN_PEERS_FILE):
            Folder(run.host).replace(name, peer.read(name) or b"")


def _sign_new_term(
    peer_log: SignedLog, identity: ServiceIdentity, replaced: RunState
) -> tuple[bytes, ...]:
    """Returns a signed log entry that starts a new term on top of `peer_log`.

    The entry is a snapshot of the full run state, and keeps the organiser's decisions on access
    from both histories. It resolves a fork: running peers still hold the other one (`replaced`),
    and without a higher term the new host would adopt it from the first peer that connects.
    """
    certificate = identity.signed_certificate
    is_shorter = replaced.num_commits <= peer_log.state.num_commits
    snapshot = replace(
        merge_access(peer_log.state, replaced),
        term=Term(*identity.chain.check_certificate(certificate).host),
        certificate=certificate,
        abandoned_commit=replaced.last_commit if is_shorter else CommitId(),
    )
    position = peer_log.position
    return tuple(sign_entries(identity.service_key, identity.chain.run_id, position, [snapshot]))


def merge_access(kept: RunState, replaced: RunState) -> log.Snapshot:
    """Returns a snapshot of `kept` with the revocations, closures and promotions of both histories.

    The histories have no common order, so admission is closed if it is closed in either.
    """
    revoked = kept.revoked | replaced.revoked
    members = dict(kept.members)
    invite_uses = Counter(kept.invite_uses)
    for peer, promoted in replaced.members.items():
        if not promoted.is_promoted:
            continue
        # A promotion belongs to a key. In the other history, a stranger may have the same name.
        if peer in members:
            members[peer] = replace(members[peer], is_promoted=True)
        elif peer not in revoked and kept.find_member(promoted.name) is None:
            members[peer] = log.Member(
                peer, promoted.role, promoted.name, promoted.rights, is_promoted=True
            )
            invite_uses[promoted.rights.invite] += 1
    return replace(
        kept.snapshot(),
        members=tuple(members.values()),
        invite_uses=tuple(sorted(invite_uses.items())),
        revoked=tuple(sorted(revoked)),
        closed_invites=tuple(sorted(kept.closed_invites | replaced.closed_invites)),
        is_admission_closed=kept.is_admission_closed or replaced.is_admission_closed,
        judges_guests=kept.judges_guests or replaced.judges_guests,
    )


def _load_manifest(run: RunDir, peer: Folder) -> Manifest:
    content = peer.read(peer_state.MANIFEST_FILE) or b""
    manifest = manifest_from_bytes(content, str(peer.root / peer_state.MANIFEST_FILE))
    has_manifest = (run.root / MANIFEST_FILE).exists()
    is_other_run = has_manifest and run.manifest().run_id() != manifest.run_id()
    if is_other_run or peer.read(peer_state.RUN_KEY_FILE) != run.run_key().public:
        raise ConfigError(
            f"{peer.root} belongs to another run (it does not match {run.run_key_file}); "
            "pass the state directory of a peer of this run"
        )
    return manifest


def _shared_checkpoints(
    run: RunDir, old_state: RunState, new_state: RunState
) -> tuple[RoundCheckpoint, ...]:
    """Returns the host's checkpoints that are still valid in the peer's history (`new_state`)."""
    try:
        saved = read_replica_state(Folder(run.host))
    except IntegrityError:  # Failover must also work if the host's state file is corrupt.
        return ()
    shared = []
    for checkpoint in saved.checkpoints if saved else ():
        may_be_rolled_back = new_state.branch != old_state.branch and not new_state.rules.is_sync
        is_kept = checkpoint.point.round in new_state.milestones or not may_be_rolled_back
        if (
            is_kept
            and new_state.includes_commit(checkpoint.commit)
            and new_state.has_round(checkpoint.point)
        ):
            shared.append(checkpoint)
    return tuple(shared)


def _copy_state(
    peer: Folder,
    state: ReplicaState,
    checkpoints: tuple[RoundCheckpoint, ...],
    run: RunDir,
    manifest: Manifest,
) -> None:
    stored = BlobStore(
        peer.root / peer_state.BLOBS_DIR, read_only_folders=(peer.root / peer_state.FILES_DIR,)
    )
    model_files = [digest for parts in manifest.files.values() for digest in parts]
    _copy_blobs(stored, BlobStore(run.initial_checkpoint), [manifest.layout_digest, *model_files])
    weights = [digest for files in state.files for digest in files.digests]
    _copy_blobs(stored, BlobStore(run.host / peer_state.BLOBS_DIR), weights)
    adopted = replace(verifiable_state(state, manifest), checkpoints=checkpoints)
    Folder(run.host).replace(STATE_FILE, adopted.to_bytes())


def verifiable_state(state: ReplicaState, manifest: Manifest) -> ReplicaState:
    """Returns a peer's state without the fields that a new host cannot verify.

    Only the log entries are signed, so a malicious peer could inject weights through the other
    fields. `recent_rounds` is kept only in a synchronous run, whose log has a digest of each round.
    """
    recent_rounds = state.recent_rounds if manifest.is_sync else ()
    return ReplicaState(state.entries, state.files, recent_rounds=recent_rounds)


def _copy_blobs(source: BlobStore, target: BlobStore, digests: Iterable[Digest]) -> None:
    """Copies the given blobs, skipping any that are missing or corrupt in `source`."""
    for digest in digests:
        blob = source.read(digest)
        if blob is not None:
            target.put(digest, blob)
            target.sync(digest)
