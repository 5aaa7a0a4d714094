"""Strangers that come through a relay, or flood the relay, keep no invited caller out."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from decentra.doctor.finding import Level
from decentra.doctor.network import check_service
from decentra.errors import Unreachable
from decentra.gossip import daemon, service_pipe
from decentra.gossip.address import parse_multiaddr
from decentra.gossip.daemon import Stream
from decentra.gossip.dialer import _addresses_within
from decentra.gossip.node import GossipNode
from decentra.gossip.relayed_strangers import GRACE_S, IDLE_S, MAX_IDLE_STRANGERS, RelayedStrangers
from decentra.host.orders import Organiser
from decentra.ids import PeerId
from decentra.protocol.addresses import relayed_address
from decentra.protocol.messages import Route
from decentra.runs.reader import open_reader
from decentra.transport.reach import Scope
from decentra.transport.relay_limits import RelayLimits
from tests.adversarial.hosting import hosted
from tests.e2e.processes import LocalCluster
from tests.integration.gossip.local_nodes import EventWaiter, eventually, local_nodes
from tests.integration.gossip.test_gossip_relay import TIMEOUT_S, echoes, start_user

NUM_PIPES = 200  # more than the budgets for strangers' streams and connections


async def open_pipes(stranger: GossipNode, host: PeerId, stack: AsyncExitStack) -> list[Stream]:
    streams = []
    for _ in range(NUM_PIPES):
        with suppress(Unreachable):
            stream = await stranger.daemon.open_stream(host, service_pipe.PROTOCOL, TIMEOUT_S)
            stack.callback(stream.abort)
            stream.writer.write(b"\x16\x03")  # the start of a TLS handshake
            streams.append(stream)
    return streams


def test_readers_and_orders_get_through_a_relay_that_a_stranger_uses_too(tmp_path: Path) -> None:
    run = LocalCluster(tmp_path).init()

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            nodes = await stack.enter_async_context(local_nodes(tmp_path))
            relay = await nodes.start("relay", relay_limits=RelayLimits())
            via = relay.addresses[0]
            host = await stack.enter_async_context(hosted(run, with_storage_peer=True, relay=via))
            host_id = host.running.service.host
            service = relayed_address(via, host_id)
            invite = replace(host.invite(), bootstrap=(via,), services=("127.0.0.1:1", service))

            stranger = await nodes.start("stranger", listen=())
            await stranger.connect(host_id, [service], TIMEOUT_S)
            assert await stranger.route_to(host_id) is Route.RELAYED
            async with open_reader(invite) as reader:
                streams = await open_pipes(stranger, host_id, stack)
                assert len(streams) == NUM_PIPES
                await eventually(
                    lambda: sum(stream.is_open for stream in streams) <= 8,
                    TIMEOUT_S,
                    "one peer id keeps half of the places for strangers",
                )
                assert await reader.blob(reader.manifest.layout_digest)

            findings, _ = await check_service(invite)
            assert {finding.level for finding in findings} == {Level.OK}
            await Organiser(run, [service]).stop("through the relay")
            assert host.running.service.coordinator.state.stop_reason == "through the relay"

    asyncio.run(scenario())


@pytest.mark.trial
def test_a_flooded_relay_shields_itself_and_still_carries_large_transfers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            nodes = await stack.enter_async_context(local_nodes(tmp_path))
            events = EventWaiter()
            relay = await nodes.start("relay", relay_limits=RelayLimits(), events=events)
            address = parse_multiaddr(relay.addresses[0])
            for _ in range(daemon.CROWDED_FILES):
                stack.enter_context(socket.create_connection((address.host, address.port)))
            await events.wait_for("p2p-crowded")
            await events.wait_for("p2p-restarted", timeout_s=120)

            anna = await start_user(nodes, "anna", relay, listen=())
            ben = await start_user(nodes, "ben", relay, listen=())
            assert await echoes(anna, ben)

    asyncio.run(scenario())


def test_idle_strangers_lose_their_relayed_connections_and_peers_keep_theirs() -> None:
    admitted = PeerId("admitted")
    busy = PeerId("busy")
    newcomer = PeerId("newcomer")
    flood = [PeerId(f"stranger {number}") for number in range(MAX_IDLE_STRANGERS + 10)]
    routes = dict.fromkeys([admitted, busy, *flood], Route.RELAYED)
    routes[PeerId("direct")] = Route.DIRECT
    strangers = RelayedStrangers()
    strangers.admit(admitted)

    assert strangers.to_evict(routes, [busy], now_s=0.0) == []
    routes[newcomer] = Route.RELAYED
    evicted = strangers.to_evict(routes, [busy], now_s=GRACE_S + 1)
    assert len(evicted) == 11
    assert newcomer not in evicted
    assert set(strangers.to_evict(routes, [busy], now_s=IDLE_S + 1)) == set(flood)


def test_a_caller_on_the_internet_gets_no_call_back_into_a_private_network() -> None:
    hosts = (
        "/ip4/127.0.0.1",
        "/ip4/192.168.1.1",
        "/dns/localhost",
        "/ip6/::ffff:10.0.0.1",
        "/ip4/11.0.0.2",
    )
    texts = [f"{host}/tcp/22" for host in hosts]

    allowed = asyncio.run(_addresses_within({Scope.INTERNET}, texts))

    assert [address.host for address in allowed] == ["11.0.0.2"]
