"""Maintains UPnP port forwarding on the router while the host is running.

Two TCP ports are forwarded. The service port is required: it belongs to the averaging service, the
gRPC server that coordinates the run. The p2p port of the host's DHT bootstrap node is optional.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

from decentra.errors import Refused, Unreachable
from decentra.protocol import timing
from decentra.runtime.system import EventSink
from decentra.runtime.transport.hostnames import MAX_PORT
lazy from decentra.host.upnp import UpnpRouter

OPEN_S = timing.DIAL_S  # Maximum time that the router may delay the host's startup.
CLOSE_S = timing.DIAL_S
RENEW_EVERY_S = timing.EXPIRY_S / 10  # Renewal also restores mappings after a router restart.
# Offsets to try if the router already forwards the port to another machine. They are fixed rather
# than random, so that a restarted host gets the same external port.
PORT_OFFSETS = (0, 10, 20, 30)


class NoPublicAddress(Unreachable):
    """The router is behind another NAT, so its forwarded ports are not publicly reachable."""


class PortForwarding:
    """Creates, renews and removes the router's port mappings for this machine.

    Args:
        find_router: Searches for the router, using this machine's address at the time of the call.
        events: Receives changes and failures that occur after `open`.

    Attributes:
        public_host: The router's public address. Empty before `open`.
        public_ports: Maps each forwarded local port to the router's external port.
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
        """Whether the port mappings expire automatically if this process is killed."""
        return self._router is not None and self._router.lease_s > 0

    async def open(self, service_port: int, p2p_port: int, name: str | None = None) -> None:
        """Forwards the service port and, if possible, the p2p port.

        Call `close` afterwards, even if this method fails.

        Args:
            service_port: The port of the averaging service. The router's external port may differ.
            p2p_port: The port of the bootstrap node. A run also works if this port is not
                forwarded.
            name: The public host name or address for the invite, if the user gave one. No port is
                opened unless the name resolves to this router.

        Raises:
            NoPublicAddress: The router has no public address.
            Unreachable: No router sent a valid response in time.
            Refused: The router rejects the request, or `name` does not resolve to the router.
        """
        deadline_s = asyncio.get_running_loop().time() + OPEN_S
        try:
            async with asyncio.timeout_at(deadline_s):
                router = await self._find_public_router(name)
                await self._forward_service(router, service_port)
        except TimeoutError:
            raise Unreachable(f"the router did not respond within {OPEN_S:g} s") from None
        with suppress(TimeoutError, Unreachable, Refused):  # `public_ports` shows the result
            async with asyncio.timeout_at(deadline_s):
                await router.forward(p2p_port, p2p_port)
                self.public_ports[p2p_port] = p2p_port

    async def _find_public_router(self, name: str | None) -> UpnpRouter:
        router = await self._find_router()
        public_host = await router.public_host()
        if public_host is None:
            raise NoPublicAddress(
                "the router has no public address; it may be behind a second router or a "
                "provider's NAT"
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
        """Periodically renews the port mappings until the task is cancelled."""
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            await self.renew()

    async def renew(self) -> None:
        """Renews the port mappings once, and reports when renewal starts failing or recovers."""
        try:
            async with asyncio.timeout(2 * OPEN_S):
                await self._renew_mappings(await self._find_same_router())
        except (TimeoutError, Unreachable, Refused) as error:
            if not self._is_lost:
                cause = str(error) or "the router is not responding"
                self._report(
                    f"{cause}; remote peers may be unable to reach this host, which will keep "
                    "retrying"
                )
            self._is_lost = True
            return
        if self._is_lost:
            self._report("port forwarding has been restored")
        self._is_lost = False

    async def _renew_mappings(self, router: UpnpRouter) -> None:
        assert self._router is not None
        if router.local_host != self._router.local_host:
            # A router refuses to map a port that it still forwards to another address.
            for public_port in self.public_ports.values():
                with suppress(Refused):
                    await router.close_port(public_port)
            self._report(
                f"this machine's address has changed from {self._router.local_host} to "
                f"{router.local_host}; for peers in your own network, restart the host and send "
                "its new invite"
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
                "unless the invite uses a dynamic DNS name, restart the host and send its new "
                "invite"
            )
            self.public_host = public_host

    async def close(self) -> None:
        """Removes the port mappings, and reports any that could not be removed."""
        if not self.public_ports:
            return
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._close_mappings(await self._find_same_router())
        except TimeoutError, Unreachable:
            ports = " and ".join(map(str, self.public_ports.values()))
            consequence = (
                "the mapping will expire"
                if self.has_lease
                else "remove it on the router's admin page"
            )
            self._report(f"could not remove the port mapping for TCP {ports}; {consequence}")

    async def _close_mappings(self, router: UpnpRouter) -> None:
        for local_port, public_port in list(self.public_ports.items()):
            with suppress(Refused):  # The mapping has expired or belongs to another machine.
                await router.close_port(public_port)
            del self.public_ports[local_port]

    async def _find_same_router(self) -> UpnpRouter:
        """Searches for the router that opened the ports.

        The router's previous URL cannot be reused. The router may listen on a different URL after a
        restart, and on another network the same URL may belong to a different router.
        """
        assert self._router is not None
        router = await self._find_router()
        if router.device_id != self._router.device_id:
            raise Unreachable("this machine is now connected to a different router")
        router.lease_s = self._router.lease_s
        return router

    def _report(self, reason: str) -> None:
        self._events.emit("router-state", reason=reason)


async def _resolve(name: str) -> set[str]:
    """Returns the IPv4 addresses of a host name, or an empty set if it cannot be resolved."""
    try:
        infos = await asyncio.get_running_loop().getaddrinfo(name, None, family=socket.AF_INET)
    except OSError:
        return set()
    return {str(info[4][0]) for info in infos}
