"""A trainer whose steps produce NaN pauses, and exits only if the fault is its own."""

import asyncio
import math

import pytest

from decentra.averaging.client import RunStatus
from decentra.ids import PeerId
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from tests.sim.clock import on_virtual_time
from tests.sim.epochs import hosted, join
from tests.sim.small_run import ANNA, BEN, CLEO
from tests.sim.trainer import TOKENS_PER_STEP
from tests.sim.world import World, start_run


def status_of(world: World) -> RunReport:
    return build_status(RunStatus(world.manifest, world.state, *world.service.status()))


def set_drift(world: World, drift: float, *peers: PeerId) -> None:
    for peer in peers:
        world.machines[peer].trainer.drift = drift


async def two_trainers(*, is_sync: bool) -> World:
    if not is_sync:
        world = await start_run(ANNA, BEN)
    else:
        world = hosted(ANNA, BEN, step_s=1.0, stop={"rounds": 10})
        join(world, ANNA, BEN)
    await world.until_rounds(2)
    return world


@pytest.mark.parametrize("is_sync", [False, True], ids=["async", "sync"])
@on_virtual_time
async def test_if_all_peers_diverge_they_pause_until_a_rollback(is_sync: bool) -> None:
    world = await two_trainers(is_sync=is_sync)
    trainer = world.machines[ANNA].trainer
    num_finite_tokens = TOKENS_PER_STEP * trainer.num_steps
    set_drift(world, math.nan, ANNA, BEN)
    await asyncio.sleep(120)
    num_steps = trainer.num_steps
    await asyncio.sleep(120)

    status = status_of(world)
    assert trainer.num_steps == num_steps
    assert "anna, ben" in status["warnings"]["non_finite"]
    assert "stalled" in status["warnings"]
    assert "have paused" in status["headline"]
    (anna,) = [peer for peer in status["peers"] if peer["name"] == ANNA]
    assert 0 < anna["num_merged_tokens"] <= anna["num_tokens"] <= num_finite_tokens

    set_drift(world, 0.0, ANNA, BEN)
    await world.roll_back(1)
    await world.until_rounds(2)
    assert not {"non_finite", "stalled"} & status_of(world)["warnings"].keys()
    assert not world.failures


@on_virtual_time
async def test_a_paused_peer_retries_in_a_new_stage_and_does_not_delay_the_end() -> None:
    world = await start_run(ANNA)
    set_drift(world, math.nan, ANNA)
    await world.until(lambda: world.agent(ANNA).sender.guard.is_paused)
    await world.start_stage(learning_rate=0.01)
    await world.until(lambda: len(world.events_of(ANNA, "finite-state")) == 3)
    await world.order("stop", "enough")
    await world.until(lambda: world.state.is_over, 10)


@pytest.mark.parametrize("is_sync", [False, True], ids=["async", "sync"])
@on_virtual_time
async def test_a_peer_fails_if_another_stays_finite(is_sync: bool) -> None:
    world = await two_trainers(is_sync=is_sync)
    set_drift(world, math.nan, ANNA)
    await world.until(lambda: world.machines[ANNA].agent is None, 120)
    (failure,) = world.failures
    assert "other peers stay finite" in failure


@on_virtual_time
async def test_one_finite_peer_cannot_make_two_paused_ones_exit() -> None:
    world = await start_run(ANNA, BEN)
    set_drift(world, math.nan, ANNA, BEN)
    await world.until(lambda: "anna, ben" in status_of(world)["warnings"].get("non_finite", ""))
    world.start(CLEO, is_trusted=False)
    await world.until_rounds(5)
    assert not world.failures


@on_virtual_time
async def test_an_empty_slice_does_not_show_that_its_peer_is_finite() -> None:
    """On the same weights, a peer with a loss scale overflows, and one without computes NaN."""
    world = await two_trainers(is_sync=True)
    set_drift(world, math.nan, BEN)
    world.machines[ANNA].trainer.num_overflow_reports = 1
    await world.until(lambda: world.agent(ANNA).sender.guard.is_paused)
    await asyncio.sleep(120)
    assert world.agent(ANNA).view.swarm.clock.delivered == (BEN,)
    assert not world.failures


@on_virtual_time
async def test_occasional_bad_batches_do_not_pause_a_peer() -> None:
    world = await start_run(ANNA)
    trainer = world.machines[ANNA].trainer
    for _ in range(5):
        for values_N in trainer.values.values():
            values_N.fill_(math.nan)
        await world.until_rounds(3)
    assert not world.events_of(ANNA, "finite-state")
    assert world.agent(ANNA).heartbeats.process_work().num_tokens < trainer.totals.num_tokens
