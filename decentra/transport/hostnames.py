"""Names and addresses of machines, as people write them and as resolvers, gRPC and libp2p take
them. Resolves nothing.
"""

from __future__ import annotations

import ipaddress
import re

from decentra.errors import ConfigError

LOOPBACK = "127.0.0.1"
_NAME = re.compile(
    r"(?=.{1,253}$)[A-Za-z0-9_][A-Za-z0-9_-]{0,62}(\.[A-Za-z0-9_][A-Za-z0-9_-]{0,62})*"
)
_IN_ADDRESS = re.compile(
    r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,251}[A-Za-z0-9_.])?|\[[0-9A-Fa-f:.]{2,45}\]"
)


def host_name(text: str) -> str:
    """A name or IP address in its normal form: ASCII, without brackets and final dot. Raises
    ConfigError.
    """
    host = text.strip()
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if ":" in host or re.fullmatch(r"[0-9.]*[0-9]", host):
        try:
            return str(ipaddress.IPv6Address(host) if ":" in host else ipaddress.IPv4Address(host))
        except ValueError as error:
            raise ConfigError(
                f"{text[:100]!r} is no IP address ({error}); expected a name or an address, without a port"
            ) from None
    name = host.removesuffix(".")
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{text[:100]!r} is no name of a machine; expected one like home.example.org, 203.0.113.7 or 2001:db8::1"
        )
    return name


def split_address(text: str) -> tuple[str, int]:
    """``host:port`` (IPv6 in brackets) as its two parts, brackets removed. Raises ConfigError."""
    host, _, port = text.rpartition(":")
    if (
        not _IN_ADDRESS.fullmatch(host)
        or not re.fullmatch(r"[0-9]{1,5}", port)
        or not 0 <= int(port) <= 65535
    ):
        raise ConfigError(
            f"expected an address like averager.example.org:7411 or [2001:db8::1]:7411, got {text[:100]!r}"
        )
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """The inverse of ``split_address``."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def listen_multiaddresses(host: str, port: int) -> tuple[str, ...]:
    """Where libp2p has to listen for a socket on ``host``: it takes "::" for IPv6 alone."""
    return (*((multiaddress("0.0.0.0", port),) if host == "::" else ()), multiaddress(host, port))


def multiaddress(host: str, port: int) -> str:
    """The libp2p address of a name or IP address in its normal form."""
    kind = "ip6" if ":" in host else "ip4" if re.fullmatch(r"[0-9.]+", host) else "dns"
    return f"/{kind}/{host}/tcp/{port}"
