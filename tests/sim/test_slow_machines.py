"""Machines that take long to merge each part of a large model, in the simulated swarm."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from decentra.member import merging
from decentra.protocol.events import Role
from tests.sim import world as simulated
from tests.sim.clock import run

NUM_EXPERTS, JOB_S = 24, 0.5


def slow_worker() -> Callable[..., Awaitable[Any]]:
    """One job after the other, as in the thread for tensors."""
    is_free = asyncio.Lock()

    async def compute(job: Callable[..., Any], *args: Any) -> Any:
        async with is_free:
            await asyncio.sleep(JOB_S)
            return job(*args)

    return compute


def test_all_parts_of_a_large_model_move(monkeypatch: pytest.MonkeyPatch) -> None:
    """Experts with one trainer have their next delta sooner than the trunk, which did not move at all while they were merged again and again."""
    shapes = [("norm.weight", (4,)), *((f"layers.0.mlp.experts.{i}.w", (5, 4)) for i in range(NUM_EXPERTS))]
    monkeypatch.setattr(simulated, "SHAPES", shapes)
    monkeypatch.setattr(merging, "SMALL_ELEMENTS", 0)

    async def story() -> None:
        world = simulated.World(model={"num_experts": NUM_EXPERTS}, placement={"experts_per_peer": NUM_EXPERTS // 2})
        await world.start_service()
        for name, role in (("host", Role.KEEPER), ("anna", Role.TRAINER), ("ben", Role.TRAINER)):
            agent = world.start(name, role).agent
            assert agent is not None
            agent.ports.compute = slow_worker()

        def moves() -> list[int]:
            return [] if world.service is None else sorted(one.num_moves for one in world.service.coordinator.standings.values())

        await world.until(lambda: moves()[-1] >= 6, 600)
        assert moves()[0] >= 4, moves()

    run(story())


def merges_in_a_minute(times_slower: float) -> int:
    """Merges of the trunk, with two usual trainers and one that is slower."""

    async def story() -> int:
        world = simulated.World()
        await world.start_service()
        world.start("host", Role.KEEPER)
        for name, factor in (("anna", 1), ("ben", 1), ("cleo", times_slower)):
            world.start(name, step_s=world.step_s * factor)
        await asyncio.sleep(60)
        assert world.service is not None
        return world.service.coordinator.num_rounds

    return run(story())


def test_a_slow_trainer_does_not_set_the_pace() -> None:
    assert min(merges_in_a_minute(3), merges_in_a_minute(10)) >= 0.8 * merges_in_a_minute(1)
