"""Checks whether a host on this machine is running and whether peers can reach it.

`decentra doctor RUN_DIR` runs these checks. They connect to the averaging service, which is the
host's gRPC coordinator, either directly or through a relay. A relay is a public node that forwards
traffic to a host without an open port.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decentra.doctor.finding import Finding, Level
from decentra.errors import DecentraError
from decentra.protocol.addresses import is_relayed, split_relayed
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import Invite
from decentra.runtime.transport.hostnames import split_address
from decentra.runtime.transport.reachability import (
    Scope,
    describe_limit,
    format_reachability_options,
    widest_scope,
)
lazy from decentra.averaging.client import AveragingClient
lazy from decentra.gossip.service_pipe import ServicePipes

CHECK = "reach"


@dataclass(frozen=True)
class LocalHost:
    """The network settings that a host on this machine used when it was last started.

    Attributes:
        services: Service addresses in the host's invite. The most widely reachable `host:port`
            is first, and a relayed address, if any, is last.
        port: Port that the averaging service listens on.
        is_forwarded: Whether the router accepted a port forwarding request for `port`.
        start_command: Shell command that starts the host.
    """

    services: Sequence[str]
    port: int
    is_forwarded: bool
    start_command: str


def explain_no_response(host: LocalHost) -> Finding:
    """Returns the finding for a host whose service does not respond even on the local machine."""
    detail = f"the host is down: this run is not responding on port {host.port} of this machine"
    return Finding("averaging service", Level.UNREACHABLE, detail, host.start_command)


async def check_reach(host: LocalHost, invite: Invite) -> Finding:
    """Checks whether a running host is reachable at the address in its invite.

    This connects from inside the host's network. Firewalls and routers may treat external
    connections differently, so the finding includes a caveat.
    """
    if is_relayed(host.services[-1]):
        return await _check_relay(host.services[-1], invite)
    service = host.services[0]
    options = f"try one of these (easiest first):\n{format_reachability_options(host.port)}"
    limit = describe_limit(host.services)
    if widest_scope(host.services) is Scope.SHARED_NETWORK:
        return Finding(CHECK, Level.OK, f"the invite's address {service} {limit}")
    if limit:
        detail = f"the host is running, but remote peers cannot reach it: {service} {limit}"
        return Finding(CHECK, Level.WARN, detail, f"for remote peers, {options}")

    if await _responds(service, invite):
        detail = f"the host is reachable at {service}; a firewall may still block other machines"
        return Finding(CHECK, Level.OK, detail)
    proof = "run 'decentra doctor INVITE' on a peer to confirm"
    if host.is_forwarded:
        _, public_port = split_address(service)
        detail = (
            f"the host is running, and the router accepted a mapping for port {public_port}; "
            f"{service} is unreachable from inside the network, which is normal for many routers"
        )
        return Finding(CHECK, Level.WARN, detail, proof)
    detail = f"the host is running, but peers probably cannot reach it: {service} is not responding"
    fix = f"some routers only forward external connections, so {proof}. If it fails, {options}"
    return Finding(CHECK, Level.UNREACHABLE, detail, fix)


async def _check_relay(service: str, invite: Invite) -> Finding:
    relay, _ = split_relayed(service)
    if not await _responds(service, invite):
        detail = f"the host is running, but peers cannot reach it through the relay {relay}"
        fix = (
            "ask its operator whether 'decentra bootstrap' is running there and prints this address"
        )
        return Finding(CHECK, Level.UNREACHABLE, detail, fix)
    limit = describe_limit([service])
    if limit:
        detail = f"the host is reachable through the relay {relay}, which {limit}"
        return Finding(CHECK, Level.WARN, detail, "for remote peers, use a public relay")
    return Finding(CHECK, Level.OK, f"the host is reachable through the relay {relay}")


async def _responds(service: str, invite: Invite) -> bool:
    trust = TrustChain(invite.run_id, invite.run_public)
    client = AveragingClient((service,), trust, token=invite.token, pipes=ServicePipes())
    try:
        await client.describe()
    except DecentraError:
        return False
    finally:
        await client.close()
    return True
