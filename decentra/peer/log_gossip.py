"""Compares this peer's head of the log with those of a few neighbours, again and again.

While the service's stream is open, that only serves to notice a fork. Otherwise the peer also
catches up with its neighbours, and they become the sources of its updates and weights. A peer that
is asked by one with another head asks back, so news spreads in both directions.

Each visit to a neighbour has a task and a deadline of its own, so a slow one delays no other.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from decentra.errors import Refused
from decentra.gossip.log_client import MAX_ENTRIES_PER_ANSWER
from decentra.gossip.messages import (
    CompareHeads,
    HeadReport,
    LogRequest,
    ReadEntries,
    ReadState,
    StateReport,
)
from decentra.ids import PeerId, short
from decentra.peer.catch_up import CatchUp
from decentra.peer.fork_watch import EntryReader, ForkWatch
from decentra.peer.neighbours import INTERVAL_S, Neighbours
from decentra.peer.persistence import first_batch
from decentra.peer.ports import Ports
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import TRANSIENT_ERRORS, describe_error, loop_time, report_failure
from decentra.protocol import serialization
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import NO_DIGEST, PeerView, SwarmView
from decentra.storage.contacts import Contact, read_contacts, write_contacts

MIN_PAUSE_S = 1.0  # between two rounds of visits, whatever happens
VISIT_S = 300.0
MAX_VISITS = 12
# One party can make any number of leads and stall them, so they leave room for the neighbours.
MAX_VISITS_WITH_LEADS = 8
MAX_LEFT_HEADS = 4


class LogGossip:
    """The task that visits neighbours, and this peer's answers to their visits.

    Args:
        session: The stream to the service.
        neighbours: Chooses whom to visit.
        catch_up: Moves this peer's log.
        read_entries: Reads this peer's copy of the log.
        describe_self: Returns this peer as `status` is to show it.
        ports: The disk, the worker and the events.

    Attributes:
        neighbours: As above.
        read_entries: As above. The host, which has no copy, replaces it.
        fork_watch: Has the evidence of forks.
    """

    def __init__(
        self,
        *,
        session: ServiceSession,
        neighbours: Neighbours,
        catch_up: CatchUp,
        read_entries: EntryReader,
        describe_self: Callable[[], PeerView],
        ports: Ports,
    ) -> None:
        self.neighbours = neighbours
        self.read_entries = read_entries
        self.fork_watch = ForkWatch(catch_up.verifier, ports)
        self._session = session
        self._catch_up = catch_up
        self._log = catch_up.follower
        self._describe_self = describe_self
        self._ports = ports
        self._visiting: set[PeerId] = set()
        self._is_urgent = asyncio.Event()
        self._left_heads: deque[SignedHead] = deque(maxlen=MAX_LEFT_HEADS)
        self._lacked_head = False
        self._saved_contacts: list[Contact] = []

    async def load(self) -> None:
        """Reads the contacts and the evidence that an earlier process left on disk."""
        contacts = await self._ports.compute(read_contacts, self._ports.disk)
        self.neighbours.add_contacts(reversed(contacts))
        await self.fork_watch.load()

    def note_jump(self) -> None:
        """Call it before the log jumps. The log that it leaves may contradict the new one."""
        if self._log.signed_head is not None:
            self._left_heads.append(self._log.signed_head)

    def add_records(self, contacts: Sequence[Contact]) -> None:
        """Takes the peers in the DHT, and visits those that the service may have kept quiet."""
        self.neighbours.set_records(contacts)
        for contact in sorted(contacts, key=lambda contact: contact.position):
            if not self._is_in_same_run(contact.peer):
                self._add_lead(contact.peer)

    def _add_lead(self, peer: PeerId) -> None:
        self.neighbours.add_lead(peer)
        self._is_urgent.set()

    def _is_in_same_run(self, peer: PeerId) -> bool:
        """Returns whether the service says that it sends its log to both peers."""
        return self._session.is_open and self._session.view.peer(peer).is_live

    # ------------------------------------------------------------ visiting

    async def run(self) -> None:
        """Visits neighbours until the task is cancelled."""
        async with asyncio.TaskGroup() as visits:
            next_round_at = 0.0
            while True:
                await asyncio.sleep(MIN_PAUSE_S)
                self._is_urgent.clear()
                if loop_time() + MIN_PAUSE_S > next_round_at:
                    next_round_at = loop_time() + INTERVAL_S
                    chosen = self.neighbours.choose(loop_time(), self._visiting)
                    self._start_visits(visits, chosen, MAX_VISITS)
                    await self._keep_house()
                leads = self.neighbours.take_leads(loop_time())
                self._start_visits(visits, leads, MAX_VISITS_WITH_LEADS)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(next_round_at - MIN_PAUSE_S):
                        await self._is_urgent.wait()

    def _start_visits(self, visits: asyncio.TaskGroup, peers: Sequence[PeerId], limit: int) -> None:
        for peer in peers:
            if peer not in self._visiting and len(self._visiting) < limit:
                self._visiting.add(peer)
                visits.create_task(self._visit(peer))

    async def _visit(self, peer: PeerId) -> None:
        try:
            async with asyncio.timeout(VISIT_S):
                await self._compare(peer)
        except Exception as error:  # task boundary: no neighbour may end this peer
            if not isinstance(error, TRANSIENT_ERRORS):
                report_failure(self._ports.events, f"visiting {short(peer)}", repr(error))
            self.neighbours.note_failure(peer, loop_time())
            self._session.view.drop_holder(peer)
            reason = describe_error(error)
            self._ports.events.emit("gossip-failed", neighbour=short(peer), reason=reason)
        finally:
            self._visiting.discard(peer)

    async def _compare(self, peer: PeerId) -> None:
        report = await self._catch_up.client.compare_heads(peer, self._own_digests())
        for fork in report.forks:
            await self.fork_watch.keep(fork)
        head = report.head
        if head is not None:
            self._catch_up.verifier.check_head(head)
            await self._look_for_fork(peer, head)
            await self._follow(peer, head)
        if head is None or head.names(self._log.chain):
            self._session.view.add_holder(peer, is_known=self.neighbours.is_known(peer))
        if self._session.is_open and peer == self._session.view.swarm.host:
            await self._check_left_heads(peer)

    async def _follow(self, peer: PeerId, head: SignedHead) -> None:
        is_host = self._ports.log_copy is None  # it has the service's log, and no other
        if is_host or not await self._catch_up.to_head(peer, head):
            return
        self._session.changed.set()
        name = self._session.view.peer(peer).name or short(peer)
        reason = f"has the log up to entry {self._log.chain.number} from {name}"
        self._ports.events.emit("caught-up", reason=reason, entry=self._log.chain.number)

    async def _look_for_fork(self, peer: PeerId, head: SignedHead) -> None:
        own_head = self._log.signed_head
        if own_head is None:
            return
        if head.number <= own_head.number:
            await self.fork_watch.compare(head, own_head, self.read_entries)
        else:
            read = partial(self._catch_up.client.read_entries, peer)
            await self.fork_watch.compare(own_head, head, read)

    async def _check_left_heads(self, host: PeerId) -> None:
        read = partial(self._catch_up.client.read_entries, host)
        for left_head in self._passed_left_heads():
            assert self._log.signed_head is not None
            await self.fork_watch.compare(left_head, self._log.signed_head, read)
            with suppress(ValueError):  # further jumps may have pushed it out
                self._left_heads.remove(left_head)

    def _passed_left_heads(self) -> list[SignedHead]:
        head = self._log.signed_head
        return [left for left in self._left_heads if head and left.number <= head.number]

    async def _keep_house(self) -> None:
        """Saves what has changed, and has the heads checked that this peer has left."""
        if not self._session.is_open:
            self._session.changed.set()  # without news the replica would not save its state
        elif self._passed_left_heads():
            self.neighbours.add_lead(self._session.view.swarm.host)
        self._expect_signed_head()
        await self.fork_watch.save()
        await self._save_contacts()

    def _expect_signed_head(self) -> None:
        """Warns of a host that signs no heads, with which it could hide a fork."""
        lacks_head = self._session.is_open and not self._own_digests().entry
        if lacks_head and self._lacked_head and self._session.view.peers:
            reason = "the host sends no signed head, so peers cannot compare their logs"
            report_failure(self._ports.events, "comparing logs", reason)
        self._lacked_head = lacks_head

    async def _save_contacts(self) -> None:
        contacts = self.neighbours.contacts()
        if set(contacts) == set(self._saved_contacts):
            return
        self.neighbours.add_contacts(reversed(contacts))
        me = self._describe_self()
        with_me = (Contact(me.peer, me.addresses), *contacts)  # `pull` on this machine asks it too
        try:
            await self._ports.compute(write_contacts, self._ports.disk, with_me)
            self._saved_contacts = contacts
        except OSError as error:
            report_failure(self._ports.events, "saving the addresses of other peers", error)

    def _own_digests(self) -> CompareHeads:
        head = self._log.signed_head
        is_at_head = head is not None and head.names(self._log.chain)
        entry = self._log.chain.digest if is_at_head else NO_DIGEST
        return CompareHeads(entry, self.fork_watch.digest())

    # ------------------------------------------------------------ answering

    async def answer(self, caller: PeerId, request: LogRequest) -> Sequence[bytes]:
        """Returns the bodies of the reply to an admitted party.

        Raises:
            Refused: This peer has no signed head yet.
        """
        head = self._log.signed_head
        if head is None:
            raise Refused("this peer does not have the log yet")
        match request:
            case CompareHeads():
                return self._answer_comparison(caller, request, head)
            case ReadEntries():
                limit = min(request.limit, MAX_ENTRIES_PER_ANSWER)
                return first_batch(await self.read_entries(request.after, limit))
            case ReadState():
                return [serialization.to_bytes(self._report_state(head))]

    def _answer_comparison(
        self, caller: PeerId, request: CompareHeads, head: SignedHead
    ) -> list[bytes]:
        has_same_head = request.entry == head.digest
        has_same_forks = request.forks == self.fork_watch.digest()
        if has_same_head and has_same_forks:
            return []
        if not has_same_forks or not self._is_in_same_run(caller):
            self._add_lead(caller)
        report = HeadReport(
            head=None if has_same_head else head,
            forks=() if has_same_forks else self.fork_watch.to_share(),
        )
        return [serialization.to_bytes(report)]

    def _report_state(self, head: SignedHead) -> StateReport:
        view = self._session.view
        swarm = SwarmView(
            peers=tuple(view.peers.values()), host=view.swarm.host, shares=view.swarm.shares
        )
        forks = self.fork_watch.to_share()
        return StateReport(head, self._log.state(), self._describe_self(), swarm, forks)
