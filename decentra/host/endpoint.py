"""Determines the host's addresses, and warns if remote peers cannot reach them.

These addresses go into the invite. The host listens on two ports: one for the averaging service,
and one for its DHT bootstrap node. Behind a home router, it requests port forwarding through UPnP.
Alternatively, peers can connect through a public relay.
"""

from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

from decentra.errors import ConfigError, Refused, Unreachable
from decentra.host.forwarding import NoPublicAddress, PortForwarding
from decentra.host.interfaces import local_address
from decentra.runtime.event_loop import run_optional_task
from decentra.runtime.system import EventSink
from decentra.runtime.transport.hostnames import (
    MAX_PORT,
    join_address,
    normalise_host,
    split_address,
)
from decentra.runtime.transport.reachability import (
    Scope,
    describe_limit,
    format_reachability_options,
    get_scope,
)
lazy from decentra.host.upnp import find_router


@dataclass(frozen=True)
class AddressChoice:
    """The organiser's options for the host's address.

    Attributes:
        host: The host name or address for the invite, unless UPnP provides a public address.
        port: The service's external port, if a tunnel changes it.
        is_given: Whether the organiser specified `host`. If not, `host` is this machine's local
            address.
        uses_upnp: Whether to request port forwarding from the router.
    """

    host: str
    port: int | None = None
    is_given: bool = True
    uses_upnp: bool = False


def choose_address(address: str | None, listen: str | None, *, allows_upnp: bool) -> AddressChoice:
    """Parses the host's address options, enabling UPnP only where port forwarding can help.

    Args:
        address: A host name or IP address, optionally followed by ":PORT". None means the local
            address.
        listen: The IP address to listen on. None means all interfaces.
        allows_upnp: If False, the router is never contacted.

    Raises:
        ConfigError: `address` or `listen` is malformed.
    """
    local_host = local_address()
    is_behind_router = get_scope(local_host) is Scope.LOCAL_NETWORK and ":" not in local_host
    is_reachable_by_router = listen is None or normalise_host(listen) in (
        "0.0.0.0",
        "::",
        local_host,
    )
    may_ask = allows_upnp and is_behind_router and is_reachable_by_router
    if not address:
        return AddressChoice(local_host, is_given=False, uses_upnp=may_ask)
    has_port = address.count(":") == 1 or "]:" in address
    if has_port:
        host, port = split_address(address.strip())
        if port == 0:
            raise ConfigError(f"--address {address}: expected a port from 1 to {MAX_PORT}")
        return AddressChoice(normalise_host(host), port)
    host = normalise_host(address)
    return AddressChoice(host, uses_upnp=may_ask and get_scope(host) is Scope.INTERNET)


@dataclass(frozen=True)
class Endpoint:
    """The host's advertised addresses.

    Attributes:
        hosts: The host's names or addresses, with the most widely reachable first.
        services: The service's `host:port` for each of `hosts`, followed by the relay address, if
            any.
        forwarded_ports: The TCP ports that the router has opened.
        notice: A message for the organiser about the result of port forwarding. May be empty.
        warning: A message that explains which peers cannot use these addresses and how to fix that.
            Empty if all peers can use them.
    """

    hosts: tuple[str, ...]
    services: tuple[str, ...]
    forwarded_ports: tuple[int, ...] = ()
    notice: str = ""
    warning: str = ""

    def with_relay(self, relayed: str) -> Endpoint:
        """Returns this endpoint with a relayed address, which peers try last."""
        services = (*self.services, relayed)
        limit = describe_limit(services)
        warning = f"The invite {limit}, because the relay has no public address." if limit else ""
        notice = self.notice if self.forwarded_ports else ""
        notice += " Peers that cannot reach this machine directly go through the relay."
        return replace(self, services=services, notice=notice.strip(), warning=warning)


async def open_endpoint(
    stack: AsyncExitStack,
    choice: AddressChoice,
    service_port: int,
    p2p_port: int,
    events: EventSink,
) -> Endpoint:
    """Returns the host's addresses, setting up port forwarding if `choice.uses_upnp` is set.

    Args:
        stack: The exit stack that removes the port mappings when it closes.
        choice: The organiser's address options.
        service_port: The port that the averaging service listens on.
        p2p_port: The port that the bootstrap node listens on.
        events: Receives later changes in the state of the port forwarding.
    """
    service = join_address(choice.host, choice.port or service_port)
    direct_endpoint = Endpoint(hosts=(choice.host,), services=(service,))
    if not choice.uses_upnp:
        return replace(direct_endpoint, warning=_warning(choice, service, service_port))

    local_host = local_address()
    forwarding = PortForwarding(lambda: find_router(local_address()), events)
    stack.push_async_callback(forwarding.close)
    name = choice.host if choice.is_given else None
    try:
        await forwarding.open(service_port, p2p_port, name)
    except (Unreachable, Refused) as error:
        can_forward = not isinstance(error, NoPublicAddress)
        notice = f"Could not open a port on the router: {error}."
        if choice.is_given:
            notice += f" Peers need a forwarded port or a tunnel at {service}."
        warning = _warning(choice, service, service_port, can_forward=can_forward)
        return replace(direct_endpoint, notice=notice, warning=warning)
    run_optional_task(stack, forwarding.keep_open(), events)

    # Also list the local address. Many routers lack NAT hairpinning, so peers on the same LAN
    # cannot use the public one.
    public_host = name or forwarding.public_host
    public_service = join_address(public_host, forwarding.public_ports[service_port])
    return Endpoint(
        hosts=(public_host, local_host),
        services=(public_service, join_address(local_host, service_port)),
        forwarded_ports=tuple(forwarding.public_ports.values()),
        notice=_describe_forwarding(forwarding),
    )


def _describe_forwarding(forwarding: PortForwarding) -> str:
    ports = list(forwarding.public_ports.values())
    noun = "port" if len(ports) == 1 else "ports"
    notice = (
        f"Your router has opened TCP {noun} {' and '.join(map(str, ports))} "
        f"at {forwarding.public_host} until this host stops (UPnP; --no-upnp turns this off)."
    )
    if not forwarding.has_lease:
        notice += " If the host is killed, remove the port mapping on the router's admin page."
    return notice


def _warning(choice: AddressChoice, service: str, port: int, *, can_forward: bool = True) -> str:
    limit = describe_limit([service])
    if not limit:
        return ""
    warning = f"The invite {limit}, because its address is {choice.host}."
    is_intended = choice.is_given and get_scope(choice.host) is not Scope.LOCAL_NETWORK
    if is_intended:
        return warning
    options = format_reachability_options(port, can_forward=can_forward)
    return f"{warning} For remote peers, try one of these (easiest first):\n{options}"
