"""The averaging service's newest view of the run and its peers. No I/O."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from decentra.ids import FragmentId, PeerId, is_trained, module_of_fragment
from decentra.protocol import log
from decentra.protocol.messages import PeerView, Plan, Role, SwarmView

MAX_TRAINER_SOURCES = 8  # peers that are asked for a file after the storage peers
MAX_HOLDERS = 8
MAX_UNKNOWN_HOLDERS = 3


@dataclass
class RunView:
    """The run as one peer sees it.

    Attributes:
        me: This peer's id.
        plan: The reducers and witnesses, and whose turn it is to send deltas.
        swarm: The state of the run, without the peers.
        peers: The peers that the service knows. Empty until it has answered.
        is_current: The stream to the service is open. Otherwise the fields above may be outdated.
        holders: The neighbours that had the same log as this peer lately, the latest first.
        unknown_holders: The same for those that the service has never named to this peer. One
            party can make any number of such identities, so they push out no `holders`.
    """

    me: PeerId
    plan: Plan = field(default_factory=Plan)
    swarm: SwarmView = field(default_factory=SwarmView)
    peers: dict[PeerId, PeerView] = field(default_factory=dict)
    is_current: bool = False
    holders: list[PeerId] = field(default_factory=list)
    unknown_holders: list[PeerId] = field(default_factory=list)

    def update(self, message: Plan | SwarmView) -> None:
        """Takes in a message of the service."""
        if isinstance(message, Plan):
            self.plan = message
            return
        if not message.is_incremental:
            self.peers = {}
        self.peers |= {peer.peer: peer for peer in message.peers}
        for peer_id in message.gone:
            self.peers.pop(peer_id, None)
        self.swarm = replace(
            message,
            peers=(),
            gone=(),
            revoked=message.revoked or self.swarm.revoked,
            shares=message.shares or self.swarm.shares,
        )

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

    def fragments_to_reduce(self) -> list[FragmentId]:
        """Returns the fragments for which the plan names this peer as reducer."""
        assignments = self.plan.assignments
        return [assignment.fragment for assignment in assignments if assignment.reducer == self.me]

    def fragments_to_witness(self) -> list[FragmentId]:
        """Returns the fragments for which the plan names this peer as witness."""
        assignments = self.plan.assignments
        return [assignment.fragment for assignment in assignments if assignment.witness == self.me]

    def storage_peers(self) -> list[PeerId]:
        """Returns the present storage peers."""
        present = [peer for peer in self.peers.values() if peer.is_live]
        return [peer.peer for peer in present if peer.role is Role.STORAGE]

    def add_holder(self, peer: PeerId, *, is_known: bool) -> None:
        """Notes that a neighbour has the same log as this peer."""
        self.drop_holder(peer)
        if is_known:
            self.holders = [peer, *self.holders][:MAX_HOLDERS]
        else:
            self.unknown_holders = [peer, *self.unknown_holders][:MAX_UNKNOWN_HOLDERS]

    def drop_holder(self, peer: PeerId) -> None:
        """Notes that a neighbour has failed."""
        self.holders = [holder for holder in self.holders if holder != peer]
        self.unknown_holders = [holder for holder in self.unknown_holders if holder != peer]

    def sources(self) -> list[PeerId]:
        """Returns the peers to ask for a file. Without the service, the holders come first."""
        if self.is_current:
            return self._named_sources()
        return list(dict.fromkeys(self.holders + self.unknown_holders + self._named_sources()))

    def _named_sources(self) -> list[PeerId]:
        """Returns the storage peers that the service has named, then a few other peers."""
        storage_peers = []
        others = []
        for peer in self.peers.values():
            # The host goes on serving when the run is over.
            is_serving = peer.is_live or (self.swarm.is_over and peer.peer == self.swarm.host)
            if not is_serving or peer.peer == self.me:
                continue
            if peer.role is Role.STORAGE:
                storage_peers.append(peer.peer)
            elif peer.position:
                others.append(peer.peer)
        # Each peer starts at another place in the list, which spreads the load.
        start = zlib.crc32(self.me.encode()) % max(1, len(others))
        rotated = others[start:] + others[:start]
        return storage_peers + rotated[:MAX_TRAINER_SOURCES]

    def host_has(self, fragment_states: Iterable[log.FragmentState]) -> bool:
        """Returns whether the host has applied these states, or the run has no host."""
        host = self.peer(self.swarm.host)
        return not host.peer or all(host.position >= state.entry for state in fragment_states)
