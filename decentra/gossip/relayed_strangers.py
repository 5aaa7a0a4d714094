"""Bounds the connections that strangers hold through a relay, which no `Listener` sees. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from decentra.ids import PeerId
from decentra.protocol.messages import Route

MAX_IDLE_STRANGERS = 128
IDLE_S = 20.0
GRACE_S = 3.0  # for a caller to open its first stream


class RelayedStrangers:
    """Chooses the relayed connections to end.

    A connection stays while its peer is admitted, or has a stream: those have budgets of their own.
    """

    def __init__(self) -> None:
        self._admitted: set[PeerId] = set()
        self._idle_since_s: dict[PeerId, float] = {}  # oldest first

    def admit(self, peer: PeerId) -> None:
        """Exempts a peer for as long as it stays connected."""
        self._admitted.add(peer)

    def to_evict(
        self, routes: Mapping[PeerId, Route], busy: Collection[PeerId], now_s: float
    ) -> list[PeerId]:
        """Returns the strangers that have been idle for too long, or are too many.

        Args:
            routes: All connected peers.
            busy: The peers that have an inbound stream.
            now_s: A monotonic time.
        """
        self._admitted.intersection_update(routes)
        relayed = {peer for peer, route in routes.items() if route is Route.RELAYED}
        idle = relayed.difference(self._admitted, busy)
        for peer in self._idle_since_s.keys() - idle:
            del self._idle_since_s[peer]
        for peer in idle:
            self._idle_since_s.setdefault(peer, now_s)

        evicted: list[PeerId] = []
        for peer, since_s in self._idle_since_s.items():
            is_crowded = len(idle) - len(evicted) > MAX_IDLE_STRANGERS
            if now_s > since_s + (GRACE_S if is_crowded else IDLE_S):
                evicted.append(peer)
        return evicted
