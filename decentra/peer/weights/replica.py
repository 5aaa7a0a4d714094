"""Maintains a peer's replica of the global model by replaying the host's log.

This is state machine replication. The host publishes a signed, append-only log of model updates,
and every peer applies them in order. Fragments catch up independently. If a fragment's missing
updates are larger than its weights, the peer downloads the full weights instead.

Each such operation (add an update, or load full weights) is called a change, and passes through
three steps:

1. `append_entries` reads the log entry and appends the change to a queue in the `Backlog`.
2. The `Fetcher` downloads its payload, a content-addressed file (blob).
3. `step` applies the payload to the replica (the committed weights) and to the trainer's model.

In some runs, the initial weights can be computed locally. A new peer that receives the complete log
then replays it from the start instead of downloading the weights.

A storage peer has no trainer, and only serves the weights.
"""

import asyncio
import io
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import BinaryIO, ClassVar

from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.errors import IntegrityError
from decentra.ids import Digest, FragmentId
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.links import Links
from decentra.peer.network.session import ServiceSession
from decentra.peer.progress import FragmentProgress
from decentra.peer.tasks import Signal, loop_time, report_failure, uncancellable
from decentra.peer.weights.apply import AppliedChange, ApplyJob, apply_batch
from decentra.peer.weights.backlog import Backlog
from decentra.peer.weights.earlier_rounds import (
    EarlierRounds,
)
from decentra.peer.weights.fetcher import Fetcher, ReadyChange
from decentra.peer.weights.rescue import Rescue
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import lineage, log, timing
from decentra.protocol.auth.signed_log import Continuation
from decentra.protocol.requests import GetBlob
from decentra.storage.fragment_files import FragmentFiles, RoundIndex
from decentra.storage.replica_state import (
    STATE_FILE,
    PendingChange,
    ReplicaState,
    read_replica_state,
)

REQUEST_COST_BYTES = 16 << 10  # the overhead of one request, expressed in bytes
# Limits the average write rate for the state file, which grows with the size of the model.
MAX_SAVED_BYTES_PER_S = 50e3


