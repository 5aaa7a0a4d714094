"""A peer's local, possibly stale view of the run's state and membership.

The view combines two sources. The log is the host's signed, append-only history of updates and
membership changes, which every peer replicates. The service streams transient state, such as which
peers are online. Other components query the view to decide where to upload deltas and where to
download weights. This module performs no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from decentra.ids import FragmentId, PeerId, get_fragment_module, is_trained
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
    """The state of the run as known to one peer.

    Attributes:
        local_peer: This peer's id.
        signed_log: This peer's copy of the log.
        is_host: Whether this peer runs inside the host. This is true even before the host's term
            has begun.
        plan: The service's current schedule. It assigns each fragment a reducer (its aggregator),
            and selects the trainers that send deltas under partial participation.
        swarm: The latest run status from the service, without its list of peers.
        peers: The peers known to the service. Empty until the service first responds.
        is_current: Whether the stream to the service is open. If not, this view may be outdated.
        backoff: Tracks the peers to avoid because requests to them have failed.
        log_sources: Peers that had an up-to-date log when last polled, most recent first. They
            serve as fallback download sources.
        later_term: The term of a newer log that this peer has rejected; see `lacks_revocations`.
        later_addresses: The service's addresses according to that rejected log.
    """

    local_peer: PeerId
    signed_log: SignedLog
    is_host: bool = False
    plan: Plan = field(default_factory=Plan)
    swarm: SwarmView = field(default_factory=SwarmView)
    peers: dict[PeerId, PeerView] = field(default_factory=dict)
    is_current: bool = False
    backoff: Backoff = field(default_factory=Backoff)
    log_sources: list[PeerId] = field(default_factory=list)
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
        """Returns whether new log entries must be rejected because they would undo a revocation.

        A host that restarts from an outdated log may not know that a peer was banned. Its log then
        starts with a state snapshot that omits the revocation. This peer keeps its own log as
        proof, and records that host's term and addresses in order to connect and deliver the proof.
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
        """Updates the view from a message of the service."""
        if isinstance(message, Plan):
            self.plan = message
            self._reducers = dict(message.reducers)
            return
        for peer in message.peers:
            before = self.peer(peer.peer)
            has_reconnected = peer.is_live and (
                not before.is_live or before.process != peer.process
            )
            # Reset the backoff only for trusted peers. Others could restart just to evade it.
            if has_reconnected and self.state.is_trusted(peer.peer):
                self.backoff.forget(peer.peer)
        if not message.is_incremental:
            self.peers = {}
        self.peers |= {peer.peer: peer for peer in message.peers}
        for peer_id in message.gone:
            self.peers.pop(peer_id, None)
        self.swarm = replace(message, peers=(), gone=())

    def peer(self, peer_id: PeerId) -> PeerView:
        """Returns the state of a peer, or an unnamed offline observer if the id is unknown."""
        return self.peers.get(peer_id) or PeerView(peer_id, "", Role.OBSERVER, False)

    def trainers(self, fragment: FragmentId, peer_ids: Sequence[PeerId] = ()) -> list[PeerId]:
        """Returns the online peers that have weights and train the given fragment.

        Args:
            fragment: The fragment that the peers must train.
            peer_ids: If not empty, only these peers are considered.
        """
        module = get_fragment_module(fragment)
        candidates = map(self.peer, peer_ids) if peer_ids else self.peers.values()
        trainers = []
        for peer in candidates:
            is_training = peer.is_live and peer.position and peer.role is Role.TRAINER
            if is_training and is_trained(module, peer.experts):
                trainers.append(peer.peer)
        return trainers

    def count_trainers(self, fragment: FragmentId) -> int:
        """Returns the number of a fragment's trainers: this peer, and all others except guests."""
        members = {peer for peer in self.trainers(fragment) if not self.state.is_guest(peer)}
        return len(members | {self.local_peer})

    def get_reducer(self, fragment: FragmentId) -> PeerId:
        """Returns the reducer of a fragment, which is the peer that merges its deltas."""
        return self._reducers.get(fragment, self.host)

    def fragments_to_reduce(self) -> list[FragmentId]:
        """Returns the fragments for which this peer is the reducer."""
        fragments = self.state.fragment_states
        return [fragment for fragment in fragments if self.get_reducer(fragment) == self.local_peer]

    # ------------------------------------------------------------ Download sources

    def avoided_peers(self) -> set[PeerId]:
        """Returns the peers to avoid because requests to them failed recently."""
        return self.backoff.avoided(loop_time())

    def reachable_peers(self) -> list[PeerId]:
        """Returns the online peers with an open port, which serve files to offload the host.

        Only guests download from guests, which could otherwise delay the members and so the rounds.
        """
        if not self.is_current or self.is_host:
            return []
        is_guest = self.state.is_guest
        live_peers = [peer for peer in self.peers.values() if peer.is_live]
        if not is_guest(self.local_peer):
            live_peers = [peer for peer in live_peers if not is_guest(peer.peer)]
        return [peer.peer for peer in live_peers if peer.has_open_port and peer.peer != self.host]

    def other_sources(self) -> list[PeerId]:
        """Returns the fallback download sources, which may be reachable only through a relay.

        They are used when the host is unreachable, or when this peer is the host.
        """
        if self.is_current and not self.is_host:
            return []
        live_peers = [peer for peer in self.peers.values() if peer.is_live and peer.position]
        ranked_peers = sorted(
            (peer.peer for peer in live_peers), key=partial(rendezvous, self.local_peer)
        )
        avoided = self.avoided_peers()
        # Retry neighbours that have responded since the service became unreachable.
        sources = [peer for peer in self.log_sources if not self.is_current or peer not in avoided]
        others = [peer for peer in ranked_peers if peer != self.local_peer and peer not in avoided]
        return list(dict.fromkeys(sources + others[:MAX_OTHER_SOURCES]))

    def record_poll(self, peer: PeerId, *, has_log: bool) -> None:
        """Updates `sources` after a gossip poll. `has_log` means that the peer was up to date."""
        others = [source for source in self.log_sources if source != peer]
        sources = [peer, *others] if has_log else others
        # Rank members first, so that a Sybil attack with many observers cannot evict them.
        sources.sort(key=lambda source: source not in self.state.members)
        self.log_sources = sources[:MAX_OTHER_SOURCES]
