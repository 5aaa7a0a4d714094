"""Watches by which way this peer's deltas and updates travel."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from decentra.errors import Unreachable
from decentra.ids import PeerId
from decentra.peer.view import RunView
from decentra.protocol.messages import Route
from decentra.runs.access import PeerNetwork

POLL_S = 2.0


class RouteWatch:
    """Keeps a recent list of this peer's p2p connections, for its heartbeats."""

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self._connections: Mapping[PeerId, Route] | None = None

    async def run(self) -> None:
        """Refreshes the list until it is cancelled."""
        while True:
            with suppress(Unreachable):  # p2pd is being restarted
                self._connections = await self._network.connections()
            await asyncio.sleep(POLL_S)

    def route(self, view: RunView) -> Route | None:
        """Returns this peer's route, or None while it is unknown."""
        if self._connections is None:
            return None
        return route_of(view, self._connections)

    def needs_tunnel(self, view: RunView) -> bool:
        """Returns whether p2p fails between this peer and the host, which then cannot call it."""
        is_connected = view.swarm.host in (self._connections or {})
        return self._network.has_used_tunnel and not is_connected


def route_of(view: RunView, connections: Mapping[PeerId, Route]) -> Route | None:
    """Returns the least direct way between a peer and the reducers of its plan.

    Args:
        view: The run as the peer sees it. If no other peer reduces, the way to the host counts.
        connections: Its p2p connections. Without one, the host passes deltas and updates on.

    Returns:
        None for the host itself, and for a peer that knows no other peer yet.
    """
    host = view.swarm.host
    reducers = {assignment.reducer for assignment in view.plan.assignments} - {view.me}
    partners = [peer for peer in reducers or {host} if view.peer(peer).is_live]
    if view.me == host or not partners:
        return None
    routes = {connections.get(peer, Route.THROUGH_HOST) for peer in partners}
    for route in (Route.THROUGH_HOST, Route.RELAYED):
        if route in routes:
            return route
    return Route.DIRECT
