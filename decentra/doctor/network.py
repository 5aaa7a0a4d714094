"""The network checks of `decentra doctor`, which test a run's endpoints without joining it.

Every check reports problems as findings instead of raising, and every network call has a timeout.

Terms:
- p2p node: a local libp2p daemon, which connects this machine to other peers.
- relay: a public node that forwards traffic to a host without an open port.
"""

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from decentra.doctor.finding import Finding, Level, failure
from decentra.errors import ConfigError, DecentraError, Refused, Unreachable
from decentra.protocol.addresses import is_relayed
from decentra.protocol.auth.invite import Invite
from decentra.runtime.system import DiscardedEvents
from decentra.runtime.transport.reachability import Scope, describe_limit, widest_scope
from decentra.runtime.units import DAY_S
lazy from decentra.averaging.client import AveragingClient
lazy from decentra.averaging.proxy_pipes import check_tunnel, proxied_addresses
lazy from decentra.config import Manifest
lazy from decentra.gossip.p2p.address import parse_multiaddr
lazy from decentra.gossip.p2p.node import GossipNode
lazy from decentra.gossip.service_pipe import ServicePipes
lazy from decentra.protocol.auth.credentials import TrustChain
lazy from decentra.protocol.auth.keys import load_or_create_key
lazy from decentra.runs.reading.admissions import find_invited_peer_key
lazy from decentra.runtime.transport.http_proxy import HttpProxy, has_proxy

MAX_CLOCK_SKEW_S = 3.0  # With a larger skew, DHT nodes reject this peer's records.
CONNECT_TIMEOUT_S = 5.0
HANDSHAKE_TIMEOUT_S = 10.0
NODE_START_TIMEOUT_S = 60.0

_HIVEMIND = "'hivemind>=1.1.12,<1.2'"
_ASK_FOR_INVITE = "ask the organiser for a new invite"
_ASK_ABOUT_HOST = (
    "ask the organiser whether 'decentra host' is running and its port is open, or try another "
    "network"
)
_ASK_ABOUT_PORT = "ask the organiser whether that port is forwarded to the bootstrap node"
_ASK_ABOUT_RELAY = "ask the relay's operator whether 'decentra bootstrap' is running there"
_ASK_ABOUT_RELAYED_HOST = (
    "the relay is reachable, so the host is down or offline; ask the organiser"
)
_ASK_ABOUT_PROXY = "if the host is running, check HTTPS_PROXY, or ask the proxy's administrator"
_DO_NOT_JOIN = (
    "do not join; this may be another service or another version, "
    "so ask the organiser over another channel"
)


# ---------------------------------------------------------------- p2p


@asynccontextmanager
async def probe_node() -> AsyncIterator[tuple[GossipNode | None, Finding]]:
    """Runs a p2p node on loopback, with a temporary identity.

    Yields:
        A tuple of the node (None if it failed to start) and a finding with the startup result.
    """
    with tempfile.TemporaryDirectory(prefix="decentra-doctor-") as folder:
        node = None
        try:
            node, duration_s = await _start_node(Path(folder) / "probe.key")
        except (DecentraError, OSError, ImportError) as error:
            finding = _explain_start_failure(error)
        else:
            detail = f"started in {duration_s:.1f} s, process {node.daemon.pid}"
            finding = Finding("p2p node", Level.OK, detail)
        try:
            yield node, finding
        finally:
            if node is not None:
                await node.close()


async def _start_node(key_file: Path) -> tuple[GossipNode, float]:
    """Starts a p2p node and returns it together with its startup time in seconds."""
    load_or_create_key(key_file)
    start_s = time.perf_counter()
    async with asyncio.timeout(NODE_START_TIMEOUT_S):
        node = await GossipNode.start(
            key_file, listen=("/ip4/127.0.0.1/tcp/0",), events=DiscardedEvents()
        )
    return node, time.perf_counter() - start_s


def _explain_start_failure(error: DecentraError | OSError | ImportError) -> Finding:
    if isinstance(error, TimeoutError):
        detail = f"did not start within {NODE_START_TIMEOUT_S:g} s"
        return Finding("p2p node", Level.FAIL, detail, "close other programs and try again")
    if isinstance(error, ModuleNotFoundError):
        detail = (
            "hivemind is not installed: this machine can join and pull through the host, "
            "but it cannot host a run"
        )
        fix = f"pip install {_HIVEMIND}, on Linux or a Mac with Apple silicon; on Windows use WSL2"
        return Finding("p2p node", Level.WARN, detail, fix)
    fix = (
        f"pip install --force-reinstall --no-deps {_HIVEMIND}; "
        "check whether /tmp is full or a security module blocks the p2p daemon"
    )
    # Startup is purely local, so even an `Unreachable` error indicates a problem on this machine.
    return replace(failure("p2p node", error, fix), level=Level.FAIL)


