"""Admits a peer to a run, and connects it to the other peers."""

from __future__ import annotations

import asyncio
import getpass
import json
import os
import random
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from decentra.auth.credentials import TrustChain
from decentra.auth.invite import Invite
from decentra.auth.keys import Keypair, load_or_create_key
from decentra.averaging.client import AveragingClient
from decentra.config import Manifest, PeerConfig, manifest_from_bytes
from decentra.config.peer import MAX_NAME_CHARS
from decentra.doctor.forecast import FLOAT_BYTES
from decentra.doctor.machine import check_resources
from decentra.errors import (
    ConfigError,
    DecentraError,
    DuplicateProcess,
    Revoked,
    RunOver,
    Unreachable,
)
from decentra.fragments.layout import Layout, unpack_layout
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import FetchRequest
from decentra.gossip.service_pipe import ServicePipes
from decentra.ids import PeerId, RunId, digest_of
from decentra.protocol.addresses import is_hidden
from decentra.protocol.messages import Role, Route
from decentra.runs.peer_state import CREDENTIALS_FILE, KEY_FILE, LAYOUT_FILE, MANIFEST_FILE
from decentra.runtime.system import EventSink, backoff
from decentra.storage.contacts import read_contacts
from decentra.storage.files import Folder
from decentra.transport.hostnames import split_address

if TYPE_CHECKING:  # hivemind is not installed on every platform
    from decentra.gossip.network import GossipNetwork
    from decentra.gossip.node import GossipNode

KNOWN_PEERS_FILE = "known-peers.json"  # in a peer's state directory

MAX_LAYOUT_BYTES = 64 << 20
MIN_RETRY_PAUSE_S = 1.0
MAX_RETRY_PAUSE_S = 5.0
# The pauses between two lookups of the service's address, see `track_service_address`.
MIN_LOOKUP_PAUSE_S = 5.0
MAX_LOOKUP_PAUSE_S = 600.0
LOOKUP_PAUSE_PER_NODE_S = 15.0
MAX_SERVICE_ADDRESSES = 8
# A dial of a port that a router drops takes seconds, which not every request should wait for.
REDIAL_HOST_S = 300.0
GENERIC_USER_NAMES = frozenset(
    {"root", "user", "admin", "ubuntu", "debian", "ec2-user", "pi", "jovyan", "runner", "docker"}
)
HOST = PeerId("the host")  # stands for the host's storage peer, when reached through the tunnel

T = TypeVar("T")


def default_peer_name() -> str:
    """Returns a peer's default name: its user's, or its machine's if the user's is generic."""
    with suppress(OSError, KeyError, ImportError):  # a container's user may have no name
        user = getpass.getuser()
        if user not in GENERIC_USER_NAMES:
            return PeerConfig(name=user[:MAX_NAME_CHARS]).peer_name
    machine = socket.gethostname().partition(".")[0]
    return PeerConfig(name=machine[:MAX_NAME_CHARS] or None).peer_name


async def retry(request: Callable[[], Awaitable[T]], retry_for_s: float, events: EventSink) -> T:
    """Repeats a request to the host, with backoff, and returns its result.

    Args:
        request: Makes one attempt.
        retry_for_s: The time after which the last error is raised.
        events: Gets an event for each failed attempt.

    Raises:
        Unreachable: The host still does not answer.
        DuplicateProcess: The host still takes an earlier process of this peer for a running one.
    """
    deadline = time.monotonic() + retry_for_s
    pauses_s = backoff(MIN_RETRY_PAUSE_S, MAX_RETRY_PAUSE_S)
    while True:
        try:
            return await request()
        except (Unreachable, DuplicateProcess) as error:
            if time.monotonic() > deadline:
                raise
            events.emit("waiting", reason=f"{error}; trying again")
            await asyncio.sleep(next(pauses_s))


# ---------------------------------------------------------------- admission


@dataclass
class RunAccess:
    """An admitted peer's connection to its run.

    Attributes:
        invite: The invite that it joined with.
        manifest: The run's verified manifest.
        layout: The run's verified layout.
        key: The peer's identity.
        trust: Verifies the signatures of the run.
        client: Calls the averaging service with the peer's credentials.
        process: A random id that differs each time the peer starts.
        is_returning: An earlier process of this peer was admitted before.
        pipes: Carries the client's connections if the host has no open port.
    """

    invite: Invite
    manifest: Manifest
    layout: Layout
    key: Keypair
    trust: TrustChain
    client: AveragingClient
    process: str
    is_returning: bool = False
    pipes: ServicePipes = field(default_factory=ServicePipes)


