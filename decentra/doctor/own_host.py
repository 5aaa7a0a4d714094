"""Checks on the host's machine whether the host runs, and whether others can reach it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from decentra.doctor.finding import Finding, Level
from decentra.errors import DecentraError
from decentra.protocol.addresses import is_relayed, split_relayed
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import Invite
from decentra.runtime.transport.hostnames import split_address
from decentra.runtime.transport.reach import Scope, describe_limit, format_ways_out, widest_scope

CHECK = "reach"


@dataclass(frozen=True)
class OwnHost:
    """A host on this machine, as of its last start.

    Attributes:
        services: The addresses in its invite: the widest `host:port` first, a relayed one last.
        port: The port that its averaging service listens on.
        is_forwarded: The router had agreed to forward that port.
        start_command: Starts it.
    """

    services: Sequence[str]
    port: int
    is_forwarded: bool
    start_command: str


def explain_silence(host: OwnHost) -> Finding:
    """Returns the finding for a host whose service does not even answer on its own machine."""
    detail = f"the host is down: nothing of this run answers at port {host.port} of this machine"
    return Finding("averaging service", Level.UNREACHABLE, detail, host.start_command)


async def check_reach(host: OwnHost, invite: Invite) -> Finding:
    """Checks the address that others get, of a host that is known to run.

    From inside its network this is no proof either way, and the finding says so.
    """
    if is_relayed(host.services[-1]):
        return await _check_relay(host.services[-1], invite)
    service = host.services[0]
    ways = f"do one of these, the easiest first:\n{format_ways_out(host.port)}"
    limit = describe_limit(host.services)
    if widest_scope(host.services) is Scope.SHARED_NETWORK:
        return Finding(CHECK, Level.OK, f"the invite's address {service} {limit}")
    if limit:
        detail = f"the host runs, but others cannot reach you from elsewhere: {service} {limit}"
        return Finding(CHECK, Level.WARN, detail, f"for peers elsewhere, {ways}")

    if await _answers(service, invite):
        detail = f"the host answers at {service}; a firewall may still keep other machines out"
        return Finding(CHECK, Level.OK, detail)
    proof = "a peer's 'decentra doctor INVITE' tells for sure"
    if host.is_forwarded:
        _, public_port = split_address(service)
        detail = (
            f"the host runs, and the router agreed to forward port {public_port}; "
            f"{service} does not answer from inside, which is so with many routers"
        )
        return Finding(CHECK, Level.WARN, detail, proof)
    detail = f"the host runs, but it seems that others cannot reach you: {service} does not answer"
    fix = f"some routers forward a port only for callers outside, so {proof}. If it fails, {ways}"
    return Finding(CHECK, Level.UNREACHABLE, detail, fix)


async def _check_relay(service: str, invite: Invite) -> Finding:
    relay, _ = split_relayed(service)
    if not await _answers(service, invite):
        detail = f"the host runs, but others cannot reach you through the relay {relay}"
        fix = "ask its operator whether 'decentra bootstrap' runs there and prints this address"
        return Finding(CHECK, Level.UNREACHABLE, detail, fix)
    limit = describe_limit([service])
    if limit:
        detail = f"the host answers through the relay {relay}, which {limit}"
        return Finding(CHECK, Level.WARN, detail, "for peers elsewhere, use a public relay")
    return Finding(CHECK, Level.OK, f"the host answers through the relay {relay}")


async def _answers(service: str, invite: Invite) -> bool:
    from decentra.averaging.client import AveragingClient
    from decentra.gossip.service_pipe import ServicePipes

    trust = TrustChain(invite.run_id, invite.run_public)
    client = AveragingClient((service,), trust, token=invite.token, pipes=ServicePipes())
    try:
        await client.describe()
    except DecentraError:
        return False
    finally:
        await client.close()
    return True
