"""``host``: bootstrap node, averaging service and storage peer of a run in one process; and a bootstrap
node alone.
"""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import AsyncExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.auth.credentials import Admission, pack_credentials, sign_statement, token_of
from decentra.auth.invite import Invite
from decentra.auth.keys import load_or_create_key
from decentra.averaging.client import AveragingClient
from decentra.config import PeerConfig
from decentra.errors import DecentraError, PortTaken
from decentra.host.service import Running, averaging_service
from decentra.protocol.messages import Role
from decentra.protocol.names import HOST_NAME
from decentra.runs.run_dir import INVITE_FILE, RunDir, check_genesis
from decentra.runtime import interrupts
from decentra.runtime.event_loop import StopRequest, locked_dir, run_beside, run_chore
from decentra.runtime.system import Events, shell
from decentra.storage.files import Blobs, Folder
from decentra.transport.hostnames import join_address, listen_multiaddresses, multiaddress

if TYPE_CHECKING:
    from decentra.gossip.node import GossipNode
    from decentra.peer.agent import Agent
    from decentra.runs.access import RunAccess

BEACON_S, BEACON_TTL_S = 60.0, 300.0
NUM_FIRST_BEACONS, FIRST_BEACON_S = 6, 10.0  # at the start the node knows few others yet

# the invite, and the addresses of bootstrap node, service and pages
Ready = Callable[[Invite | None, str, str, tuple[str, str]], None]


async def run_host(
    run: RunDir,
    *,
    address: str,
    bootstrap_port: int,
    service_port: int,
    listen_host: str,
    uses: int,
    stop: StopRequest,
    events: Events,
    on_ready: Ready,
) -> str:
    """Until Ctrl-C. ``on_ready`` is called once.

    The service comes first, and the rest when its libraries are loaded, which takes seconds: after
    a restart rounds need not wait for them.
    """
    manifest = run.manifest()
    with locked_dir(
        run.host,
        f"this run is already being hosted here; this prints its invite: {shell('decentra', 'show', run.root)}",
    ):
        async with AsyncExitStack() as stack:
            running = await stack.enter_async_context(
                averaging_service(run, manifest, join_address(listen_host, service_port), events)
            )
            # a thread that loads libraries cannot be stopped; no peer is here yet
            stop.on_stop(lambda _why: interrupts.end())
            for module in ("decentra.gossip.node", "decentra.monitoring.page"):
                await asyncio.to_thread(import_module, module)
            stop.on_stop(lambda _why: None)
            from decentra.monitoring.page import pages_of_host

            agent = await _storage_peer(stack, running, run, listen_host, bootstrap_port, events)
            bootstrap, service = (
                _public_multiaddr(agent.hello.addresses, address),
                join_address(address, running.port),
            )
            invite = (
                current_invite(run, uses, bootstrap, service, running.service.coordinator.revoked)
                if run.run_key_file.exists()
                else None
            )
            folder = Folder(run.host)
            pages = pages_of_host(
                running.service,
                running.progress,
                folder,
                lambda: (folder.read(INVITE_FILE) or b"").decode(),
                listen_host,
                address,
            )
            on_ready(invite, bootstrap, service, await stack.enter_async_context(pages))
            network: Any = agent.ports.network  # a storage peer has a p2p node
            run_chore(stack, _beacon(network.gossip.node, running, service), events)
            stop.on_stop(agent.leave)
            serving = run_beside(stack, _serve(agent, stop, events))
            ended, _ = await asyncio.wait(
                (serving, running.pump), return_when=asyncio.FIRST_COMPLETED
            )
            for task in ended:
                task.result()
    return stop.reason


async def _storage_peer(
    stack: AsyncExitStack,
    running: Running,
    run: RunDir,
    listen_host: str,
    port: int,
    events: Events,
) -> Agent:
    """The host's own peer. It has every update and weight, and serves the files of the run, also
    after its end.
    """
    from decentra.peer.app import open_peer

    await asyncio.to_thread(check_genesis, run.genesis, running.service.manifest)
    access = await _own_access(running, run, listen_host)
    stack.push_async_callback(access.client.close)
    config = PeerConfig(
        name=HOST_NAME, role="storage", listen=listen_multiaddresses(listen_host, port)
    )
    blobs = Blobs(run.host / "blobs", also=(run.genesis,))
    try:
        agent = await open_peer(stack, access, config, run.host, events, host_blobs=blobs)
    except PortTaken:
        what = f"the bootstrap node's port is in use ({config.listen[0]})"
        raise PortTaken(f"{what}; give another one with --bootstrap-port (0: any)") from None
    running.server.tunnel, running.service.weights_until = (
        agent.exchange.serve,
        agent.replica.weights_until,
    )
    return agent


