"""Makes this peer's weights follow the log.

Each fragment follows by itself, update by update, or with its complete weights if those are fewer
bytes. A change takes this way: `LogFollower` reads it from an entry, it waits in the `Backlog`,
the `Fetcher` gets its payload, a job from `apply` computes the new weights and moves the trainer's
along, and the result goes into the `WeightTable`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from decentra.errors import IntegrityError
from decentra.fragments.vectors import FLOAT_BYTES
from decentra.ids import Digest, FragmentId
from decentra.peer.apply import AppliedChange, ApplyJob, apply_batch
from decentra.peer.fetcher import Fetcher, PayloadSources, ReadyChange
from decentra.peer.log_follower import Backlog, FollowedEntry, LogFollower
from decentra.peer.persistence import ReplicaDisk
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import Signal, loop_time, report_failure
from decentra.peer.trainer_sync import TrainerSync
from decentra.protocol import log
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import Dispute, MissingWeights
from decentra.storage.fragment_store import FragmentFiles
from decentra.storage.replica_state import PendingChange, ReplicaState

REQUEST_COST_BYTES = 16 << 10  # what could be sent in the time that one request takes


class Replica:
    """This peer's copy of the run's weights.

    Args:
        session: The stream to the service, which gets this peer's disputes.
        sources: Where updates and weights come from, and the table that the weights go into.
        trainer_sync: The trainer's side. None at a storage peer.

    Attributes:
        weights: The committed weights.
        log: The state of the log.
        backlog: The changes that the log has and the weights lack.
        fetcher: Gets the payloads of those changes.
        loaded: Is set once `load` has pinned the files of the earlier process.
        has_weights: This peer has had the weights of all fragments at least once.
        progressed: Is set after a step that applied changes.
    """

    def __init__(
        self, session: ServiceSession, sources: PayloadSources, trainer_sync: TrainerSync | None
    ) -> None:
        self.weights = sources.weights
        self.log = LogFollower(session.view.me)
        self.backlog = Backlog(self.log)
        self.fetcher = Fetcher(sources, self.log, self.backlog, sources.ports.events)
        self.loaded = asyncio.Event()
        self.has_weights = False
        self.progressed = Signal()
        self._session = session
        self._ports = sources.ports
        self._trainer_sync = trainer_sync
        self._disk = ReplicaDisk(sources.ports)
        self._to_verify: set[FragmentId] = set()
        self._has_unsaved_news = False

    # ------------------------------------------------------------ how far the weights are

    @property
    def position(self) -> int:
        """The number of the newest entry whose weights are here, or 0 before the first weights."""
        if not self.has_weights:
            return 0
        pending = [change for change in self.backlog.all() if change.fragment in self.weights]
        if not pending:
            return self.log.chain.number
        return min(change.fragment_state.entry for change in pending) - 1

    @property
    def is_up_to_date(self) -> bool:
        """Whether the weights of all fragments are those of the newest received entry."""
        return 0 < self.position == self.log.chain.number and self._has_all_fragments()

    def is_newest(self, fragment: FragmentId) -> bool:
        """Returns whether this peer has the newest weights of a fragment."""
        return fragment in self.weights and not self.backlog.has(fragment)

    def missing_weights(self) -> tuple[MissingWeights, ...]:
        """Returns the fragments that have been behind for a while, and what is here instead."""
        missing = []
        for fragment in self.backlog.late_fragments(loop_time()):
            store = self.weights.get(fragment)
            if store is None:
                missing.append(MissingWeights(fragment))
            else:
                missing.append(MissingWeights(fragment, store.entry, store.digest))
        return tuple(missing)

    def weights_until(self, number: int) -> dict[FragmentId, Digest] | None:
        """Returns the weights on disk for a rollback to entry `number`, or None while loading."""
        if not self.has_weights:
            return None
        digests = {}
        for fragment, store in self.weights.items():
            digest = store.files.weights_until(number)
            if digest is not None:
                digests[fragment] = digest
        return digests

    def _has_all_fragments(self) -> bool:
        return all(fragment in self.weights for fragment in self.log.fragment_states)

    # ------------------------------------------------------------ receiving the log

    def receive_head(self, head: log.Head) -> None:
        """Jumps to the service's state of the log, which may even be older than this peer's."""
        self.log.jump_to(head)
        stale = []
        for fragment in self.weights:
            is_at_head = self.weights.state_of(fragment) == self.log.fragment_states[fragment]
            # A pending change may be in the worker right now, and will then move the weights.
            if self.backlog.has(fragment) or not is_at_head:
                stale.append(fragment)
        self.backlog.restart(stale)

    def receive_entries(self, signed_entries: Sequence[bytes]) -> list[FollowedEntry]:
        """Reads the next log entries, and returns those that change fragments.

        Raises:
            IntegrityError: An entry does not follow the one before it.
        """
        first_number = self.log.chain.number + 1
        followed_entries = []
        for signed_entry in signed_entries:
            followed = self.log.accept(signed_entry)
            for change in followed.changes:
                if change.fragment in self.weights or self.backlog.has(change.fragment):
                    self._enqueue(change)
            if followed.changes:
                followed_entries.append(followed)
        self._disk.add_entries(first_number, signed_entries)
        self._has_unsaved_news = True
        return followed_entries

    def receive_signed_head(self, head: SignedHead) -> None:
        """Keeps the verified head of the entries so far, to show it to other peers.

        Raises:
            IntegrityError: It is the head of another log.
        """
        if not head.names(self.log.chain):
            raise IntegrityError(
                f"expected a signed head of entry {self.log.chain.number}, "
                f"got one of another log with {head.number} entries"
            )
        self.log.signed_head = head
        self._has_unsaved_news = True

    def _enqueue(self, change: PendingChange) -> None:
        """Adds a change to the backlog, or skips to the complete weights if that is faster."""
        if change.update is not None and self._ports.blobs.has(change.update):
            change = replace(change, is_stored=True)
        self.backlog.append(change)

        fragment = change.fragment
        pending = self.backlog.of(fragment)
        downloads = list(filter(self.fetcher.needs_download, pending))
        # A storage peer prefers updates, because it serves the recent ones to the others.
        request_bytes = 0 if self._trainer_sync is None else REQUEST_COST_BYTES
        update_bytes = sum(item.fragment_state.num_bytes + request_bytes for item in downloads)
        weight_bytes = FLOAT_BYTES * self.weights.layout[fragment].num_elements + request_bytes
        if len(downloads) <= 1 or update_bytes <= weight_bytes:
            return
        # A download of weights goes on. If it started anew, a slow link would never finish one.
        is_downloading = pending[0].update is None and self.fetcher.has_started(fragment)
        self.backlog.skip_to_newest(fragment, after=pending[0] if is_downloading else None)

    # ------------------------------------------------------------ applying it

    def request_verification(self, fragment: FragmentId) -> None:
        """Makes the next step compare a fragment's weights with the log."""
        self._to_verify.add(fragment)

    async def step(self) -> bool:
        """Applies the changes whose payloads are here, and starts to fetch the others.

        Returns:
            Whether any change was ready.

        Raises:
            OSError: The disk is full. What could not be applied is still pending.
        """
        while self._to_verify:
            await self._verify(self._to_verify.pop())
        me = self._session.view.peer(self.log.me)
        if self._trainer_sync is not None and me.name:  # until then the trainer waits
            await self._trainer_sync.follow_placement(me.experts)
        self._queue_missing_fragments()

        ready = self.fetcher.collect()
        self._has_unsaved_news |= bool(ready)
        try:
            if ready:
                await self._apply(ready)
            await self._start_training_if_complete()
            num_revoked = len(self.log.revoked)
            if self._has_unsaved_news and self._disk.is_save_due(self._files(), num_revoked):
                await self._save()
        finally:
            # Weights may have moved before a disk error, and the next step would not say so.
            if ready:
                self.progressed.set()
        return bool(ready)

    def _queue_missing_fragments(self) -> None:
        for fragment in self.log.fragment_states:
            if fragment not in self.weights and not self.backlog.has(fragment):
                self.backlog.skip_to_newest(fragment)

    async def _start_training_if_complete(self) -> None:
        """Sets `has_weights` once all fragments are here, and then lets the trainer start."""
        if self.log.fragment_states and self._has_all_fragments():
            self.has_weights = True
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
            self._ports.events.emit("damaged-weights", reason=f"{error}; they are fetched again")
            self.backlog.skip_to_newest(fragment)

    async def _apply(self, ready: Sequence[ReadyChange]) -> None:
        # A job changes tensors in place, so its results must arrive even if this task is cancelled.
        if self._trainer_sync is None:
            await asyncio.shield(self._apply_batch(ready))
            return
        by_fragment = {item.change.fragment: item for item in ready}
        # Begin the exchange first and take the lock second, as the delta sender does.
        async with self._trainer_sync.trainer.exchanging():
            async for fragments in self._trainer_sync.batches(by_fragment):
                batch = [by_fragment[fragment] for fragment in fragments]
                await asyncio.shield(self._apply_batch(batch))

    async def _apply_batch(self, batch: Sequence[ReadyChange]) -> None:
        async with self.weights.lock:
            # The backlog may have changed during the wait for the trainer and the lock.
            jobs = [self._job_for(item) for item in batch if self.backlog.is_next(item.change)]
            result = await self._ports.compute(apply_batch, jobs)
            for applied in result.applied:
                self._accept(applied)
            if self._trainer_sync is not None:
                self._trainer_sync.trainer.send_pending()
        for fragment, reason in result.unreadable.items():
            report_failure(self._ports.events, f"reading weights of {fragment}", reason)
            self.fetcher.discard(fragment)
        if result.disk_error is not None:
            raise result.disk_error

    def _job_for(self, ready: ReadyChange) -> ApplyJob:
        fragment = ready.change.fragment
        live = None
        if self._trainer_sync is not None:
            live = self._trainer_sync.live_fragment(fragment)
        store = self.weights.get(fragment)
        if store is None:
            is_trained = live is not None and live.tracker is not None
            store = self.weights.empty_store(fragment, is_trained=is_trained)
        return ApplyJob(ready.change, ready.payload, store, self.weights.state_of(fragment), live)

    def _accept(self, applied: AppliedChange) -> None:
        state = applied.change.fragment_state
        self.weights.put(applied.store, state)
        self.backlog.complete(applied.change)
        self.fetcher.discard(state.fragment)
        if self._trainer_sync is not None and applied.tracker is not None:
            self._trainer_sync.put_tracker(applied.tracker)
        if applied.is_recovery:
            self._ports.events.emit("weights-fetched", fragment=state.fragment, entry=state.entry)
        if applied.is_disputed:
            self._session.send(Dispute(state.fragment, state.entry))
        if applied.is_damaged:
            self.request_verification(state.fragment)

    # ------------------------------------------------------------ from one process to the next

    async def load(self) -> None:
        """Continues from what an earlier process left on disk. Call it before the first step."""
        state = await self._disk.load()
        if state is not None:
            await self._continue_from(state)
        self.loaded.set()

    async def _continue_from(self, state: ReplicaState) -> None:
        self.log.jump_to(state.head)
        self.log.revoked = frozenset(state.revoked)
        self.log.signed_head = state.signed_head
        self.log.has_skipped = state.has_skipped
        for files in state.files:
            if files.fragment in self.log.fragment_states:
                pending = [change for change in state.pending if change.fragment == files.fragment]
                await self._load_fragment(files, pending)
        self.has_weights = self._has_all_fragments()

    async def _load_fragment(self, files: FragmentFiles, pending: Sequence[PendingChange]) -> None:
        empty = self.weights.empty_store(files.fragment, is_trained=False)
        store = await self._ports.compute(empty.load, files)
        if store is None:
            return
        newest_state = self.log.fragment_states[files.fragment]
        if store.digest == newest_state.weights:
            self.weights.put(store, newest_state)
            return
        self.weights.put(store)
        if pending and store.digest == files.newest_weights:
            for change in pending:
                self.backlog.append(change)
        else:
            # Files were lost, so the pending updates start from other weights than these.
            self.backlog.skip_to_newest(files.fragment)

    async def close(self) -> None:
        """Stops fetching and saves the state, once a job that is still running has ended."""
        self.fetcher.cancel()
        try:
            async with self.weights.lock:
                await self._save()
        except OSError as error:  # the next process fetches what is missing
            report_failure(self._ports.events, "saving this peer's state", error)

    async def entries_after(self, number: int) -> Sequence[bytes]:
        """Returns signed log entries for a restored service whose log ends at `number`."""
        return await self._disk.entries_after(number, limit=self.log.chain.number)

    async def read_entries(self, after: int, limit: int) -> Sequence[bytes]:
        """Returns at most `limit` signed entries after a number, as far as this peer has them."""
        num_available = max(0, self.log.chain.number - after)
        return await self._disk.read(after, min(limit, num_available))

    def _files(self) -> tuple[FragmentFiles, ...]:
        return tuple(store.files for store in self.weights.values())

    async def _save(self) -> None:
        head = self.log.head()
        state = ReplicaState(
            number=head.number,
            digest=head.digest,
            fragment_states=head.fragment_states,
            files=self._files(),
            own_deltas=head.merged_deltas,
            pending=tuple(self.backlog.all()),
            revoked=tuple(sorted(self.log.revoked)),
            signed_head=self.log.signed_head,
            has_skipped=self.log.has_skipped,
        )
        self._has_unsaved_news = False
        await self._disk.save(state, has_weights=self.has_weights)
