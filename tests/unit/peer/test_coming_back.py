"""A peer that was away, in the simulated swarm: it has all that it missed within seconds."""

from __future__ import annotations

import asyncio

import pytest

from decentra.ids import FragmentId
from decentra.protocol.messages import Role
from tests.sim import world as simulated
from tests.sim.clock import run

DENSE = FragmentId("dense/0")


def test_updates_that_a_peer_missed_come_without_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their reducers sent them long ago and do not send them again. The dense module is so large here that
    they are fewer bytes than its weights.
    """
    shapes = [
        ("embed.weight", (128, 128)),
        ("layers.0.mlp.experts.0.w", (5, 4)),
        ("layers.0.mlp.experts.1.w", (5, 4)),
    ]
    monkeypatch.setattr(simulated, "SHAPES", shapes)

    async def story() -> None:
        world = simulated.World(codec={"name": "int2"})
        await world.start_service()
        world.start("host", Role.STORAGE)
        world.start("anna")
        ben = world.start("ben")

        def num_updates() -> int:
            assert world.service is not None
            return world.service.coordinator.fragment_states[DENSE].num_updates

        await world.until(lambda: num_updates() >= 2)
        assert ben.agent is not None
        ben.agent.leave("a pause")
        await world.until(lambda: ben.agent is None)
        until = num_updates() + 3
        await world.until(lambda: num_updates() >= until)
        world.start("ben")
        began = asyncio.get_running_loop().time()
        await world.until(lambda: ben.agent is not None and ben.agent.replica.is_up_to_date)
        assert asyncio.get_running_loop().time() < began + 3
        assert DENSE not in [
            fields.get("fragment")
            for _, name, event, fields in world.events
            if (name, event) == ("ben", "recovered")
        ]

    run(story())