class Replica(ABC):
    """This peer's copy of the run's weights. `replica_modes` has the subclass for each mode.

    Args:
        session: The connection to the coordinator on the host, which streams the log.
        weights: The table that stores the weights.
        links: Downloads updates and weights.
        deps: This peer's I/O interfaces: the disk, the worker thread and the event sink.
        trainer_sync: Passes weight changes to the trainer. None at a storage peer.

    Attributes:
        weights: The committed weights.
        backlog: The changes in the log that have not been applied yet.
        fetcher: Fetches the payloads of those changes.
        earlier_rounds: The rounds that can be reconstructed from the stored files.
        rescue: Backs up this peer's weights if the host has lost recent rounds.
        has_weights: Whether this peer has had the weights of all fragments at least once.
        progressed: A signal that is set after a step that applied changes.
        changed: A signal that is set when changes are applied, the log grows or a fetch finishes.
    """

    _checkpoint_rounds: ClassVar[int | None]  # see `apply_batch`

    def __init__(
        self,
        session: ServiceSession,
        weights: WeightTable,
        links: Links,
        deps: Dependencies,
        trainer_sync: TrainerSync | None,
    ) -> None:
        self._view = session.view
        self._state = session.view.state
        self._deps = deps
        self.weights = weights
        self.backlog = Backlog(session.view)
        self.fetcher = Fetcher(session.view, self.backlog, weights, links, deps.events)
        self.earlier_rounds = self._make_earlier_rounds()
        self.rescue = Rescue(session.view.state, weights, deps)
        self.has_weights = False
        self.progressed = Signal()
        self.changed = Signal(session.changed, self.fetcher.changed, self.progressed)
        self._trainer_sync = trainer_sync
        self._work: FragmentProgress | None = None  # set while loading or restoring weights
        self._to_verify: set[FragmentId] = set()
        self._replayed_until = 0  # a new peer must replay up to this entry before using its weights
        self._has_unsaved_changes = False
        self._save_due_at = 0.0
        self._saved_critical_state: object = None

    # ------------------------------------------------------------ What depends on the mode

    @abstractmethod
    def _make_earlier_rounds(self) -> EarlierRounds:
        """Returns the index of earlier rounds."""

    @property
    @abstractmethod
    def _awaits_updates(self) -> bool:
        """Whether the peer cannot continue until its pending updates are applied."""

    @abstractmethod
    def _find_fallback(self, stuck: Sequence[FragmentId]) -> Mapping[FragmentId, Digest]:
        """Returns the weights to roll back to if these fragments cannot be downloaded."""

    @abstractmethod
    async def _prepare_to_replace(self) -> None:
        """Saves what a rollback would need, before full weights replace a fragment's files."""

    # ------------------------------------------------------------ Progress

    @property
    def position(self) -> int:
        """The number of the latest fully applied log entry, or 0 until the peer has weights."""
        if not self.has_weights:
            return 0
        pending = [change for change in self.backlog.all() if change.fragment in self.weights]
        if not pending:
            return self._state.number
        return min(change.fragment_state.entry for change in pending) - 1

    @property
    def is_up_to_date(self) -> bool:
        """Whether all received log entries have been applied to all fragments."""
        return 0 < self.position == self._state.number and self._has_all_fragments()

    @property
    def is_rolling_back(self) -> bool:
        """Whether some fragments still have their weights from before a rollback."""
        for change in self.backlog.next_changes():
            applied = self.weights.get_state(change.fragment)
            newest = self._state.fragment_states[change.fragment]
            if applied is not None and applied.num_resets < newest.num_resets:
                return True
        return False

    def is_newest(self, fragment: FragmentId) -> bool:
        """Returns whether this peer has the newest weights of a fragment."""
        return fragment in self.weights and not self.backlog.has(fragment)

    def stuck_weights(self) -> tuple[tuple[FragmentId, Digest], ...]:
        """Returns the weights that the host can roll back to, if a fragment cannot be downloaded.

        The digest is `NO_DIGEST` for a fragment without such weights.
        """
        stuck = self.fetcher.stuck_fragments()
        return tuple(self._find_fallback(stuck).items()) if stuck else ()

    def expects(self, request: GetBlob) -> bool:
        """Returns whether this peer does not have a blob yet, but expects to receive it."""
        if request.entry > self._state.number:
            return True
        if request.fragment in self._state.fragment_states and request.fragment not in self.weights:
            # This peer first downloads the fragment's full weights, which may take a long time.
            first = self.backlog.queued(request.fragment) or [
                self.backlog.newest_change(request.fragment)
            ]
            is_pending = first[0].digest == request.digest
        else:
            pending = self.backlog.queued(request.fragment)
            is_pending = any(change.digest == request.digest for change in pending)
        return is_pending and self.fetcher.get_payload(request) is None

    async def open_blob(self, request: GetBlob) -> BinaryIO | None:
        """Returns a blob as a file for the caller to close. None if this peer does not have it."""
        if payload := self.fetcher.get_payload(request):
            return io.BytesIO(payload)
        return await self.weights.open_blob(request.fragment, request.digest)

    async def restore(self, index: RoundIndex) -> None:
        """Reconstructs an earlier round's weights and stores them for other peers to download.

        Raises the same errors as `WeightTable.restore`.
        """
        try:
            for num_done, files in enumerate(index.fragments):
                self._work = FragmentProgress(
                    "restoring earlier weights", num_done, len(index.fragments)
                )
                await self.weights.restore(files)
        finally:
            self._work = None

    def current_work(self) -> FragmentProgress | None:
        """Returns the progress of loading, restoring or fetching weights, for display."""
        waiting = self.backlog.next_changes()
        if self._work is not None or not waiting:
            return self._work
        num_fragments = len(self._state.fragment_states)
        if num_missing := sum(change.update is None for change in waiting):
            return FragmentProgress("fetching weights", num_fragments - num_missing, num_fragments)
        num_rounds = self._state.num_rounds
        num_pending = len(self.backlog.all())
        if num_pending > num_fragments:
            return FragmentProgress(
                f"catching up with round {num_rounds}", self.weights.num_rounds(), num_rounds
            )
        if self._awaits_updates:
            return FragmentProgress(
                f"downloading the updates of round {num_rounds}",
                num_fragments - num_pending,
                num_fragments,
            )
        return None

    def _has_all_fragments(self) -> bool:
        return all(fragment in self.weights for fragment in self._state.fragment_states)

    # ------------------------------------------------------------ Receiving the log

    def append_entries(self, continuation: Continuation) -> None:
        """Appends new entries to the local log, and enqueues the updates that they announce."""
        self._has_unsaved_changes = True
        branch = self._state.branch
        has_lost_commits = self._prepare_for_lost_commits(continuation)
        is_replay = self._state.number == 0 and self._state.rules.weights.are_initial_computed
        for verified in continuation.entries:
            changed_states = self._view.signed_log.append(verified)
            self.earlier_rounds.on_entry(verified.entry)
            if continuation.is_jump:
                continue
            if is_replay:
                self._queue_missing_fragments()
            updates = {
                update.fragment: update.update for update, _ in log.get_updates(verified.entry)
            }
            for fragment in changed_states:
                if fragment in self.weights or self.backlog.has(fragment):
                    self._enqueue(self.backlog.newest_change(fragment, updates.get(fragment)))
        if continuation.is_jump:
            self.backlog.restart(list(filter(self._is_stale, self.weights)))
        elif is_replay:
            self._replayed_until = self._state.number
            for change in self.backlog.next_changes():
                # Replay only from locally computed weights. Otherwise download the latest weights.
                if not self.fetcher.can_compute(change):
                    self.backlog.skip_to_newest(change.fragment)
        if self._trainer_sync is not None and (has_lost_commits or self._state.branch != branch):
            self._trainer_sync.is_rewinding = True

    def _prepare_for_lost_commits(self, continuation: Continuation) -> bool:
        """Returns whether the host's log is missing updates that are in this peer's log.

        This can happen if the host was restored from an old backup. The method then notifies the
        user and, where needed, schedules a backup of this peer's weights.
        """
        snapshot = next((verified.entry for verified in continuation.entries), None)
        state = self._state
        if not (continuation.is_jump and isinstance(snapshot, log.Snapshot)):
            return False
        if lineage.includes_commit(snapshot.last_commits, state.last_commit):
            return False
        reason = (
            "the host went on without the newest rounds that this peer had; "
            "this peer loads the run's weights, and keeps or repeats its unmerged work"
        )
        self._deps.events.emit("log-lost", reason=reason)
        is_abandoned = snapshot.abandoned_commit.includes(state.last_commit)
        if self.has_weights and not (is_abandoned or self._view.is_host):
            entries = self._view.signed_log.tail
            self.rescue.schedule(ReplicaState(entries, (), (), self.earlier_rounds.recent))
        return True

    def _is_stale(self, fragment: FragmentId) -> bool:
        has_newest = self.weights.get_state(fragment) == self._state.fragment_states[fragment]
        # The worker may be applying a pending change right now, which will modify the weights.
        return self.backlog.has(fragment) or not has_newest

    def _enqueue(self, change: PendingChange) -> None:
        """Adds a change to the backlog, or skips to the full weights if that is faster."""
        if change.update is not None and self._deps.blobs.has(change.update):
            change = replace(change, is_stored=True)
        self.backlog.append(change)

        fragment = change.fragment
        pending = self.backlog.queued(fragment)
        if self._needs_first_download(pending[0]):
            # Request the latest weights, since other peers would have to reconstruct older ones.
            self.backlog.skip_to_newest(fragment)
            return
        downloads = [item for item in pending if not item.is_stored]
        # A storage peer serves recent updates to other peers. Ignoring its request overhead makes
        # it prefer downloading updates to downloading full weights.
        request_bytes = 0 if self._trainer_sync is None else REQUEST_COST_BYTES
        update_bytes = sum(item.fragment_state.num_bytes + request_bytes for item in downloads)
        weight_bytes = FLOAT_BYTES * self.weights.layout[fragment].num_elements + request_bytes
        if len(downloads) <= 1 or update_bytes <= weight_bytes:
            return
        # Keep a running download of full weights. If it restarted after every update, it would
        # never finish on a slow link.
        is_downloading = pending[0].update is None and self.fetcher.has_started(fragment)
        self.backlog.skip_to_newest(fragment, after=pending[0] if is_downloading else None)

    def _needs_first_download(self, change: PendingChange) -> bool:
        if change.fragment in self.weights or self.fetcher.has_started(change.fragment):
            return False
        return not self.fetcher.can_compute(change) and not self._deps.blobs.has(change.digest)

    # ------------------------------------------------------------ Applying changes

    async def step(self, fetches: asyncio.TaskGroup) -> bool:
        """Applies the changes whose payloads are available, and starts fetching the others.

        Args:
            fetches: The task group in which fetches are started.

        Returns:
            Whether any change was ready.

        Raises:
            OSError: The disk is full. Changes that could not be applied remain pending.
        """
        while self._to_verify:
            await self._verify(self._to_verify.pop())
        peer_view = self._view.peer(self._view.local_peer)
        if self._trainer_sync is not None and peer_view.name:  # the host assigns a name on joining
            await self._trainer_sync.apply_placement(peer_view.experts)
        self._queue_missing_fragments()

        ready = self.fetcher.collect(fetches)
        self._has_unsaved_changes |= bool(ready)
        try:
            if ready:
                await self._apply(ready)
            await self._start_training_if_complete()
            self._end_rewind_if_complete()
            if self.is_up_to_date:
                await self.rescue.delete_recovered()
            if self._view.is_host:
                await self.earlier_rounds.take_due_checkpoints(self.position)
            if self._is_save_due():
                await self._save()
        finally:
            # Signal even after a disk error: some weights may have changed, and the next step would
            # not report them.
            if ready:
                self.progressed.set()
        return bool(ready)

    def _end_rewind_if_complete(self) -> None:
        if self._trainer_sync is None or not self._trainer_sync.is_rewinding:
            return
        if not self.is_rolling_back and not any(map(self.backlog.is_unsettled, self.weights)):
            self._trainer_sync.end_rewind()

    def _queue_missing_fragments(self) -> None:
        for fragment in self._state.fragment_states:
            if fragment not in self.weights and not self.backlog.has(fragment):
                self.backlog.skip_to_newest(fragment)

    async def _start_training_if_complete(self) -> None:
        """Sets `has_weights` once all fragments are available, and then starts the trainer."""
        if not self.has_weights and self._state.fragment_states and self._has_all_fragments():
            entries = [change.fragment_state.entry for change in self.backlog.next_changes()]
            self.has_weights = all(entry > self._replayed_until for entry in entries)
        if self.has_weights and self._trainer_sync is not None:
            await self._trainer_sync.start_training()

    async def verify_all(self) -> None:
        """Compares the weights of all fragments with the log."""
        for fragment in list(self.weights):  # a copy, since more fragments may arrive meanwhile
            await self._verify(fragment)

    async def _verify(self, fragment: FragmentId) -> None:
        if fragment not in self.weights:
            return
        try:
            await self.weights.verify(fragment)
        except IntegrityError as error:
            self._deps.events.emit("damaged-weights", reason=f"{error}; fetching them again")
            self.backlog.skip_to_newest(fragment)

    async def _apply(self, ready: Sequence[ReadyChange]) -> None:
        if self.has_weights and any(item.change.update is None for item in ready):
            await self._prepare_to_replace()
        # Jobs modify tensors in place, so their results must be stored even on cancellation.
        if self._trainer_sync is None:
            await uncancellable(self._apply_batch(ready))
            return
        by_fragment = {item.change.fragment: item for item in ready}
        # To avoid a deadlock, enter `exchanging` before acquiring the lock. The delta sender uses
        # the same order.
        async with self._trainer_sync.trainer.exchanging(by_fragment):
            async for fragments in self._trainer_sync.batches(by_fragment):
                batch = [by_fragment[fragment] for fragment in fragments]
                await uncancellable(self._apply_batch(batch))

    async def _apply_batch(self, batch: Sequence[ReadyChange]) -> None:
        async with self.weights.lock:
            await self.rescue.write_pending()
            # The backlog may have changed during the wait for the trainer and the lock.
            jobs = [self._make_job(item) for item in batch if self.backlog.is_next(item.change)]
            result = await self._deps.compute(
                apply_batch, jobs, self._checkpoint_rounds, self._deps.num_threads
            )
            for applied in result.applied:
                self._record_applied(applied)
            if self._trainer_sync is not None:
                self._trainer_sync.trainer.send_pending()
        for fragment, reason in result.unreadable.items():
            report_failure(self._deps.events, f"reading weights of {fragment}", reason)
            self.fetcher.discard(fragment)
        if result.disk_error is not None:
            raise result.disk_error

    def _make_job(self, ready: ReadyChange) -> ApplyJob:
        fragment = ready.change.fragment
        live = None
        if self._trainer_sync is not None:
            live = self._trainer_sync.live_fragment(fragment)
        store = self.weights.get(fragment)
        if store is None:
            store = self.weights.empty_store(fragment)
        return ApplyJob(ready.change, ready.payload, store, self.weights.get_state(fragment), live)

    def _record_applied(self, applied: AppliedChange) -> None:
        state = applied.change.fragment_state
        self.weights.put(applied.store, state)
        self.backlog.complete(applied.change)
        self.fetcher.discard(state.fragment)
        if self._trainer_sync is not None and applied.tracker is not None:
            self._trainer_sync.put_tracker(applied.tracker)
        if applied.is_recovery:
            self._deps.events.emit("weights-fetched", fragment=state.fragment, entry=state.entry)
        if applied.is_damaged:
            self._to_verify.add(state.fragment)

    # ------------------------------------------------------------ Saving and loading

    async def load(self, is_cancelled: Callable[[], bool]) -> None:
        """Loads the state that an earlier process saved. Call it before the first `step`.

        Args:
            is_cancelled: Called before each fragment is loaded. If it returns True, loading stops
                and the replica is unusable.

        Raises:
            VersionMismatch: The state is intact, but this release does not understand it.
            OSError: The state is damaged, and the disk is too full to back up the weights.
        """
        try:
            state = await self._deps.compute(read_replica_state, self._deps.disk)
            if state is not None:
                await self._resume_from(state, is_cancelled)
        except IntegrityError as error:
            # Without the state file, nothing protects the weights from garbage collection.
            folder = await self._deps.compute(self._deps.rescued.back_up_damaged, STATE_FILE)
            reason = f"{error}. The files that it listed are kept in {folder} until you delete them"
            self._deps.events.emit("damaged-file", file=STATE_FILE, reason=reason)
        self._work = None
        if not is_cancelled():
            await self.rescue.load()

    async def _resume_from(self, state: ReplicaState, is_cancelled: Callable[[], bool]) -> None:
        self._view.signed_log.load(state.entries, f"{self._deps.disk.root}/{STATE_FILE}")
        await self.earlier_rounds.load(state)
        for num_done, files in enumerate(state.files):
            if is_cancelled():
                return
            self._work = FragmentProgress(
                "loading the weights from disk", num_done, len(state.files)
            )
            if files.fragment in self._state.fragment_states:
                pending = [change for change in state.pending if change.fragment == files.fragment]
                await self._load_fragment(files, pending)
        self.has_weights = bool(self.weights) and self._has_all_fragments()

    async def _load_fragment(self, files: FragmentFiles, pending: Sequence[PendingChange]) -> None:
        empty = self.weights.empty_store(files.fragment)
        store = await self._deps.compute(empty.load, files)
        if store is None:
            return
        newest_state = self._state.fragment_states[files.fragment]
        if (store.entry, store.digest) == (newest_state.entry, newest_state.weights):
            self.weights.put(store, newest_state)
            return
        self.weights.put(store)
        if pending and store.digest == files.newest_weights:
            for change in pending:
                self.backlog.append(change)
        else:
            # Files were lost, so the pending updates do not apply to the loaded weights.
            self.backlog.skip_to_newest(files.fragment)

    async def close(self) -> None:
        """Saves the state."""
        try:
            async with self.weights.lock:
                await self._save()
        except OSError as error:  # the next process fetches what is missing
            report_failure(self._deps.events, "saving this peer's state", error)

    def _critical_state(self) -> object:
        """Returns the parts of the state that bypass the rate limit on saving when they change.

        A new checkpoint deletes files that the saved state refers to. Revoked peers and host
        failovers must be remembered after a restart, even if the host is unreachable by then.
        """
        checkpoints = [store.files.checkpoints for store in self.weights.values()]
        return checkpoints, len(self._state.revoked), self._state.term

    def _has_state_to_save(self) -> bool:
        """Returns whether the state file should be written.

        A partially loaded model is saved only if that avoids downloading its fragments again.
        """
        has_initial_weights = self._view.is_host or self._state.rules.weights.are_initial_computed
        return self.has_weights or (bool(self.weights) and not has_initial_weights)

    def _is_save_due(self) -> bool:
        if not self._has_unsaved_changes or not self._has_state_to_save():
            return False
        due_at = self._save_due_at
        self.changed.set_at(max(due_at, loop_time() + timing.RETRY_S))
        return loop_time() >= due_at or self._critical_state() != self._saved_critical_state

    async def _save(self) -> None:
        if not self._has_state_to_save():
            return
        await self.rescue.write_pending()
        files = tuple(store.files for store in self.weights.values())
        state = ReplicaState(
            entries=self._view.signed_log.tail,
            files=files,
            pending=tuple(self.backlog.all()),
            recent_rounds=self.earlier_rounds.recent,
            checkpoints=self.earlier_rounds.checkpoints,
        )
        critical_state = self._critical_state()
        self._has_unsaved_changes = False
        try:
            num_bytes = await self._deps.compute(_write_state, self._deps, state)
        except OSError:
            self._has_unsaved_changes = True
            raise
        self._save_due_at = loop_time() + max(timing.SAVE_S, num_bytes / MAX_SAVED_BYTES_PER_S)
        self._saved_critical_state = critical_state


def _write_state(deps: Dependencies, state: ReplicaState) -> int:
    """Writes the state file, and returns its size in bytes."""
    content = state.to_bytes()
    deps.blobs.flush()
    deps.disk.replace(STATE_FILE, content)
    return len(content)
