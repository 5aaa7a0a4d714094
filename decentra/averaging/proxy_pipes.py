"""Carries connections to the averaging service through an HTTP proxy.

    gRPC client -> Unix socket -> the proxy's tunnel -> the service

gRPC's own support for proxies stays off. It never tries the direct way, and it cannot fetch the
certificate that is to be pinned.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from decentra.errors import Unreachable
from decentra.protocol import timing
from decentra.protocol.addresses import is_relayed
from decentra.runtime.transport.http_proxy import HttpProxy, bypasses_proxy, has_proxy
from decentra.runtime.transport.streams import StreamPair
from decentra.runtime.transport.unix_sockets import UnixForwarder


def proxied_addresses(addresses: Sequence[str]) -> list[str]:
    """Returns the service addresses that HTTPS_PROXY and NO_PROXY assign to the proxy.

    Relayed ones come first. They fail at once, and their error best explains a general failure.
    """
    if not has_proxy():
        return []
    proxied = [address for address in addresses if not bypasses_proxy(address)]
    return sorted(proxied, key=is_relayed, reverse=True)


async def check_tunnel(address: str) -> None:
    """Raises `Unreachable`, with the proxy's answer, unless it opens a tunnel to the address."""
    _, writer = await _open_tunnel(address)
    writer.transport.abort()


class ProxyPipes:
    """A client's ends of the tunnels. It implements `channel.Pipes`."""

    def __init__(self) -> None:
        self._forwarder = UnixForwarder(_open_tunnel)

    async def socket_to(self, address: str) -> Path:
        """Returns a Unix socket that leads to a `host:port`.

        Raises:
            Unreachable: The proxy does not answer, or declines.
        """
        await check_tunnel(address)
        return await self._forwarder.socket_to(address)

    async def close(self) -> None:
        """Ends all tunnels."""
        await self._forwarder.close()


async def _open_tunnel(address: str) -> StreamPair:
    proxy = HttpProxy.from_environment()
    if is_relayed(address):
        raise Unreachable(
            f"{proxy} cannot be used for a relay; if it is your only way out, "
            "ask the organiser to host with an open port or a TCP tunnel"
        )
    return await proxy.open_tunnel(address, timing.DIAL_S)
