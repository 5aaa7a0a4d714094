"""Authenticates a peer with the run's host, and starts the peer's p2p node.

When a peer joins, the coordinator (a gRPC server on the host) issues it signed credentials. The
peer also downloads the manifest and the layout, which specifies how the trainable tensors are
grouped for synchronisation.

The key, credentials, manifest and layout are saved in the peer's state directory, so a returning
peer can start while the host is offline.
"""

import asyncio
import json
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from decentra.averaging.client import AveragingClient
from decentra.config import Manifest, PeerConfig, manifest_from_bytes
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import Layout, unpack_layout
from decentra.devices.footprint import FLOAT_BYTES
from decentra.devices.memory import check_resources
from decentra.errors import (
    ConfigError,
    DecentraError,
    DuplicateProcess,
    HostBusy,
    Revoked,
    RunOver,
    Unreachable,
)
from decentra.gossip.download import Downloader
from decentra.gossip.service_pipe import ServicePipes
from decentra.ids import PeerId, RunId, compute_digest
from decentra.protocol import timing
from decentra.protocol.addresses import is_hidden
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair, load_key, load_or_create_key
from decentra.protocol.messages import Role
from decentra.protocol.names import pseudonym
from decentra.protocol.requests import GetBlob
from decentra.runs.peer_state import (
    CREDENTIALS_FILE,
    KEY_FILE,
    KNOWN_PEERS_FILE,
    LAYOUT_FILE,
    MANIFEST_FILE,
)
from decentra.runtime.system import EventSink, backoff
from decentra.storage.contacts import read_contacts
from decentra.storage.files import Folder
lazy from decentra.gossip.network import GossipNetwork
lazy from decentra.gossip.p2p.node import GossipNode

MAX_LAYOUT_BYTES = 64 << 20
HOST = PeerId("the host")  # stands in for the host's peer id in a list of download sources


async def retry[T](
    request: Callable[[], Awaitable[T]],
    retry_for_s: float,
    events: EventSink,
    progress: Callable[[], int] = lambda: 0,
) -> T:
    """Retries a request to the host with exponential backoff, and returns its result.

    Args:
        request: Makes one attempt.
        retry_for_s: How long to keep retrying after the first failure, before raising the last
            error.
        events: Receives an event for each failed attempt.
        progress: Returns a progress counter, such as the bytes downloaded. The retry period
            restarts whenever the counter has changed or the host reports that it is busy.

    Raises:
        Unreachable: The host is still not responding.
        DuplicateProcess: The host reports that another process is still running as this peer.
    """
    loop = asyncio.get_running_loop()
    last_progress = None
    until_text = " until the host responds or you press Ctrl-C" if retry_for_s == math.inf else ""
    pauses_s = backoff(timing.RETRY_S, timing.DIAL_S)
    while True:
        try:
            return await request()
        except (Unreachable, DuplicateProcess) as error:
            if progress() != last_progress or isinstance(error, HostBusy):
                last_progress = progress()
                deadline = loop.time() + retry_for_s
            if loop.time() >= deadline:
                raise
            events.emit("waiting", reason=f"{error}; trying again{until_text}")
            await asyncio.sleep(next(pauses_s))


# ---------------------------------------------------------------- Joining a run


