"""Byte streams to other peers over libp2p. A stream that was used is used again: opening one
costs two daemons and a handshake. Sends nothing itself.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from decentra.gossip.daemon import Stream, StreamHandler
from decentra.gossip.node import GossipNode
from decentra.ids import PeerId, RunId

CONNECT_S = 5.0
KEPT_S, NUM_KEPT = 60.0, 4  # streams to a peer that wait for their next use


class GossipNetwork:
    """Streams of one run. ``serve`` answers those that others open."""

    def __init__(self, node: GossipNode, run: RunId) -> None:
        self.node, self._protocol = node, f"/decentra/{run[:32]}"
        self._kept: dict[PeerId, list[tuple[float, Stream]]] = {}

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[Stream, bool]:
        """A stream, and whether it is new. Raises Unreachable."""
        self._sweep()
        if kept := self._kept.get(peer):
            return kept.pop()[1], False
        await self.node.connect(peer, addresses, CONNECT_S)
        return await self.node.daemon.open_stream(peer, self._protocol, CONNECT_S), True

    def give_back(self, peer: PeerId, stream: Stream) -> None:
        """It is free for the next request."""
        kept = self._kept.setdefault(peer, [])
        if len(kept) >= NUM_KEPT or not stream.is_open:
            stream.abort()
        else:
            kept.append((time.monotonic() + KEPT_S, stream))

    async def serve(self, answer: StreamHandler) -> None:
        """``answer`` gets each stream with the identity of the other side, which libp2p has
        checked.
        """
        await self.node.serve(self._protocol, answer)

    def close(self) -> None:
        for kept in self._kept.values():
            for _, stream in kept:
                stream.abort()
        self._kept.clear()

    def _sweep(self) -> None:
        now = time.monotonic()
        for kept in self._kept.values():
            for one in [one for one in kept if one[0] < now or not one[1].is_open]:
                kept.remove(one)
                one[1].abort()