async def check_bootstrap(addresses: Sequence[str], node: GossipNode | None) -> list[Finding]:
    """Checks that the bootstrap nodes accept connections and have the expected peer ids.

    One working node is enough to join, so if any node works, unreachable nodes are only reported
    as warnings.

    Args:
        addresses: Multiaddresses of the bootstrap nodes.
        node: Local p2p node used to verify the peer ids, or None to skip that verification.
    """
    if not addresses:
        detail = "the invite lists no bootstrap node"
        return [Finding("bootstrap", Level.FAIL, detail, _ASK_FOR_INVITE)]
    findings = [await _check_bootstrap_node(address, node) for address in addresses]
    if not any(finding.level is Level.OK for finding in findings):
        return findings
    return [_unreachable_as_warning(finding) for finding in findings]


def _unreachable_as_warning(finding: Finding) -> Finding:
    if finding.level is Level.UNREACHABLE:
        return replace(finding, level=Level.WARN)
    return finding


async def check_nodes(invite: Invite, node: GossipNode | None) -> list[Finding]:
    """Checks the bootstrap nodes and relays in an invite, labelling relay findings as "relay"."""
    findings = []
    for relay in invite.relays:
        finding = await _check_bootstrap_node(relay, node)
        fix = _ASK_ABOUT_RELAY if finding.level is Level.UNREACHABLE else finding.fix
        findings.append(replace(finding, check="relay", fix=fix))
    others = [address for address in invite.bootstrap if address not in invite.relays]
    if others or not invite.relays:
        findings += await check_bootstrap(others, node)
    return findings


def explain_unreachable_service(service: Finding, nodes: Sequence[Finding]) -> Finding:
    """Returns the finding for an unreachable service, with specific advice if its relay is up."""
    relays = [finding for finding in nodes if finding.check == "relay"]
    if any(relay.level is Level.OK for relay in relays):
        return replace(service, fix=_ASK_ABOUT_RELAYED_HOST)
    return service


def downgrade_if_service_works(findings: Sequence[Finding]) -> list[Finding]:
    """Downgrades bootstrap and relay failures, given that the averaging service is reachable.

    A peer can join through the service alone, so findings for unreachable bootstrap addresses are
    removed. Unreachable relays become warnings.
    """
    others = [finding for finding in findings if finding.fix != _ASK_ABOUT_HOST]
    others = [_unreachable_as_warning(finding) for finding in others]
    has_working_node = any(finding.level is Level.OK for finding in others)
    if has_working_node or len(others) == len(findings):
        return others
    detail = (
        "no p2p port is reachable, but none is needed: all traffic uses the host's service port"
    )
    return [*others, Finding("bootstrap", Level.OK, detail)]


async def _check_bootstrap_node(multiaddress: str, node: GossipNode | None) -> Finding:
    try:
        address = parse_multiaddr(multiaddress)
    except ConfigError as error:
        return failure("bootstrap", error, _ASK_FOR_INVITE)

    start_s = time.perf_counter()
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
        writer.transport.abort()
    except TimeoutError:
        return _unreachable_node(f"{multiaddress} did not respond within {CONNECT_TIMEOUT_S:g} s")
    except OSError as error:
        return _unreachable_node(f"{multiaddress}: {error.strerror or error}")
    latency = f"{1000 * (time.perf_counter() - start_s):.0f} ms"
    if node is None or address.peer is None:
        return Finding("bootstrap", Level.OK, f"{address.dial} accepts connections ({latency})")

    try:
        await node.connect(address.peer, (multiaddress,), HANDSHAKE_TIMEOUT_S)
    except DecentraError as error:
        detail = f"{address.dial} is open, but is not the node listed in the invite: {error}"
        return Finding("bootstrap", Level.UNREACHABLE, detail, _ASK_ABOUT_PORT)
    return Finding("bootstrap", Level.OK, f"{address.dial} is {address.peer} ({latency})")


def _unreachable_node(detail: str) -> Finding:
    return Finding("bootstrap", Level.UNREACHABLE, detail, _ASK_ABOUT_HOST)


# ---------------------------------------------------------------- Averaging service


