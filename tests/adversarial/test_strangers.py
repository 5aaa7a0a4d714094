"""Strangers get a budget at every port, and invited callers get through from the same address.

`tests/bench/strangers.py` does the same to a host's process with 5,000 connections at each port.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import psutil
import pytest

from decentra.averaging import rpc, server
from decentra.averaging.ticket import TicketChecker, new_ticket
from decentra.errors import Refused
from decentra.gossip import daemon, dht, guard, records
from decentra.gossip.address import parse_multiaddr
from decentra.gossip.daemon import Stream
from decentra.gossip.node import GossipNode
from decentra.ids import PeerId
from decentra.monitoring.page import page
from decentra.protocol.messages import Counters, Heartbeat
from decentra.transport import listener
from decentra.transport.budget import Budget, holder_of_address
from tests.stranger import HABITS, Counts, flood, hold_once

sys.path.insert(0, str(Path(__file__).parents[1] / "integration" / "averaging"))
sys.path.insert(0, str(Path(__file__).parents[1] / "integration" / "gossip"))
import gossip_world
from averaging_world import ALICE, BOB, MALLORY, RUN_KEY, hello, meet, run, until, world
from hivemind.dht.routing import DHTID  # after decentra.gossip, which imports hivemind quickly
from hivemind.p2p import PeerID
from hivemind.proto import dht_pb2
from hivemind.utils.serializer import MSGPackSerializer

NUM_CONNECTIONS = 700  # more than all budgets of one port together
PROTOCOL = "/test/echo"


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def num_accepted(port: int) -> int:
    """Returns how many connections to a port have a descriptor in this process."""
    sockets = psutil.Process().net_connections("tcp")
    return sum(bool(entry.raddr) and entry.laddr.port == port for entry in sockets)


# ---------------------------------------------------------------- the budget


def test_a_full_budget_evicts_from_the_holder_that_has_most() -> None:
    async def story() -> None:
        evicted: list[str] = []
        budget = Budget[str](evicted.append, max_items=4, max_per_holder=3)
        for item in ("peer 1", "flood 1", "flood 2", "flood 3", "flood 4", "newcomer 1"):
            assert budget.add(item, holder=item.split()[0])
        assert evicted == ["flood 1", "flood 2"]

    run(story())


def test_young_items_only_make_room_for_a_holder_that_has_fewer() -> None:
    async def story() -> None:
        evicted: list[int] = []
        budget = Budget[int](evicted.append, max_items=3, max_per_holder=3, grace_s=60)
        assert [budget.add(item, "flood") for item in range(4)] == [True, True, True, False]
        assert budget.add(9, "newcomer")
        assert evicted == [0]

    run(story())


def test_an_ipv6_network_is_one_address() -> None:
    assert holder_of_address("2001:db8::1") == holder_of_address("2001:db8::ffff:2")
    assert holder_of_address("2001:db8::1") != holder_of_address("2001:db8:0:1::1")
    assert holder_of_address("::ffff:203.0.113.7") == "203.0.113.7"


# ---------------------------------------------------------------- the averaging service


@pytest.mark.parametrize(
    ("habits", "num_connections"),
    [
        pytest.param(("silent", "hello"), NUM_CONNECTIONS, id="connections"),
        pytest.param(("unfinished", "cancel", "large", "deaf"), 24, id="calls"),
    ],
)
def test_peers_and_orders_get_through_a_flood(
    habits: tuple[str, ...], num_connections: int
) -> None:
    async def story() -> None:
        async with world() as w:
            alice = await w.peer()
            session = await meet(alice, hello())
            port = port_of(w.address)
            async with flood("service", port, num_connections, habits) as counts:
                await until(lambda: counts.num_opened > 2 * num_connections)
                assert num_accepted(port) <= listener.MAX_SILENT
                await session.send(Heartbeat(1, Counters(num_steps=7)))
                peers = w.service.coordinator.peers
                await until(lambda: peers[ALICE.peer_id].counters.num_steps == 7)
                await session.close()
                await (await meet(alice, hello())).close()
                await w.peer(BOB)
                assert "enough" in await w.client(token=b"").command(RUN_KEY, "stop", "enough")

    run(story())


def test_only_admitted_connections_outlast_the_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "SILENT_S", 1.0)
    monkeypatch.setattr(listener, "UNADMITTED_S", 1.0)

    async def story() -> None:
        async with world() as w:
            session = await meet(await w.peer(), hello())
            port = port_of(w.address)
            async with asyncio.timeout(rpc.CALL_S):
                await asyncio.gather(*(hold_once("service", port, h, Counts()) for h in HABITS))
            await session.send(Heartbeat(1, Counters(num_steps=7)))
            peers = w.service.coordinator.peers
            await until(lambda: peers[ALICE.peer_id].counters.num_steps == 7)
            await session.close()

    run(story())


def test_many_calls_without_credentials_end_the_connection() -> None:
    async def story() -> None:
        async with world() as w, asyncio.timeout(rpc.CALL_S):
            await hold_once("service", port_of(w.address), "unfinished", Counts())

    assert server.MAX_UNADMITTED_CALLS < rpc.MAX_STREAMS_PER_CONNECTION
    run(story())


def test_a_large_request_is_only_read_with_credentials() -> None:
    async def story() -> None:
        async with world() as w:
            metadata = (await w.peer())._credentials
            large = bytes(1 << 20)
            async with w.client(token=b"")._using() as link:
                with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
                    await rpc.multicallable(link.channel, "Describe")(large, timeout=1.0)
            async with w.client(token=b"")._using() as link:
                assert await link.call("Describe", large, metadata)

    run(story())


def test_a_ticket_needs_the_invite_and_is_good_once() -> None:
    checker = TicketChecker(RUN_KEY.public)
    ticket = new_ticket(RUN_KEY.public).encode()
    assert not checker.has_ticket(new_ticket(MALLORY.public).encode())
    assert checker.has_ticket(b"\x16\x03" + ticket + b"\x00")
    assert not checker.has_ticket(b"\x16\x03" + ticket + b"\x00")


def test_a_stranger_does_not_learn_the_key_of_tickets() -> None:
    async def story() -> None:
        async with world() as w:
            client = w.client(token=b"")
            async with client._using() as link:
                assert RUN_KEY.public not in await link.call("Describe", b"")
            with pytest.raises(Refused, match="signed by") as refusal:
                await client.command(MALLORY, "stop")
            assert RUN_KEY.peer_id not in str(refusal.value)

    run(story())


# ---------------------------------------------------------------- the page


def test_the_page_loads_during_a_flood() -> None:
    async def look() -> dict[str, Any]:
        return {}

    async def story() -> None:
        async with page(look, dict, "secret", "127.0.0.1", "127.0.0.1") as url:
            port = urlsplit(url).port or 0
            async with flood("page", port, NUM_CONNECTIONS) as counts:
                await until(lambda: counts.num_opened > 2 * NUM_CONNECTIONS)
                assert num_accepted(port) <= listener.MAX_SILENT
                with socket.create_connection(("127.0.0.1", port)) as browser:
                    browser.sendall(b"GET /secret/ HTTP/1.1\r\nHost: x\r\n\r\n")
                    assert b"200 OK" in await asyncio.to_thread(browser.recv, 100)

    run(story())


# ---------------------------------------------------------------- p2p


async def serve_echo(node: GossipNode) -> None:
    """A stream whose first line is "credentials" is admitted."""

    async def echo(peer: PeerId, stream: Stream) -> None:
        if await stream.reader.readline() == b"credentials\n":
            node.admit(peer)
        while data := await stream.reader.read(1 << 16):
            stream.writer.write(data)
            await stream.writer.drain()

    await node.serve(PROTOCOL, echo)


async def assert_echoes(stream: Stream, num_bytes: int) -> None:
    stream.writer.write(bytes(num_bytes))
    assert await stream.reader.readexactly(num_bytes) == bytes(num_bytes)


def test_a_crowded_p2pd_gets_a_listener_and_serves_peers_through_it(tmp_path: Path) -> None:
    async def story() -> None:
        async with gossip_world.world(tmp_path) as w:
            events = gossip_world.Recorder()
            target = await w.node("target", events=events)
            await serve_echo(target)
            addresses = target.addresses
            port = parse_multiaddr(addresses[0]).port
            async with flood("p2p", port, NUM_CONNECTIONS, ["silent"]):
                await events.seen("p2p-crowded")
                await events.seen("p2p-restarted")
                assert target.addresses == addresses
                peer = await w.node("peer", initial_peers=addresses)
                stream = await peer.daemon.open_stream(target.peer_id, PROTOCOL, 10)
                stream.writer.write(b"credentials\n")
                await assert_echoes(stream, 100 * listener.MAX_UNADMITTED_BYTES)
                stream.abort()
                await records.publish(peer, gossip_world.RUN, b"here", 60)
                assert len(target.dht.protocol.storage) == 1
                assert psutil.Process(target.daemon.pid).num_fds() < daemon.MAX_STRANGERS

    run(story())


def test_streams_without_credentials_make_room_for_others(tmp_path: Path) -> None:
    async def story() -> None:
        async with gossip_world.world(tmp_path) as w, AsyncExitStack() as stack:
            target = await w.node("target")
            await serve_echo(target)
            caller = await w.node("caller", initial_peers=target.addresses)

            async def open_stream() -> Stream:
                stream = await caller.daemon.open_stream(target.peer_id, PROTOCOL, 10)
                stack.callback(stream.abort)
                return stream

            admitted = await open_stream()
            admitted.writer.write(b"credentials\n")
            await assert_echoes(admitted, 1)
            max_streams = daemon.MAX_UNADMITTED_STREAMS_PER_PEER
            idle = [await open_stream() for _ in range(3 * max_streams)]
            async with asyncio.timeout(daemon.UNADMITTED_STREAM_S / 2):
                await until(lambda: sum(stream.is_open for stream in idle) == max_streams)
            await assert_echoes(admitted, 1)

    run(story())


def test_a_stranger_cannot_fill_the_dht_or_push_a_record_out(tmp_path: Path) -> None:
    async def story() -> None:
        async with gossip_world.world(tmp_path) as w:
            target = await w.node("target")
            stranger = await w.node("stranger", initial_peers=target.addresses)
            target_id = PeerID.from_base58(target.peer_id)
            protocol = target.dht.protocol
            run_key = DHTID.generate(records.KEY + gossip_world.RUN)
            value = MSGPackSerializer.dumps(b"junk")
            await records.publish(stranger, gossip_world.RUN, b"honest", 60)

            async def store(key: DHTID, subkey: bytes | None) -> bool:
                are_stored = await stranger.dht.protocol.call_store(
                    target_id, [key], [value], time.time() + 300, subkeys=[subkey]
                )
                return bool(are_stored and are_stored[0])

            assert not await store(run_key, bytes(guard.MAX_RECORD_BYTES))
            assert not await store(run_key, None), "it would replace all records of the key"
            for _ in range(20):
                assert await store(run_key, b"again and again")
            assert len(protocol.storage.get(run_key).value.expiration_heap) < 10
            for _ in range(2 * dht.MAX_RECORDS_PER_ADDRESS):
                await store(DHTID.generate(), b"subkey")
            assert len(protocol.storage) == dht.MAX_RECORDS_PER_ADDRESS - 1
            assert b"honest" in await records.lookup(target, gossip_world.RUN)

            stub = stranger.dht.protocol.get_stub(target_id)
            for _ in range(5):
                made_up = dht_pb2.NodeInfo(node_id=DHTID.generate().to_bytes())
                await stub.rpc_ping(dht_pb2.PingRequest(peer=made_up), timeout=10)
            with pytest.raises(Exception, match="expected one key"):
                await stub.rpc_find(dht_pb2.FindRequest(keys=[run_key.to_bytes()] * 2), timeout=10)
            assert list(protocol.routing_table.uid_to_peer_id) == [stranger.dht.node_id]

    run(story())
