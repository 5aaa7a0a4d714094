"""Chooses which peers to download a blob from.

For each blob, the peers that accept incoming connections are ranked by a hash and arranged in a
binary tree, with the host at the root. The host therefore normally uploads only two copies,
regardless of the number of peers. Each peer tries its ancestors in the tree, starting with its
parent and ending with the host. A peer only waits for higher-ranked peers, which rules out
deadlocks. Dense updates bypass the tree if the host is faster than the tree's peers together.

This module performs no I/O.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial

from decentra.config.rules import LinkRules
from decentra.ids import Digest, PeerId
from decentra.protocol import timing
from decentra.protocol.messages import NO_PEER
from decentra.protocol.placement import rendezvous

FAN_OUT = 2


def tree_ancestors(
    digest: Digest, local_peer: PeerId, reachable: Collection[PeerId], origin: PeerId = NO_PEER
) -> list[PeerId]:
    """Returns the peers that `local_peer` should try before the host, in order.

    Args:
        digest: The digest of the blob.
        local_peer: The downloading peer. If it has no open port, it is a leaf of the tree.
        reachable: The peers with an open port, excluding the host.
        origin: The peer that created the blob. It is ranked first, because it already has the blob.
    """
    ranked = sorted(reachable, key=partial(rendezvous, digest))
    ranked.sort(key=lambda peer: peer != origin)
    if local_peer in ranked:
        rank = ranked.index(local_peer) // FAN_OUT - 1
    else:
        rank = rendezvous(digest, local_peer) % len(ranked) if ranked else -1
    ancestors = []
    while rank >= 0:
        ancestors.append(ranked[rank])
        rank = rank // FAN_OUT - 1
    return ancestors


def is_host_faster(links: LinkRules, num_reachable: int) -> bool:
    """Returns whether peers should download updates from the host instead of from the tree.

    If the updates are sized for the host's link, a few peers on home connections would take far
    longer to forward them to everyone.
    """
    is_wider = links.host_bytes_per_s > num_reachable * links.peer_bytes_per_s
    return links.has_host_sized_updates and is_wider


@dataclass
class Backoff:
    """Exponential backoff for peers that failed a download, an upload or a gossip exchange.

    The backoff period doubles with each failure. All `now` arguments are in seconds on the same
    monotonic clock.
    """

    _until: dict[PeerId, float] = field(default_factory=dict)
    _num_failures: Counter[PeerId] = field(default_factory=Counter)

    def add(self, peer: PeerId, now: float) -> None:
        """Records a failure. Failures of concurrent requests are counted once."""
        if now < self._until.get(peer, now):
            return
        pause_s = min(timing.FIRST_BACKOFF_S * 2 ** self._num_failures[peer], timing.EXPIRY_S)
        self._until[peer] = now + pause_s
        if pause_s < timing.EXPIRY_S:
            self._num_failures[peer] += 1

    def forget(self, peer: PeerId) -> None:
        """Clears the failures of a peer that has restarted or changed its address."""
        self._until.pop(peer, None)
        self._num_failures.pop(peer, None)

    def avoided(self, now: float) -> set[PeerId]:
        """Returns the peers that are avoided now."""
        for peer, expires_at in list(self._until.items()):
            if now >= expires_at + timing.EXPIRY_S:
                self.forget(peer)
        return {peer for peer, expires_at in self._until.items() if now < expires_at}
