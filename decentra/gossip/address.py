"""Multiaddresses as text: which ones decentra accepts, dials and listens on. Opens a socket only to
see whether a port is free.
"""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from decentra.errors import ConfigError, PortTaken
from decentra.ids import PeerId, is_peer_id
from decentra.transport.hostnames import host_name, multiaddress

MAX_ADDRESS_CHARS = 300
MAX_ADDRESSES = 16  # for one peer; more is an attempt to make us dial around

# in the order they are dialled: IPv6 alone is often broken at home
_HOST_KINDS = ("ip4", "dns4", "dns", "ip6", "dns6")
_EXAMPLE = "/ip4/203.0.113.7/tcp/7410/p2p/12D3KooW..."
_TCP = re.compile(
    r"/(?P<kind>ip4|ip6|dns|dns4|dns6)/(?P<host>[^/]+)/tcp/(?P<port>[0-9]{1,5})(?:/p2p/(?P<peer>[^/]+))?"
)


@dataclass(frozen=True, slots=True)
class Address:
    """One TCP multiaddress, for example /ip4/203.0.113.7/tcp/7410, with the peer id it ends in, if
    any.
    """

    kind: str
    host: str
    port: int
    peer: PeerId | None = None

    @property
    def dial(self) -> str:
        """The address without the peer id."""
        return f"/{self.kind}/{self.host}/tcp/{self.port}"

    def __str__(self) -> str:
        return self.dial if self.peer is None else f"{self.dial}/p2p/{self.peer}"

    @property
    def is_loopback(self) -> bool:
        return self.kind.startswith("ip") and ipaddress.ip_address(self.host).is_loopback


def parse_multiaddr(text: str) -> Address:
    """Parse one address. Raises ConfigError, which says what is wrong with it."""
    found = _TCP.fullmatch(text.strip()[: MAX_ADDRESS_CHARS + 1])
    if found is None or int(found["port"]) > 65535:
        raise ConfigError(
            f"address {text[:MAX_ADDRESS_CHARS]!r}: expected a TCP address like {_EXAMPLE}"
        )
    kind, host, peer = found["kind"], found["host"], found["peer"]
    try:
        host = host_name(host)
        if kind.startswith("ip") and not multiaddress(host, 0).startswith(f"/{kind}/"):
            raise ConfigError(f"expected an address of {kind}, got {host}")
        if peer is not None and not is_peer_id(peer):
            raise ConfigError(f"expected an Ed25519 peer id (12D3KooW...), got {peer[:60]!r}")
    except ConfigError as error:
        raise ConfigError(f"address {text!r}: {error}") from None
    return Address(kind, host, int(found["port"]), None if peer is None else PeerId(peer))


def dialable(peer: PeerId, texts: Iterable[str]) -> tuple[str, ...]:
    """The addresses among ``texts`` at which ``peer`` may be dialled, without the peer id, IPv4
    first.

    Foreign text: what is malformed, not TCP, port 0 or of another peer is left out; at most
    ``MAX_ADDRESSES`` are returned.
    """
    found: list[Address] = []
    for text in texts:
        with suppress(ConfigError):
            found.append(parse_multiaddr(text))
    own = [one for one in found if one.port and one.peer in (None, peer)]
    own.sort(key=lambda one: _HOST_KINDS.index(one.kind))
    return tuple(dict.fromkeys(one.dial for one in own))[:MAX_ADDRESSES]


def claim_ports(texts: Sequence[str]) -> tuple[str, ...]:
    """Listen addresses with every port 0 replaced by a free port, so that a restarted daemon comes
    back on the same one.

    The daemon shares ports with other daemons of this user (SO_REUSEPORT) and would not notice a
    taken one, so it is looked at here. Raises PortTaken, or ConfigError for an address that is not
    of this machine.
    """
    return tuple(_claim_port(parse_multiaddr(text)) for text in texts)


def _claim_port(address: Address) -> str:
    if not address.kind.startswith("ip"):
        raise ConfigError(
            f"listen address {address}: give an IP address of this machine, for example /ip4/0.0.0.0/tcp/{address.port}"
        )
    family = socket.AF_INET if address.kind == "ip4" else socket.AF_INET6
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a port in TIME_WAIT is free
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        try:
            probe.bind((address.host, address.port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                free = f"/{address.kind}/{address.host}/tcp/0"
                raise PortTaken(
                    f"port {address.port} is in use by another process; stop it, or listen on {free}: any free port"
                ) from None
            raise ConfigError(f"cannot listen on {address}: {error.strerror}") from None
        return Address(address.kind, address.host, int(probe.getsockname()[1])).dial
