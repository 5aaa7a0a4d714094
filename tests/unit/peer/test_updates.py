"""Each update reaches all peers, and travels to each of them once."""

from __future__ import annotations

import asyncio

from decentra.gossip.messages import Subscribe, UpdatePacket
from decentra.ids import Digest
from decentra.peer.update_cache import UpdateCache
from tests.sim.clock import run
from tests.sim.small_run import ANNA, BEN, DENSE
from tests.sim.world import World


def test_the_same_update_is_cached_for_different_weights() -> None:
    """After a rollback, a delta that is offered again can give the same update as before."""
    cache = UpdateCache(max_per_fragment=2)
    starts = (Digest("before"), Digest("after"))
    for start in starts:
        cache.add([UpdatePacket(DENSE, start, Digest("u"), b"")])
    for start in starts:
        assert cache.newest(DENSE, start) is not None


def test_peers_that_subscribe_to_each_other_do_not_send_an_update_back_and_forth() -> None:
    """Two peers do subscribe to each other for a moment when a fragment gets another reducer."""

    async def scenario() -> None:
        world = World()
        world.start_host()
        anna = world.start(ANNA).agent
        ben = world.start(BEN).agent
        await world.until_commits(3)

        async def bytes_of_five_commits() -> int:
            before = anna.exchange.sent_bytes + ben.exchange.sent_bytes
            await world.until_commits(5)
            return anna.exchange.sent_bytes + ben.exchange.sent_bytes - before

        usual_bytes = await bytes_of_five_commits()
        request = Subscribe(((DENSE, anna.replica.weights[DENSE].digest),))
        subscriptions = [
            asyncio.create_task(anna.exchange.subscribe(BEN, request)),
            asyncio.create_task(ben.exchange.subscribe(ANNA, request)),
        ]
        assert await bytes_of_five_commits() < 2 * usual_bytes
        for task in subscriptions:
            task.cancel()

    run(scenario())