async def open_access(
    stack: AsyncExitStack,
    invite: Invite,
    config: PeerConfig,
    root: Path,
    events: EventSink,
    retry_for_s: float,
) -> RunAccess:
    """Fetches and verifies a run's manifest, and gets this peer admitted.

    While the service is away, a returning peer continues with what it has on disk.

    Args:
        stack: Closes the client.
        invite: Leads to the run.
        config: The peer's settings.
        root: Its state directory.
        events: Gets an event for each failed attempt.
        retry_for_s: How long to retry.

    Raises:
        Refused: The service does not admit this peer. Only `DuplicateProcess` is retried.
        Unreachable: The service does not answer.
        ConfigError: The run does not fit this machine.
    """
    key = load_or_create_key(root / KEY_FILE)
    trust = TrustChain(invite.run_id, invite.run_public)
    folder = Folder(root)
    credentials = folder.read(CREDENTIALS_FILE) or b""
    if trust.earlier_admission(credentials, key.peer_id) is None:
        credentials = b""
    is_returning = bool(credentials)
    pipes = ServicePipes()
    client = AveragingClient(
        invite.services, trust, key=key, token=invite.token, credentials=credentials, pipes=pipes
    )
    stack.push_async_callback(client.close)
    stored_manifest = _stored_manifest(folder, invite.run_id)
    process = os.urandom(8).hex()

    async def join() -> Manifest:
        manifest = stored_manifest
        try:
            if manifest is None:
                manifest, _ = await client.describe()
            await client.join(
                Role(config.role), process, config.peer_name, is_returning=is_returning
            )
        except (Revoked, RunOver, DuplicateProcess):
            raise
        except DecentraError as error:
            if stored_manifest is None or not is_returning:
                raise
            events.emit("waiting", reason=f"{error}; going on with what this peer has")
            return stored_manifest
        folder.replace(MANIFEST_FILE, manifest.canonical_bytes())
        folder.replace(CREDENTIALS_FILE, client.credentials)
        return manifest

    manifest = await retry(join, retry_for_s, events)
    if stored_manifest is None:  # a returning peer has its weights on disk already
        size = manifest.model.size
        check_resources(manifest, root, size.logged_bytes, FLOAT_BYTES * size.logged_dense)
    fetch_layout = partial(_fetch_layout, manifest, client, folder)
    layout = await retry(fetch_layout, retry_for_s, events)
    return RunAccess(
        invite=invite,
        manifest=manifest,
        layout=layout,
        key=key,
        trust=trust,
        client=client,
        process=process,
        is_returning=is_returning,
        pipes=pipes,
    )


def _stored_manifest(folder: Folder, run: RunId) -> Manifest | None:
    try:
        manifest = manifest_from_bytes(folder.read(MANIFEST_FILE) or b"")
    except ConfigError:
        return None
    return manifest if manifest.run_id() == run else None


async def _fetch_layout(manifest: Manifest, client: AveragingClient, folder: Folder) -> Layout:
    """Returns the layout from the peer's folder, or else from the host."""
    data = folder.read(LAYOUT_FILE) or b""
    if digest_of(data) != manifest.layout_digest:
        data = await host_exchange(client).fetch(
            FetchRequest(manifest.layout_digest), MAX_LAYOUT_BYTES
        )
        folder.replace(LAYOUT_FILE, data)
    return unpack_layout(data, manifest)


# ---------------------------------------------------------------- streams to other peers


class PeerNetwork:
    """Opens streams over p2p, and falls back to a tunnel for the host.

    The tunnel goes through the port of the averaging service, which is open anyway.

    Args:
        gossip: The p2p network, or None if this peer has no node.
        client: Opens the tunnel.
        host: Returns the id of the host's storage peer.
        events: Is told when p2p fails and the tunnel works.

    Attributes:
        has_used_tunnel: The newest stream to the host is a tunnel.
    """

    def __init__(
        self,
        gossip: GossipNetwork | None,
        client: AveragingClient,
        host: Callable[[], PeerId],
        events: EventSink | None = None,
    ) -> None:
        self.gossip = gossip
        self.has_used_tunnel = False
        self._events = events
        self._redial_host_at_s = 0.0
        self._client = client
        self._host = host

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[Any, bool]:
        """Returns a stream to `peer`, and whether it is new rather than reused.

        Raises:
            Unreachable: No stream could be opened.
        """
        if peer == self._host():
            return await self._open_to_host(peer, addresses)
        if self.gossip is None:
            raise Unreachable("this peer reaches the host only")
        return await self.gossip.open(peer, addresses)

    async def _open_to_host(self, host: PeerId, addresses: Sequence[str]) -> tuple[Any, bool]:
        if self.gossip is not None and await self._may_dial(host):
            try:
                opened = await self.gossip.open(host, addresses)
            except Unreachable:
                self._redial_host_at_s = time.monotonic() + REDIAL_HOST_S
            else:
                self.has_used_tunnel = False
                return opened

        tunnel = await self._client.open_tunnel()
        if not self.has_used_tunnel and self.gossip is not None and self._events is not None:
            reason = "p2p does not reach the host, so this peer uses the host's service port"
            self._events.emit("through-host", reason=reason)
        self.has_used_tunnel = True
        return tunnel, True

    async def _may_dial(self, host: PeerId) -> bool:
        if time.monotonic() >= self._redial_host_at_s:
            return True
        try:
            # The node keeps dialling its bootstrap nodes, so it may be connected by now.
            return host in await self.connections()
        except Unreachable:
            return False

    async def connections(self) -> dict[PeerId, Route]:
        """Returns the peers that are connected over p2p now, each with the kind of connection.

        Raises:
            Unreachable: p2pd does not answer.
        """
        if self.gossip is None:
            return {}
        return await self.gossip.node.daemon.connections()

    def release(self, peer: PeerId, stream: Any) -> None:
        """Keeps a p2p stream for reuse, and closes a tunnel."""
        is_p2p = hasattr(stream, "is_open")
        if self.gossip is not None and is_p2p:
            self.gossip.release(peer, stream)
        else:
            stream.abort()


