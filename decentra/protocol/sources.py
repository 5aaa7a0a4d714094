"""Whom to ask for a blob. No I/O, no clock, no randomness.

For each blob, the peers with an open port are ranked by a hash, and form a binary tree in that
order. The first two ask the host, so it sends two copies however many peers there are. Every other
peer asks its way up the tree, and the host last. A peer waits only for higher ranks, so no two wait
for each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial

from decentra.ids import Digest, PeerId
from decentra.protocol import timing
from decentra.protocol.messages import NO_PEER
from decentra.protocol.placement import rendezvous

FAN_OUT = 2


def higher_ranks(
    digest: Digest, me: PeerId, reachable: Collection[PeerId], origin: PeerId = NO_PEER
) -> list[PeerId]:
    """Returns the peers that `me` asks before the host, in order.

    Args:
        digest: The blob.
        me: The peer that wants it. If it is not reachable, it is a leaf of the tree.
        reachable: The peers with an open port, without the host.
        origin: The reducer that made the blob. It has the first rank, since it needs no source.
    """
    ranked = sorted(reachable, key=partial(rendezvous, digest))
    ranked.sort(key=lambda peer: peer != origin)
    if me in ranked:
        rank = ranked.index(me) // FAN_OUT - 1
    else:
        rank = rendezvous(digest, me) % len(ranked) if ranked else -1
    ancestors = []
    while rank >= 0:
        ancestors.append(ranked[rank])
        rank = rank // FAN_OUT - 1
    return ancestors


@dataclass
class Backoff:
    """The peers that have failed this one: as sources, as reducers or as neighbours.

    A peer is avoided for twice as long after each failure. Every `now` is in seconds of one
    monotonic clock.
    """

    _until: dict[PeerId, float] = field(default_factory=dict)
    _num_failures: Counter[PeerId] = field(default_factory=Counter)

    def add(self, peer: PeerId, now: float) -> None:
        """Notes a failure. Those of requests that ran at the same time count once."""
        if now < self._until.get(peer, now):
            return
        pause_s = min(timing.FIRST_BACKOFF_S * 2 ** self._num_failures[peer], timing.EXPIRY_S)
        self._until[peer] = now + pause_s
        if pause_s < timing.EXPIRY_S:
            self._num_failures[peer] += 1

    def forget(self, peer: PeerId) -> None:
        """Forgets the failures of a peer that has restarted or moved."""
        self._until.pop(peer, None)
        self._num_failures.pop(peer, None)

    def avoided(self, now: float) -> set[PeerId]:
        """Returns the peers that are avoided now."""
        for peer, until in list(self._until.items()):
            if now >= until + timing.EXPIRY_S:
                self.forget(peer)
        return {peer for peer, until in self._until.items() if now < until}
