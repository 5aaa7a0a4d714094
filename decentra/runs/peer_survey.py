"""Asks a run's peers what they know, for a party that was admitted before the host went away.

The party's own peer may be running, and two p2p nodes cannot share an identity. So the reader has
a temporary one, to which the party lends its credentials.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from decentra.auth.credentials import lend_credentials
from decentra.auth.invite import Invite
from decentra.config import PeerConfig
from decentra.errors import DecentraError, IntegrityError, Unreachable
from decentra.gossip.exchange import Exchange
from decentra.gossip.log_client import LogClient
from decentra.gossip.messages import StateReport
from decentra.gossip.network import GossipNetwork
from decentra.gossip.records import lookup_contacts
from decentra.ids import PeerId, short
from decentra.monitoring.logs import LogEvents
from decentra.protocol import catching_up, log, names
from decentra.protocol.forks import Fork, describe_forks
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import PeerView, SwarmView
from decentra.runs.access import gossip_network
from decentra.runs.admissions import LocalAdmission, local_forks
from decentra.storage.contacts import MAX_CONTACTS, Contact, read_contacts, write_contacts
from decentra.storage.files import Folder

FIRST_ANSWER_S = 30.0
# How long the other peers have after the first answer, which may show an old log. A peer behind a
# router answers late: its own addresses are probed for 2.5 s before its relay is tried.
OTHER_ANSWERS_S = 8.0


@dataclass(frozen=True)
class SurveyResult:
    """The run as the peer with the newest signed head knows it.

    Attributes:
        name: The name of that peer.
        head: Its verified head.
        swarm: The peers. Those that have answered are present, with their own counters.
        summary: The verified state at the head.
        sources: The peers that have answered, those at the head first.
    """

    name: str
    head: SignedHead
    swarm: SwarmView
    summary: log.RunSummary
    sources: tuple[PeerId, ...]


class PeerSurvey:
    """Asks the peers that this machine knows or finds in the DHT. Create it with `open_survey`.

    Attributes:
        admission: The admission that is shown to the peers.
        exchange: Sends requests to them.
    """

    def __init__(
        self, invite: Invite, admissions: Sequence[LocalAdmission], network: GossipNetwork
    ) -> None:
        self.admission = admissions[0]
        self._invite = invite
        self._admissions = admissions
        self._network = network
        self._addresses: dict[PeerId, tuple[str, ...]] = {}
        self._add_contacts(_contacts_of(admissions))
        self.exchange = Exchange(
            me=network.node.peer_id,
            network=network,
            credentials=self._credentials,
            check=lambda _peer, _credentials: "",
            addresses=lambda peer: self._addresses.get(peer, ()),
        )

    async def ask(self) -> SurveyResult:
        """Returns what the peers know now.

        Raises:
            Unreachable: No peer answers, or all refuse this user's admissions.
        """
        reasons: list[str] = []
        await self._look_up_contacts()
        for admission in self._admissions:
            self.admission = admission
            reports = await self._collect_reports(reasons)
            if reports:
                return self._combine(reports)
        refusals = [reason for reason in reasons if "revoked" in reason]
        detail = (refusals or reasons or ["no address of one is known"])[0]
        raise Unreachable(f"no peer answers either ({detail})")

    def _credentials(self) -> bytes:
        admission = self.admission
        reader = self._network.node.peer_id
        return lend_credentials(admission.key, self._invite.run_id, admission.credentials, reader)

    async def _look_up_contacts(self) -> None:
        with suppress(Unreachable):  # the saved addresses may be enough
            contacts = await lookup_contacts(self._network.node, self._invite)
            self._add_contacts(contacts[:MAX_CONTACTS])

    def _add_contacts(self, contacts: Iterable[Contact]) -> None:
        for contact in contacts:
            known = self._addresses.get(contact.peer)
            if known is not None or len(self._addresses) < 2 * MAX_CONTACTS:
                addresses = contact.addresses + (known or ())
                self._addresses[contact.peer] = tuple(dict.fromkeys(addresses))

    async def _collect_reports(self, reasons: list[str]) -> dict[PeerId, StateReport]:
        """Returns the verified reports by peer, and adds the reason of each failure."""
        reports: dict[PeerId, StateReport] = {}
        loop = asyncio.get_running_loop()

        async def ask_one(peer: PeerId, deadline: asyncio.Timeout) -> None:
            try:
                report = await LogClient(self.exchange).read_state(peer)
                self.admission.verifier.check_state(report.state, report.head)
            except DecentraError as error:
                reasons.append(f"{short(peer)}: {error}")
                return
            if not reports and not deadline.expired():
                deadline.reschedule(loop.time() + OTHER_ANSWERS_S)
            reports[peer] = report

        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_ANSWER_S) as deadline, asyncio.TaskGroup() as group:
                for peer in self._addresses:
                    group.create_task(ask_one(peer, deadline))
        return reports

    def _combine(self, reports: dict[PeerId, StateReport]) -> SurveyResult:
        head = catching_up.newest(report.head for report in reports.values())
        state = next(report.state for report in reports.values() if report.head == head)
        # A revoked peer can still show an old head, and is believed in nothing else.
        admitted = {peer: report for peer, report in reports.items() if peer not in state.revoked}
        if not admitted:
            raise Unreachable("only revoked peers answer")

        def rank(peer: PeerId) -> tuple[bool, int, bool]:
            report = admitted[peer]
            return report.head.digest != head.digest, -report.me.position, not report.swarm.peers

        sources = tuple(sorted(admitted, key=rank))
        chosen = admitted[sources[0]]
        peers = _peer_views(chosen.swarm.peers, admitted)
        swarm = SwarmView(
            peers=tuple(peers.values()),
            revoked=state.revoked,
            host=chosen.swarm.host,
            shares=chosen.swarm.shares,
        )
        fork = describe_forks(self._proven_forks(admitted.values()))
        summary = log.RunSummary(0, head.number, state.fragment_states, fork=fork)
        return SurveyResult(peers[sources[0]].name, head, swarm, summary, sources)

    def _proven_forks(self, reports: Iterable[StateReport]) -> list[Fork]:
        forks = local_forks(self._admissions)
        for report in reports:
            for fork in report.forks:
                with suppress(IntegrityError):  # false evidence proves nothing
                    self.admission.verifier.check_fork(fork)
                    forks.append(fork)
        return forks


def _peer_views(
    named: Iterable[PeerView], reports: dict[PeerId, StateReport]
) -> dict[PeerId, PeerView]:
    """Returns the peers that the service has named, and those that have answered."""
    peers = {peer.peer: replace(peer, is_live=False) for peer in named}
    for peer, report in reports.items():
        name = peers[peer].name if peer in peers else names.clean(report.me.name)
        peers[peer] = replace(report.me, peer=peer, name=name, is_live=True)
    return peers


def _contacts_of(admissions: Iterable[LocalAdmission]) -> list[Contact]:
    contacts: list[Contact] = []
    for admission in admissions:
        contacts += read_contacts(Folder(admission.root))
    return contacts


@asynccontextmanager
async def open_survey(
    invite: Invite, admissions: Sequence[LocalAdmission]
) -> AsyncIterator[PeerSurvey]:
    """Starts a p2p node with a temporary identity.

    Args:
        invite: Names the run and its bootstrap nodes.
        admissions: At least one result of `find_admissions`.

    Raises:
        Unreachable: The node does not start.
    """
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="decentra-")))
        write_contacts(Folder(root), _contacts_of(admissions))
        events = _QuietEvents(run=invite.run_id[:8])
        opening = gossip_network(root, invite, PeerConfig(listen=()), events)
        network = await stack.enter_async_context(opening)
        stack.callback(network.close)
        yield PeerSurvey(invite, admissions, network)


class _QuietEvents(LogEvents):
    """Logs the node's events for debugging only. The reader says itself that the host is away."""

    def emit(self, event: str, **fields: object) -> None:
        super().emit(f"reader-{event}", **fields)
