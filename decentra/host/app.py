"""Runs the host of a run: its averaging service, bootstrap node, storage peer and web page."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from importlib import import_module
from typing import TYPE_CHECKING, Any

from decentra.auth.credentials import Admission, pack_credentials, sign_statement, token_of
from decentra.auth.invite import Invite
from decentra.auth.keys import load_or_create_key
from decentra.averaging.client import AveragingClient
from decentra.config import PeerConfig
from decentra.errors import DecentraError, PortTaken
from decentra.host.entrance import AddressChoice, Entrance, open_entrance
from decentra.host.presence import PresenceReporter
from decentra.host.service import IDENTITY_KEY_FILE, RunningService, averaging_service
from decentra.ids import RunId
from decentra.protocol.addresses import is_relayed, relayed_address
from decentra.protocol.messages import PeerView, Role
from decentra.protocol.names import HOST_NAME
from decentra.runs.peer_state import BLOBS_DIR
from decentra.runs.run_dir import INVITE_FILE, RunDir, ServicePort, check_genesis
from decentra.runtime import interrupts
from decentra.runtime.event_loop import (
    StopRequest,
    locked_dir,
    run_in_background,
    run_optional_task,
)
from decentra.runtime.system import EventSink, shell_command
from decentra.storage.files import BlobStore, Folder
from decentra.transport.hostnames import join_address, listen_multiaddresses, multiaddress
from decentra.transport.reach import Scope, scope_of

if TYPE_CHECKING:
    from decentra.gossip.address import Address
    from decentra.gossip.node import GossipNode
    from decentra.peer.agent import Agent
    from decentra.runs.access import RunAccess

ADVERTISE_INTERVAL_S = 60.0
ADVERTISEMENT_TTL_S = 300.0
# At the start the node knows few others, so it advertises more often.
NUM_EARLY_ADVERTISEMENTS = 6
EARLY_ADVERTISE_INTERVAL_S = 10.0
RESUME_POLL_S = 0.2
MAX_P2P_START_S = 60.0


@dataclass(frozen=True)
class HostOptions:
    """Where a host listens, and how many peers it invites.

    Attributes:
        address: The name or address under which others reach this machine.
        listen_host: The IP address to listen on.
        bootstrap_port: The port of the bootstrap node. 0 takes any free one.
        service_port: The port of the averaging service. 0 takes any free one.
        invite_uses: How many peers may use the host's invite.
        page_port: The port of the web page. 0 takes any free one, and None prefers the usual one.
        relay: The address of a bootstrap node through which peers can reach this host.
    """

    address: AddressChoice
    listen_host: str
    bootstrap_port: int
    service_port: int
    invite_uses: int
    page_port: int | None = None
    relay: str | None = None


@dataclass(frozen=True)
class HostAddresses:
    """How others reach a running host.

    Attributes:
        invite: None if the run key is not on this machine.
        bootstrap: The multiaddresses of the bootstrap node.
        entrance: The addresses of the averaging service, and what the organiser should know.
        page_url: The web page. Empty if there is none.
        organiser_page_url: The same page with the invite.
        end_reason: Why the run has ended; None if peers can join it.
    """

    invite: Invite | None
    bootstrap: tuple[str, ...]
    entrance: Entrance
    page_url: str
    organiser_page_url: str
    end_reason: str | None = None


async def run_host(
    run: RunDir,
    options: HostOptions,
    *,
    stop: StopRequest,
    events: EventSink,
    on_ready: Callable[[HostAddresses], None],
) -> str:
    """Hosts a run until `stop` is set, and returns the reason for stopping.

    The averaging service starts first. The other parts need libraries that take seconds to load,
    and after a restart the rounds should not wait for them.

    Args:
        run: The run's directory.
        options: Where to listen.
        stop: Ends the host.
        events: Gets the events of all parts.
        on_ready: Is called once, when all parts listen.

    Raises:
        ConfigError: The run is hosted already, a port is in use, or a key is missing or wrong.
        ManifestMismatch: The manifest was edited after the run began.
        IntegrityError: The log or the initial weights are damaged.
    """
    manifest = run.manifest()
    show_command = shell_command("decentra", "show", run.root)
    already_hosted = f"this run is already hosted here; to see its invite, run {show_command}"
    listen = join_address(options.listen_host, options.service_port)

    async with AsyncExitStack() as stack:
        stack.enter_context(locked_dir(run.host, already_hosted))
        running = await stack.enter_async_context(averaging_service(run, manifest, listen, events))
        has_p2p = asyncio.Event()
        if options.relay is not None:
            run_in_background(stack, _keep_gate_closed(running, until=has_p2p))
        await _import_slow_modules(stop)
        agent = await open_storage_peer(
            stack, running, run, options.listen_host, options.bootstrap_port, events, options.relay
        )
        has_p2p.set()
        addresses = await _open_to_peers(stack, running, agent, run, options, events)
        on_ready(addresses)
        presence = PresenceReporter(events, running.service.host)
        run_optional_task(stack, presence.run(lambda: _peers_of(running)), events)

        network: Any = agent.ports.network  # a storage peer always has a p2p node
        node = network.gossip.node
        service = addresses.entrance.services[0]
        run_optional_task(stack, _advertise_service(node, manifest.run_id(), service), events)
        stop.on_stop(agent.leave)
        storage_task = run_in_background(stack, _serve_weights(agent, running, stop))
        tasks = (storage_task, running.service_task)
        finished, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in finished:
            task.result()
    return stop.reason


def current_invite(
    run: RunDir,
    uses: int,
    bootstrap: tuple[str, ...],
    services: tuple[str, ...],
    revoked: Collection[str] = (),
) -> Invite:
    """Returns the host's invite. It reuses the previous one if it can, so restarts add no invites.

    Args:
        run: The run's directory, with the run key.
        uses: How many peers may use the invite.
        bootstrap: The multiaddresses of the bootstrap node.
        services: The addresses of the averaging service.
        revoked: The ids of revoked invites.
    """
    previous = run.printed_invite()
    if previous and previous.bootstrap == bootstrap and previous.services == services:
        token = token_of(previous)
        never_expires = token.expires_at_s == 0
        if token.uses == uses and never_expires and token.id not in revoked:
            return previous
    invite = run.make_invite(uses, bootstrap=bootstrap, services=services).for_others()
    Folder(run.host).replace(INVITE_FILE, invite.encode().encode())
    return invite


def _peers_of(running: RunningService) -> Iterable[PeerView]:
    return running.service.coordinator.state.roster.peers.values()


async def _keep_gate_closed(running: RunningService, until: asyncio.Event) -> None:
    """Lets a restarted service wait longer for its peers, which need its p2p node to reach it."""
    loop = asyncio.get_running_loop()
    with suppress(TimeoutError):
        async with asyncio.timeout(MAX_P2P_START_S):
            while not until.is_set():
                running.service.gate.postpone(loop.time())
                await asyncio.sleep(RESUME_POLL_S)


async def _import_slow_modules(stop: StopRequest) -> None:
    """Imports in a thread, so that the averaging service keeps answering."""
    # Such a thread cannot be cancelled, so Ctrl-C ends the process. No peer runs here yet.
    stop.on_stop(lambda _reason: interrupts.end())
    for module in ("decentra.gossip.node", "decentra.monitoring.page"):
        await asyncio.to_thread(import_module, module)
    stop.on_stop(lambda _reason: None)


async def _open_to_peers(
    stack: AsyncExitStack,
    running: RunningService,
    agent: Agent,
    run: RunDir,
    options: HostOptions,
    events: EventSink,
) -> HostAddresses:
    """Asks the router for ports, makes the invite and starts the web page."""
    from decentra.monitoring.page import serve_host_page

    node = _node_address(agent.hello.addresses, options.address.host)
    entrance = await open_entrance(stack, options.address, running.port, node.port, events)
    run.save_service_port(ServicePort(running.port, is_forwarded=bool(entrance.forwarded_ports)))
    hosts = entrance.hosts
    relays: tuple[str, ...] = ()
    if options.relay is not None:
        entrance = entrance.with_relay(relayed_address(options.relay, agent.hello.peer))
        relays = (options.relay,)
        # Peers elsewhere would only wait at an address of this network.
        hosts = tuple(host for host in hosts if scope_of(host) is Scope.INTERNET)
    own_nodes = [f"{multiaddress(host, node.port)}/p2p/{node.peer}" for host in hosts]
    bootstrap = (*relays, *own_nodes)
    invite = None
    if run.run_key_file.exists():
        revoked = running.service.coordinator.revoked
        invite = current_invite(run, options.invite_uses, bootstrap, entrance.services, revoked)

    folder = Folder(run.host)
    pages = serve_host_page(
        running.service,
        running.evaluations,
        folder,
        get_invite=lambda: (folder.read(INVITE_FILE) or b"").decode(),
        listen_host=options.listen_host,
        public_host=entrance.hosts[-1],  # the router is not asked for the page's port
        port=options.page_port,
    )
    page_url, organiser_page_url = await stack.enter_async_context(pages)
    state = running.service.coordinator.state
    end_reason = state.stop_reason if state.is_over else None
    return HostAddresses(invite, bootstrap, entrance, page_url, organiser_page_url, end_reason)


async def open_storage_peer(
    stack: AsyncExitStack,
    running: RunningService,
    run: RunDir,
    listen_host: str,
    port: int,
    events: EventSink,
    relay: str | None = None,
) -> Agent:
    """Opens the host's own peer, which serves all weights, updates and files of the run.

    Its p2p node is also a bootstrap node. With a `relay`, it also leads to the averaging service.
    """
    from decentra.gossip.service_pipe import serve_pipes
    from decentra.peer.app import open_peer

    await asyncio.to_thread(check_genesis, run.genesis, running.service.manifest)
    access = await _admit_storage_peer(running, run, listen_host)
    stack.push_async_callback(access.client.close)
    if relay is not None:
        service = relayed_address(relay, access.key.peer_id)
        access.invite = replace(access.invite, bootstrap=(relay,), services=(service,))
    listen = listen_multiaddresses(listen_host, port)
    config = PeerConfig(name=HOST_NAME, role="storage", listen=listen)
    blobs = BlobStore(run.host / BLOBS_DIR, also=(run.genesis,))
    try:
        agent = await open_peer(stack, access, config, run.host, events, host_blobs=blobs)
    except PortTaken:
        raise PortTaken(
            f"the host's p2p port is in use ({listen[0]}), perhaps by another host or by "
            "'decentra bootstrap'; give this host another one with --bootstrap-port (0: any)"
        ) from None
    agent.gossip.read_entries = running.service.read_entries
    running.service.describe_forks = agent.gossip.fork_watch.describe
    if relay is not None:
        network: Any = agent.ports.network
        await serve_pipes(network.gossip.node, running.server.accept)
    running.server.tunnel = agent.exchange.serve
    running.service.weights_until = agent.replica.weights_until
    return agent


async def _admit_storage_peer(running: RunningService, run: RunDir, listen_host: str) -> RunAccess:
    """Admits the host's own peer to its service, which needs no invite."""
    from decentra.runs.access import RunAccess

    identity = running.server.identity
    chain = identity.chain
    manifest = running.service.manifest
    key = load_or_create_key(run.host / IDENTITY_KEY_FILE)
    process = os.urandom(8).hex()

    admission = Admission(key.peer_id, Role.STORAGE)
    signed_admission = sign_statement(identity.service_key, chain.run_id, admission)
    credentials = pack_credentials(identity.signed_certificate, signed_admission)
    # A socket that listens on "::" also accepts IPv4.
    local_host = "127.0.0.1" if listen_host in ("0.0.0.0", "::") else listen_host
    service = join_address(local_host, running.port)
    client = AveragingClient((service,), chain, key=key, credentials=credentials)

    token_id = f"host-{key.peer_id}"
    token_uses = 1
    await running.service.join(key.peer_id, Role.STORAGE, process, HOST_NAME, token_id, token_uses)
    layout = await asyncio.to_thread(run.layout, manifest)
    invite = Invite(chain.run_id, chain.run_public)
    return RunAccess(invite, manifest, layout, key, chain, client, process)


