"""Swarms on virtual time, without faults and with random ones."""

from __future__ import annotations

import asyncio

import pytest

from decentra.protocol.messages import Role
from tests.sim.clock import run
from tests.sim.seeds import simulate
from tests.sim.world import World


def test_two_peers_and_a_host_merge_rounds() -> None:
    async def story() -> None:
        world = World()
        await world.start_service()
        world.start("host", Role.STORAGE)
        for name in ("anna", "ben"):
            world.start(name)
        await world.until(lambda: world.num_rounds >= 5, 60)
        await asyncio.sleep(0.2)
        world.check()

    run(story())


@pytest.mark.parametrize("seed", range(4))
def test_random_histories(seed: int) -> None:
    assert not simulate(seed).violation