async def check_service(
    invite: Invite,
    *,
    wall_s: float | None = None,
) -> tuple[list[Finding], Manifest | None]:
    """Checks the invite's token, the averaging service's certificate, and this machine's clock.

    Args:
        invite: Invite of the run to check.
        wall_s: Unix time to use instead of this machine's clock.

    Returns:
        A tuple of the findings and the run's manifest, which is None if the request failed.
    """
    trust = TrustChain(invite.run_id, invite.run_public)
    now_s = time.time() if wall_s is None else wall_s
    findings = [_check_token(invite, trust, now_s)]
    # The substitute clock must keep advancing, because connecting through a relay takes seconds.
    shift_s = now_s - time.time()
    client = AveragingClient(
        invite.services,
        trust,
        key=find_invited_peer_key(invite),
        token=invite.token,
        pipes=ServicePipes(),
        wall_clock=lambda: time.time() + shift_s,
    )
    try:
        manifest, channel = await client.describe()
    except DecentraError as error:
        fix = _fix_for_service_error(error, invite.services)
        findings.append(failure("averaging service", error, fix))
        return findings, None
    finally:
        await client.close()

    fingerprint = channel.certificate.tls_fingerprint.hex()[:12]
    detail = (
        f"run '{manifest.name}' at {channel.address}; "
        f"the run key signed its TLS certificate {fingerprint}"
    )
    findings.append(Finding("averaging service", Level.OK, detail))
    findings.append(check_clock(channel.clock_offset_s))
    return findings, manifest


async def check_proxy(services: Sequence[str], *, is_needed: bool) -> list[Finding]:
    """Checks that the HTTP proxy can open a tunnel to the averaging service.

    Args:
        services: The service's addresses. If empty, the proxy is reported but not contacted.
        is_needed: Whether the service was unreachable. If False, a failed tunnel is not reported
            as a problem.

    Returns:
        A list with one finding for the proxy, or an empty list if no proxy is configured.
    """
    if not has_proxy():
        return []
    try:
        proxy = HttpProxy.from_environment()
    except Unreachable as error:
        return [Finding("proxy", Level.WARN, str(error), "correct HTTPS_PROXY, or unset it")]
    addresses = proxied_addresses(services)
    if not addresses:
        reason = "NO_PROXY lists the host" if services else "no invite was given"
        return [Finding("proxy", Level.OK, f"{proxy} was not tested, because {reason}")]

    errors = []
    for address in addresses:
        try:
            await check_tunnel(address)
        except DecentraError as error:
            errors.append(error)
        else:
            return [Finding("proxy", Level.OK, f"{proxy} accepts CONNECT {address}")]
    if is_needed:
        return [failure("proxy", errors[0], _ASK_ABOUT_PROXY)]
    return [
        Finding("proxy", Level.OK, f"not needed, as the host is reachable without it; {errors[0]}")
    ]


def _fix_for_service_error(error: DecentraError, services: Sequence[str]) -> str:
    if isinstance(error, Refused):
        return _ASK_FOR_INVITE
    if not isinstance(error, Unreachable):
        return _DO_NOT_JOIN
    if any(map(is_relayed, services)):
        return "ask the organiser whether 'decentra host' and its relay are both running"
    if widest_scope(services) in (Scope.LOCAL_NETWORK, Scope.SHARED_NETWORK):
        return (
            f"this invite {describe_limit(services)}. If you are there, ask the organiser whether "
            "'decentra host' is running; otherwise, ask for an invite with a public address"
        )
    return _ASK_ABOUT_HOST


def _check_token(invite: Invite, trust: TrustChain, now_s: float) -> Finding:
    run = f"run {invite.run_id[:12]}"
    if not invite.token:
        return Finding(
            "invite", Level.OK, f"{run}, no token: the invite works only if admission is open"
        )
    try:
        token = trust.check_token(invite.token, now_s)
    except Refused as error:
        return failure("invite", error, _ASK_FOR_INVITE)

    detail = f"{run}, {token.uses} uses"
    if token.expires_at_s:
        detail += f", {(token.expires_at_s - now_s) / DAY_S:.1f} days left"
    if token.role is not None:
        detail += f", as {token.role} only"
    return Finding("invite", Level.OK, detail)


def check_clock(offset_s: float) -> Finding:
    """Checks this machine's clock. `offset_s` is the service's time minus the local time."""
    direction = "behind" if offset_s > 0 else "ahead of"
    detail = f"{abs(offset_s):.1f} s {direction} the averaging service"
    if abs(offset_s) > MAX_CLOCK_SKEW_S:
        detail += f" (the limit is {MAX_CLOCK_SKEW_S:g} s)"
        return Finding("clock", Level.FAIL, detail, "sudo timedatectl set-ntp true")
    return Finding("clock", Level.OK, detail)
