"""Strangers get a budget, and invited callers get through a flood from another address."""

import asyncio
import socket
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import psutil
import pytest

import decentra.gossip  # noqa: F401  # hivemind can only be imported through it

# isort: split
from hivemind.dht.routing import DHTID
from hivemind.p2p import PeerID
from hivemind.proto import dht_pb2
from hivemind.utils.multiaddr import Multiaddr
from hivemind.utils.serializer import MSGPackSerializer

from decentra.averaging import rpc
from decentra.averaging.access_control import MAX_UNADMITTED_CALLS
from decentra.averaging.client import GrpcSession
from decentra.errors import Refused, Unreachable
from decentra.gossip import records
from decentra.gossip.p2p import daemon, dht, guard, node
from decentra.gossip.p2p.daemon import Stream
from decentra.gossip.p2p.node import GossipNode
from decentra.ids import PeerId
from decentra.monitoring import page
from decentra.monitoring.page import serve_page
from decentra.protocol import timing
from decentra.protocol.addresses import relayed_address
from decentra.protocol.messages import Counters, Heartbeat
from decentra.runtime.transport import listener
from decentra.runtime.transport.quota import Quota, quota_key_for_address
from tests.support.guest_runs import GuestRun
from tests.support.local_nodes import (
    INVITE,
    EventWaiter,
    local_nodes,
    positions_in_dht,
    publish,
)
from tests.support.local_service import (
    ALICE,
    BOB,
    MALLORY,
    RUN_KEY,
    LocalService,
    connect_and_await_plan,
    hello,
    local_service,
    run,
    until,
)
from tests.support.stranger import HABITS, Counts, flood, hold_once

NUM_CONNECTIONS = 700  # far more than the budget of a port
PROTOCOL = "/test/echo"

needs_second_address = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def num_accepted(port: int) -> int:
    """Returns how many connections to a port have a descriptor in this process."""
    sockets = psutil.Process().net_connections("tcp")
    return sum(bool(info.raddr) and info.laddr.port == port for info in sockets)


# ---------------------------------------------------------------- the budget


def test_a_full_budget_evicts_from_the_largest_holder() -> None:
    async def scenario() -> None:
        evicted: list[str] = []
        budget = Quota[str](evicted.append, max_items=4, max_per_key=3)
        for item in ("peer 1", "flood 1", "flood 2", "flood 3", "flood 4", "newcomer 1"):
            assert budget.add(item, quota_key=item.split()[0])
        assert evicted == ["flood 1", "flood 2"]

    run(scenario())


def test_young_items_only_make_room_for_a_holder_that_has_fewer() -> None:
    async def scenario() -> None:
        evicted: list[int] = []
        budget = Quota[int](evicted.append, max_items=3, max_per_key=3, grace_s=60)
        assert [budget.add(item, "flood") for item in range(4)] == [True, True, True, False]
        assert budget.add(9, "newcomer")
        assert evicted == [0]

    run(scenario())


def test_an_ipv6_network_is_one_address() -> None:
    assert quota_key_for_address("2001:db8::1") == quota_key_for_address("2001:db8::ffff:2")
    assert quota_key_for_address("2001:db8::1") != quota_key_for_address("2001:db8:0:1::1")
    assert quota_key_for_address("::ffff:203.0.113.7") == "203.0.113.7"


# ---------------------------------------------------------------- the averaging service


async def assert_heartbeat_arrives(host: LocalService, session: GrpcSession) -> None:
    await session.send(Heartbeat(1, Counters(num_steps=7)))
    await until(lambda: host.record_of(ALICE).counters.num_steps == 7)


@pytest.mark.slow_variants
@needs_second_address
@pytest.mark.parametrize(
    ("habits", "num_connections"),
    [
        pytest.param(("silent", "hello"), NUM_CONNECTIONS, id="connections"),
        pytest.param(("unfinished", "cancel", "large", "deaf"), 24, id="calls"),
    ],
)
def test_peers_and_commands_get_through_a_flood(
    habits: tuple[str, ...], num_connections: int
) -> None:
    async def scenario() -> None:
        async with local_service() as host:
            alice = await host.trainer()
            session = await connect_and_await_plan(alice, hello())
            port = port_of(host.address)
            async with flood("service", port, num_connections, habits) as counts:
                await until(lambda: counts.num_opened > 2 * num_connections)
                assert num_accepted(port) <= rpc.MAX_UNAUTHENTICATED
                await assert_heartbeat_arrives(host, session)
                await session.close()

                new_session = await connect_and_await_plan(alice, hello())
                await new_session.close()
                await host.trainer(BOB)
                assert "enough" in await host.client(token=b"").command(RUN_KEY, "stop", "enough")

    run(scenario())


