"""The run as one peer sees it: its log, and the service's newest view of the peers. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from decentra.ids import FragmentId, PeerId, is_trained, module_of_fragment
from decentra.peer.tasks import loop_time
from decentra.protocol import log
from decentra.protocol.auth.signed_log import Continuation, SignedLog
from decentra.protocol.messages import NO_TERM, PeerView, Plan, Role, SwarmView, Term
from decentra.protocol.placement import rendezvous
from decentra.protocol.run_state import RunState
from decentra.protocol.sources import Backoff

MAX_OTHER_SOURCES = 8


@dataclass
class RunView:
    """What a peer knows of its run.

    Attributes:
        me: This peer's id.
        signed_log: Its copy of the log.
        is_host: It is the storage peer beside a service, even before that has begun its term.
        plan: The reducers, and whose turn it is to send deltas.
        swarm: The service's newest view, without the peers.
        peers: The peers that the service knows. Empty until it has answered.
        is_current: The stream to the service is open. Otherwise its view may be outdated.
        backoff: The peers that have failed this one.
        holders: The neighbours that lately had all of this peer's log, the latest first.
        later_term: The term of a later log that this peer may not follow.
        later_addresses: The service's addresses in that log.
    """

    me: PeerId
    signed_log: SignedLog
    is_host: bool = False
    plan: Plan = field(default_factory=Plan)
    swarm: SwarmView = field(default_factory=SwarmView)
    peers: dict[PeerId, PeerView] = field(default_factory=dict)
    is_current: bool = False
    backoff: Backoff = field(default_factory=Backoff)
    holders: list[PeerId] = field(default_factory=list)
    later_term: Term = NO_TERM
    later_addresses: tuple[str, ...] = ()
    _reducers: dict[FragmentId, PeerId] = field(default_factory=dict)

    @property
    def state(self) -> RunState:
        """The state after the newest entry that this peer has received."""
        return self.signed_log.state

    @property
    def host(self) -> PeerId:
        return self.state.host

    def lacks_revocations(self, continuation: Continuation) -> bool:
        """Returns whether new entries begin with a snapshot that has forgotten a revocation.

        This peer then keeps its log as the proof, and notes where the service is that needs it.
        """
        first = continuation.entries[0].entry
        if not isinstance(first, log.Snapshot) or self.state.revoked <= set(first.revoked):
            return False
        if first.term >= self.later_term:
            self.later_term = first.term
            for verified in continuation.entries:
                if isinstance(verified.entry, log.Snapshot | log.Advertised):
                    self.later_addresses = verified.entry.addresses
        return True

    def update(self, message: Plan | SwarmView) -> None:
        """Takes in a message of the service."""
        if isinstance(message, Plan):
            self.plan = message
            self._reducers = dict(message.reducers)
            return
        for peer in message.peers:
            before = self.peer(peer.peer)
            is_back = peer.is_live and (not before.is_live or before.process != peer.process)
            if is_back and self.state.is_trusted(peer.peer):  # any other might restart to be asked
                self.backoff.forget(peer.peer)
        if not message.is_incremental:
            self.peers = {}
        self.peers |= {peer.peer: peer for peer in message.peers}
        for peer_id in message.gone:
            self.peers.pop(peer_id, None)
        self.swarm = replace(message, peers=(), gone=())

    def peer(self, peer_id: PeerId) -> PeerView:
        """Returns a peer. An unknown one is an absent observer without a name."""
        return self.peers.get(peer_id) or PeerView(peer_id, "", Role.OBSERVER, False)

    def trainers(self, fragment: FragmentId, among: Sequence[PeerId] = ()) -> list[PeerId]:
        """Returns the present peers that have weights and train a fragment.

        Args:
            fragment: The fragment's id.
            among: Limits the search to these peers, unless it is empty.
        """
        module = module_of_fragment(fragment)
        candidates = map(self.peer, among) if among else self.peers.values()
        trainers = []
        for peer in candidates:
            is_training = peer.is_live and peer.position and peer.role is Role.TRAINER
            if is_training and is_trained(module, peer.experts):
                trainers.append(peer.peer)
        return trainers

    def reducer_of(self, fragment: FragmentId) -> PeerId:
        """Returns the peer that gets a fragment's deltas."""
        return self._reducers.get(fragment, self.host)

    def fragments_to_reduce(self) -> list[FragmentId]:
        """Returns the fragments whose reducer this peer is."""
        fragments = self.state.fragment_states
        return [fragment for fragment in fragments if self.reducer_of(fragment) == self.me]

    # ------------------------------------------------------------ sources of blobs

    def avoided_peers(self) -> set[PeerId]:
        """Returns the peers that have failed this one lately."""
        return self.backoff.avoided(loop_time())

    def reachable_peers(self) -> list[PeerId]:
        """Returns the present peers with an open port, which serve blobs in the host's place."""
        if not self.is_current or self.is_host:
            return []
        present = [peer for peer in self.peers.values() if peer.is_live]
        return [peer.peer for peer in present if peer.has_open_port and peer.peer != self.host]

    def other_sources(self) -> list[PeerId]:
        """Returns whom to ask if the host is away, or is this peer. They may need a relay."""
        if self.is_current and not self.is_host:
            return []
        present = [peer for peer in self.peers.values() if peer.is_live and peer.position]
        named = sorted((peer.peer for peer in present), key=partial(rendezvous, self.me))
        avoided = self.avoided_peers()
        # A neighbour that has answered since the service went away is worth another try.
        holders = [peer for peer in self.holders if not self.is_current or peer not in avoided]
        others = [peer for peer in named if peer != self.me and peer not in avoided]
        return list(dict.fromkeys(holders + others[:MAX_OTHER_SOURCES]))

    def note_visit(self, peer: PeerId, *, has_log: bool) -> None:
        """Notes whether a neighbour has answered with this peer's log, or a later one."""
        others = [holder for holder in self.holders if holder != peer]
        holders = [peer, *others] if has_log else others
        # One party can make any number of observers, so they push out no member.
        holders.sort(key=lambda holder: holder not in self.state.members)
        self.holders = holders[:MAX_OTHER_SOURCES]
