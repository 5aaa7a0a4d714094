"""The averaging service: drives the coordinator and carries out its effects. No gRPC, no tensors.

Every change goes through one queue. `Service.run` takes a batch of jobs from it, runs them on the
coordinator, writes the new entries to disk in one transaction, and only then sends them to peers
and answers the callers.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from decentra.auth.keys import Keypair
from decentra.averaging.entry_events import EntryReporter
from decentra.averaging.head_signatures import HeadSigner
from decentra.averaging.mailbox import Mailbox, StateMessage
from decentra.averaging.orders import OrderHandler, WeightsLookup
from decentra.averaging.restart_gate import RestartGate
from decentra.averaging.signed_log import LogBatch, SignedLog
from decentra.config import Manifest
from decentra.errors import LogBehind, Refused, Unreachable
from decentra.ids import PeerId, short
from decentra.protocol import log
from decentra.protocol.admission import Applicant
from decentra.protocol.coordinator import Coordinator, Order
from decentra.protocol.effects import Effect, Send
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.heads import SignedHead, log_state_of
from decentra.protocol.messages import (
    NO_PEER,
    Counters,
    Heartbeat,
    Hello,
    PeerMessage,
    Plan,
    ReducerComplaint,
    Rejected,
    Role,
    SwarmView,
)
from decentra.protocol.shards import ShardReport
from decentra.runtime.system import EventSink, backoff
from decentra.storage.log_store import LogStore

# The time between two ticks of the coordinator.
MIN_TICK_S = 0.25
MAX_TICK_S = 1.0

MAX_BATCH_JOBS = 256
# The queue grows while the disk is full. Beyond this, messages that peers repeat are dropped.
MAX_QUEUED_JOBS = 1 << 14
# The pause after a broadcast, for each receiver, so that many arrivals share the next one.
PAUSE_PER_PEER_S = 1e-4

REVOKED = "the organiser revoked this peer"
STARTING = "the host has just started; waits for peers to come back"
DISK_FULL = "the host cannot write its log: rounds wait until its disk has room"


@dataclass
class _Job:
    """A call of the coordinator that waits in the queue.

    Attributes:
        call: Takes the time, and returns the effects.
        answer: Runs once the effects are carried out, before any later job.
        result: Gets the return value of `answer`, or the refusal. None if no caller waits.
        refusal: The exception that `call` raised.
    """

    call: Callable[[float], list[Effect]]
    answer: Callable[[], Any] = lambda: None
    result: asyncio.Future[Any] | None = None
    refusal: Refused | None = None

    @property
    def is_cancelled(self) -> bool:
        return self.result is not None and self.result.cancelled()

    def finish(self) -> None:
        if self.result is None or self.result.done():
            return
        if self.refusal is None:
            self.result.set_result(self.answer())
        else:
            self.result.set_exception(self.refusal)


@dataclass
class Service:
    """The averaging service of one run. Call `recover`, then keep `run` running.

    Attributes:
        manifest: The run's rules.
        store: Stores the log.
        events: Receives events for people.
        compute: Runs a blocking function outside the event loop.
        key: Signs the log.
        wall_clock: Returns Unix time.
        host: The storage peer beside the service, if there is one.
        weights_until: Finds the host's weights for a rollback.
        evaluations: Returns `log.RunSummary.evaluations`.
        describe_forks: Returns `log.RunSummary.fork`.
        process: The id of this process, see `Plan.service_process`.
        coordinator: The state machine. Others may read it; only the service changes it.
        signed_log: The log.
        gate: Holds back writes after a restart.
    """

    manifest: Manifest
    store: LogStore
    events: EventSink
    compute: Callable[..., Awaitable[Any]]
    key: Keypair
    wall_clock: Callable[[], float]
    host: PeerId = NO_PEER
    weights_until: WeightsLookup = lambda _: None
    evaluations: Callable[[], tuple[PeerEvaluation, ...]] = tuple
    describe_forks: Callable[[], str] = str
    process: str = field(default_factory=lambda: os.urandom(4).hex())
    coordinator: Coordinator = field(init=False)
    signed_log: SignedLog = field(init=False)
    gate: RestartGate = field(init=False, default_factory=RestartGate)
    _signer: HeadSigner = field(init=False)
    _signed_head: SignedHead = field(init=False)
    _reporter: EntryReporter = field(init=False)
    _mailboxes: dict[PeerId, Mailbox] = field(init=False, default_factory=dict)
    _queue: asyncio.Queue[_Job] = field(init=False, default_factory=asyncio.Queue)
    _ticked_at: float = field(init=False, default=-1.0)
    _published_plan: Plan | None = field(init=False, default=None)
    # While the disk is full, the coordinator is ahead of it. Readers get this instead.
    _summary_on_disk: log.RunSummary | None = field(init=False, default=None)

    def recover(self, now: float) -> None:
        """Reads the log, or begins it. Blocks.

        Args:
            now: The event loop's time.

        Raises:
            IntegrityError: The log is not this run's, or was edited.
        """
        run = self.manifest.run_id()
        self.signed_log = SignedLog(self.store, self.key, run)
        self.coordinator = Coordinator(
            self.manifest,
            now,
            host=self.host,
            service_process=self.process,
            secret=self.key.sign("order of reducers", run.encode()).hex(),
            load_row=self.signed_log.load_row,
        )
        entries = self.signed_log.load()
        if entries:
            self.coordinator.resume(((logged.number, logged.entry) for logged in entries), now)
            self.gate.await_peers(self.coordinator.state, entries, now)
            self.events.emit("service-resumed", num_entries=self._num_entries, run=run)
        else:
            self.events.emit("service-started", run=run)
            self.signed_log.write(self.signed_log.sign(self.coordinator.start()))
            self.gate.open()
        self._reporter = EntryReporter(self.events, self.coordinator.num_rounds)
        self._begin_signing(self.process, now)

    def _begin_signing(self, process: str, now: float) -> None:
        """Adds a process to the lineage, and signs the present head as its first."""
        self._signer = HeadSigner(
            key=self.key,
            run=self.signed_log.run,
            lineage=self.signed_log.add_process(process),
            first_number=self._num_entries,
            wall_s=self.wall_clock(),
            now=now,
        )
        self._sign_head(now)

    def _sign_head(self, now: float) -> None:
        coordinator = self.coordinator
        state = log_state_of(coordinator.fragment_states.values(), coordinator.revoked)
        self._signed_head = self._signer.sign(self.signed_log.chain, state, now)

    @property
    def blocked_reason(self) -> str:
        """Why no entry can be written now, for people; empty if one can."""
        if not self.gate.is_open:
            return STARTING
        if self._summary_on_disk is not None:
            return DISK_FULL
        return ""

    @property
    def _num_entries(self) -> int:
        return self.signed_log.chain.number

    # ------------------------------------------------------------ the pump

    async def run(self) -> None:
        """Processes the queue until it is cancelled."""
        while True:
            jobs = await self._next_jobs()
            await self.gate.open_by_deadline()
            jobs = [job for job in jobs if not job.is_cancelled]

            summary_before = self._summary()
            effects = self._decide(jobs)
            batch = self.signed_log.sign(effects)
            if batch.entries:
                await self._write(batch, summary_before)
                self._sign_head(_now())
            self._dispatch(effects)
            num_receivers = self._broadcast(batch.entries)
            for job in jobs:
                job.finish()

            has_backlog = self._queue.qsize() >= MAX_BATCH_JOBS
            await asyncio.sleep(0 if has_backlog else PAUSE_PER_PEER_S * num_receivers)

    async def _submit(
        self, call: Callable[[float], list[Effect]], answer: Callable[[], Any] = lambda: None
    ) -> Any:
        """Queues a `_Job` and waits for its result. A job that is cancelled in time is dropped."""
        result = asyncio.get_running_loop().create_future()
        self._queue.put_nowait(_Job(call, answer, result))
        return await result

    async def _next_jobs(self) -> list[_Job]:
        """Waits for the next batch of jobs, and adds a tick if one is due."""
        jobs = []
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_TICK_S):
                jobs.append(await self._queue.get())
        while not self._queue.empty() and len(jobs) < MAX_BATCH_JOBS:
            jobs.append(self._queue.get_nowait())
        now = _now()
        if not jobs or now >= self._ticked_at + MIN_TICK_S:
            self._ticked_at = now
            jobs.append(_Job(partial(self.coordinator.tick, self.wall_clock())))
        return jobs

    def _decide(self, jobs: Sequence[_Job]) -> list[Effect]:
        now = _now()
        effects = []
        for job in jobs:
            try:
                effects += job.call(now)
            except Refused as error:
                job.refusal = error
        return effects + self.coordinator.commit(now)

    async def _write(self, batch: LogBatch, summary_before: log.RunSummary) -> None:
        """Writes a batch, and retries for as long as the disk is full. Peers train on meanwhile."""
        self.gate.has_diverged = True
        for pause_s in backoff(1.0, 10.0):
            try:
                await self.compute(self.signed_log.write, batch)
            except OSError as error:
                self._summary_on_disk = summary_before
                reason = f"the log cannot be written ({error}): rounds wait; free some space"
                self.events.emit("disk-full", reason=reason)
                await asyncio.sleep(pause_s)
            else:
                self._summary_on_disk = None
                return

    def _dispatch(self, effects: Sequence[Effect]) -> None:
        """Sends the messages for single peers, and reacts to the entries that are now on disk."""
        for effect in effects:
            if isinstance(effect, Send):
                self._send(effect)
                continue
            entry = effect.entry
            self._reporter.report(entry, self.coordinator.num_rounds)
            if isinstance(entry, log.Revocation):
                self._close_mailbox(PeerId(entry.subject), REVOKED)

    def _send(self, effect: Send) -> None:
        message = effect.message
        if isinstance(message, Rejected):
            self.events.emit(
                "rejected", peer=short(effect.peer), reason=message.reason, detail=message.detail
            )
        mailbox = self._mailboxes.get(effect.peer)
        if mailbox is not None:
            mailbox.put(message)

    def _broadcast(self, signed_entries: Sequence[bytes]) -> int:
        """Sends new entries, the plan and changes to all peers. Returns the number of receivers."""
        messages: list[StateMessage] = [self._signed_head] if signed_entries else []
        if self.coordinator.plan is not self._published_plan:
            self._published_plan = self.coordinator.plan
            messages.append(self.coordinator.plan)
        change = self.coordinator.views.take_change()
        if change is not None:
            messages.append(change)
        if not messages:
            return 0
        for mailbox in self._mailboxes.values():
            mailbox.put_entries(*signed_entries)
            for message in messages:
                mailbox.put(message)
        return len(self._mailboxes)

    # ------------------------------------------------------------ peers

    async def join(
        self, peer: PeerId, role: Role, process: str, name: str, token: str | None, max_uses: int
    ) -> None:
        """Admits a peer to the run. `Applicant` describes the arguments.

        Raises:
            Refused: The peer may not join.
        """
        applicant = Applicant(peer, role, process, name, token, max_uses)
        if role is Role.OBSERVER or self.coordinator.find_peer(peer) is not None:
            # Nothing has to be written, so neither a restart nor a full disk delays the answer.
            self.coordinator.admit(applicant, _now())
        else:
            await self._submit(partial(self.coordinator.admit, applicant))

    async def attend(self, hello: Hello) -> Mailbox:
        """Accepts a peer's stream.

        Returns:
            The mailbox that gets all messages for the peer until `detach`.

        Raises:
            Refused: The peer may not connect.
            LogBehind: The peer has later entries, which it should hand to `restore` first.
        """
        if hello.position > self._num_entries and self.gate.should_request_entries(hello.peer):
            self.gate.count_request(hello.peer)
            raise LogBehind(f"the log here ends with entry {self._num_entries}", self._num_entries)
        await self.gate.arrive(hello.peer)
        self.coordinator.check_hello(hello, _now())
        self._close_mailbox(hello.peer, "")  # the new stream takes over
        mailbox = Mailbox(hello.peer, hello.process)
        await self._submit(
            partial(self.coordinator.handle, hello.peer, hello),
            answer=partial(self._welcome, mailbox, hello),
        )
        return mailbox

    def deliver(self, peer: PeerId, message: PeerMessage) -> None:
        """Queues a message from a peer's stream."""
        will_be_repeated = isinstance(message, Heartbeat | ReducerComplaint | ShardReport)
        if will_be_repeated and self._queue.qsize() >= MAX_QUEUED_JOBS:
            return
        self._queue.put_nowait(_Job(partial(self.coordinator.handle, peer, message)))

    def detach(self, mailbox: Mailbox) -> None:
        """Handles the end of a peer's stream, unless a newer stream has taken over."""
        if self._mailboxes.get(mailbox.peer) is not mailbox:
            return
        del self._mailboxes[mailbox.peer]
        call = partial(self.coordinator.detach, mailbox.peer, mailbox.process)
        self._queue.put_nowait(_Job(call))

    async def restore(self, signed_entries: Sequence[bytes]) -> int:
        """Takes entries from a peer that a host lost when it was restored from an older copy.

        Returns:
            The number of the newest entry afterwards.

        Raises:
            Refused: The service has gone on without these entries.
            IntegrityError: They are forged, or do not continue this log.
            Unreachable: The disk is full.
        """
        if self.gate.has_diverged:
            raise Refused("the service has gone on with its own log since it started")
        first_missing = self._num_entries + 1
        try:
            entries = self.signed_log.extend(signed_entries)
        except OSError as error:
            self.gate.await_disk_space(_now())
            raise Unreachable(
                f"the host cannot write its log ({error}): free some space there"
            ) from None
        if not entries:
            return self._num_entries

        for logged in entries:
            self.coordinator.replay(logged.number, logged.entry)
        # A checkpoint may be from another log than the heads so far, and no signer has two logs.
        self._begin_signing(os.urandom(4).hex(), _now())
        self.gate.await_peers(self.coordinator.state, entries, _now())
        for mailbox in self._mailboxes.values():
            mailbox.close("")  # its peer gets the entries when it connects again
        reason = (
            "this host has an older copy of the run: "
            f"peers gave it entries {first_missing} to {self._num_entries}"
        )
        self.events.emit("log-restored", reason=reason)
        return self._num_entries

    def _welcome(self, mailbox: Mailbox, hello: Hello) -> None:
        """Fills a new mailbox. This runs between two batches, so all of its content is on disk."""
        if hello.peer in self.coordinator.revoked:  # while its hello was queued
            mailbox.close(REVOKED)
        missed = self.signed_log.entries_after(hello.position, hello.entry_hash)
        if missed is None:
            mailbox.put_entries(self.coordinator.head(hello.peer, self.signed_log.chain.digest))
        else:
            mailbox.put_entries(*missed)
        if hello.position > self._num_entries:
            if hello.role is Role.TRAINER:  # it now settles its deltas by this log
                self.gate.has_diverged = True
            reason = (
                f"a peer was at entry {hello.position}, "
                f"but the run goes on from entry {self._num_entries}"
            )
            self.events.emit("log-lost", reason=reason)
        mailbox.put(self.coordinator.swarm_view())
        mailbox.put(self._signed_head)
        mailbox.put(self.coordinator.plan)
        self._mailboxes[hello.peer] = mailbox

    def _close_mailbox(self, peer: PeerId, reason: str) -> None:
        mailbox = self._mailboxes.pop(peer, None)
        if mailbox is not None:
            mailbox.close(reason)

    # ------------------------------------------------------------ readers

    async def status(self, *, with_counters: bool = True) -> tuple[SwarmView, log.RunSummary]:
        """Returns the run's state. It names only weights that are on disk, and holds no invite.

        Args:
            with_counters: Include what peers report about themselves. `pull` leaves that out, so
                that no peer can break it.
        """
        if self.blocked_reason:
            swarm, summary = self._status()
        else:
            swarm, summary = await self._submit(lambda _: [], answer=self._status)
        if with_counters:
            return swarm, replace(summary, evaluations=self.evaluations())
        peers = tuple(replace(peer, counters=Counters(), addresses=()) for peer in swarm.peers)
        return replace(swarm, peers=peers), summary

    async def read_entries(self, after: int, limit: int) -> list[bytes]:
        """Returns up to `limit` signed entries that follow the entry with the number `after`."""
        return list(await self.compute(self.store.read, after, limit))

    def _status(self) -> tuple[SwarmView, log.RunSummary]:
        coordinator = self.coordinator
        contributed = [(peer, record.contributed) for peer, record in coordinator.peers.items()]
        summary = replace(
            self._summary_on_disk or self._summary(),
            contributed=tuple((peer, number) for peer, number in sorted(contributed) if number),
            reason=self.blocked_reason or coordinator.waits_for(_now()),
            clipped=coordinator.clipped_fractions(),
            fork=self.describe_forks(),
            num_passes=coordinator.dealer.num_passes(),
        )
        return coordinator.swarm_view(), summary

    def _summary(self) -> log.RunSummary:
        fragment_states = tuple(self.coordinator.fragment_states.values())
        return log.RunSummary(self.coordinator.num_commits, self._num_entries, fragment_states)

    # ------------------------------------------------------------ the organiser

    async def command(self, kind: str, argument: str) -> str:
        """Carries out an order of the organiser.

        Args:
            kind: "stop", "resume", "revoke" or "rollback".
            argument: For these kinds: the reason, nothing, a `names.Subject`, or the number of
                an entry.

        Returns:
            A sentence that says what was done.

        Raises:
            Refused: The order is invalid.
            Unreachable: It cannot be carried out at the moment.
        """
        handler = OrderHandler(
            state=self.coordinator.state,
            submit=self._order,
            weights_until=self.weights_until,
            wall_clock=self.wall_clock,
        )
        return await handler.carry_out(kind, argument)

    async def _order(self, order: Order) -> None:
        await self._submit(partial(self.coordinator.command, order))


def _now() -> float:
    return asyncio.get_running_loop().time()