@needs_second_address
def test_only_admitted_connections_outlast_the_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "UNADMITTED_S", 1.0)

    async def scenario() -> None:
        async with local_service() as host:
            session = await connect_and_await_plan(await host.trainer(), hello())
            port = port_of(host.address)
            async with asyncio.timeout(timing.CALL_S):
                strangers = [hold_once("service", port, habit, Counts()) for habit in HABITS]
                await asyncio.gather(*strangers)
            await assert_heartbeat_arrives(host, session)
            await session.close()

    run(scenario())


@needs_second_address
def test_many_calls_without_credentials_end_the_connection() -> None:
    async def scenario() -> None:
        async with local_service() as host, asyncio.timeout(timing.CALL_S):
            await hold_once("service", port_of(host.address), "unfinished", Counts())

    assert MAX_UNADMITTED_CALLS < rpc.MAX_STREAMS_PER_CONNECTION
    run(scenario())


def test_a_large_request_is_only_read_with_credentials() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            trainer = await host.trainer()
            large = bytes(1 << 20)
            async with host.client(token=b"")._shared_channel() as pinned:
                with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
                    await rpc.multicallable(pinned.channel, "Describe")(large, timeout=1.0)
            async with host.client(token=b"")._shared_channel() as pinned:
                assert await pinned.call("Describe", large, trainer._metadata)

    run(scenario())


def test_a_stranger_does_not_learn_the_key_that_encrypts_dht_records() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = host.client(token=b"")
            async with client._shared_channel() as pinned:
                assert RUN_KEY.public not in await pinned.call("Describe", b"")
            with pytest.raises(Refused, match="signed by") as refusal:
                await client.command(MALLORY, "stop")
            assert RUN_KEY.peer_id not in str(refusal.value)

    run(scenario())


# ---------------------------------------------------------------- the page


@needs_second_address
def test_the_page_loads_during_a_flood() -> None:
    source = GuestRun().page_source()

    async def scenario() -> None:
        async with serve_page(source, "secret", "organiser", "127.0.0.1", "127.0.0.1") as url:
            port = urlsplit(url).port or 0
            async with flood("page", port, NUM_CONNECTIONS) as counts:
                await until(lambda: counts.num_opened > 2 * NUM_CONNECTIONS)
                assert num_accepted(port) <= page.MAX_UNAUTHENTICATED
                with socket.create_connection(("127.0.0.1", port)) as browser:
                    browser.sendall(b"GET /secret/ HTTP/1.1\r\nHost: x\r\n\r\n")
                    assert b"200 OK" in await asyncio.to_thread(browser.recv, 100)

    run(scenario())


# ---------------------------------------------------------------- p2p


async def serve_echo(target: GossipNode) -> None:
    """Serves `PROTOCOL`, and admits a peer whose first line is "credentials"."""

    async def echo(_peer: PeerId, stream: Stream) -> None:
        if await stream.reader.readline() == b"credentials\n":
            target.exempt(stream)
        while data := await stream.reader.read(1 << 16):
            stream.writer.write(data)
            await stream.writer.drain()

    await target.serve(PROTOCOL, echo)


async def assert_echoes(stream: Stream, num_bytes: int) -> None:
    stream.writer.write(bytes(num_bytes))
    assert await stream.reader.readexactly(num_bytes) == bytes(num_bytes)


def test_a_p2pd_that_grows_too_large_is_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            events = EventWaiter()
            target = await nodes.start("target", events=events)
            pid = target.daemon.pid
            with monkeypatch.context() as patch:
                patch.setattr(node, "MAX_DAEMON_MEMORY_BYTES", 1 << 20)
                assert "p2pd uses" in (await events.wait_for("p2p-died"))["reason"]
            await events.wait_for("p2p-restarted")
            assert target.daemon.pid != pid

    run(scenario())


