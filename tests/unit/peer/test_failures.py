"""Failures at the edges of a peer: they are mapped or reported, and none ends the peer."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import AsyncExitStack
from itertools import islice
from typing import Any

import pytest

from decentra.errors import Unreachable, is_raised_by_decentra
from decentra.gossip.messages import Get
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.peer.replica import Due
from decentra.protocol.messages import Role
from decentra.runtime.event_loop import run_chore
from decentra.runtime.system import backoff
from tests.sim.clock import run
from tests.sim.world import World

DENSE = FragmentId("dense/0")


async def with_host_and_storage_peer(world: World) -> Any:
    """Returns the storage peer's agent, once it has the weights."""
    await world.start_service()
    world.start("host", Role.STORAGE)
    agent = world.start("storage", Role.STORAGE).agent
    await world.until(lambda: agent.replica.has_weights)
    return agent


def test_a_reset_of_a_new_stream_makes_a_fetch_try_the_next_source() -> None:
    world = World()

    async def story() -> None:
        agent = await with_host_and_storage_peer(world)
        for name in ("resets", "answers"):
            world.start(name, Role.STORAGE).disk.put(digest_of(b"file"), b"file")
        await asyncio.sleep(5)
        network = agent.ports.network
        open_stream = network.open

        async def open_and_reset(peer: PeerId, addresses: Any) -> Any:
            stream, _ = await open_stream(peer, addresses)
            if peer == "resets":
                stream.abort()
                return stream, True
            return stream, _

        network.open = open_and_reset
        request = Get(digest_of(b"file"))
        with pytest.raises(Unreachable, match="broke off"):
            await agent.exchange.fetch(request, 4, [PeerId("resets")])
        sources = [PeerId("resets"), PeerId("answers")]
        assert await agent.exchange.fetch(request, 4, sources) == b"file"

    run(story())


def test_the_worker_may_apply_an_update_while_the_next_entry_is_heard() -> None:
    world = World()

    async def story() -> None:
        replica = (await with_host_and_storage_peer(world)).replica
        due = Due(replica.fragment_states[DENSE], None, Digest("update"))
        queue = replica._due[DENSE]
        queue.extend([due, due])

        def find_while_the_worker_applies(*_update: object) -> bytes:
            if queue:
                queue.popleft()
            return b"packet"

        replica.sources.find = find_while_the_worker_applies
        replica._add_due(due)
        assert replica.position

    run(story())


def test_a_chore_that_fails_is_reported() -> None:
    world = World()

    async def sweep() -> None:
        raise KeyError("blob")

    async def story() -> None:
        async with AsyncExitStack() as stack:
            await run_chore(stack, sweep(), world.emitter("peer"))

    run(story())
    ((_, _, event, fields),) = world.events
    assert (event, fields["what"]) == ("operation-failed", "sweep")
    assert "KeyError" in fields["reason"]


def test_a_bug_of_ours_is_told_from_a_library_that_refuses_its_input() -> None:
    with pytest.raises(TypeError) as ours:
        list(islice(backoff(1, "eight"), 2))
    with pytest.raises(ValueError, match="Expecting") as theirs:
        json.loads("")
    assert is_raised_by_decentra(ours.value)
    assert not is_raised_by_decentra(theirs.value)


def test_peers_do_not_reconnect_in_step() -> None:
    first, second = (list(islice(backoff(1, 8, random.Random(peer)), 6)) for peer in "ab")
    assert not set(first) & set(second)
    for pause_s, longest_s in zip(first, (1, 2, 4, 8, 8, 8), strict=True):
        assert longest_s / 2 <= pause_s <= longest_s
