"""Requests between peers over real p2p daemons."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from decentra.errors import Refused, RejectedPayload, Unreachable
from decentra.gossip.daemon import Stream
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import DeltaHeader, FetchRequest, Push, Subscribe, UpdatePacket
from decentra.gossip.network import GossipNetwork
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.protocol.messages import Stamp
from tests.digests import fake_digest
from tests.integration.gossip.local_nodes import RUN, LocalNodes, eventually, local_nodes

DENSE = FragmentId("dense/0")
ROUTER = FragmentId("router/0")
WEIGHTS = fake_digest("w")
LARGE = bytes(range(256)) * 5000
VALID_CREDENTIALS = b"admitted"


class FakeLocal:
    """Accepts any delta of at most 2 MiB, has the file `LARGE`, and publishes updates."""

    def __init__(self) -> None:
        self.received_deltas: list[bytes] = []
        self.received_updates: list[UpdatePacket] = []
        self._published: list[UpdatePacket] = []
        self._has_published = asyncio.Event()

    def publish(self, update: UpdatePacket) -> None:
        self._published.append(update)
        self._has_published.set()

    def max_bytes(self, _fragment: FragmentId) -> int:
        return 2 << 20

    def check_sender(self, _sender: PeerId, _fragment: FragmentId) -> None:
        pass

    def accept_delta(self, _sender: PeerId, _header: DeltaHeader, packet: bytes) -> None:
        if packet:
            self.received_deltas.append(packet)

    async def wait_for_updates(
        self, want: Subscribe, after: int
    ) -> tuple[int, Sequence[UpdatePacket]]:
        while len(self._published) <= after:
            self._has_published.clear()
            await self._has_published.wait()
        fragments = dict(want.fragments)
        updates = [update for update in self._published[after:] if update.fragment in fragments]
        return len(self._published), updates

    def store_updates(self, updates: Sequence[UpdatePacket]) -> None:
        self.received_updates += updates

    async def read_file(self, request: FetchRequest) -> bytes | None:
        return LARGE if request.digest == digest_of(LARGE) else None


@dataclass
class Peer:
    id: PeerId
    exchange: Exchange
    local: FakeLocal
    network: GossipNetwork


class Peers:
    """Starts peers that know each other's addresses. The first one is the host."""

    def __init__(self, nodes: LocalNodes) -> None:
        self._nodes = nodes
        self._addresses: dict[PeerId, tuple[str, ...]] = {}

    async def start(self, name: str, credentials: bytes = VALID_CREDENTIALS) -> Peer:
        node = await self._nodes.start(name)
        self._addresses[node.peer_id] = node.addresses
        network = GossipNetwork(node, RUN)
        exchange = Exchange(
            me=node.peer_id,
            network=network,
            credentials=lambda: credentials,
            check=check_credentials,
            addresses=lambda peer: self._addresses.get(peer, ()),
            host=lambda: next(iter(self._addresses)),
        )
        local = FakeLocal()
        exchange.local = local
        await network.serve(exchange.serve)
        return Peer(node.peer_id, exchange, local, network)


def check_credentials(_peer: PeerId, credentials: bytes) -> str:
    if credentials != VALID_CREDENTIALS:
        raise Refused("join the run first")
    return ""


def delta(
    packet: bytes, serial: int = 1, fragment: FragmentId = DENSE
) -> tuple[DeltaHeader, bytes]:
    return DeltaHeader(fragment, Stamp("p", serial), tokens=(5,), num_bytes=len(packet)), packet


def update_of(packet: bytes) -> UpdatePacket:
    return UpdatePacket(DENSE, WEIGHTS, digest_of(packet), packet)


async def check_deltas(anna: Peer, ben: Peer) -> None:
    for serial in (1, 2):
        deltas = [delta(LARGE[:70_000], serial), delta(b"small", serial, ROUTER)]
        assert await anna.exchange.push(ben.id, deltas)
    assert ben.local.received_deltas == [LARGE[:70_000], b"small"] * 2
    assert len(anna.network._idle[ben.id]) == 1, "both pushes used one stream"
    with pytest.raises((Refused, Unreachable)):
        await anna.exchange.push(ben.id, [delta(LARGE + LARGE, serial=4)])


async def check_files(anna: Peer, ben: Peer) -> None:
    assert await anna.exchange.fetch(FetchRequest(digest_of(LARGE)), len(LARGE), [ben.id]) == LARGE
    with pytest.raises(Unreachable, match="does not have it"):
        await anna.exchange.fetch(FetchRequest(Digest("a" * 64)), 10, [ben.id])


async def check_updates(anna: Peer, ben: Peer) -> None:
    received = anna.local.received_updates
    first = update_of(LARGE)
    second = update_of(b"little")

    ben.local.publish(first)
    following = asyncio.create_task(anna.exchange.subscribe(ben.id, Subscribe(((DENSE, WEIGHTS),))))
    await eventually(lambda: received == [first], 5, "anna has the first update")
    ben.local.publish(second)
    await eventually(lambda: received == [first, second], 5, "anna has the second update")

    ben.local.publish(replace(update_of(b"other"), digest=digest_of(b"announced")))
    with pytest.raises(RejectedPayload, match="different update than it announced"):
        await following
    assert len(received) == 2


def test_peers_exchange_deltas_files_and_updates(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            peers = Peers(nodes)
            anna = await peers.start("anna")
            ben = await peers.start("ben")
            await check_deltas(anna, ben)
            await check_files(anna, ben)
            await check_updates(anna, ben)

    asyncio.run(scenario())


def restrict_to(network: GossipNetwork, reachable: PeerId) -> None:
    open_stream = network.open

    async def restricted_open(peer: PeerId, addresses: Sequence[str]) -> tuple[Stream, bool]:
        if peer != reachable:
            raise Unreachable("behind a router")
        return await open_stream(peer, addresses)

    network.open = restricted_open  # type: ignore[method-assign]


def test_strangers_are_refused_and_the_host_relays_a_delta(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            peers = Peers(nodes)
            host = await peers.start("host")
            ben = await peers.start("ben")
            mallory = await peers.start("mallory", credentials=b"forged")
            with pytest.raises(Refused, match="join the run first"):
                await mallory.exchange.push(ben.id, [delta(b"x")])

            anna = await peers.start("anna")
            restrict_to(anna.network, host.id)
            header, packet = delta(b"delta")
            is_direct = await anna.exchange.push(ben.id, [(header, packet)])
            assert not is_direct
            await eventually(lambda: ben.local.received_deltas == [packet], 5, "ben has the delta")

            in_bens_name = Push(sender=ben.id, deltas=(header,))
            with pytest.raises(Refused, match="its own deltas"):
                await anna.exchange.send_push(host.id, in_bens_name, [packet])

    asyncio.run(scenario())
