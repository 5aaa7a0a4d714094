"""Starts and runs the host process behind `decentra host`.

The process has four components:
- averaging service: the gRPC server that coordinates rounds and writes the run log.
- storage peer: a peer that does not train, but stores and serves the weights.
- bootstrap node: the DHT node that peers use to discover each other.
- web page: shows the run's status.

Invites are signed with the run key, the organiser's private key. Without that key, the host still
runs, but creates no invites.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from typing import Any

from decentra.averaging.client import AveragingClient
from decentra.config import PeerConfig
from decentra.errors import PortTaken
from decentra.host.alerts import WarningReporter
from decentra.host.endpoint import AddressChoice, Endpoint, open_endpoint
from decentra.host.expected_peers import expect_uses
from decentra.host.guests import describe_level, expect_members, is_safe_to_post, level_warnings
from decentra.host.invitees import manage_invitees, saved_invitees
from decentra.host.invites import Invitees, describe_participants, host_tokens, participant_warnings
from decentra.host.presence import PresenceReporter
from decentra.host.public_invite import (
    admits_only_guests,
    get_public_invite,
    has_public_invite,
    is_shown_by_default,
    note_public_invite,
)
from decentra.host.publishing import Publisher, PublishingOptions
from decentra.host.service import IDENTITY_KEY_FILE, RunningService, averaging_service
from decentra.monitoring.tracking.supervisor import Tracker, run_tracker
from decentra.protocol import log, timing
from decentra.protocol.addresses import is_relayed, relayed_address
from decentra.protocol.auth.credentials import (
    Admission,
    Token,
    TrustChain,
    pack_credentials,
    sign_statement,
)
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import load_or_create_key
from decentra.protocol.coordination.coordinator import ParticipantCommand
from decentra.protocol.messages import PeerView, Role
from decentra.protocol.names import HOST_NAME
from decentra.protocol.run_state import RunState
from decentra.runs.coverage import with_folder
from decentra.runs.outer_optimizer import load_outer_optimizer
from decentra.runs.peer_state import CREDENTIALS_FILE
from decentra.runs.run_dir import RunDir, ServicePort, check_initial_checkpoint
from decentra.runtime import interrupts
from decentra.runtime.event_loop import (
    StopRequest,
    locked_dir,
    run_in_background,
    run_optional_task,
)
from decentra.runtime.system import EventSink, shell_command
from decentra.runtime.transport.hostnames import (
    LOOPBACK,
    join_address,
    listen_multiaddresses,
    multiaddress,
)
from decentra.runtime.transport.reachability import Scope, get_scope
from decentra.storage.files import Folder
from decentra.storage.replica_state import STATE_FILE
lazy from decentra.gossip.p2p.address import Address, parse_multiaddr
lazy from decentra.gossip.service_pipe import serve_pipes
lazy from decentra.monitoring.page import host_status, serve_host_page
lazy from decentra.monitoring.page_joining import Offer
lazy from decentra.peer.agent import Agent
lazy from decentra.runs.access import RunAccess
lazy from decentra.runs.reading.admissions import register_state_dir
lazy from decentra.sidecar.app import open_peer


@dataclass(frozen=True)
class HostOptions:
    """The addresses and invites of a host.

    Attributes:
        address: The host name or address at which peers reach this machine.
        listen_host: The IP address to listen on.
        bootstrap_port: The port of the bootstrap node. 0 selects a free port.
        service_port: The port of the averaging service. 0 selects a free port.
        invitees: The peers to create invites for.
        page_port: The port of the web page. 0 selects a free port, and None prefers the default
            port.
        page_listen_host: The IP address that the web page listens on.
        relay: The address of a public bootstrap node that relays connections to this host.
        trackers: The experiment trackers that receive the run's curves.
        publishing: What to export and upload.
        install_url: The URL from which the web page tells volunteers to install decentra, or "".
    """

    address: AddressChoice
    listen_host: str
    bootstrap_port: int
    service_port: int
    invitees: Invitees
    page_port: int | None = None
    page_listen_host: str = LOOPBACK
    relay: str | None = None
    trackers: tuple[Tracker, ...] = ()
    publishing: PublishingOptions = field(default_factory=PublishingOptions)
    install_url: str = ""


@dataclass(frozen=True)
class HostAddresses:
    """The addresses and invites of a running host, and related messages for the organiser.

    Attributes:
        invites: The invites, keyed by peer name ("" for an unnamed invite). Empty if the run key is
            not available.
        bootstrap: The multiaddresses of the bootstrap node.
        endpoint: The addresses of the averaging service, with related notices and warnings.
        page_url: The URL of the web page. Empty if there is no page.
        organiser_page_url: The URL of the organiser's version of the page, which also shows
            warnings, each peer's details and the first of `invites`.
        end_reason: The reason why the run has ended, or None if peers can still join it.
        waits_for: A description of the peers that the run will wait for. May be empty.
        participant_warnings: Warnings about conflicts between the invites and the run's settings or
            state.
        public_invite: The invite that the web page shows to every visitor, or "".
        level: The trust level that the invites give, or None if there are none.
        level_note: A sentence that explains that level.
    """

    invites: dict[str, Invite]
    bootstrap: tuple[str, ...]
    endpoint: Endpoint
    page_url: str
    organiser_page_url: str
    end_reason: str | None = None
    waits_for: str = ""
    participant_warnings: Sequence[str] = ()
    public_invite: str = ""
    level: log.TrustLevel | None = None
    level_note: str = ""


async def run_host(
    run: RunDir,
    options: HostOptions,
    *,
    stop: StopRequest,
    events: EventSink,
    on_ready: Callable[[HostAddresses], None],
) -> str:
    """Hosts a run until `stop` is set, and returns the reason for stopping.

    The averaging service starts first. The other components take seconds to import, and rounds
    should resume quickly after a restart.

    Args:
        run: The run's directory.
        options: The addresses to listen on and the peers to invite.
        stop: Shuts the host down when set.
        events: Receives the events of all components.
        on_ready: Called once, when all components are listening.

    Raises:
        ConfigError: The run is hosted already, a port is in use, or a key is missing or wrong.
        ManifestMismatch: The run's configuration was edited after the run began.
        IntegrityError: The log or the initial weights are damaged.
        Superseded: Another host process has taken over the run.
    """
    manifest = run.manifest()
    load_outer_optimizer(manifest)  # Fail early if the outer optimizer is not installed.
    options.invitees.choose_level(manifest, has_members=False)  # Fail early for impossible invites.
    show_command = shell_command("decentra", "show", run.root)
    already_hosted = f"this run is already hosted here; to see its invite, run {show_command}"
    listen = join_address(options.listen_host, options.service_port)

    async with AsyncExitStack() as stack:
        stack.enter_context(locked_dir(run.host, already_hosted))
        running = await stack.enter_async_context(averaging_service(run, manifest, listen, events))
        await _import_slow_modules(stop)
        agent = await open_storage_peer(
            stack, running, run, options.listen_host, options.bootstrap_port, events, options.relay
        )
        publisher = Publisher(run, running.service.coordinator.state, events, options.publishing)
        addresses = await _open_to_peers(stack, running, agent, publisher, options, events)
        on_ready(addresses)
        presence = PresenceReporter(events, running.service.host)
        run_optional_task(stack, presence.run(lambda: _list_peers(running)), events)
        warnings = WarningReporter(events)
        run_optional_task(stack, warnings.run(lambda: _collect_warnings(running, run)), events)
        for tracker in options.trackers:
            run_optional_task(stack, run_tracker(tracker, run.root, events), events)
        run_optional_task(stack, publisher.run_forever(), events)

        advertised = log.Advertised(addresses.endpoint.services)
        run_optional_task(stack, running.service.submit_command(advertised), events)
        tokens = host_tokens(run, options.invitees, running.service.coordinator.state)
        if (options.invitees.uses or 1) > 1 and manifest.is_sync:
            expect_uses(run, tokens[0], is_from_host=True)
        invited = ParticipantCommand(
            tuple((token.name, token.id) for token in tokens if token.name)
        )
        run_optional_task(stack, running.service.submit_command(invited), events)
        run_optional_task(stack, manage_invitees(run, running.service), events)
        stop.on_stop(agent.leave)
        storage_task = run_in_background(stack, _serve_weights(agent, running, stop))
        tasks = (storage_task, running.service_task)
        finished, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in finished:
            task.result()
    return stop.reason


def make_invites(
    run: RunDir,
    invitees: Invitees,
    state: RunState,
    bootstrap: tuple[str, ...],
    services: tuple[str, ...],
) -> dict[str, Invite]:
    """Returns the host's invites by name, and saves them in the run's directory.

    Args:
        run: The run's directory, with the run key.
        invitees: The peers to invite.
        state: The state of the run, used to skip invites that are no longer valid.
        bootstrap: The multiaddresses of the bootstrap node.
        services: The addresses of the averaging service.
    """
    tokens: dict[str, Token | None] = {
        token.name: token for token in host_tokens(run, invitees, state)
    }
    if invitees.is_open_invite(run.manifest()):
        tokens = {"": None}
    invites = {
        name: run.make_invite(token, bootstrap=bootstrap, services=services).for_others()
        for name, token in tokens.items()
    }
    run.save_invites(list(invites.values()))
    return invites


def _list_peers(running: RunningService) -> Iterable[PeerView]:
    return running.service.coordinator.peers.values()


def _collect_warnings(running: RunningService, run: RunDir) -> dict[str, str]:
    return host_status(running.manifest, running.service, running.evaluations, run.root)["warnings"]


async def _import_slow_modules(stop: StopRequest) -> None:
    """Imports slow modules in a thread, so that the averaging service stays responsive."""
    # The import thread cannot be cancelled, so Ctrl-C exits the process. This is safe because the
    # storage peer has not started yet.
    stop.on_stop(lambda _reason: interrupts.end())
    for module in ("decentra.gossip.p2p.node", "decentra.monitoring.page"):
        await asyncio.to_thread(import_module, module)
    stop.on_stop(lambda _reason: None)


async def _open_to_peers(
    stack: AsyncExitStack,
    running: RunningService,
    agent: Agent,
    publisher: Publisher,
    options: HostOptions,
    events: EventSink,
) -> HostAddresses:
    """Sets up port forwarding, creates the invites and starts the web page."""
    run = publisher.run
    node = _node_address(agent.hello.addresses, options.address.host)
    endpoint = await open_endpoint(stack, options.address, running.port, node.port, events)
    run.save_service_port(ServicePort(running.port, is_forwarded=bool(endpoint.forwarded_ports)))
    hosts = endpoint.hosts
    relays: tuple[str, ...] = ()
    if options.relay is not None:
        endpoint = endpoint.with_relay(relayed_address(options.relay, agent.hello.peer))
        relays = (options.relay,)
        # Omit local addresses, because remote peers would only time out on them.
        hosts = tuple(host for host in hosts if get_scope(host) is Scope.INTERNET)
    local_nodes = [f"{multiaddress(host, node.port)}/p2p/{node.peer}" for host in hosts]
    bootstrap = (*relays, *local_nodes)
    manifest = running.manifest
    state = running.service.coordinator.state
    invites = {}
    tokens = host_tokens(run, options.invitees, state)
    if run.run_key_file.exists():
        invites = make_invites(run, options.invitees, state, bootstrap, endpoint.services)
        expect_members(run, manifest, state, tokens)
        _offer_on_page(run, options.invitees, state, tokens[0], invites[tokens[0].name])
    chain = running.server.identity.chain
    open_invite = Invite(chain.run_id, chain.run_public, bootstrap, endpoint.services).for_others()

    def get_offer() -> Offer:
        invite = get_public_invite(run, manifest, state, open_invite, time.time())
        return Offer(invite, options.install_url, publisher.get_hub_model())

    page_host = options.page_listen_host
    if page_host in ("0.0.0.0", "::"):
        page_host = endpoint.hosts[-1]  # The page's port is not forwarded.
    pages = serve_host_page(
        manifest,
        running.service,
        running.evaluations,
        Folder(run.host),
        get_offer=get_offer,
        get_host_invite=run.host_guest_invite,
        listen_host=options.page_listen_host,
        public_host=page_host,
        port=options.page_port,
        run_dir=run.root,
    )
    page_url, organiser_page_url = await stack.enter_async_context(pages)
    end_reason = state.stop_reason if state.is_over else None
    invitees = [invitee.name for invitee in saved_invitees(run).values()]
    warnings = participant_warnings(options.invitees, manifest, state)
    if invites and end_reason is None:
        risks = level_warnings(run, manifest, state, tokens)
        warnings += [with_folder(risk, run.root) for risk in risks]
    return HostAddresses(
        invites,
        bootstrap,
        endpoint,
        page_url,
        organiser_page_url,
        end_reason,
        waits_for=with_folder(describe_participants(options.invitees, state, invitees), run.root),
        participant_warnings=warnings,
        public_invite=get_offer().invite,
        level=tokens[0].rights.level if invites else None,
        level_note=describe_level(tokens[0], is_checked=is_safe_to_post(run, manifest, state)),
    )


def _offer_on_page(
    run: RunDir, invitees: Invitees, state: RunState, token: Token, invite: Invite
) -> None:
    # After its invite was closed, a restarted host prints a new one. That must not appear on the
    # page unasked.
    if has_public_invite(run):
        return
    if invitees.level is log.TrustLevel.GUEST and admits_only_guests(token):
        note_public_invite(run, invite, is_shown=True)
    elif is_shown_by_default(run, run.manifest(), state, token):
        note_public_invite(run, invite)


async def open_storage_peer(
    stack: AsyncExitStack,
    running: RunningService,
    run: RunDir,
    listen_host: str,
    port: int,
    events: EventSink,
    relay: str | None = None,
) -> Agent:
    """Starts the host's storage peer, which serves all weights, updates and files of the run.

    Its p2p node is also a bootstrap node. If `relay` is given, the node also forwards relayed
    connections to the averaging service.
    """
    needs_initial_weights = not (run.host / STATE_FILE).exists()
    await asyncio.to_thread(
        check_initial_checkpoint,
        run.initial_checkpoint,
        running.manifest,
        with_weights=needs_initial_weights,
    )
    access = await _admit_storage_peer(running, run, listen_host)
    stack.push_async_callback(access.client.close)
    if relay is not None:
        service = relayed_address(relay, access.key.peer_id)
        access.invite = replace(access.invite, bootstrap=(relay,), services=(service,))
    listen = listen_multiaddresses(listen_host, port)
    config = PeerConfig(name=HOST_NAME, role="storage", listen=listen)
    blobs = running.service.blobs
    try:
        agent = await open_peer(stack, access, config, run.host, events, host_blobs=blobs)
    except PortTaken:
        raise PortTaken(
            f"the host's p2p port is in use ({listen[0]}), perhaps by another host or by 'decentra "
            "bootstrap'; choose another port with --bootstrap-port (0 for any free port)"
        ) from None
    if relay is not None:
        network: Any = agent.deps.network  # a storage peer always has a p2p node
        await serve_pipes(network.node, running.server.accept)
    running.service.host_peer.set_result(agent.handler)
    return agent


async def _admit_storage_peer(running: RunningService, run: RunDir, listen_host: str) -> RunAccess:
    """Issues credentials for the host's storage peer.

    This peer needs no invite, because the service registers it at every startup.
    """
    identity = running.server.identity
    chain = TrustChain(identity.chain.run_id, identity.chain.run_public)
    manifest = running.manifest
    key = load_or_create_key(run.host / IDENTITY_KEY_FILE)
    process = os.urandom(8).hex()

    admission = Admission(key.peer_id, Role.STORAGE, log.Rights(is_trusted=True))
    signed_admission = sign_statement(identity.service_key, chain.run_id, admission)
    credentials = pack_credentials(identity.signed_certificate, signed_admission)
    if not run.run_key_file.exists():
        # Commands that are given this folder cannot sign an invite, so they read as this peer.
        Folder(run.host).replace(CREDENTIALS_FILE, credentials)
        register_state_dir(chain.run_id, run.host)
    # A socket that listens on "::" also accepts IPv4.
    local_host = "127.0.0.1" if listen_host in ("0.0.0.0", "::") else listen_host
    service = join_address(local_host, running.port)
    client = AveragingClient((service,), chain, key=key, credentials=credentials)

    layout = await asyncio.to_thread(run.layout, manifest)
    invite = Invite(chain.run_id, chain.run_public)
    return RunAccess(invite, manifest, layout, key, chain, client, process)


async def _serve_weights(agent: Agent, running: RunningService, stop: StopRequest) -> None:
    # Start the storage peer even if the run is over. If the host was killed near the end, it may
    # still have to fetch the last updates.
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
    """Returns True once the run is resumed, or False once the host is asked to stop."""
    while not stop.event.is_set():
        if not running.service.coordinator.state.is_over:
            return True
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.event.wait(), timing.TICK_S)
    return False


def _node_address(listen_addresses: Sequence[str], public_host: str) -> Address:
    """Returns a bootstrap node address, preferring the address family of `public_host`."""
    addresses = [parse_multiaddr(text) for text in listen_addresses if not is_relayed(text)]
    is_ipv6 = ":" in public_host
    same_family = [address for address in addresses if (address.kind == "ip6") == is_ipv6]
    return (same_family or addresses)[0]