def host_exchange(client: AveragingClient) -> Exchange:
    """Returns an exchange that only fetches from the host, through the tunnel."""
    return Exchange(
        me=PeerId("reader"),
        network=PeerNetwork(None, client, lambda: HOST),
        credentials=lambda: client.credentials,
        check=lambda _peer, _credentials: "",
        addresses=lambda _peer: (),
        host=lambda: HOST,
    )


@asynccontextmanager
async def gossip_network(
    root: Path,
    invite: Invite,
    config: PeerConfig,
    events: EventSink,
) -> AsyncIterator[GossipNetwork]:
    """Runs this peer's p2p node, and saves the peers that it knows for its next start.

    Args:
        root: The peer's state directory.
        invite: Names the run and its bootstrap nodes.
        config: Has the addresses to listen on and to announce.
        events: Gets the node's events.

    Raises:
        ConfigError: An address is invalid, or its port is taken.
        Unreachable: The node cannot start or connect.
        ImportError: hivemind is not installed.
    """
    from decentra.gossip.network import GossipNetwork
    from decentra.gossip.node import GossipNode

    folder = Folder(root)
    node = await GossipNode.start(
        root / KEY_FILE,
        listen=config.listen,
        announce=config.announce,
        initial_peers=invite.bootstrap,
        known_peers=_read_known_peers(folder) + _contact_addresses(folder),
        relays=invite.relays,
        events=events,
    )
    try:
        yield GossipNetwork(node, invite.run_id)
    finally:
        with suppress(OSError):
            folder.replace(KNOWN_PEERS_FILE, json.dumps(list(node.known_peers())).encode())
        await node.close()


def _read_known_peers(folder: Folder) -> list[str]:
    try:
        addresses = json.loads(folder.read(KNOWN_PEERS_FILE) or b"[]")
    except ValueError:
        return []
    return [address for address in addresses if isinstance(address, str)]


def _contact_addresses(folder: Folder) -> list[str]:
    """Returns the addresses of the run's peers, which are saved even if the process is killed."""
    addresses: list[str] = []
    for contact in read_contacts(folder):
        if not is_hidden(contact.addresses):
            addresses += reversed(contact.addresses)  # the address book keeps the last ones
    return addresses


async def track_service_address(
    access: RunAccess, node: GossipNode, host: Callable[[], PeerId], events: EventSink
) -> None:
    """Keeps the client's addresses of the averaging service current, until it is cancelled.

    The service may have moved since the invite was made, so its address is looked up in the DHT.
    Any peer can publish one there. That is safe, because a client only talks to a service whose
    certificate the run key signed.

    A lookup costs about 2.5 kB for each node that it asks, so the pause grows with the nodes. It
    starts short again if the `host`'s node is connected although its service does not answer.
    """
    client = access.client
    last_lookup_s = time.monotonic()
    short_pause_s = 0.0
    while True:
        await asyncio.sleep(MIN_LOOKUP_PAUSE_S)
        connected: frozenset[PeerId] = frozenset()
        with suppress(Unreachable):  # p2pd is being restarted
            connected = await node.daemon.peers()
        if client.is_attached:
            last_lookup_s = time.monotonic()
        has_host_moved = not client.is_attached and host() in connected
        if not has_host_moved:
            short_pause_s = 0.0
        pause_s = short_pause_s if has_host_moved else LOOKUP_PAUSE_PER_NODE_S * len(connected)
        pause_s = min(pause_s, MAX_LOOKUP_PAUSE_S)
        if client.is_attached or time.monotonic() < last_lookup_s + pause_s:
            continue
        last_lookup_s = time.monotonic()
        short_pause_s = 2 * pause_s + MIN_LOOKUP_PAUSE_S
        published = await _published_addresses(node, access.trust.run_id)
        # The sample is random, so that no publisher can fill the list for good.
        sample = random.sample(published, min(MAX_SERVICE_ADDRESSES, len(published)))
        candidates = [*client.addresses[:1], *access.invite.services, *sample]
        addresses = tuple(dict.fromkeys(candidates))[:MAX_SERVICE_ADDRESSES]
        if set(addresses) != set(client.addresses):
            client.addresses = addresses
            events.emit("service-addresses", addresses=list(addresses))


async def _published_addresses(node: GossipNode, run: RunId) -> list[str]:
    """Returns the well-formed addresses of the run's service that are in the DHT."""
    from decentra.gossip import records

    try:
        bodies = await records.lookup(node, run)
    except DecentraError:  # the node reports its own failures
        return []
    addresses = []
    for body in bodies:
        address = body.decode(errors="replace")
        with suppress(ConfigError):
            split_address(address)
            addresses.append(address)
    return addresses
