"""The way into a run: its manifest, this peer's admission, and streams to the other peers."""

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
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from decentra.auth.credentials import TrustChain
from decentra.auth.invite import Invite
from decentra.auth.keys import Keypair, load_or_create_key
from decentra.averaging.client import AveragingClient
from decentra.config import Manifest, PeerConfig, manifest_from_bytes
from decentra.doctor.forecast import FLOAT_BYTES
from decentra.doctor.machine import check_room
from decentra.errors import AlreadyHere, ConfigError, DecentraError, Revoked, RunOver, Unreachable
from decentra.fragments.layout import Layout, unpack_layout
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import Get
from decentra.ids import PeerId, RunId, digest_of
from decentra.protocol.messages import Role
from decentra.runtime.system import Events, backoff
from decentra.storage.files import Folder
from decentra.transport.hostnames import split_address

if TYPE_CHECKING:  # hivemind is not on every machine
    from decentra.gossip.network import GossipNetwork
    from decentra.gossip.node import GossipNode

T = TypeVar("T")
# often only while there is no stream
SERVICE_LOOKUP_S, AWAY_LOOKUP_S, MAX_SERVICE_ADDRESSES = 30.0, 5.0, 8
SHARED_NAMES = frozenset(
    {"root", "user", "admin", "ubuntu", "debian", "ec2-user", "pi", "jovyan", "runner", "docker"}
)
MANIFEST_FILE, LAYOUT_FILE, CREDENTIALS_FILE, KNOWN_FILE = (
    "manifest.json",
    "layout",
    "credentials",
    "known-peers.json",
)
MAX_LAYOUT_BYTES = 64 << 20
HOST = PeerId(
    "the host"
)  # stands for its storage peer where the way there is the averaging service


def own_name() -> str:
    """The default name of a peer: its user's, or the machine's where the user has a name that
    many have.
    """
    with suppress(OSError, KeyError, ImportError):  # a container may run as a user that has no name
        if (user := getpass.getuser()) not in SHARED_NAMES:
            return PeerConfig(name=user[:64]).peer_name
    return PeerConfig(name=socket.gethostname().partition(".")[0][:64] or None).peer_name


@dataclass
class RunAccess:
    """The checked way into a run. ``process`` differs each time a peer starts."""

    invite: Invite
    manifest: Manifest
    layout: Layout
    key: Keypair
    trust: TrustChain
    client: AveragingClient
    process: str
    was_peer: bool = False


async def open_access(
    stack: AsyncExitStack,
    invite: Invite,
    config: PeerConfig,
    root: Path,
    events: Events,
    patience_s: float,
) -> RunAccess:
    """Fetch and check the manifest and be admitted. Raises Refused at once, Unreachable and
    AlreadyHere after ``patience_s``.

    A peer that was here before goes on with what it has while the service is away.
    """
    key, trust, folder = (
        load_or_create_key(root / "identity.key"),
        TrustChain(invite.run_id, invite.run_public),
        Folder(root),
    )
    credentials = folder.read(CREDENTIALS_FILE) or b""
    if trust.earlier_admission(credentials, key.peer_id) is None:
        credentials = b""
    client = AveragingClient(
        invite.services, trust, key=key, token=invite.token, credentials=credentials
    )
    stack.push_async_callback(client.close)
    stored, process = _stored_manifest(folder, invite.run_id), os.urandom(8).hex()

    async def enter() -> Manifest:
        try:
            manifest = stored or (await client.describe())[0]
            await client.join(
                Role(config.role), process, config.peer_name, is_returning=bool(credentials)
            )
        except DecentraError as error:
            if (
                stored is None
                or not credentials
                or isinstance(error, Revoked | RunOver | AlreadyHere)
            ):
                raise
            events.emit("waiting", reason=f"{error}; going on with what this peer has")
            return stored
        folder.replace(MANIFEST_FILE, manifest.canonical_bytes())
        folder.replace(CREDENTIALS_FILE, client.credentials)
        return manifest

    manifest = await patiently(enter, patience_s, events)
    if stored is None:  # a peer that returns has its weights on disk already
        size = manifest.model.size
        check_room(manifest, root, size.logged_bytes, FLOAT_BYTES * size.logged_dense)
    layout = await _layout_of(manifest, client, folder, patience_s, events)
    return RunAccess(
        invite, manifest, layout, key, trust, client, process, was_peer=bool(credentials)
    )


def _stored_manifest(folder: Folder, run: RunId) -> Manifest | None:
    with suppress(ConfigError):
        manifest = manifest_from_bytes(folder.read(MANIFEST_FILE) or b"")
        return manifest if manifest.run_id() == run else None
    return None


