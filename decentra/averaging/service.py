"""The averaging service, which coordinates a run on the host and writes the run log.

The decisions are made by `Coordinator`, a state machine that returns effects: log entries to write
and messages to send. All calls to it go through one job queue. `Service.run` takes a batch of jobs,
runs them, and writes the new entries to disk in one transaction. Only then does it broadcast the
entries and respond to the callers. Each peer may queue only a few jobs, so a batch can drain the
whole queue, and peers cannot starve admin commands. This module does not use gRPC or handle
tensors.

Terms:
- mailbox: the queue of outgoing messages for one peer.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence, Set
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from decentra.averaging.admin_commands import (
    AsyncCommandHandler,
    CommandHandler,
    SyncCommandHandler,
)
from decentra.averaging.entry_events import EntryReporter
from decentra.averaging.mailbox import Mailbox, StateMessage
from decentra.averaging.rollbacks import HostPeer, Rollbacks
from decentra.averaging.term_barrier import TermBarrier
from decentra.config.rules import Rules
from decentra.errors import (
    HostBusy,
    LogBehind,
    Refused,
    StillStarting,
    Superseded,
    Unreachable,
    is_disk_full,
)
from decentra.ids import PeerId, short
from decentra.protocol import log, serialization, timing
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import Continuation, SignedLog, sign_entries
from decentra.protocol.coordination import admission
from decentra.protocol.coordination.admission import Applicant, admit
from decentra.protocol.coordination.coordinator import AdminCommand, Coordinator
from decentra.protocol.coordination.effects import Effect, Send, Write
from decentra.protocol.log_encoding import MAX_ENTRY_BYTES
from decentra.protocol.messages import (
    Counters,
    Diagnostics,
    Hello,
    PeerMessage,
    Plan,
    Rejected,
    Role,
    SwarmView,
    Term,
    next_number,
)
from decentra.protocol.shards import ShardReport
from decentra.runtime.system import EventSink, backoff
from decentra.runtime.transport.rate_limiter import RateLimiter
from decentra.storage.files import BlobStore
from decentra.storage.log_store import LogStore, entries_before
from decentra.storage.retained_rounds import RetainedRounds
from decentra.storage.round_history import read_history

# Peers can cause log entries, for example by changing their experts. This rate limit, shared by all
# peers, keeps them from filling the disk: it allows 20 MB per day, including snapshots and storage
# overhead. A peer's usage is reset whenever one of its deltas is merged. Joins with an invite are
# exempt, because an invite has a limited number of uses.
LOG_BYTES_PER_S = 100.0
# Burst allowance per peer. Joins without an invite share a burst allowance of max_peers times this.
FREE_LOG_BYTES = 2048.0
JOIN_BYTES = 1024.0  # Approximate size of the log entries for a new peer and its experts.
ENTRY_OVERHEAD_BYTES = 200  # The entry's signature and the hash of the previous entry.
# Shard assignments have a separate rate limit, because a trainer may need hundreds of them for a
# single delta.
SHARD_LOG_BYTES_PER_S = 40.0
FREE_SHARD_LOG_BYTES = 256e3
VERIFY_BATCH_SIZE = 64  # Log entries to verify before yielding to the event loop.
# After a broadcast, the main loop sleeps this long per receiving peer. Jobs accumulate in the
# meantime, so larger runs get fewer, larger broadcasts.
PAUSE_PER_PEER_S = 1e-4

REVOKED = "the organiser revoked this peer"
STARTING = "the host has just started; it is loading its weights and waiting for peers to reconnect"
DISK_FULL = "the host cannot write its log: rounds are paused until disk space is freed"
DISK_FAILING = "the host cannot write its log: rounds are paused by a disk error"
REPLACED = (
    "this host was replaced: another host has taken over the run. To move the run back here, use "
    "'decentra host --take-over' with a peer's folder"
)
OUTDATED = "a peer had a later log than this host; it has been saved, so start the host again"

Charge = Callable[[float], None]  # Called with the CPU seconds spent on a caller's job.


def _no_charge(_spent_s: float) -> None:
    """Does nothing. Used for the organiser and the service itself, which have no quota."""


@dataclass
class _Job:
    """A queued call to the coordinator.

    Attributes:
        call: A function that takes the current time and returns the effects.
        answer: A function that runs after the effects are executed and before any later job.
        payer: The peer that is charged for the log entries that `call` produces.
        charge: A callback that charges the caller for the CPU time used.
        spent_s: The CPU time of `call`.
        result: The future that receives the return value of `answer`, or the `refusal` exception.
            None if no caller is waiting.
        refusal: The exception that `call` raised.
        command: The organiser's command, if `call` executes one. See `_execute_command`.
        is_stored: Resolves to whether that command is in the log. None until it is tried.
    """

    call: Callable[[float], list[Effect]]
    answer: Callable[[], Any] = lambda: None
    payer: PeerId | None = None
    charge: Charge = _no_charge
    spent_s: float = 0.0
    result: asyncio.Future[Any] | None = None
    refusal: Refused | HostBusy | None = None
    command: AdminCommand | None = None
    is_stored: asyncio.Future[bool] | None = None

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
    """A run's averaging service for one term.

    Call `recover` first, then run `run` as a long-lived task.

    Attributes:
        rules: The rules of the run.
        trust: Verifies the run's signed statements. The service keeps its revocation list up to
            date.
        certificate: The certificate for `key`, signed with the organiser's run key.
        key: Signs the log.
        store: Stores the log.
        blobs: The storage peer's content-addressed store of weights and updates.
        events: Receives user-facing events.
        compute: Runs a blocking function outside the event loop.
        wall_clock: Returns Unix time.
        host: The id of the host's storage peer.
        host_peer: A future for the host's storage peer, which starts more slowly than the service.
        signed_log: The log entries that have been written to disk.
        retained_rounds: Retains the files needed to rebuild past rounds of a synchronous run.
        coordinator: The state machine. Other code may read it, but only the service modifies it.
        blocked_reason: A user-facing explanation of why the log is not writable. Empty if it is
            writable.
        on_revoked: Called when revocations are added to `trust`.
    """

    rules: Rules
    trust: TrustChain
    certificate: bytes
    key: Keypair
    store: LogStore
    blobs: BlobStore
    events: EventSink
    compute: Callable[..., Awaitable[Any]]
    wall_clock: Callable[[], float]
    host: PeerId
    host_peer: asyncio.Future[HostPeer]
    signed_log: SignedLog = field(init=False)
    retained_rounds: RetainedRounds = field(init=False)
    coordinator: Coordinator = field(init=False)
    blocked_reason: str = field(init=False, default=STARTING)
    on_revoked: Callable[[], None] = field(init=False, default_factory=lambda: lambda: None)
    _log_limiter: RateLimiter = field(init=False)
    _shard_limiter: RateLimiter = field(init=False)
    _join_limiter: RateLimiter = field(init=False)
    _addresses: dict[PeerId, str] = field(init=False, default_factory=dict)  # uninvited peers only
    _barrier: TermBarrier = field(init=False)
    _handler_class: type[CommandHandler] = field(init=False)
    _term_started: asyncio.Event = field(init=False, default_factory=asyncio.Event)
    _reporter: EntryReporter = field(init=False)
    _mailboxes: dict[PeerId, Mailbox] = field(init=False, default_factory=dict)
    _queue: asyncio.Queue[_Job] = field(init=False, default_factory=asyncio.Queue)
    _ticked_at: float = field(init=False, default=-1.0)
    _published_plan: Plan | None = field(init=False, default=None)
    # A log with a later term, received from a peer. If set, the service shuts down.
    _superseding_log: Sequence[bytes] = field(init=False, default=())

    def recover(self, now: float) -> None:
        """Restores the state from the log, if there is one. This method blocks.

        Args:
            now: The event loop's time.

        Raises:
            IntegrityError: The log belongs to another run, or was modified.
            Superseded: Another host has taken the run over.
        """
        self.signed_log = SignedLog(self.rules, self.trust)
        self.coordinator = Coordinator(self.rules, now)
        self._handler_class = SyncCommandHandler if self.rules.is_sync else AsyncCommandHandler
        self._barrier = TermBarrier(self.host)
        self._log_limiter = RateLimiter(LOG_BYTES_PER_S, FREE_LOG_BYTES)
        all_join_bytes = FREE_LOG_BYTES * self.rules.admission.max_peers
        self._join_limiter = RateLimiter(LOG_BYTES_PER_S, total_free_debt=all_join_bytes)
        all_shard_log_bytes = FREE_SHARD_LOG_BYTES * (self.rules.admission.max_peers + 1)
        self._shard_limiter = RateLimiter(
            SHARD_LOG_BYTES_PER_S, FREE_SHARD_LOG_BYTES, all_shard_log_bytes
        )
        self.retained_rounds = RetainedRounds(
            self.blobs, read_history(self.rules.weights, self.store)
        )
        first, tail = self.store.newest()
        if not tail:
            self.events.emit("service-started", run=self.trust.run_id)
            return
        self.signed_log.load(tail, "the host's log")
        self.signed_log.load_earlier(entries_before(self.store, first))
        self._start_from_log()
        self.events.emit(
            "service-resumed", num_entries=self.signed_log.position.number, run=self.trust.run_id
        )

    def _start_from_log(self) -> None:
        self._check_not_replaced()
        self.coordinator.load(self.signed_log.state)
        self._revoke(self.signed_log.state.revoked)
        self._barrier.expect(self.signed_log.state)

    def _check_not_replaced(self) -> None:
        if self.signed_log.state.term.host > self.trust.check_certificate(self.certificate).host:
            raise Superseded(REPLACED)

    # ------------------------------------------------------------ Main loop

    async def run(self) -> None:
        """Begins a term and processes the job queue until cancelled.

        Raises:
            Superseded: A peer has presented a log with a later term.
        """
        await self._barrier.wait()
        await self._begin_term()
        while True:
            jobs = await self._next_jobs()
            self._end_if_superseded()
            for job in jobs:
                if job.command is not None and not job.is_cancelled:
                    await self._execute_command(job, job.command)
            jobs = [job for job in jobs if not job.is_cancelled]

            start_cpu_s = time.thread_time()
            effects = self._decide([job for job in jobs if job.command is None])
            spent_s = time.thread_time() - start_cpu_s
            signed_entries = await self._write(effects)
            start_cpu_s = time.thread_time()
            self._dispatch(effects)
            num_receivers = self._broadcast(signed_entries)
            for job in jobs:
                job.finish()
            _apportion_cost(jobs, spent_s + time.thread_time() - start_cpu_s)
            await asyncio.sleep(PAUSE_PER_PEER_S * num_receivers)

    def begin_without_peers(self) -> None:
        """Lets `run` begin its term at once, in a temporary service that no peer connects to."""
        self._barrier.open()

    async def _begin_term(self) -> None:
        self._end_if_superseded()
        self.blocked_reason = ""
        start = next_number(self.signed_log.state.term.start, self.wall_clock())
        host = self.trust.check_certificate(self.certificate).host
        # After a failover, peers learn the new host's address through gossip. Wait longer for them.
        if host != self.signed_log.state.term.host:
            self._barrier.postpone(_now() + timing.GOSSIP_S)
        term = Term(*host, start, os.urandom(8).hex())
        missing = self._first_missing_round()
        effects = self.coordinator.begin_term(term, self.certificate, self.host, _now(), missing)
        await self._write(effects)
        self._reporter = EntryReporter(self.events, self.signed_log.state.num_rounds)
        self._term_started.set()

    def _first_missing_round(self) -> int | None:
        number = self.retained_rounds.first_missing_round()
        return number if number <= len(self.signed_log.state.closed_rounds) else None

    def _end_if_superseded(self) -> None:
        if not self._superseding_log:
            return
        with suppress(OSError):  # A peer will send the log again.
            self._store(self.signed_log.verify(self._superseding_log))
        self._check_not_replaced()
        raise Superseded(OUTDATED)

    async def _submit(self, job: _Job) -> Any:
        """Queues a job and awaits its result. The job is dropped if cancelled before it runs."""
        job.result = asyncio.get_running_loop().create_future()
        self._queue.put_nowait(job)
        return await job.result

    async def _submit_for_caller(self, job: _Job) -> None:
        """Like `_submit`, but raises `HostBusy` with the reason if the job times out."""
        try:
            async with asyncio.timeout(timing.WRITE_S):
                await self._submit(job)
        except TimeoutError:
            if job.is_stored is None or not await job.is_stored:
                raise HostBusy(f"{self.blocked_reason or 'the host is busy'}; try again") from None

    async def _execute_command(self, job: _Job, command: AdminCommand) -> None:
        """Carries out an organiser's command if its entries can be stored now, and else refuses it.

        Other entries change the coordinator first, and wait for a full disk. The organiser would
        then be told of a failure, although the command takes effect later. A command is therefore
        tried on a copy of the coordinator.
        """
        job.is_stored = asyncio.get_running_loop().create_future()
        now = _now()
        rehearsal = deepcopy(self.coordinator, {id(self.rules): self.rules})
        signed_entries = self._sign(rehearsal.command(command, now))
        try:
            if signed_entries:
                await self.compute(self.store.append, signed_entries)
        except OSError as error:
            job.refusal = HostBusy(
                f"nothing was changed: {_describe_disk_error(error)}, and try again"
            )
            job.is_stored.set_result(False)
            job.finish()
            return
        effects = job.call(now)
        self._extend_log(signed_entries)
        self._dispatch(effects)
        self._broadcast(signed_entries)
        job.is_stored.set_result(True)

    async def _next_jobs(self) -> list[_Job]:
        """Waits for the next batch of jobs, and appends a periodic tick when necessary."""
        jobs = []
        with suppress(TimeoutError):
            async with asyncio.timeout(timing.RETRY_S):
                jobs.append(await self._queue.get())
        while not self._queue.empty():
            jobs.append(self._queue.get_nowait())
        now = _now()
        if not jobs or now >= self._ticked_at + timing.TICK_S:
            self._ticked_at = now
            jobs.append(_Job(self.coordinator.tick))
        return jobs

    def _decide(self, jobs: Sequence[_Job]) -> list[Effect]:
        now = _now()
        effects = self.coordinator.take_snapshot(now) if self.signed_log.is_snapshot_due else []
        for job in jobs:
            start_cpu_s = time.thread_time()
            try:
                job_effects = job.call(now)
            except (Refused, HostBusy) as error:
                job.refusal = error
            else:
                effects += job_effects
                if job.payer is not None:
                    self._charge_entries(job.payer, job_effects, now)
            job.spent_s = time.thread_time() - start_cpu_s
        return effects + self.coordinator.commit(now)

    def _charge_entries(self, payer: str, effects: Sequence[Effect], now: float) -> None:
        """Charges a peer for the log entries in `effects`.

        Snapshots are free: an early snapshot postpones the next periodic one.
        """
        for effect in effects:
            if isinstance(effect, Write) and not isinstance(effect.entry, log.Snapshot):
                num_bytes = len(serialization.to_bytes(effect.entry)) + ENTRY_OVERHEAD_BYTES
                is_shard_assignment = isinstance(effect.entry, log.Dealt)
                allowance = self._shard_limiter if is_shard_assignment else self._log_limiter
                allowance.charge(payer, num_bytes, now)

    def _revoke(self, subjects: Set[str]) -> None:
        """Applies revocations to all future requests, and terminates affected open requests."""
        if not subjects <= self.trust.revoked:
            self.trust.revoked |= subjects
            self.on_revoked()

    async def _write(self, effects: Sequence[Effect]) -> list[bytes]:
        """Signs, stores and returns the new entries. Retries while the disk is full or failing."""
        signed_entries = self._sign(effects)
        if not signed_entries:
            return []
        for pause_s in backoff(timing.RETRY_S, timing.CALL_S):
            try:
                await self.compute(self.store.append, signed_entries)
                break
            except OSError as error:
                self.blocked_reason = DISK_FULL if is_disk_full(error) else DISK_FAILING
                reason = f"rounds are paused: {_describe_disk_error(error)}"
                self.events.emit(
                    "disk-full" if is_disk_full(error) else "disk-error", reason=reason
                )
                await asyncio.sleep(pause_s)
        self.blocked_reason = ""
        self._extend_log(signed_entries)
        return signed_entries

    def _sign(self, effects: Sequence[Effect]) -> list[bytes]:
        entries = [effect.entry for effect in effects if isinstance(effect, Write)]
        return sign_entries(self.key, self.trust.run_id, self.signed_log.position, entries)

    def _extend_log(self, signed_entries: Sequence[bytes]) -> None:
        """Applies entries that are on disk to the service's own copy of the log."""
        for verified in self.signed_log.extend(signed_entries).entries if signed_entries else ():
            self.retained_rounds.on_entry(verified.position.number, verified.entry)
        self._revoke(self.signed_log.state.revoked)

    def _dispatch(self, effects: Sequence[Effect]) -> None:
        """Sends messages addressed to individual peers, and handles the newly written entries."""
        for effect in effects:
            if isinstance(effect, Send):
                self._send(effect)
                continue
            entry = effect.entry
            self._reporter.report(entry, self.signed_log.state.num_rounds)
            if isinstance(entry, log.Revocation):
                self._close_mailbox(PeerId(entry.subject), REVOKED)
            elif isinstance(entry, log.Commit):
                for sender in entry.senders:
                    self._log_limiter.clear(sender.peer)
                    self._shard_limiter.clear(sender.peer)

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
        """Broadcasts new entries, the aggregation plan and peer changes. Returns the peer count."""
        messages: list[StateMessage] = []
        if self.coordinator.plan != self._published_plan:
            self._published_plan = self.coordinator.plan
            messages.append(self.coordinator.plan)
        change = self.coordinator.views.pop_change()
        if change is not None:
            messages.append(change)
        if not messages and not signed_entries:
            return 0
        for mailbox in self._mailboxes.values():
            mailbox.put_entries(*signed_entries)
            for message in messages:
                mailbox.put(message)
        return len(self._mailboxes)

    # ------------------------------------------------------------ Peer connections

    def has_quota(self, peer: PeerId) -> bool:
        """Returns whether the peer has a dedicated memory and CPU quota."""
        return self.coordinator.membership.has_quota(peer, _now())

    def check_join(self, applicant: Applicant) -> None:
        """Raises `Refused` if a peer may not join now. Has no side effects."""
        admit(self.coordinator.membership, applicant, _now())

    async def join(self, applicant: Applicant, address: str = "") -> log.Rights:
        """Admits a peer to the run, and returns its rights.

        Args:
            applicant: The peer that requests admission.
            address: The caller's address, in the form used for quotas. Only used if the peer has no
                invite.

        Raises:
            Refused: The peer may not join.
            HostBusy: The peer has no invite, and too many such peers have joined recently.
        """
        members = self.coordinator.state.members
        is_newcomer = applicant.role is not Role.OBSERVER and applicant.peer not in members
        # The queue stalls during startup and while the disk is full. Bypass it if the join needs no
        # log entry.
        if is_newcomer or admit(self.coordinator.membership, applicant, _now()) is not None:
            if 2 * self.signed_log.snapshot_bytes > MAX_ENTRY_BYTES:
                raise Refused(f"the run is full: its log is limited to {len(members)} members")
            job = _Job(partial(self.coordinator.admit, applicant))
            if address and not applicant.rights.invite:
                job = _Job(partial(self._admit_uninvited, applicant, address))
            await self._submit_for_caller(job)
        member = self.coordinator.state.members.get(applicant.peer)
        return applicant.rights if member is None else member.rights

    def _admit_uninvited(self, applicant: Applicant, address: str, now: float) -> list[Effect]:
        """Admits a peer that has no invite, rate-limiting such joins by address."""
        joins = self._join_limiter
        if joins.must_wait(address, now) or joins.total_debt(now) > 2 * joins.total_free_debt:
            raise HostBusy("too many peers have just joined without an invite; try again")
        self._reserve_slot(address, applicant.peer, now)
        effects = self.coordinator.admit(applicant, now)
        joins.charge(address, JOIN_BYTES, now)
        return effects

    def _reserve_slot(self, address: str, peer: PeerId, now: float) -> None:
        """Reserves one of `max_peers` slots for an uninvited peer, at most half per IP address."""
        others = self.coordinator.membership.slot_holders(now, with_expected=True) - {peer}
        self._addresses = {
            other: self._addresses[other] for other in others & self._addresses.keys()
        }
        num_taken = list(self._addresses.values()).count(address)
        if 2 * num_taken >= self.rules.admission.max_peers:
            raise HostBusy(
                f"{num_taken} peers at your address already use half of the run's slots; wait "
                "until one leaves, or ask the organiser for an invite"
            )
        self._addresses[peer] = address

    async def connect(
        self, hello: Hello, charge: Charge = _no_charge, address: str = ""
    ) -> Mailbox:
        """Accepts a peer's stream.

        Args:
            hello: The first message on the stream.
            charge: A callback that charges the caller for the CPU time used.
            address: The caller's IP address, which is used to limit peers without an invite.

        Returns:
            The mailbox that receives all messages for the peer until `detach` is called.

        Raises:
            Refused: The peer may not connect.
            LogBehind: The peer should send its log (see `receive_log`) and then retry immediately.
            StillStarting: The host is waiting for other peers. The peer should retry immediately.
            HostBusy: The run is full, or the peer has exceeded its rate limit for log entries.
        """
        if hello.position > self.signed_log.position or not self.trust.revoked.issuperset(
            hello.revoked
        ):
            raise LogBehind("the host is missing log entries that this peer has")
        self._barrier.arrive(hello.peer, _now())
        try:
            # Time out so that the peer reconnects. It may have received a newer log through gossip
            # while waiting, and can only report that in a new hello.
            async with asyncio.timeout(timing.FLUSH_S):
                await self._term_started.wait()
                if hello.peer != self.host:
                    await self._barrier.wait()
        except TimeoutError:
            raise StillStarting(self.blocked_reason or STARTING) from None
        admission.check_hello(self.coordinator.membership, hello, _now())
        self._check_log_rate(hello.peer, _now())
        self._close_mailbox(hello.peer, "")  # the new stream takes over
        job = _Job(partial(self._handle_hello, hello, address), partial(self._open_mailbox, hello))
        if not self.coordinator.membership.is_expected(hello.peer, _now()):
            # Expected peers are exempt: a new peer's first expert assignment is part of its join.
            job.payer = hello.peer
        job.charge = charge
        mailbox: Mailbox = await self._submit(job)
        return mailbox

    def _handle_hello(self, hello: Hello, address: str, now: float) -> list[Effect]:
        self._check_log_rate(hello.peer, now)  # other hellos of the peer may have been queued
        is_invited = bool(self.coordinator.state.members[hello.peer].rights.invite)
        if address and not is_invited and hello.peer != self.host:
            self._reserve_slot(address, hello.peer, now)
        return self.coordinator.handle(hello.peer, hello, now)

    def _check_log_rate(self, peer: PeerId, now: float) -> None:
        """Raises `HostBusy` if the peer has exceeded its rate limit for log entries.

        On each reconnect, a peer can change its dataset size or its experts, and every change is
        logged.
        """
        if self._log_limiter.must_wait(peer, now):
            raise HostBusy("this peer changed its dataset size or experts too often; try again")

    async def deliver(
        self, mailbox: Mailbox, messages: Sequence[PeerMessage], charge: Charge = _no_charge
    ) -> None:
        """Waits until the peer has a free queue slot, then queues the messages of one frame."""
        await mailbox.slots.acquire()

        def handle(now: float) -> list[Effect]:
            may_get_shards = not self._shard_limiter.must_wait(mailbox.peer, now)
            effects = []
            for message in messages:
                # Shard reports can be skipped, because trainers resend them.
                if may_get_shards or not isinstance(message, ShardReport):
                    effects += self.coordinator.handle(mailbox.peer, message, now)
            return effects

        job = _Job(handle, payer=mailbox.peer, charge=charge)
        job.result = asyncio.get_running_loop().create_future()
        job.result.add_done_callback(lambda _result: mailbox.slots.release())
        self._queue.put_nowait(job)

    def detach(self, mailbox: Mailbox) -> None:
        """Handles the end of a peer's stream, unless a newer stream has taken over."""
        if self._mailboxes.get(mailbox.peer) is not mailbox:
            return
        del self._mailboxes[mailbox.peer]
        call = partial(self.coordinator.detach, mailbox.peer, mailbox.process)
        self._queue.put_nowait(_Job(call))

    async def receive_log(self, signed_entries: Sequence[bytes]) -> None:
        """Processes a peer's log. Its revocations are applied even if its other entries are not.

        If the term has not begun yet, the service adopts a newer log. After that, a log with a
        later term shuts the service down.

        Raises:
            IntegrityError: The entries are forged.
            Unreachable: The disk is full.
        """
        peer_log = SignedLog(self.rules, self.trust)
        for first in range(0, len(signed_entries), VERIFY_BATCH_SIZE):
            peer_log.extend(signed_entries[first : first + VERIFY_BATCH_SIZE])
            await asyncio.sleep(0)
        is_starting = self.blocked_reason == STARTING
        is_replaced = peer_log.state.term.host > self.trust.check_certificate(self.certificate).host
        if is_replaced or (not is_starting and peer_log.state.term > self.coordinator.state.term):
            self._superseding_log = signed_entries
            self._barrier.open()
        elif is_starting:
            self._start_from_peer(signed_entries)
            self.coordinator.state.revoked |= peer_log.state.revoked
            self._revoke(peer_log.state.revoked)
        else:
            for subject in sorted(peer_log.state.revoked - self.trust.revoked):
                await self.submit_command(
                    log.Revocation(subject, "it was revoked in an earlier term")
                )

    def _start_from_peer(self, signed_entries: Sequence[bytes]) -> None:
        continuation = self.signed_log.verify(signed_entries)
        if not continuation.entries:
            return
        try:
            self._store(continuation)
        except OSError as error:
            self._barrier.postpone(_now())
            reason = _describe_disk_error(error)
            raise Unreachable(f"the host cannot write its log: {reason}") from None
        self._start_from_log()
        reason = f"a peer had a newer log; continuing from entry {self.signed_log.position.number}"
        self.events.emit("log-restored", reason=reason)

    def _store(self, continuation: Continuation) -> None:
        """Appends entries to the log, blocking the event loop to prevent concurrent writes."""
        entries = continuation.entries
        if entries:
            self.store.append([entry.signed for entry in entries], first=entries[0].position.number)
        for verified in entries:
            self.signed_log.append(verified)
            self.retained_rounds.on_entry(verified.position.number, verified.entry)

    def _open_mailbox(self, hello: Hello) -> Mailbox:
        """Creates a peer's mailbox with the missed entries and the current state.

        This runs between two batches, so everything in the mailbox is already on disk.
        """
        # The peer may have been revoked later in the same batch.
        is_revoked = hello.peer in self.trust.revoked
        missed = () if is_revoked else self._missed_entries(hello)
        mailbox = Mailbox(hello.peer, hello.process, missed)
        if is_revoked:
            mailbox.close(REVOKED)
        mailbox.put(self.coordinator.views.complete())
        mailbox.put(self.coordinator.plan)
        self._close_mailbox(hello.peer, "")
        self._mailboxes[hello.peer] = mailbox
        return mailbox

    def _missed_entries(self, hello: Hello) -> Sequence[bytes]:
        """Returns the log entries that a connecting peer needs.

        A new peer normally starts from the latest snapshot. If it can compute the initial weights,
        it also gets the earlier entries, so that it can replay their updates.
        """
        if hello.position.number or self.rules.weights.are_initial_computed:
            return self.signed_log.entries_after(hello.position)
        return self.signed_log.tail

    def _close_mailbox(self, peer: PeerId, reason: str) -> None:
        mailbox = self._mailboxes.pop(peer, None)
        if mailbox is not None:
            mailbox.close(reason)

    # ------------------------------------------------------------ Read-only queries

    def status(self, *, with_counters: bool = True) -> tuple[SwarmView, Diagnostics]:
        """Returns the status for read-only clients. It never contains an invite.

        Args:
            with_counters: Whether to include the peers' self-reported values. They are untrusted,
                so `decentra pull` omits them to keep a malicious peer from breaking the download.
        """
        coordinator = self.coordinator
        swarm = coordinator.views.complete()
        if not with_counters:
            peers = (replace(peer, counters=Counters(), addresses=()) for peer in swarm.peers)
            swarm = replace(swarm, peers=tuple(peers))
        diagnostics = Diagnostics(
            reason=self.blocked_reason or coordinator.waits_for(_now()),
            clipped=coordinator.clipping.fractions(),
            num_passes=coordinator.shard_assigner.num_passes(),
            checkpoints=self.host_peer.result().checkpoints() if self.host_peer.done() else (),
            is_stalled=coordinator.is_stalled(_now()),
            is_disk_full=self.blocked_reason == DISK_FULL,
        )
        return swarm, diagnostics

    async def read_entries(self, after: int, limit: int, max_bytes: int) -> list[bytes]:
        """Returns up to `limit` log entries after number `after`, stopping at `max_bytes`."""
        return list(await self.compute(self.store.read, after, limit, max_bytes))

    # ------------------------------------------------------------ Admin commands

    async def command(self, kind: str, argument: str) -> str:
        """Executes an admin command from the organiser.

        Args:
            kind: A command name that `CommandHandler.execute` supports, such as "stop".
            argument: The command's argument, such as the reason for stopping or the peer to revoke.

        Returns:
            A description of the result, or `RestorePoints` as JSON for "restore-points".

        Raises:
            Refused: The command is invalid.
            Unreachable: The command cannot be executed at the moment, and has no effect.
        """

        async def submit(command: AdminCommand) -> None:
            job = _Job(partial(self.coordinator.command, command), command=command)
            await self._submit_for_caller(job)

        state = self.coordinator.state
        rollbacks = Rollbacks(state, self.retained_rounds, self.host_peer)
        handler = self._handler_class(state, submit, rollbacks, self.trust)
        return await handler.execute(kind, argument)

    async def submit_command(self, command: AdminCommand) -> None:
        """Submits a command to the coordinator, and returns once its log entries are on disk."""
        await self._submit(_Job(partial(self.coordinator.command, command)))


def _apportion_cost(jobs: Sequence[_Job], spent_s: float) -> None:
    """Charges each job for its own CPU time plus an equal part of the batch's overhead."""
    overhead_s = spent_s - sum(job.spent_s for job in jobs)
    for job in jobs:
        job.charge(job.spent_s + overhead_s / len(jobs))


def _describe_disk_error(error: OSError) -> str:
    return f"{error}; free some space" if is_disk_full(error) else str(error)


def _now() -> float:
    return asyncio.get_running_loop().time()
