"""Streams between peers over real p2p daemons: used again, refused without credentials, and the host's
also through its averaging service's port.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from gossip_world import RUN, World, eventually, world

from decentra.errors import Refused, RejectedPayload, Unreachable
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import DeltaHeader, Get, Push, Subscribe, UpdateHeader
from decentra.gossip.network import GossipNetwork
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.peer.session import Signal
from decentra.protocol.messages import Stamp

UPDATE = bytes(range(256)) * 5000


class Local:
    """A peer that takes any delta of at most two megabytes, and has one file."""

    def __init__(self) -> None:
        self.deltas: list[tuple[PeerId, int, bytes]] = []
        self.kept: list[UpdateHeader] = []
        self.made: list[UpdateHeader] = []  # sent to all that want updates
        self.signal = Signal()

    def max_bytes(self, _fragment: FragmentId) -> int:
        return 2 << 20

    def check_sender(self, _sender: PeerId, _fragment: FragmentId) -> None:
        pass

    def take_delta(self, sender: PeerId, one: DeltaHeader, packet: bytes) -> None:
        if packet:
            self.deltas.append((sender, one.stamp.serial, packet))

    async def updates(self, want: Subscribe, after: int) -> tuple[int, Sequence[UpdateHeader]]:
        while len(self.made) <= after:
            await self.signal.next().wait()
        return len(self.made), [
            one for one in self.made[after:] if one.fragment in dict(want.fragments)
        ]

    def keep(self, updates: Sequence[UpdateHeader]) -> None:
        self.kept += updates

    async def file(self, get: Get) -> bytes | None:
        return UPDATE if get.digest == digest_of(UPDATE) else None


def check(_peer: PeerId, credentials: bytes) -> str:
    if credentials != b"admitted":
        raise Refused("join the run first")
    return ""


async def peer_client(
    one: World,
    name: str,
    credentials: bytes = b"admitted",
    host: PeerId | None = None,
    **options: Any,
) -> tuple[Exchange, Local, GossipNetwork]:
    node, local = await one.node(name, **options), Local()
    network = GossipNetwork(node, RUN)
    exchange = Exchange(
        node.peer_id, network, lambda: credentials, check, lambda peer: ADDRESSES.get(peer, ())
    )
    exchange.local, exchange.host = local, lambda: node.peer_id if host is None else host
    await network.serve(exchange.serve)
    ADDRESSES[node.peer_id] = node.addresses
    return exchange, local, network


ADDRESSES: dict[PeerId, tuple[str, ...]] = {}
DENSE, ROUTER, WEIGHTS = FragmentId("dense/0"), FragmentId("router/0"), Digest("w")


def deltas(serial: int, *packets: bytes) -> list[tuple[DeltaHeader, bytes]]:
    return [
        (DeltaHeader(fragment, Stamp("p", serial), (5,), len(packet)), packet)
        for fragment, packet in zip((DENSE, ROUTER), packets, strict=False)
    ]


def made(packet: bytes) -> UpdateHeader:
    return UpdateHeader(DENSE, WEIGHTS, digest_of(packet), packet)


def test_deltas_updates_and_files_travel(tmp_path: Path) -> None:
    async def story() -> None:
        async with world(tmp_path) as one:
            anna, hers, network = await peer_client(one, "anna")
            ben, local, _ = await peer_client(one, "ben")
            for serial in (1, 2):
                assert await anna.push(ben.me, deltas(serial, UPDATE[:70_000], b"small"))
            assert [packet for *_, packet in local.deltas] == [UPDATE[:70_000], b"small"] * 2
            assert len(network._kept[ben.me]) == 1, "one stream for both"
            with pytest.raises((Refused, Unreachable)):
                await anna.push(ben.me, deltas(4, UPDATE + UPDATE))
            assert await anna.fetch(Get(digest_of(UPDATE)), len(UPDATE), [ben.me]) == UPDATE
            with pytest.raises(Unreachable, match="does not have it"):
                await anna.fetch(Get(Digest("a" * 64)), 10, [ben.me])
            local.made = [made(UPDATE)]
            following = asyncio.create_task(anna.follow(ben.me, Subscribe(((DENSE, WEIGHTS),))))
            await eventually(lambda: hers.kept == [made(UPDATE)], 5, "anna has the update")
            local.made.append(made(b"little"))
            local.signal.set()
            await eventually(
                lambda: hers.kept == [made(UPDATE), made(b"little")],
                5,
                "anna has the next one, too",
            )
            local.made.append(replace(made(b"other"), digest=digest_of(b"named")))
            local.signal.set()
            with pytest.raises(RejectedPayload, match="another update than it named"):
                await following
            assert len(hers.kept) == 2

    asyncio.run(story())


def test_strangers_are_refused_and_a_delta_is_relayed_by_the_host(tmp_path: Path) -> None:
    async def story() -> None:
        async with world(tmp_path) as one:
            host, _, _ = await peer_client(one, "host")
            ben, local, _ = await peer_client(one, "ben", host=host.me)
            mallory, _, _ = await peer_client(one, "mallory", b"forged")
            with pytest.raises(Refused, match="join the run first"):
                await mallory.push(ben.me, deltas(1, b"x"))
            anna, _, network = await peer_client(one, "anna", host=host.me)

            async def only_host(peer: PeerId, addresses: Any, plain: Any = network.open) -> Any:
                if peer != host.me:
                    raise Unreachable("behind a router")
                return await plain(peer, addresses)

            network.open = only_host  # type: ignore[method-assign]
            assert not await anna.push(ben.me, deltas(1, b"delta")), "it went through the host"
            await eventually(
                lambda: [packet for *_, packet in local.deltas] == [b"delta"], 5, "ben has it"
            )
            with pytest.raises(Refused, match="its own deltas"):
                await anna.send_push(
                    host.me, Push(ben.me, (deltas(1, b"delta")[0][0],)), [b"delta"]
                )

    asyncio.run(story())
