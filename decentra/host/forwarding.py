"""Keeps the host's ports open at its router for as long as the host runs."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from decentra.errors import Refused, Unreachable
from decentra.protocol import timing
from decentra.runtime.system import EventSink
from decentra.runtime.transport.hostnames import MAX_PORT

if TYPE_CHECKING:  # its library takes a moment to load, and most hosts have no router to ask
    from decentra.host.upnp import UpnpRouter

OPEN_S = timing.DIAL_S  # the longest time by which a router delays the host's start
CLOSE_S = timing.DIAL_S
RENEW_EVERY_S = timing.EXPIRY_S / 10  # a router that restarts forgets its ports
# Another machine may have the port. These are tried in order, so that a restart gets the same one.
PORT_OFFSETS = (0, 10, 20, 30)


class NoPublicAddress(Unreachable):
    """The router is behind another NAT, so a port that it forwards is of no use."""


class PortForwarding:
    """The ports that a router forwards to this machine.

    Args:
        find_router: Searches for the router, from the address that this machine has at that time.
        events: Gets changes and failures that come after `open`.

    Attributes:
        public_host: The router's address on the internet. Empty before `open`.
        public_ports: For each forwarded port of this machine, the port at the router.
    """

    def __init__(self, find_router: Callable[[], Awaitable[UpnpRouter]], events: EventSink) -> None:
        self.public_host = ""
        self.public_ports: dict[int, int] = {}
        self._find_router = find_router
        self._events = events
        self._router: UpnpRouter | None = None
        self._is_lost = False

    @property
    def has_lease(self) -> bool:
        """Whether the router closes the ports by itself if this process is killed."""
        return self._router is not None and self._router.lease_s > 0

    async def open(self, service_port: int, p2p_port: int, name: str | None = None) -> None:
        """Opens the service's port, and if possible the p2p port. Call `close` also if it fails.

        Args:
            service_port: The port of the averaging service. At the router it may be another one.
            p2p_port: The port of the bootstrap node. A run works without it.
            name: The public name or address in the invite, if the user gave one. No port is opened
                unless it leads to this router.

        Raises:
            NoPublicAddress: The router has no address on the internet.
            Unreachable: No router answers properly and in time.
            Refused: The router declines, or `name` leads elsewhere.
        """
        deadline_s = asyncio.get_running_loop().time() + OPEN_S
        try:
            async with asyncio.timeout_at(deadline_s):
                router = await self._find_public_router(name)
                await self._forward_service(router, service_port)
        except TimeoutError:
            raise Unreachable(f"the router did not answer within {OPEN_S:g} s") from None
        with suppress(TimeoutError, Unreachable, Refused):  # `public_ports` shows the result
            async with asyncio.timeout_at(deadline_s):
                await router.forward(p2p_port, p2p_port)
                self.public_ports[p2p_port] = p2p_port

    async def _find_public_router(self, name: str | None) -> UpnpRouter:
        router = await self._find_router()
        public_host = await router.public_host()
        if public_host is None:
            raise NoPublicAddress(
                "the router has no public address, as behind a second router or a provider's NAT"
            )
        if name is not None and public_host not in await _resolve(name):
            raise Refused(f"{name} is not the router's address, which is {public_host}")
        self.public_host = public_host
        self._router = router
        return router

    async def _forward_service(self, router: UpnpRouter, port: int) -> None:
        candidates = [port + offset for offset in PORT_OFFSETS if port + offset <= MAX_PORT]
        for public_port in candidates:
            try:
                await router.forward(public_port, port)
            except Refused:
                if public_port == candidates[-1]:
                    raise
            else:
                self.public_ports[port] = public_port
                return

    async def keep_open(self) -> None:
        """Renews the ports until it is cancelled."""
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            await self.renew()

    async def renew(self) -> None:
        """Renews the ports once, and reports when that begins or ceases to fail."""
        try:
            async with asyncio.timeout(2 * OPEN_S):
                await self._renew_at(await self._find_same_router())
        except (TimeoutError, Unreachable, Refused) as error:
            if not self._is_lost:
                cause = str(error) or "the router does not answer"
                self._report(f"{cause}; peers elsewhere may lose this host, which keeps asking")
            self._is_lost = True
            return
        if self._is_lost:
            self._report("the router forwards the host's ports again")
        self._is_lost = False

    async def _renew_at(self, router: UpnpRouter) -> None:
        assert self._router is not None
        if router.local_host != self._router.local_host:
            # A router refuses a port that it still forwards to another address.
            for public_port in self.public_ports.values():
                with suppress(Refused):
                    await router.close_port(public_port)
            self._report(
                f"this machine's address has changed from {self._router.local_host} to "
                f"{router.local_host}; for peers in your own network, "
                "start the host again and send its new invite"
            )
        self._router = router
        for local_port, public_port in self.public_ports.items():
            await router.forward(public_port, local_port)
        public_host = await router.public_host()
        if public_host is None:
            raise NoPublicAddress("the router has lost its public address")
        if public_host != self.public_host:
            self._report(
                f"the router's address has changed from {self.public_host} to {public_host}; "
                "unless the invite has a name that follows it, "
                "start the host again and send its new invite"
            )
            self.public_host = public_host

    async def close(self) -> None:
        """Closes the ports, and reports those that stay open."""
        if not self.public_ports:
            return
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._close_at(await self._find_same_router())
        except (TimeoutError, Unreachable):
            ports = " and ".join(map(str, self.public_ports.values()))
            outlook = "it expires by itself" if self.has_lease else "remove it on the router's page"
            self._report(f"the router did not end the forwarding of TCP {ports}; {outlook}")

    async def _close_at(self, router: UpnpRouter) -> None:
        for local_port, public_port in list(self.public_ports.items()):
            with suppress(Refused):  # it has forgotten the port, or given it to another machine
                await router.close_port(public_port)
            del self.public_ports[local_port]

    async def _find_same_router(self) -> UpnpRouter:
        """Searches for the router that opened the ports.

        Its earlier URL proves nothing: after a restart it may listen elsewhere, and in another
        network another router may answer there.
        """
        assert self._router is not None
        router = await self._find_router()
        if router.device_id != self._router.device_id:
            raise Unreachable("this machine is behind another router now")
        router.lease_s = self._router.lease_s
        return router

    def _report(self, reason: str) -> None:
        self._events.emit("router-state", reason=reason)


async def _resolve(name: str) -> set[str]:
    """Returns the IPv4 addresses of a name; none if it is unknown."""
    try:
        infos = await asyncio.get_running_loop().getaddrinfo(name, None, family=socket.AF_INET)
    except OSError:
        return set()
    return {str(info[4][0]) for info in infos}
