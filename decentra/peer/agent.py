"""One peer of a run: it applies the log, brings deltas, merges others' and stores updates, each
as soon as it can be done.

Its tasks wait for the same signal and look at the newest state: ``_follow`` applies the log,
``DeltaSender`` brings this peer's deltas to their reducers, and ``Aggregator`` merges fragments that
are this peer's to merge, and checks the updates of others. No message is an order: the service
sends its whole state after each change and each reconnect, so what was lost or interrupted is
simply done next.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from decentra.config import Manifest
from decentra.errors import DecentraError
from decentra.fragments.layout import Layout
from decentra.gossip.exchange import RETRY_S, Exchange
from decentra.gossip.messages import MAX_KEPT
from decentra.gossip.pacer import Pacer
from decentra.ids import FragmentId, PeerId, is_trained
from decentra.ipc.trainer_proxy import Totals, TrainerProxy
from decentra.peer.aggregator import Aggregator
from decentra.peer.delta_sender import DeltaSender
from decentra.peer.ports import Ports
from decentra.peer.replica import Replica
from decentra.peer.session import ServiceSession
from decentra.peer.share_notices import ShareNotices
from decentra.peer.update_cache import UpdateCache
from decentra.protocol import log
from decentra.protocol.bounds import as_count, as_loss, as_rate
from decentra.protocol.messages import (
    Assignment,
    Counters,
    Goodbye,
    Heartbeat,
    Hello,
    PeerView,
    Plan,
    Rejected,
    Role,
    SwarmView,
    UpdateRejected,
)
from decentra.storage.personalised import PersonalisedStore

LOOK_S = 0.5
# share of the time that a process waits to run, averaged over about this number of looks
SLOW_SHARE, NUM_LOOKS = 0.2, 8
LAST_S = 5.0  # the longest wait of a peer that is to leave for a service that is away
# a peer that is done leaves after this time without a merge, although others still train
STALLED_S = 600.0


class Agent:
    """``run`` returns why it ended; ``leave`` ends it. ``hello``: its own part of it; where it is
    in the log is added.
    """

    def __init__(
        self,
        manifest: Manifest,
        layout: Layout,
        hello: Hello,
        ports: Ports,
        loop: TrainerProxy | None = None,
        *,
        credentials: Callable[[], bytes] = bytes,
        check: Callable[[PeerId, bytes], str] = lambda _peer, _credentials: "",
        up: Pacer | None = None,
        revoked: set[str] | None = None,
        was_welcome: bool = False,
    ) -> None:
        """``credentials``: shown to other peers. ``check``: see ``Exchange``. ``up``: a limit
        to its uploads. ``revoked``: the ids of revoked peers and invites; it adds those it hears of.

        ``was_welcome``: the run let this peer in before.
        """
        self.hello = hello
        self.ports = ports
        self._revoked = set() if revoked is None else revoked
        self.connection = connection = ServiceSession(
            hello.peer,
            ports.service,
            ports.events,
            self._hello,
            self._hear,
            lambda after: ports.compute(self.replica.lines_after, after),
            was_welcome=was_welcome,
        )
        where = (lambda peer: connection.peer(peer).addresses), lambda: connection.swarm.host
        self.exchange = Exchange(hello.peer, ports.network, credentials, check, *where, up)
        num_kept = 1 if layout.is_large else MAX_KEPT
        self._updates = UpdateCache(connection, self.exchange, ports, num_kept)
        self.replica = Replica(
            manifest,
            layout,
            hello.peer,
            ports,
            self._updates,
            connection.signal.set,
            loop,
            layout.is_large,
        )
        self.merging = self.exchange.local = Aggregator(
            self.replica, self._updates, connection, ports
        )
        self._share = ShareNotices(manifest, hello)
        self._offering = None
        if ports.copy is None:  # beside the log
            self.merging.kept = PersonalisedStore(ports.disk, ports.store, self._revoked)
        if loop is not None:
            self._offering = DeltaSender(
                loop, self.replica, self.exchange, connection, ports, hello.process, self._beat_now
            )
        self._finished: asyncio.Future[str] | None = None
        self._why_left, self._is_slow, self._is_in_plan = "", False, asyncio.Event()
        # its experts, and the fragments with them
        self._trained: tuple[tuple[int, ...] | None, frozenset[FragmentId]] = None, frozenset()
        # the state in which reducers were asked for updates
        self._listening: tuple[tuple[Assignment, ...], int] = (), 0

    # ------------------------------------------------------------ from start to stop

    async def run(self) -> str:
        """Take part until the run is over or ``leave``. Raises Revoked and RunOver; other errors
        only before the run let this peer in.
        """
        self._finished = finished = asyncio.get_running_loop().create_future()
        if self._why_left:
            return self._why_left
        await self.ports.compute(self.replica.load)
        chores = [
            self._forever(work, self._is_in_plan)
            for work in (self.merging.reduce, self.merging.check)
        ]
        chores += [
            self._forever(self._follow),
            self.connection.run(),
            self._beat(),
            self._watch_machine(),
        ]
        if self._offering is not None:
            chores += [self._forever(self._offering.offer), self._leave_when_done(self._offering)]
        try:
            async with asyncio.TaskGroup() as group:
                tasks = list(map(group.create_task, chores))
                reason: str = await finished
                for fragment in list(self.replica.weights):  # more may come meanwhile
                    await self.replica.verify(fragment)
                await self.connection.say_last()
                for task in tasks:
                    task.cancel()
        except* DecentraError as failures:
            raise failures.exceptions[0] from None
        finally:
            self._updates.follow({})
            for request in (
                *self.replica.fetching.values(),
                *(() if self._offering is None else self._offering.pushing.values()),
            ):
                request.cancel()
            try:
                await self.ports.compute(lambda: self.replica.save(self.replica.state()))
            except OSError as error:  # a full disk: the next process fetches what is missing
                self.ports.events.emit(
                    "operation-failed", what="noting what is on disk", reason=str(error)
                )
        return reason

    def leave(self, reason: str, *, is_crash: bool = False) -> None:
        """Say goodbye and end. ``is_crash``: see ``Goodbye``."""
        if self._why_left:
            return
        self._why_left = reason
        self.connection.say(self._beat_now())
        self.connection.say(Goodbye(reason, is_crash))
        if self._finished is not None and not self._finished.done():
            self._finished.set_result(reason)

    async def _forever(
        self, work: Callable[[], Coroutine[Any, Any, bool]], is_needed: asyncio.Event | None = None
    ) -> None:
        """Do what can be done, then wait for a change. What fails is tried again: the state that
        asked for it is still there.
        """
        while is_needed is None or await is_needed.wait():
            changed = (
                self.connection.signal if is_needed is None else self.connection.for_merging
            ).next()
            try:
                if not await work():
                    await changed.wait()
            except (DecentraError, OSError, TimeoutError) as error:
                self.ports.events.emit(
                    "operation-failed",
                    what=work.__name__.strip("_"),
                    reason=str(error) or type(error).__name__,
                )
                await asyncio.sleep(RETRY_S)

    async def _watch_machine(self) -> None:
        """Notice where this process does not get to run for a large part of the time."""
        clock, share = asyncio.get_running_loop(), 0.0
        while True:
            before = clock.time()
            await asyncio.sleep(LOOK_S)
            late_s = clock.time() - before - LOOK_S
            share += (late_s / (late_s + LOOK_S) - share) / NUM_LOOKS
            if (
                is_slow := share > (SLOW_SHARE / 4 if self._is_slow else SLOW_SHARE)
            ) != self._is_slow:
                self._is_slow = is_slow
                self.connection.say(self._beat_now())

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(self.replica.manifest.rounds.heartbeat_s)
            self.connection.say(self._beat_now())

    def _beat_now(self) -> Heartbeat:
        lacks = self.replica.lacks(asyncio.get_running_loop().time())
        return Heartbeat(
            self.replica.position, self.counters(), self.has_given_all, lacks, self._is_slow
        )

    @property
    def has_given_all(self) -> bool:
        """Its loop did its steps, and merges have their progress."""
        return self._offering is not None and self._offering.has_given_all

    # ------------------------------------------------------------ the service

    def _hello(self) -> Hello:
        (number, digest), now = self.replica.heard, asyncio.get_running_loop().time()
        has_weights, lacks = self.replica.has_weights, self.replica.lacks(now)
        return replace(
            self.hello,
            position=number,
            line=digest if number else "",
            has_weights=has_weights,
            lacks=lacks,
            # a restored host may have lost the entry with this peer's fixed share
            experts=self._share.experts or self.hello.experts,
        )

    def _hear(self, message: Any) -> None:
        match message:
            case log.Head() | log.SignedEntries():
                for entry, moved in self.replica.hear(message):
                    self.merging.follow(entry, moved)
                    if isinstance(entry, log.Rollback):
                        self.ports.events.emit("returned", reason=entry.reason)
            case SwarmView():
                if not message.is_change:  # a new stream
                    # a restored service knows fewer deltas, and peers number theirs as it does
                    self.merging.reducer.taken.clear()
                    self.connection.say(self._beat_now())
                    self._tell_name(message)
                self._revoked.update(message.revoked)
                for subject in message.revoked:
                    self.merging.reducer.forget(PeerId(subject))
                for peer in message.gone:
                    self.merging.reducer.forget(peer)
                for notice in self._share.update(message.shares):
                    self.ports.events.emit("share", reason=notice)
            case Plan(_, tasks):
                is_named = any(self.hello.peer in (task.reducer, task.witness) for task in tasks)
                (self._is_in_plan.set if is_named else self._is_in_plan.clear)()
                self.merging.repeat()
            case UpdateRejected():
                self.merging.hear(message)
            case Rejected(reason, detail):
                self.ports.events.emit("rejected", reason=reason, detail=detail)

    def _tell_name(self, view: SwarmView) -> None:
        for peer in view.peers:
            if peer.peer == self.hello.peer and peer.name != self.hello.name:
                reason = (
                    f"the run knows this peer as {peer.name}: "
                    "a name is given once, and to one peer only"
                )
                self.ports.events.emit("renamed", reason=reason)

    @property
    def name(self) -> str:
        """The name that the run gave this peer; until it is known, the one that it asked for."""
        return self.connection.peer(self.hello.peer).name or self.hello.name

    async def _follow(self) -> bool:
        """Apply what the log has."""
        replica, mine = self.replica, self.connection.peer(self.hello.peer)
        if self._offering is not None and not (mine.name and replica.fragment_states):
            return False  # the list of peers comes next
        if mine.experts != self._trained[0]:
            self._trained = (
                mine.experts,
                frozenset(
                    f.id for f in replica.layout.fragments if is_trained(f.module, mine.experts)
                ),
            )
        had_weights = replica.has_weights
        is_further = await replica.step(frozenset() if self._offering is None else self._trained[1])
        while replica.disputes:
            self.connection.say(replica.disputes.popleft())
        if (
            wanted := (self.connection.plan.tasks, len(replica.weights))
        ) != self._listening or not self._updates.is_listening:
            self._listening = wanted
            self.merging.listen()
        if self._offering is not None:
            self._offering.pace()
        is_awaited = (
            self.connection.swarm.is_stopping or self.connection.swarm.host == self.hello.peer
        )
        if replica.has_weights != had_weights or (is_further and is_awaited):
            self.connection.say(self._beat_now())
        if is_further:
            self.connection.signal.set()
        elif self.connection.swarm.is_over and replica.is_up_to_date:
            self.leave(self.connection.swarm.reason)
        return is_further

    # ------------------------------------------------------------ the end

    async def _leave_when_done(self, delta_sender: DeltaSender) -> None:
        """A loop that did its steps leaves once merges have them, or waits until all peers are
        done, so that all end with the same weights.
        """
        clock, before, since, said = asyncio.get_running_loop(), (0.0, 0), 0.0, ""
        while await delta_sender.is_done.wait():
            peers = self.connection.peers.values() if self.has_given_all else ()
            others = [
                m
                for m in peers
                if m.role is Role.TRAINER and m.peer != self.hello.peer and not m.is_done
            ]
            if (
                now := (self._patience_s(delta_sender.loop, others), self.replica.position)
            ) != before:
                before, since = now, clock.time()
                if self.has_given_all:
                    self.connection.say(self._beat_now())
            if clock.time() >= since + now[0]:
                done = (
                    "all peers have done their steps"
                    if delta_sender.loop.waits_for_others
                    else "it has done its steps"
                )
                self.leave(
                    done
                    if self.has_given_all
                    else "it has done its steps; the others lack the last ones, since the host is away"
                )
                return
            names = ", ".join(sorted(m.name for m in others if m.is_live)) or (
                "the host" if clock.time() > since + LAST_S else ""
            )
            if self.has_given_all and names not in ("", said):
                said = names
                self.ports.events.emit(
                    "stays",
                    reason=f"done; waits for {names}, so that all end with the same model; Ctrl-C stops waiting",
                )
            await asyncio.sleep(LOOK_S)

    def _patience_s(self, loop: TrainerProxy, others: Sequence[PeerView]) -> float:
        """How long this peer stays if nothing changes. ``others``: that are not done."""
        is_here = self.connection.is_open
        if not self.has_given_all:
            return (
                LAST_S
                if loop.is_finished and not loop.waits_for_others and not is_here
                else math.inf
            )
        is_last, lease_s = not any(m.is_live for m in others), self.replica.manifest.rounds.lease_s
        if not loop.waits_for_others:
            return lease_s if is_here and is_last and not self.is_at_host else 0.0
        if not (is_here and is_last and self.replica.is_up_to_date and self.is_at_host):
            return STALLED_S
        return lease_s if others else LOOK_S  # one that is away may come back

    @property
    def is_at_host(self) -> bool:
        """Whether the host has the newest weights, so that the last peers may leave."""
        host = self.connection.peer(self.connection.swarm.host)
        return not host.peer or all(
            host.position >= one.entry for one in self.replica.fragment_states.values()
        )

    # ------------------------------------------------------------ for people

    def counters(self) -> Counters:
        totals, exchange = (
            Totals() if self._offering is None else self._offering.loop.totals,
            self.exchange,
        )
        return Counters(
            as_count(totals.num_steps),
            as_count(totals.num_tokens),
            exchange.sent_bytes,
            exchange.received_bytes,
            as_loss(totals.loss),
            as_rate(totals.tokens_per_s),
            self.state(),
            tuple((expert, as_count(num)) for expert, num in sorted(totals.expert_tokens.items())),
            0.0 if exchange.up is None else exchange.up.bytes_per_s,
            as_loss(totals.measured[0]),
            as_loss(totals.measured[1]),
        )

    def state(self) -> str:
        """For people: how far this peer is."""
        if not self.replica.position:
            return "fetching weights"
        away = "" if self.connection.is_open else "; the host is away, merges wait"
        return (
            "stores the model"
            if self._offering is None
            else "done"
            if self.has_given_all
            else "training"
        ) + away