async def _layout_of(
    manifest: Manifest, client: AveragingClient, folder: Folder, patience_s: float, events: Events
) -> Layout:
    """From the file that the manifest names. Raises Unreachable, IntegrityError."""
    digest = manifest.layout_digest
    if digest_of(data := folder.read(LAYOUT_FILE) or b"") != digest:
        data = await patiently(
            lambda: files_of_host(client).fetch(Get(digest), MAX_LAYOUT_BYTES), patience_s, events
        )
        folder.replace(LAYOUT_FILE, data)
    return unpack_layout(data, manifest)


async def patiently(ask: Callable[[], Awaitable[T]], patience_s: float, events: Events) -> T:
    """Ask again while the host does not answer, or takes a killed process of this peer for a
    running one. Raises the last error after ``patience_s``.
    """
    deadline, pauses = time.monotonic() + patience_s, backoff(1.0, 5.0)
    while True:
        try:
            return await ask()
        except (Unreachable, AlreadyHere) as error:
            if time.monotonic() > deadline:
                raise
            events.emit("waiting", reason=f"{error}; trying again")
            await asyncio.sleep(next(pauses))


# ---------------------------------------------------------------- streams to other peers


class PeerNetwork:
    """``peer.exchange.Network``: p2p where this machine has a node. The host is also reached
    through its averaging service, a port that is open anyway.
    """

    def __init__(
        self, gossip: GossipNetwork | None, client: AveragingClient, host: Callable[[], PeerId]
    ) -> None:
        self.gossip, self._client, self._host = gossip, client, host

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[Any, bool]:
        """Raises Unreachable."""
        if self.gossip is not None:
            try:
                return await self.gossip.open(peer, addresses)
            except Unreachable:
                if peer != self._host():
                    raise
        if peer != self._host():
            raise Unreachable("this peer reaches the host only")
        return await self._client.open_tunnel(), True

    def give_back(self, peer: PeerId, line: Any) -> None:
        if self.gossip is not None and hasattr(line, "is_open"):
            self.gossip.give_back(peer, line)
        else:
            line.abort()


def files_of_host(client: AveragingClient) -> Exchange:
    """For ``fetch`` alone: files that the manifest names, and weights."""
    network = PeerNetwork(None, client, lambda: HOST)
    return Exchange(
        PeerId("reader"),
        network,
        lambda: client.credentials,
        lambda *_: "",
        lambda _: (),
        lambda: HOST,
    )


@asynccontextmanager
async def gossip_network(
    root: Path, invite: Invite, config: PeerConfig, events: Events
) -> AsyncIterator[GossipNetwork]:
    """This peer's p2p node, in one run. Peers that it knew are remembered for the next start.
    Raises ConfigError, PortTaken, Unreachable, ImportError.
    """
    from decentra.gossip.network import GossipNetwork
    from decentra.gossip.node import GossipNode

    folder, key_file, known = Folder(root), root / "identity.key", []
    with suppress(ValueError):
        known = [
            one for one in json.loads(folder.read(KNOWN_FILE) or b"[]") if isinstance(one, str)
        ]
    node = await GossipNode.start(
        key_file,
        listen=config.listen,
        announce=config.announce,
        initial_peers=invite.bootstrap,
        known_peers=known,
        events=events,
    )
    try:
        yield GossipNetwork(node, invite.run_id)
    finally:
        with suppress(OSError):
            folder.replace(KNOWN_FILE, json.dumps(list(node.known_peers())).encode())
        await node.close()


async def follow_service(access: RunAccess, node: GossipNode, events: Events) -> None:
    """Learn from the DHT where the averaging service is now: an invite may be older than its
    address.

    Any peer can publish an address: the certificate of the run key decides which service a peer
    talks to.
    """
    from decentra.gossip import records

    looked_at = time.monotonic()
    while True:
        await asyncio.sleep(AWAY_LOOKUP_S)
        if access.client.is_attached and time.monotonic() < looked_at + SERVICE_LOOKUP_S:
            continue
        looked_at = time.monotonic()
        found: list[str] = []
        with suppress(DecentraError):  # the node reports its own troubles
            for body in await records.lookup(node, access.trust.run_id):
                with suppress(ConfigError):
                    split_address(address := body.decode(errors="replace"))
                    found.append(address)
        # so that no publisher fills the list for good
        drawn = random.sample(found, min(MAX_SERVICE_ADDRESSES, len(found)))
        addresses = tuple(
            dict.fromkeys([*access.client.addresses[:1], *access.invite.services, *drawn])
        )[:MAX_SERVICE_ADDRESSES]
        if set(addresses) != set(access.client.addresses):
            access.client.addresses = addresses
            events.emit("service-addresses", addresses=list(addresses))
