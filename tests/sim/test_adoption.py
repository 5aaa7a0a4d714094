"""Experts whose trainer has left for good go to another peer."""

from __future__ import annotations

from decentra.ids import DENSE, FragmentId, PeerId
from decentra.protocol.messages import Role
from tests.sim.clock import run
from tests.sim.world import World


def test_an_adopted_expert_is_in_the_next_rounds_however_long_its_adopter_has_trained() -> None:
    world = World(0, placement={"adopt_s": 5})
    dense = FragmentId(f"{DENSE}/0")

    async def story() -> None:
        await world.start_service()
        world.start("host", Role.STORAGE)
        for name in ("stays", "leaves"):
            world.start(name).loop.expert_tokens_per_step = 2  # a quarter of the peer's tokens
        coordinator = world.service.coordinator
        await world.until(lambda: coordinator.num_rounds >= 40)

        adopter = world.machines[PeerId("stays")].loop
        (orphan,) = world.machines[PeerId("leaves")].loop.trained - adopter.trained
        world.crash("leaves")
        await world.until(lambda: orphan in adopter.trained)
        moves_then = {one.fragment: one.num_updates for one in coordinator.fragment_states.values()}

        await world.until(
            lambda: coordinator.fragment_states[orphan].num_updates > moves_then[orphan]
        )
        assert coordinator.fragment_states[dense].num_updates <= moves_then[dense] + 2
        world.check()

    run(story())