async def _serve_weights(agent: Agent, running: RunningService, stop: StopRequest) -> None:
    # This also runs if the run is over: a host that was killed at the end lacks the last updates.
    await agent.run()
    while not stop.event.is_set():
        reason = (
            "the run is over and the host still serves its model; "
            "press Ctrl-C when all peers have pulled it, or continue it with 'decentra resume'"
        )
        running.service.events.emit("still-serving", reason=reason)
        if await _wait_for_resume(running, stop):
            await agent.rejoin()


async def _wait_for_resume(running: RunningService, stop: StopRequest) -> bool:
    """Returns True once the run is resumed, or False once the host is to stop."""
    while not stop.event.is_set():
        if not running.service.coordinator.is_over:
            return True
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.event.wait(), RESUME_POLL_S)
    return False


def _node_address(listen_addresses: Sequence[str], public_host: str) -> Address:
    """Returns an address of the bootstrap node, in the family of `public_host` if it has one."""
    from decentra.gossip.address import parse_multiaddr

    addresses = [parse_multiaddr(text) for text in listen_addresses if not is_relayed(text)]
    is_ipv6 = ":" in public_host
    same_family = [address for address in addresses if (address.kind == "ip6") == is_ipv6]
    return (same_family or addresses)[0]


async def _advertise_service(node: GossipNode, run_id: RunId, service: str) -> None:
    """Keeps the service's address in the DHT, for peers whose invite has an older one."""
    from decentra.gossip import records

    for num_published in itertools.count():
        with suppress(DecentraError):  # the node reports its own failures
            await records.publish(node, run_id, service.encode(), ADVERTISEMENT_TTL_S)
        is_early = num_published < NUM_EARLY_ADVERTISEMENTS
        await asyncio.sleep(EARLY_ADVERTISE_INTERVAL_S if is_early else ADVERTISE_INTERVAL_S)
