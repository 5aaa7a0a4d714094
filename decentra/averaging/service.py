"""The averaging service: pumps the coordinator, writes the log before any peer hears of it, and
has views for each peer. No gRPC, no tensors.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from decentra.auth.invite import without_invites
from decentra.auth.keys import Keypair
from decentra.averaging.frames import sign_entry, verify_entry
from decentra.config import Manifest
from decentra.errors import ConfigError, LogBehind, Refused, Unreachable
from decentra.ids import Digest, FragmentId, PeerId, digest_of, is_peer_id, short
from decentra.protocol import log, serialization
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.membership import Effect, Row, Send, Write
from decentra.protocol.messages import (
    NO_PEER,
    Counters,
    Heartbeat,
    Hello,
    PeerMessage,
    PeerView,
    Plan,
    ReducerComplaint,
    Rejected,
    Role,
    SwarmView,
    UpdateRejected,
)
from decentra.protocol.names import Kind, Subject, is_invite_id
from decentra.runtime.system import Events, backoff
from decentra.storage.log_store import LogStore

KNOCKS_S = 12.0  # peers try to reach a service that was away for seconds at least this often
# after a restart peers of this many newest merges are waited for, and no longer than ``KNOCKS_S``
NUM_EXPECTED = 4
# a peer that knows later entries and does not give them is asked this often, and then goes on
# without them
NUM_ASKS = 3
MAX_TICK_S, MIN_TICK_S = 1.0, 0.25  # between two looks at what only time changes
MAX_BATCH = 256  # events that share one write
GATHER_S = 1e-4  # pause per peer after a broadcast, so that many arrivals share the next one
# while the disk is full; beyond that, messages that peers repeat anyway are dropped
MAX_QUEUED = 1 << 14
MAX_MISSED = 512  # entries that a peer gets one by one; with more it fetches whole weights
MAX_VIEWS = 64  # in a mailbox; more are joined into one
PART_PEERS = 128
NEXT_RUN_KEY = "next-run"  # names the row beside the log that has the order to go on in another run
REVOKED = "the organiser revoked this peer"
STARTING = "the host has just started; waits for peers to come back"
DISK_FULL = "the host cannot write its log: merges wait until its disk has room"

Job = Callable[[float], list[Effect]]  # for the coordinator at a time


class Mailbox:
    """Messages that a peer has yet to get: all entries in order, the newest plan, and the newest
    view of each peer that changed.
    """

    def __init__(self, peer: PeerId, process: str) -> None:
        self.peer, self.process = peer, process
        self.is_closed, self.reason = False, ""  # why the service ended the stream; empty: in peace
        self._log: list[log.Head | bytes] = []
        self._plan: Plan | None = None
        self._swarm: list[SwarmView] = []
        # the newest of each reason and fragment: a reducer waits for each answer
        self._others: dict[str, Rejected | UpdateRejected] = {}
        self._wake = asyncio.Event()

    def tell(self, *entries: log.Head | bytes) -> None:
        if not self.is_closed:
            self._log += entries
        # it reads too slowly, and gets them when it connects again
        if len(self._log) > MAX_MISSED + MAX_BATCH:
            self._log = []
            self.close("")
        self._wake.set()

    def put(self, message: Plan | SwarmView | Rejected | UpdateRejected) -> None:
        match message:
            case _ if self.is_closed:
                return
            case Plan():
                self._plan = message
            case SwarmView():
                self._swarm.append(message)
                if len(self._swarm) > MAX_VIEWS:
                    self._swarm = [together(self._swarm)]
            case _:
                self._others[
                    message.reason if isinstance(message, Rejected) else message.fragment
                ] = message
        self._wake.set()

    async def get(self) -> list[Any]:
        """Wait until there is something, and take all of it: heads and lines, refusals, the
        peers, the plan. Empty: closed, and nothing is left.
        """
        await self._wake.wait()
        found: list[Any] = [one for one in self._log if isinstance(one, log.Head)]
        if lines := tuple(one for one in self._log if isinstance(one, bytes)):
            found.append(log.SignedEntries(lines))
        found += [
            *self._others.values(),
            *in_parts(self._swarm),
            *([] if self._plan is None else [self._plan]),
        ]
        self._log, self._plan, self._swarm, self._others = [], None, [], {}
        if not self.is_closed:
            self._wake.clear()
        return found

    def close(self, reason: str) -> None:
        """End the stream once what waits is taken. The first reason stands."""
        if not self.is_closed:
            self.is_closed, self.reason = True, reason
        self._wake.set()


def in_parts(views: Sequence[SwarmView]) -> Iterator[SwarmView]:
    """These views as one, in parts: that of very many peers is longer than a message may be."""
    if views:
        view = together(views)
        yield replace(view, peers=view.peers[:PART_PEERS])
        for first in range(PART_PEERS, len(view.peers), PART_PEERS):
            yield replace(
                view,
                peers=view.peers[first : first + PART_PEERS],
                gone=(),
                is_change=True,
                shares=(),
            )


def together(views: Sequence[SwarmView]) -> SwarmView:
    """The newest view of each peer in all of these, at least one."""
    if len(views) == 1:
        return views[0]
    newest: dict[PeerId, PeerView | None] = {}
    for view in views:
        newest = newest if view.is_change else {}
        newest |= {one.peer: one for one in view.peers}
        newest |= dict.fromkeys(view.gone)
    is_change, peers = (
        all(view.is_change for view in views),
        tuple(one for one in newest.values() if one is not None),
    )
    gone, revoked = (
        tuple(peer for peer, one in newest.items() if one is None),
        max((view.revoked for view in views), key=len),
    )
    shares = next((view.shares for view in reversed(views) if view.shares), ())
    return replace(
        views[-1], peers=peers, gone=gone, is_change=is_change, revoked=revoked, shares=shares
    )


@dataclass
class _Work:
    """A job on its way; ``done`` gets what ``answer`` then gives, when its entries are on disk."""

    job: Job
    answer: Callable[[], Any] = lambda: None
    done: asyncio.Future[Any] | None = None
    refusal: Refused | None = None


@dataclass
class Service:
    """Owns the coordinator: every change goes through one queue, and a batch shares one write."""

    manifest: Manifest
    journal: LogStore
    events: Events
    compute: Callable[..., Awaitable[Any]]  # runs blocking functions
    key: Keypair  # signs the log
    wall: Callable[[], float]  # Unix time
    host: PeerId = NO_PEER  # the storage peer beside it
    # see ``Follower``
    weights_until: Callable[[int], dict[FragmentId, Digest] | None] = lambda _: None
    held_out: Callable[[], tuple[float, float, float] | None] = lambda: (
        None
    )  # see ``log.RunSummary``
    process: str = field(default_factory=lambda: os.urandom(4).hex())  # see ``Plan.service``
    coordinator: Coordinator = field(init=False)
    _log: log.HashChain = field(init=False, default_factory=log.HashChain)
    _mailboxes: dict[PeerId, Mailbox] = field(init=False, default_factory=dict)
    _queue: asyncio.Queue[_Work] = field(init=False, default_factory=asyncio.Queue)
    _ticked_at: float = field(init=False, default=-1.0)
    _plan: Plan = field(init=False, default=Plan())
    # the run's rounds; peers and fragments since
    _merge: tuple[int, set[PeerId], int] = field(init=False, default=(0, set(), 0))
    # peers of the newest merges that are not back yet
    _expected: set[PeerId] = field(init=False, default_factory=set)
    # no entry is written before: a peer may know later ones
    _is_open: asyncio.Event = field(init=False, default_factory=asyncio.Event)
    _opens_at: float = field(init=False, default=0.0)  # at the latest
    # how often peers were asked for such entries in vain
    _asks: Counter[PeerId] = field(init=False, default_factory=Counter)
    # it wrote an entry, or a trainer took its head: lost entries no longer fit
    _has_gone_on: bool = field(init=False, default=False)
    # the state on disk, while that is too full for the next entries
    _synced: log.RunSummary | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        self._run = self.manifest.run_id()

    def recover(self, now: float) -> None:
        """Read the log, or begin it. Raises IntegrityError when it is not this run's or was edited.
        Blocks. ``now``: the loop's time.
        """
        secret = self.key.sign("order of reducers", self._run.encode()).hex()
        first, signed = self.journal.newest()
        if not signed:
            self.coordinator, effects = Coordinator.start(self.manifest, now)
            self.coordinator.host, self.coordinator.plan, self.coordinator.recall = (
                self.host,
                Plan(self.process),
                self._recall,
            )
            self.coordinator.secret = secret
            self.events.emit("service-started", run=self._run)
            self.journal.append(self._lines(effects))
            self._is_open.set()
            return
        self._log, lines = log.HashChain(first - 1), list[log.LogEntry]()
        for one in signed:
            lines.append(self._log.accept(self._open(one), may_skip=not lines))
        self.coordinator = Coordinator.restore(
            self.manifest, ((one.number, one.entry) for one in lines), now, self._recall
        )
        self.coordinator.host, self.coordinator.plan, self._merge = (
            self.host,
            Plan(self.process),
            (self.coordinator.num_rounds, set(), 0),
        )
        self.coordinator.next_order = self.journal.row(NEXT_RUN_KEY) or b""
        self.coordinator.secret = secret
        self._expect(lines, now)
        self.events.emit("service-resumed", num_entries=self._log.number, run=self._run)

    def _expect(self, lines: Sequence[log.LogEntry], now: float) -> None:
        """Writes nothing until the peers of the newest merges are back."""
        merges = [one.entry for one in lines if isinstance(one.entry, log.Commit)][-NUM_EXPECTED:]
        # a checkpoint names none: the whole time
        others = {NO_PEER} if self.coordinator.num_commits else set(self.coordinator.peers)
        self._expected = {sender.peer for entry in merges for sender in entry.senders} or others
        self._opens_at = now + KNOCKS_S
        (
            self._is_open.clear
            if self._expected and not self.coordinator.is_over
            else self._is_open.set
        )()

    def _open(self, signed: bytes) -> bytes:
        return verify_entry(self.key.public, self._run, signed)

    def _recall(self, key: str) -> Row | None:
        data = None if key == NEXT_RUN_KEY else self.journal.row(key)
        return None if data is None else serialization.from_bytes(Row, data)

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            batch = await self._next_batch()
            while not self._is_open.is_set() and asyncio.get_running_loop().time() < self._opens_at:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(self._opens_at):
                        await self._is_open.wait()
            self._is_open.set()
            batch = [work for work in batch if work.done is None or not work.done.cancelled()]
            effects, before = list[Effect](), self._counts()
            now = asyncio.get_running_loop().time()
            for work in batch:
                try:
                    effects += work.job(now)
                except Refused as error:
                    work.refusal = error
            effects += self.coordinator.commit(now)
            if lines := self._lines(effects):
                rows = (row for one in effects if isinstance(one, Write) for row in one.rows)
                by_key = {key: serialization.to_bytes(row) for row in rows for key in row.keys}
                await self._keep(lines, by_key, before)
            num_notified = self._publish(effects, lines)
            for work in batch:
                if work.done is not None and not work.done.done():
                    if work.refusal is not None:
                        work.done.set_exception(work.refusal)
                    else:
                        work.done.set_result(work.answer())
            await asyncio.sleep(GATHER_S * num_notified if self._queue.qsize() < MAX_BATCH else 0)

    async def _keep(
        self, lines: Sequence[bytes], rows: Mapping[str, bytes], before: log.RunSummary
    ) -> None:
        """Nothing leaves this service before it is on disk. While that is full, peers train on."""
        self._has_gone_on = True
        for pause_s in backoff(1.0, 10.0):
            try:
                await self.compute(self.journal.append, lines, rows)
                self._synced = None
                return
            except OSError as error:
                self._synced = before
                self.events.emit(
                    "disk-full",
                    reason=f"the log cannot be written ({error}): merges wait; free some space",
                )
                await asyncio.sleep(pause_s)

    @property
    def why_blocked(self) -> str:
        """For people: why no entry can be written now; empty if one can."""
        return STARTING if not self._is_open.is_set() else "" if self._synced is None else DISK_FULL

    # ------------------------------------------------------------ peers

    async def join(
        self, peer: PeerId, role: Role, process: str, name: str, token: str | None, most_uses: int
    ) -> None:
        """Admit a peer. Raises Refused."""
        admit = partial(self.coordinator.admit, peer, role, process, name, token, most_uses)
        if role is not Role.OBSERVER and self.coordinator.known(peer) is None:
            await self._do(admit)
        else:  # nothing to write, so neither a restart nor a full disk delays it
            admit(asyncio.get_running_loop().time())

    async def attend(self, hello: Hello) -> Mailbox:
        """Take a peer's stream in: the mailbox gets all that it has to know until ``detach``.
        Raises Refused, and LogBehind, see ``restore``.
        """
        if (
            hello.position > self._log.number
            and not self._has_gone_on
            and self._asks[hello.peer] < NUM_ASKS
        ):
            self._asks[hello.peer] += self._is_open.is_set()
            raise LogBehind(f"the log here ends with entry {self._log.number}", self._log.number)
        if not self._is_open.is_set():
            self._expected.discard(hello.peer)
            if not self._expected:
                self._is_open.set()
            await self._is_open.wait()
        self.coordinator.check_hello(hello, asyncio.get_running_loop().time())
        if (old := self._mailboxes.pop(hello.peer, None)) is not None:
            old.close("")  # another stream of this peer took over
        mailbox = Mailbox(hello.peer, hello.process)
        await self._do(
            partial(self.coordinator.handle, hello.peer, hello),
            partial(self._welcome, mailbox, hello),
        )
        return mailbox

    async def restore(self, signed: Sequence[bytes]) -> int:
        """A peer has entries that this log lacks: the host was restored from an older copy.
        Returns the number of the newest entry.

        Raises IntegrityError, and Unreachable where the disk is full.
        """
        if self._has_gone_on:
            raise Refused("the service has gone on with its own log since it started")
        number, lines, after = self._log.number, list[log.LogEntry](), replace(self._log)
        # another peer may have given some
        missing = [one for one in signed if log.parse(self._open(one))[0] > number]
        for one in missing:
            lines.append(after.accept(log.line_of(one), may_skip=not lines))
        if lines:
            self._asks.clear()
            try:
                self.journal.append(missing, first=lines[0].number)
            except OSError as error:
                self._is_open.clear()  # until these lines are written: no peer's hello opens it
                self._expected, self._opens_at = (
                    {NO_PEER},
                    asyncio.get_running_loop().time() + 4 * KNOCKS_S,
                )
                raise Unreachable(
                    f"the host cannot write its log ({error}): free some space there"
                ) from None
            self._log = after
            for line in lines:
                self.coordinator.follow(line.number, line.entry)
            self._expect(lines, asyncio.get_running_loop().time())
            for mailbox in self._mailboxes.values():  # they get the entries when they connect again
                mailbox.close("")
            reason = f"this host has an older copy of the run: peers gave it entries {number + 1} to {self._log.number}"
            self.events.emit("log-restored", reason=reason)
        return self._log.number

    def deliver(self, peer: PeerId, message: PeerMessage) -> None:
        if self._queue.qsize() < MAX_QUEUED or not isinstance(
            message, Heartbeat | ReducerComplaint
        ):
            self._queue.put_nowait(_Work(partial(self.coordinator.handle, peer, message)))

    def detach(self, mailbox: Mailbox) -> None:
        """The peer's stream ended."""
        if self._mailboxes.get(mailbox.peer) is mailbox:
            del self._mailboxes[mailbox.peer]
            self._queue.put_nowait(
                _Work(partial(self.coordinator.detach, mailbox.peer, mailbox.process))
            )

    def _welcome(self, mailbox: Mailbox, hello: Hello) -> None:
        """The entries that the peer lacks, or where the log is; then the peers and the plan.
        All of it is on disk.
        """
        if hello.peer in self.coordinator.revoked:  # while its hello was queued
            mailbox.close(REVOKED)
        num_missed = self._log.number - hello.position
        lines = (
            self.journal.read(hello.position - 1, num_missed + 1)
            if 0 <= num_missed <= MAX_MISSED
            else []
        )
        if (
            lines
            and len(lines) == num_missed + 1
            and digest_of(log.line_of(lines[0])) == hello.line
        ):
            mailbox.tell(*lines[1:])
        else:
            mailbox.tell(self.coordinator.head(hello.peer, self._log.digest))
        if num_missed < 0:
            self._has_gone_on |= hello.role is Role.TRAINER  # it settles its deltas by this log now
            self.events.emit(
                "log-lost",
                reason=f"a peer was at entry {hello.position}, but the run goes on from entry {self._log.number}",
            )
        mailbox.put(self.coordinator.swarm())
        mailbox.put(self.coordinator.plan)
        self._mailboxes[hello.peer] = mailbox

    # ------------------------------------------------------------ readers and the organiser

    async def status(self, *, with_figures: bool = True) -> tuple[SwarmView, log.RunSummary]:
        """For people and ``pull``: no weights that the log on disk does not name, and no invite.

        ``with_figures``: also what peers say about themselves, which ``pull`` must not depend on.
        """
        if self.why_blocked:
            swarm, counts = self._status()
        else:
            swarm, counts = await self._do(lambda _: [], self._status)
        swarm = replace(swarm, next_run=b"")
        if with_figures:
            return swarm, replace(counts, held_out=self.held_out())
        peers = tuple(replace(peer, counters=Counters(), addresses=()) for peer in swarm.peers)
        return replace(swarm, peers=peers), counts

    def _status(self) -> tuple[SwarmView, log.RunSummary]:
        one, now = self.coordinator, asyncio.get_running_loop().time()
        contributed = tuple(
            (m.peer, m.contributed) for _, m in sorted(one.peers.items()) if m.contributed
        )
        counts, reason = self._synced or self._counts(), self.why_blocked or one.waits_for(now)
        return one.swarm(), replace(
            counts,
            contributed=contributed,
            reason=reason,
            clipped=one.clipped_shares(),
        )

    def _counts(self) -> log.RunSummary:
        return log.RunSummary(
            self.coordinator.num_commits,
            self._log.number,
            tuple(self.coordinator.fragment_states.values()),
        )

    async def lines(self, after: int, limit: int) -> list[bytes]:
        """Signed lines of the log after number ``after``."""
        return list(await self.compute(self.journal.read, after, limit))

    async def command(self, kind: str, argument: str) -> str:
        """Carry out an order of the organiser and say what was done. Raises Refused."""
        match kind:
            case "stop" if self.coordinator.is_over:
                return "the run is over already"
            case "next" | "return" if self.coordinator.is_over:
                raise Refused("the run is over already, and does not change any more")
            case "stop":
                reason = without_invites(argument)
                await self._order(log.Stopping(reason))
                return f"the run ends: {reason}"
            case "next":
                return await self._order_next_run(argument)
            case "revoke":
                return await self._revoke(Subject.parse(argument))
            case "return":
                if not argument.isdecimal() or len(argument) > 18:
                    raise Refused(f"expected the number of an entry, got {argument[:40]!r}")
                if (found := self.weights_until(int(argument))) is None:
                    raise Unreachable(
                        "the host has just started and still loads its weights; try again in a moment"
                    )
                if missing := self.coordinator.fragment_states.keys() - found.keys():
                    raise Refused(
                        f"the host does not have weights of {min(missing)} from that time; go back less far"
                    )
                await self._order(
                    log.Rollback(tuple(sorted(found.items())), "the organiser went back")
                )
                return "the weights go back"
        raise Refused(f"this version knows no order {kind!r}")

    async def _order(self, order: Any) -> None:
        await self._do(partial(self.coordinator.command, order))

    async def _order_next_run(self, argument: str) -> str:
        """``argument``: a signed ``trust.NextRun`` in hex. Peers check it; readers never get it."""
        try:
            order = bytes.fromhex(argument)
        except ValueError:
            raise Refused("expected a signed order to go on in another run") from None
        try:
            await self.compute(self.journal.append, (), {NEXT_RUN_KEY: order})
        except OSError:
            raise Unreachable(DISK_FULL) from None
        self.coordinator.next_order = order
        await self._order(log.Ended("it goes on as another run", digest_of(order)))
        return (
            "the run is over. Peers without data of their own follow into the next run, and "
            "those that joined with --follow; the others print instructions"
        )

    async def _revoke(self, subject: Subject) -> str:
        if subject.kind is Kind.INVITE:
            return await self._revoke_invite(subject.value)
        peer = self._peer_of(subject)
        member = self.coordinator.known(peer)
        await self._order(log.Revocation(peer, "the organiser revoked it"))
        if member is None:
            return f"revoked the peer {peer}"
        answer = f"revoked the peer {member.name} ({peer})"
        if is_invite_id(member.token) and member.token not in self.coordinator.revoked:
            answer += (
                ". Holders of its invite can still read, and join if the invite has places left; "
                f"revoking invite:{member.token} ends that, and all peers that came with it"
            )
        return answer

    async def _revoke_invite(self, token: str) -> str:
        if not is_invite_id(token):
            raise Refused(f"expected the id of an invite, 16 hex digits, got {token[:40]!r}")
        await self._order(log.Revocation(token, "the organiser revoked it"))
        names = sorted(m.name for m in self.coordinator.peers.values() if m.token == token)
        answer = f"revoked the invite {token}"
        return f"{answer}, and the peers that came with it: {', '.join(names)}" if names else answer

    def _peer_of(self, subject: Subject) -> PeerId:
        """Raises Refused."""
        if subject.kind is Kind.ID and is_peer_id(subject.value):
            return PeerId(subject.value)  # observers are on no list
        names = self.coordinator.names_in_memory() | self.coordinator.names_like(subject.value)
        try:
            peer = subject.find(names)
        except ConfigError as error:
            raise Refused(str(error)) from None
        if peer is None:
            raise Refused(
                f"no peer has the {subject.kind} {subject.value[:80]!r}; 'decentra status' shows "
                "their names. For the end of an id write id:END"
            )
        return peer

    # ------------------------------------------------------------ parts

    async def _do(self, job: Job, answer: Callable[[], Any] = lambda: None) -> Any:
        """The result of ``answer`` when the job's entries are on disk. Raises Refused. Cancelled
        before its turn, the job is dropped.
        """
        done = asyncio.get_running_loop().create_future()
        self._queue.put_nowait(_Work(job, answer, done))
        return await done

    async def _next_batch(self) -> list[_Work]:
        batch = list[_Work]()
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_TICK_S):
                batch.append(await self._queue.get())
        while not self._queue.empty() and len(batch) < MAX_BATCH:
            batch.append(self._queue.get_nowait())
        now = asyncio.get_running_loop().time()
        if not batch or now >= self._ticked_at + MIN_TICK_S:
            self._ticked_at = now
            batch.append(_Work(partial(self.coordinator.tick, self.wall())))
        return batch

    def _lines(self, effects: Iterable[Effect]) -> list[bytes]:
        """Signed lines of the entries among the effects; the log has moved on to them."""
        return [
            sign_entry(self.key, self._run, self._log.append(one.entry))
            for one in effects
            if isinstance(one, Write)
        ]

    def _publish(self, effects: Sequence[Effect], lines: Sequence[bytes]) -> int:
        """Returns the number of peers that got news."""
        for effect in effects:
            if isinstance(effect, Send):
                if isinstance(effect.message, Rejected):
                    self.events.emit(
                        "rejected",
                        peer=short(effect.peer),
                        reason=effect.message.reason,
                        detail=effect.message.detail,
                    )
                if (mailbox := self._mailboxes.get(effect.peer)) is not None:
                    mailbox.put(effect.message)
            else:
                self._log_entry(effect.entry)
        before, self._plan = self._plan, self.coordinator.plan
        views: list[Plan | SwarmView] = [] if self._plan is before else [self._plan]
        if (change := self.coordinator.changes()) is not None:
            views.append(change)
        for mailbox in (notified := self._mailboxes.values() if lines or views else ()):
            mailbox.tell(*lines)
            for view in views:
                mailbox.put(view)
        return len(notified)

    def _log_entry(self, entry: log.Entry) -> None:
        match entry:
            # for people a merge is a round (``log.num_rounds``), whatever entries it took
            case log.Commit(senders, moves):
                number, peers, num_fragments = self._merge
                peers, num_fragments = (
                    peers | {sender.peer for sender in senders},
                    num_fragments + len(moves),
                )
                if (newest := self.coordinator.num_rounds) > number:
                    self.events.emit(
                        "merged",
                        number=newest,
                        num_peers=len(peers),
                        num_fragments=num_fragments,
                    )
                    peers, num_fragments = set(), 0
                self._merge = newest, peers, num_fragments
            case log.Revocation(subject) if (
                mailbox := self._mailboxes.pop(PeerId(subject), None)
            ) is not None:
                mailbox.close(REVOKED)
            case log.Stopping(reason):
                self.events.emit("run-stopping", reason=reason)
            case log.Ended(reason):
                self.events.emit("run-over", reason=reason)
            case log.Admitted(peer, role, name):
                self.events.emit("admitted", peer=short(peer), name=name, role=str(role))
            case log.Placed(peer, experts):
                self.events.emit("placed", peer=short(peer), experts=list(experts))