async def _serve(agent: Agent, stop: StopRequest, events: Events) -> None:
    """Also in a run that is over: a host that was killed at its end has yet to apply the last
    updates.
    """
    await agent.run()
    if not stop.event.is_set():
        events.emit(
            "stays",
            reason="the run is over and the host still serves its model; Ctrl-C when all peers have pulled it",
        )
    await stop.event.wait()


async def _own_access(running: Running, run: RunDir, listen_host: str) -> RunAccess:
    """The host's storage peer is let in by its own service without an invite."""
    from decentra.runs.access import RunAccess

    identity, manifest, chain = (
        running.server.identity,
        running.service.manifest,
        running.server.identity.chain,
    )
    key, process = load_or_create_key(run.host / "identity.key"), os.urandom(8).hex()
    admission = sign_statement(
        identity.service_key, chain.run_id, Admission(key.peer_id, Role.STORAGE)
    )
    credentials = pack_credentials(identity.signed_certificate, admission)
    # "::" also listens for IPv4
    own_address = "127.0.0.1" if listen_host in ("0.0.0.0", "::") else listen_host
    client = AveragingClient(
        (join_address(own_address, running.port),), chain, key=key, credentials=credentials
    )
    await running.service.join(
        key.peer_id, Role.STORAGE, process, HOST_NAME, f"host-{key.peer_id}", 1
    )
    layout = await asyncio.to_thread(run.layout, manifest)
    return RunAccess(
        Invite(chain.run_id, chain.run_public), manifest, layout, key, chain, client, process
    )


def _public_multiaddr(addresses: Sequence[str], address: str) -> str:
    """The address to put into invites: the node's port at the host's public name."""
    from decentra.gossip.address import parse_multiaddr

    listening = [parse_multiaddr(one) for one in addresses]
    one = next((one for one in listening if (one.kind == "ip6") == (":" in address)), listening[0])
    return f"{multiaddress(address, one.port)}/p2p/{one.peer}"


def current_invite(
    run: RunDir, uses: int, bootstrap: str, service: str, revoked: Collection[str] = ()
) -> Invite:
    """The host's own invite: the one before where it is the same and holds, so that a restart does
    not use invites up.
    """
    if (invite := run.printed_invite()) is not None and (invite.bootstrap, invite.services) == (
        (bootstrap,),
        (service,),
    ):
        token = token_of(invite)
        if (token.uses, token.expires_at_s) == (uses, 0) and token.id not in revoked:
            return invite
    invite = run.make_invite(uses, bootstrap=(bootstrap,), services=(service,))
    Folder(run.host).replace(INVITE_FILE, invite.encode().encode())
    return invite


async def _beacon(node: GossipNode, running: Running, service: str) -> None:
    """Advertise the service in the DHT, for peers whose invite is older than its address."""
    from decentra.gossip import records

    for number in itertools.count():
        with suppress(DecentraError):  # the node reports its own troubles
            await records.publish(
                node, running.server.identity.chain.run_id, service.encode(), BEACON_TTL_S
            )
        await asyncio.sleep(FIRST_BEACON_S if number < NUM_FIRST_BEACONS else BEACON_S)


async def run_bootstrap_node(
    root: Path,
    *,
    listen: Sequence[str],
    announce: Sequence[str],
    peers: Sequence[str],
    stop: StopRequest,
    events: Events,
) -> None:
    """A bootstrap node alone; it needs no run directory, one can serve many runs."""
    from decentra.gossip.node import GossipNode

    with locked_dir(root):
        node = await GossipNode.start(
            root / "identity.key",
            listen=listen,
            announce=announce,
            initial_peers=peers,
            events=events,
        )
        events.emit(
            "bootstrap-listening",
            addresses=node.addresses,
            reason=f"bootstrap node {node.peer_id} listens",
        )
        try:
            for address in node.addresses:
                print(address, flush=True)
            await stop.event.wait()
        finally:
            await node.close()
