"""Experts whose trainer has left for good go to another peer."""

from __future__ import annotations

from decentra.ids import TRUNK, FragmentId, PeerId
from decentra.protocol.events import Role
from tests.sim.clock import run
from tests.sim.world import World


def test_an_adopted_expert_is_in_the_next_rounds_however_long_its_adopter_has_trained() -> None:
    world = World(0, placement={"adopt_s": 5})
    trunk = FragmentId(f"{TRUNK}/0")

    async def story() -> None:
        await world.start_service()
        world.start("host", Role.KEEPER)
        for name in ("stays", "leaves"):
            world.start(name).loop.expert_tokens_per_step = 2  # a quarter of the peer's tokens
        coordinator = world.service.coordinator
        await world.until(lambda: coordinator.num_rounds >= 40)

        adopter = world.machines[PeerId("stays")].loop
        (orphan,) = world.machines[PeerId("leaves")].loop.trained - adopter.trained
        world.crash("leaves")
        await world.until(lambda: orphan in adopter.trained)
        moves_then = {one.fragment: one.num_moves for one in coordinator.standings.values()}

        await world.until(lambda: coordinator.standings[orphan].num_moves > moves_then[orphan])
        assert coordinator.standings[trunk].num_moves <= moves_then[trunk] + 2
        world.check()

    run(story())