def test_an_odd_address_only_makes_its_peer_unreachable(tmp_path: Path) -> None:
    hosts = ("fe80::1%x", "::1", "1.2.3", "a..b", "_", "xn--", "a" * 64, "\0", "\ud800", "../..")
    addresses = [f"/{kind}/{host}/tcp/1" for kind in ("ip4", "ip6", "dns") for host in hosts]
    addresses += ["", "/", "/unix/etc/passwd", "/ip4/127.0.0.1/tcp/99999", "/ip4/127.0.0.1/udp/1"]

    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            caller = await nodes.start("caller")
            peer = nodes.peer_id("absent")
            relay = nodes.peer_id("relay")

            async def assert_unreachable(address: str) -> None:
                for text in (address, relayed_address(f"{address}/p2p/{relay}", peer)):
                    with pytest.raises(Unreachable) as failure:
                        await caller.connect(peer, [text], timeout_s=1)
                    assert str(failure.value).isascii()

            await asyncio.gather(*map(assert_unreachable, addresses))

    run(scenario())


def test_a_connection_over_an_unknown_transport_has_no_host_and_no_relay() -> None:
    for encoded in (b"", b"\xff\xff\x03"):
        assert not daemon._is_circuit(encoded)
        assert daemon._get_host(Multiaddr(encoded)) == ""


def test_streams_without_credentials_make_room_for_others(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes, AsyncExitStack() as stack:
            target = await nodes.start("target")
            await serve_echo(target)
            caller = await nodes.start("caller", initial_peers=target.addresses)

            async def open_stream() -> Stream:
                stream = await caller.daemon.open_stream(target.peer_id, PROTOCOL, timeout_s=10)
                stack.callback(stream.abort)
                return stream

            admitted = await open_stream()
            admitted.writer.write(b"credentials\n")
            await assert_echoes(admitted, 1)
            max_streams = daemon.MAX_UNADMITTED_STREAMS_PER_PEER
            idle = [await open_stream() for _ in range(3 * max_streams)]
            async with asyncio.timeout(listener.UNADMITTED_S / 2):
                await until(lambda: sum(stream.is_open for stream in idle) == max_streams)
            await assert_echoes(admitted, 1)

    run(scenario())


async def assert_routes_and_lookups_are_limited(stranger: GossipNode, target: GossipNode) -> None:
    stub = stranger.dht.protocol.get_stub(PeerID.from_base58(target.peer_id))
    for _ in range(5):
        invented = dht_pb2.NodeInfo(node_id=DHTID.generate().to_bytes())
        await stub.rpc_ping(dht_pb2.PingRequest(peer=invented), timeout=10)
    two_keys = [DHTID.generate().to_bytes()] * 2
    with pytest.raises(Exception, match="expected one key"):
        await stub.rpc_find(dht_pb2.FindRequest(keys=two_keys), timeout=10)
    assert list(target.dht.protocol.routing_table.uid_to_peer_id) == [stranger.dht.node_id]


def test_a_stranger_cannot_fill_the_dht_or_evict_a_record(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            target = await nodes.start("target")
            stranger = await nodes.start("stranger", initial_peers=target.addresses)
            target_id = PeerID.from_base58(target.peer_id)
            protocol = target.dht.protocol
            record_key = DHTID.generate(records.contacts_key(INVITE))
            value = MSGPackSerializer.dumps(b"junk")
            await publish(stranger, position=7)

            async def store(key: DHTID, subkey: bytes | None) -> bool:
                are_stored = await stranger.dht.protocol.call_store(
                    target_id, [key], [value], time.time() + 300, subkeys=[subkey]
                )
                return bool(are_stored and are_stored[0])

            assert not await store(record_key, bytes(guard.MAX_RECORD_BYTES))
            assert not await store(record_key, None), "it would replace all records of the key"
            for _ in range(20):
                assert await store(record_key, b"again and again")
            assert len(protocol.storage.get(record_key).value.expiration_heap) < 10
            for _ in range(2 * dht.MAX_RECORDS_PER_ADDRESS):
                await store(DHTID.generate(), b"subkey")
            assert len(protocol.storage) == dht.MAX_RECORDS_PER_ADDRESS - 1
            assert await positions_in_dht(target) == [7]

            await assert_routes_and_lookups_are_limited(stranger, target)

    run(scenario())
