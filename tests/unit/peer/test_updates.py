"""Updates on their way to all peers, in the simulated swarm: each one travels once."""

from __future__ import annotations

import asyncio

from decentra.gossip.messages import Subscribe, UpdateHeader
from decentra.ids import Digest, FragmentId
from decentra.protocol.messages import Role
from tests.sim.clock import run
from tests.sim.world import World

DENSE = FragmentId("dense/0")


def test_the_same_update_is_kept_for_other_weights() -> None:
    """After a run went back, a delta that is offered again can give the same update. Its witness
    did not find it, and the run stood still.
    """

    async def story() -> None:
        world = World()
        await world.start_service()
        anna = world.start("anna").agent
        assert anna is not None
        for start in (Digest("before"), Digest("after")):
            anna.merging.keep([UpdateHeader(DENSE, start, Digest("u"), b"")])
        assert all(
            anna._updates.newest(DENSE, start) is not None
            for start in (Digest("before"), Digest("after"))
        )

    run(story())


def test_peers_that_listen_to_each_other_do_not_send_an_update_back_and_forth() -> None:
    """Two do for a moment when a fragment gets another reducer, and a model of 300 M parameters
    took 60 times its updates then.
    """

    async def story() -> None:
        world = World()
        await world.start_service()
        world.start("host", Role.STORAGE)
        agents = [world.start(name).agent for name in ("anna", "ben")]
        await world.until(lambda: world.num_rounds >= 3)
        anna, ben = agents
        assert anna is not None
        assert ben is not None

        async def bytes_of_merges(num: int) -> int:
            before, until = (
                anna.exchange.sent_bytes + ben.exchange.sent_bytes,
                world.num_rounds + num,
            )
            await world.until(lambda: world.num_rounds >= until)
            return anna.exchange.sent_bytes + ben.exchange.sent_bytes - before

        usual = await bytes_of_merges(5)
        want = Subscribe(((DENSE, anna.replica.weights[DENSE].digest),))
        listening = [
            asyncio.create_task(one.exchange.follow(other.hello.peer, want))
            for one, other in ((anna, ben), (ben, anna))
        ]
        assert await bytes_of_merges(5) < 2 * usual
        for task in listening:
            task.cancel()

    run(story())
