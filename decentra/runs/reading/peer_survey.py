"""Queries a run's peers for the run's state while the host is offline.

Each peer returns its copy of the run log and its own status. The newest log determines the state.
The log tracks the weights per fragment.

Peers only answer requests that carry a credential (`LocalAdmission`), so the query uses one that a
local peer or observer saved earlier. That peer may still be running, and two p2p nodes cannot share
an identity. The query therefore runs under a temporary identity, and the saved credential is
delegated to it.
"""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from decentra.averaging.client import RunStatus
from decentra.config import Manifest, PeerConfig
from decentra.config.resolve import resolve
from decentra.errors import DecentraError, Unreachable
from decentra.gossip.exchange import Exchange
from decentra.gossip.network import GossipNetwork
from decentra.gossip.records import lookup_contacts
from decentra.ids import PeerId, short
from decentra.protocol import names, serialization, timing
from decentra.protocol.auth.credentials import TrustChain, delegate_credentials
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.messages import Diagnostics, SwarmView
from decentra.protocol.requests import GetLog, GetSwarm, SwarmReport
from decentra.runs.access import gossip_network
from decentra.runs.reading.admissions import LocalAdmission
from decentra.runtime.logs import LogEvents
from decentra.storage.contacts import MAX_CONTACTS, Contact, read_contacts, write_contacts
from decentra.storage.files import Folder

FIRST_ANSWER_S = 3 * timing.CALL_S
# How long to wait for more responses after the first, since other peers may have a newer log. Peers
# behind NAT respond late: their direct addresses are probed for 2.5 s before a relay is tried.
OTHER_ANSWERS_S = timing.DIAL_S + timing.RECONNECT_S


@dataclass(frozen=True)
class SurveyResult:
    """The state of the run according to the peer with the newest log.

    Attributes:
        status: The verified state. Peers that responded are marked as live, with their
            self-reported counters.
        entries: The signed log entries, starting with the newest snapshot of the run's state.
        sources: The peers that responded, starting with those that have the newest weights.
    """

    status: RunStatus
    entries: tuple[bytes, ...]
    sources: tuple[PeerId, ...]


@dataclass(frozen=True)
class _Answer:
    signed_log: SignedLog
    report: SwarmReport


class PeerSurvey:
    """Queries the peers from saved contacts and from the DHT. Create it with `open_survey`.

    Attributes:
        admission: The credential that is presented to the peers.
        exchange: The request-response channel to the peers.
    """

    def __init__(
        self, invite: Invite, admissions: Sequence[LocalAdmission], network: GossipNetwork
    ) -> None:
        self.admission = admissions[0]
        self._invite = invite
        self._admissions = admissions
        self._network = network
        self._addresses: dict[PeerId, tuple[str, ...]] = {}
        self._add_contacts(_collect_contacts(admissions))
        self.exchange = Exchange(
            network, self._credentials, lambda peer: self._addresses.get(peer, ())
        )

    async def ask(self) -> SurveyResult:
        """Queries all known peers and returns their combined view of the run.

        Raises:
            Unreachable: No peer answers, or all peers reject the local credentials.
        """
        reasons: list[str] = []
        await self._look_up_contacts()
        for admission in self._admissions:
            self.admission = admission
            answers = await self._collect_answers(reasons)
            if answers:
                return _combine(admission.manifest, answers)
        refusals = [reason for reason in reasons if "revoked" in reason]
        detail = (refusals or reasons or ["no peer address is known"])[0]
        raise Unreachable(f"no peer is reachable either ({detail})")

    def _credentials(self) -> bytes:
        admission = self.admission
        reader = self._network.node.peer_id
        return delegate_credentials(
            admission.key, self._invite.run_id, admission.credentials, reader
        )

    async def _look_up_contacts(self) -> None:
        with suppress(Unreachable):  # the saved addresses may be enough
            contacts = await lookup_contacts(self._network.node, self._invite)
            self._add_contacts(contacts[:MAX_CONTACTS])

    def _add_contacts(self, contacts: Iterable[Contact]) -> None:
        for contact in contacts:
            known_addresses = self._addresses.get(contact.peer)
            if known_addresses is not None or len(self._addresses) < 2 * MAX_CONTACTS:
                addresses = contact.addresses + (known_addresses or ())
                self._addresses[contact.peer] = tuple(dict.fromkeys(addresses))

    async def _collect_answers(self, reasons: list[str]) -> dict[PeerId, _Answer]:
        """Returns the responses by peer, and appends the reason for each failure to `reasons`."""
        answers: dict[PeerId, _Answer] = {}
        loop = asyncio.get_running_loop()

        async def ask_one(peer: PeerId, deadline: asyncio.Timeout) -> None:
            try:
                answer = await self._ask_peer(peer)
            except DecentraError as error:
                reasons.append(f"{short(peer)}: {error}")
                return
            if not answers and not deadline.expired():
                deadline.reschedule(loop.time() + OTHER_ANSWERS_S)
            answers[peer] = answer

        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_ANSWER_S) as deadline, asyncio.TaskGroup() as group:
                for peer in self._addresses:
                    group.create_task(ask_one(peer, deadline))
        return answers

    async def _ask_peer(self, peer: PeerId) -> _Answer:
        trust = TrustChain(self._invite.run_id, self._invite.run_public)
        signed_log = SignedLog(resolve(self.admission.manifest), trust)
        signed_log.extend(await self.exchange.ask(peer, GetLog(signed_log.position)))
        if not signed_log.tail:
            raise Unreachable("the peer has no log yet")
        chunks = await self.exchange.ask(peer, GetSwarm())
        report = serialization.from_bytes(SwarmReport, b"".join(chunks))
        return _Answer(signed_log, report)