@dataclass
class RunAccess:
    """A peer's authenticated connection to its run.

    Attributes:
        invite: The invite that the peer joined with.
        manifest: The run's verified manifest.
        layout: The run's verified layout.
        key: The key pair that identifies the peer.
        trust: The chain of trust for verifying signatures, rooted in the organiser's public key.
        client: The gRPC client for the coordinator, authenticated with the peer's credentials.
        process: A random id for this process, which lets the host detect duplicate processes.
        is_returning: Whether this peer had saved credentials from an earlier start.
        pipes: The tunnels that carry the client's connections if the host has no open port.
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


async def check_admission(
    invite: Invite, config: PeerConfig, root: Path, events: EventSink, retry_for_s: float
) -> bool:
    """Checks with the host whether `open_access` would succeed, without consuming the invite.

    The arguments and exceptions are the same as for `open_access`. A peer that has joined before
    does not wait for an unreachable host.

    Returns:
        True for a new peer that the host would admit, and False for a returning peer.
    """
    key = load_key(root / KEY_FILE) if (root / KEY_FILE).is_file() else Keypair.generate()
    trust = TrustChain(invite.run_id, invite.run_public)
    credentials = _stored_credentials(Folder(root), trust, key)
    client = AveragingClient(
        invite.services,
        trust,
        key=key,
        token=invite.token,
        credentials=credentials,
        pipes=ServicePipes(),
    )
    check_join = partial(
        client.check_join, Role(config.role), config.name or pseudonym(key.peer_id)
    )
    try:
        if credentials:
            await asyncio.wait_for(check_join(), timing.RECONNECT_S)
        else:
            await retry(check_join, retry_for_s, events)
    except Revoked, RunOver:
        raise
    except DecentraError, TimeoutError:
        if not credentials:
            raise
    finally:
        await client.close()
    return not credentials


async def open_access(
    stack: AsyncExitStack,
    invite: Invite,
    config: PeerConfig,
    root: Path,
    events: EventSink,
    retry_for_s: float,
) -> RunAccess:
    """Fetches and verifies a run's manifest, and requests credentials for this peer.

    If the coordinator is unreachable, a returning peer continues with its saved manifest and
    credentials.

    Args:
        stack: The exit stack that closes the client.
        invite: The invite to the run.
        config: The peer's settings.
        root: The peer's state directory.
        events: Receives an event for each failed attempt.
        retry_for_s: How long to retry.

    Raises:
        Refused: The coordinator rejects this peer. Only `DuplicateProcess` is retried.
        Unreachable: The coordinator is not responding.
        ConfigError: This machine has too little memory or disk space for the run.
    """
    key = load_or_create_key(root / KEY_FILE)
    trust = TrustChain(invite.run_id, invite.run_public)
    folder = Folder(root)
    credentials = _stored_credentials(folder, trust, key)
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
            await client.join(Role(config.role), process, config.peer_name)
        except Revoked, RunOver, DuplicateProcess:
            raise
        except DecentraError as error:
            if stored_manifest is None or not is_returning:
                raise
            events.emit("waiting", reason=f"{error}; continuing from this peer's saved state")
            return stored_manifest
        folder.replace(MANIFEST_FILE, manifest.to_bytes())
        folder.replace(CREDENTIALS_FILE, client.credentials)
        return manifest

    manifest = await retry(join, retry_for_s, events)
    if stored_manifest is None:  # a returning peer has its weights on disk already
        size = manifest.model.size
        check_resources(manifest, root, size.trainable_bytes, FLOAT_BYTES * size.trainable_dense)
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


def _stored_credentials(folder: Folder, trust: TrustChain, key: Keypair) -> bytes:
    credentials = folder.read(CREDENTIALS_FILE) or b""
    return b"" if trust.earlier_admission(credentials, key.peer_id) is None else credentials


def _stored_manifest(folder: Folder, run: RunId) -> Manifest | None:
    try:
        manifest = manifest_from_bytes(folder.read(MANIFEST_FILE) or b"")
    except ConfigError:
        return None
    return manifest if manifest.run_id() == run else None


async def _fetch_layout(manifest: Manifest, client: AveragingClient, folder: Folder) -> Layout:
    """Returns the layout from the peer's directory, downloading it from the host if necessary."""
    data = folder.read(LAYOUT_FILE) or b""
    if compute_digest(data) != manifest.layout_digest:
        request = GetBlob(manifest.layout_digest)
        data = await host_downloader(client).download(request, MAX_LAYOUT_BYTES, [HOST])
        folder.replace(LAYOUT_FILE, data)
    return unpack_layout(data, resolve(manifest))


def host_downloader(client: AveragingClient) -> Downloader:
    """Returns a downloader that fetches only from the host, and so needs no list of peers."""
    return Downloader(lambda _source, request, on_chunk: client.get_blob(request, on_chunk))


# ---------------------------------------------------------------- Connections to other peers


@asynccontextmanager
async def gossip_network(
    root: Path,
    invite: Invite,
    config: PeerConfig,
    events: EventSink,
) -> AsyncIterator[GossipNetwork]:
    """Runs this peer's p2p node, and on exit saves the known peers for the next start.

    Args:
        root: The peer's state directory.
        invite: The invite, which specifies the run and its bootstrap nodes.
        config: The peer's settings, with the addresses to listen on and to announce.
        events: Receives the node's events.

    Raises:
        ConfigError: An address is invalid, or its port is taken.
        Unreachable: The node cannot start or connect.
        ImportError: hivemind is not installed.
    """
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
    if not isinstance(addresses, list):
        return []
    return [address for address in addresses if isinstance(address, str)]


def _contact_addresses(folder: Folder) -> list[str]:
    """Returns the peer addresses in the contacts file.

    `KNOWN_PEERS_FILE` is only written on exit, whereas the contacts file also exists after a crash.
    """
    addresses: list[str] = []
    for contact in read_contacts(folder):
        if not is_hidden(contact.addresses):
            # Reverse the order, because the p2p node keeps only a peer's last few addresses.
            addresses += reversed(contact.addresses)
    return addresses
