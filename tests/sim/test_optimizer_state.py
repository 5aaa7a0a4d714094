"""The state of a host-only outer optimizer survives a restart, and follows a rollback.

Slice k of R is in the weights `(1 - momentum ** (R - k + 2)) / (1 - momentum)` times.
"""

import asyncio

import pytest

from decentra.config.resolve import resolve
from decentra.storage.optimizer_states import OptimizerStates, max_states
from decentra.storage.retention import make_retention
from tests.sim.clock import on_virtual_time
from tests.sim.epochs import hosted, join, measure_slices
from tests.sim.small_run import ANNA, BEN, HOST
from tests.sim.world import World, start_run

MOMENTUM = 0.5
# Twice the mean of two peers is their sum.
NESTEROV = {"optimizer": "nesterov", "lr": 2, "options": {"momentum": MOMENTUM}}


async def after_rounds(num_rounds: int, total: int = 5) -> World:
    world = hosted(ANNA, BEN, outer=NESTEROV, stop={"rounds": total})
    join(world, ANNA, BEN, total_steps=2 * total, step_s=2.0)
    await world.until_rounds(num_rounds)
    await asyncio.sleep(1)
    return world


async def has_whole_momentum(world: World) -> bool:
    await world.until(lambda: world.state.is_over)
    await asyncio.sleep(5)
    total = world.state.num_rounds
    expected = [(1 - MOMENTUM ** (total - index + 1)) / (1 - MOMENTUM) for index in range(total)]
    measured = list(measure_slices(world, ANNA).values())[:total]
    return measured == pytest.approx(expected, abs=0.01)


@on_virtual_time
async def test_a_power_cut_at_the_host_loses_no_momentum() -> None:
    world = await after_rounds(2)
    world.crash_service()
    world.crash(HOST)
    world.start_host()
    assert await has_whole_momentum(world)


@pytest.mark.parametrize("target", [0, 1, 2])
@on_virtual_time
async def test_a_rollback_takes_the_momentum_back(target: int) -> None:
    world = await after_rounds(target)
    await world.until_rounds(2)
    await world.roll_back(target)
    assert world.state.num_rounds == target
    assert await has_whole_momentum(world)


@on_virtual_time
async def test_a_new_host_says_that_it_lacks_the_momentum() -> None:
    world = await after_rounds(3)
    world.crash_service()
    world.crash(HOST)
    assert world.take_over(BEN)
    assert not await has_whole_momentum(world)
    assert [event.name for event in world.events].count("optimizer-state-lost") == 1


@pytest.mark.slow
@on_virtual_time
async def test_in_format_13_only_the_host_reduces_and_it_keeps_few_states() -> None:
    world = await start_run(ANNA, BEN, outer={"optimizer": "nesterov"}, run_format=13)
    await world.until_rounds(2 * max_states(make_retention(resolve(world.manifest))))
    fragments = world.state.fragment_states.values()
    assert {fragment.reducer for fragment in fragments} == {HOST}
    disk = world.machines[HOST].disk
    for fragment in world.state.fragment_states:
        assert (
            0
            < len(OptimizerStates(disk, disk).get_index(fragment))
            <= max_states(make_retention(resolve(world.manifest)))
        )
    assert "optimizer-state-lost" not in [event.name for event in world.events]
