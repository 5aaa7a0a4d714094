"""Converts host names and addresses between the forms of people, gRPC and libp2p. No DNS."""

from __future__ import annotations

import ipaddress
import re

from decentra.errors import ConfigError

LOOPBACK = "127.0.0.1"
MAX_PORT = 65535

_DNS_LABEL = r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}"
_DNS_NAME = re.compile(rf"(?=.{{1,253}}$){_DNS_LABEL}(\.{_DNS_LABEL})*")
_HOST_BEFORE_PORT = re.compile(
    r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,251}[A-Za-z0-9_.])?"  # a name or an IPv4 address
    r"|\[[0-9A-Fa-f:.]{2,45}\]"  # an IPv6 address in brackets
)
_PORT = re.compile(r"[0-9]{1,5}")


def normalise_host(text: str) -> str:
    """Returns a DNS name or an IP address in normal form: ASCII, no brackets, no trailing dot.

    Raises:
        ConfigError: The text is neither a name nor an address.
    """
    host = text.strip()
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    host = host.removesuffix(".")
    try:
        if ":" in host:
            if "%" in host:
                raise ValueError("a zone after % has a meaning only on one machine")
            return str(ipaddress.IPv6Address(host))
        if re.fullmatch(r"[0-9.]*[0-9]", host):
            return str(ipaddress.IPv4Address(host))
    except ValueError as error:
        raise ConfigError(
            f"{text[:100]!r} is not an IP address ({error}); "
            "expected a name or an address, without a port"
        ) from None

    if not _DNS_NAME.fullmatch(host):
        raise ConfigError(
            f"{text[:100]!r} is not a host name; "
            "expected one like home.example.org, 203.0.113.7 or 2001:db8::1"
        )
    return host


def split_address(text: str) -> tuple[str, int]:
    """Splits `host:port` into host and port, and removes the brackets around an IPv6 address.

    Raises:
        ConfigError: The text does not have that form.
    """
    host, _, port = text.rpartition(":")
    is_well_formed = _HOST_BEFORE_PORT.fullmatch(host) and _PORT.fullmatch(port)
    if not is_well_formed or int(port) > MAX_PORT:
        raise ConfigError(
            "expected an address like averager.example.org:7411 or [2001:db8::1]:7411, "
            f"got {text[:100]!r}"
        )
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def multiaddress(host: str, port: int) -> str:
    """Returns the libp2p address of a TCP port. `host` comes from `normalise_host`."""
    if ":" in host:
        kind = "ip6"
    elif re.fullmatch(r"[0-9.]+", host):
        kind = "ip4"
    else:
        kind = "dns"
    return f"/{kind}/{host}/tcp/{port}"


def listen_multiaddresses(host: str, port: int) -> tuple[str, ...]:
    """Returns the addresses on which libp2p has to listen to match a socket bound to `host`."""
    if host == "::":  # a socket takes this for IPv4 too, but libp2p only for IPv6
        return (multiaddress("0.0.0.0", port), multiaddress(host, port))
    return (multiaddress(host, port),)
