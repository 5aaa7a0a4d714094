"""A peer that was away has all that it missed within seconds."""

from __future__ import annotations

from tests.sim.clock import now, run
from tests.sim.small_run import ANNA, BEN, DENSE, expert_shapes
from tests.sim.world import World


def test_a_peer_fetches_the_updates_that_it_missed_without_waiting_for_their_reducers() -> None:
    # The dense module is so large that a few updates are fewer bytes than its weights.
    world = World(shapes=[("embed.weight", (256, 128)), *expert_shapes(2)], codec={"name": "int2"})

    async def scenario() -> None:
        world.start_host()
        world.start(ANNA)
        ben = world.start(BEN)
        await world.until_rounds(2)
        world.agent(BEN).leave("a pause")
        await world.until(lambda: ben.agent is None)
        await world.until_rounds(3)

        world.start(BEN)
        began = now()
        await world.until(lambda: world.agent(BEN).replica.is_up_to_date)
        assert now() < began + 3
        fetched_weights = [fields["fragment"] for fields in world.events_of(BEN, "weights-fetched")]
        assert DENSE not in fetched_weights

    run(scenario())