def _combine(manifest: Manifest, answers: dict[PeerId, _Answer]) -> SurveyResult:
    logs = [answer.signed_log for answer in answers.values()]
    newest = max(logs, key=lambda signed_log: signed_log.position)
    # The host signs the log, so even a revoked peer's copy is valid. Its other reports are ignored.
    revoked = set[str]().union(*(signed_log.state.revoked for signed_log in logs))
    admitted = {peer: answer for peer, answer in answers.items() if peer not in revoked}
    if not admitted:
        raise Unreachable("only revoked peers responded")

    def rank(peer: PeerId) -> tuple[bool, int, bool]:
        answer = admitted[peer]
        is_behind = answer.signed_log.position < newest.position
        return is_behind, -answer.report.me.position, not answer.report.swarm.peers

    sources = tuple(sorted(admitted, key=rank))
    peer_views = admitted[sources[0]].report.swarm.peers
    peers = {peer.peer: replace(peer, is_live=False) for peer in peer_views}
    for peer, answer in admitted.items():
        member = newest.state.members.get(peer)
        name = names.clean(answer.report.me.name) if member is None else member.name
        peers[peer] = replace(answer.report.me, peer=peer, name=name, is_live=True)
    swarm = SwarmView(peers=tuple(peers.values()), host=newest.state.host)
    diagnostics = Diagnostics("rounds are paused while the host is offline")
    status = RunStatus(
        manifest,
        newest.state,
        swarm,
        diagnostics,
        view_of=peers[sources[0]].name,
        entries=tuple(newest.tail),
    )
    return SurveyResult(status, newest.tail, sources)


def _collect_contacts(admissions: Iterable[LocalAdmission]) -> list[Contact]:
    contacts: list[Contact] = []
    for admission in admissions:
        contacts += read_contacts(Folder(admission.root))
    return contacts


@asynccontextmanager
async def open_survey(
    invite: Invite, admissions: Sequence[LocalAdmission]
) -> AsyncIterator[PeerSurvey]:
    """Starts a p2p node with a temporary identity, and yields a `PeerSurvey` that uses it.

    Args:
        invite: The invite, which specifies the run and its bootstrap nodes.
        admissions: One or more saved credentials, as returned by `find_admissions`.

    Raises:
        Unreachable: The node does not start.
    """
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="decentra-")))
        write_contacts(Folder(root), _collect_contacts(admissions))
        events = _QuietEvents(run=invite.run_id[:8])
        network_context = gossip_network(root, invite, PeerConfig(listen=()), events)
        network = await stack.enter_async_context(network_context)
        stack.callback(network.close)
        yield PeerSurvey(invite, admissions, network)


class _QuietEvents(LogEvents):
    """Logs p2p events at debug level, to avoid repeating the warning that the host is offline."""

    def emit(self, event: str, **fields: object) -> None:
        super().emit(f"reader-{event}", **fields)
