"""Machines that train, merge or send slowly, in the simulated swarm."""

from __future__ import annotations

import asyncio

import pytest

from decentra.averaging import service
from decentra.peer import aggregator
from decentra.protocol.messages import Counters, Heartbeat, Role
from tests.sim import world as simulated
from tests.sim.clock import run
from tests.sim.test_recovery import ANNA, BEN, CLEO, DENSE, coordinator_of, started

NUM_EXPERTS, JOB_S = 24, 0.5


def test_all_parts_of_a_large_model_move(monkeypatch: pytest.MonkeyPatch) -> None:
    """Experts with one trainer have their next delta sooner than the dense module, which did not move at
    all while they were merged again and again.
    """
    shapes = [
        ("norm.weight", (4,)),
        *((f"layers.0.mlp.experts.{i}.w", (5, 4)) for i in range(NUM_EXPERTS)),
    ]
    monkeypatch.setattr(simulated, "SHAPES", shapes)
    monkeypatch.setattr(aggregator, "SMALL_ELEMENTS", 0)

    async def story() -> None:
        world = simulated.World(
            model={"num_experts": NUM_EXPERTS}, placement={"experts_per_peer": NUM_EXPERTS // 2}
        )
        await world.start_service()
        for name, role in (("host", Role.STORAGE), ("anna", Role.TRAINER), ("ben", Role.TRAINER)):
            world.start(name, role).job_s = JOB_S

        def moves() -> list[int]:
            return (
                []
                if world.service is None
                else sorted(
                    one.num_updates for one in world.service.coordinator.fragment_states.values()
                )
            )

        await world.until(lambda: moves()[-1] >= 6, 600)
        assert moves()[0] >= 4, moves()

    run(story())


def merges_in_a_minute(times_slower: float) -> int:
    """Merges of the dense module, with two usual trainers and one that is slower."""

    async def story() -> int:
        world = simulated.World()
        await world.start_service()
        world.start("host", Role.STORAGE)
        for name, factor in (("anna", 1), ("ben", 1), ("cleo", times_slower)):
            world.start(name, step_s=world.step_s * factor)
        await asyncio.sleep(60)
        assert world.service is not None
        return world.service.coordinator.num_rounds

    return run(story())


def test_a_slow_trainer_does_not_set_the_pace() -> None:
    assert min(merges_in_a_minute(3), merges_in_a_minute(10)) >= 0.8 * merges_in_a_minute(1)


async def num_merges(world: simulated.World, seconds: float) -> int:
    before = coordinator_of(world).num_rounds
    await asyncio.sleep(seconds)
    return coordinator_of(world).num_rounds - before


@pytest.mark.parametrize("what", ["processor", "uplink"])
def test_a_slow_reducer_does_not_set_the_pace(monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    """Its event loop is in time and its merges arrive before any deadline, so it was never
    replaced.
    """
    monkeypatch.setattr(simulated, "SHAPES", [("embed.weight", (8, 256)), *simulated.SHAPES[1:]])

    async def story() -> None:
        world = await started(ANNA, BEN, CLEO)
        usual = await num_merges(world, 30)
        slow = world.machines[
            next(
                task.reducer for task in coordinator_of(world).plan.tasks if task.fragment == DENSE
            )
        ]
        if what == "processor":
            slow.job_s = 1.0
        else:
            slow.up.bytes_per_s = 8e3  # enough for its own deltas
        await asyncio.sleep(40)
        assert await num_merges(world, 30) >= 0.8 * usual
        world.check()

    run(story())


def test_one_pause_of_a_trainer_costs_no_reducer_its_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aggregator, "SMALL_ELEMENTS", 0)

    async def story() -> None:
        world = await started(ANNA, BEN, CLEO, placement={"experts_per_peer": 2})
        await world.until_all_move(4, 60)
        idle = min({ANNA, BEN, CLEO} - {task.reducer for task in coordinator_of(world).plan.tasks})
        world.machines[idle].awake_at = asyncio.get_running_loop().time() + 3
        await world.until_all_move(4, 60)
        assert not coordinator_of(world).scheduler.doubts.until

    run(story())


def test_equally_slow_machines_try_one_other_reducer_only() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, CLEO)
        reducers = set()
        for machine in world.machines.values():
            machine.job_s = 1.0
        for _ in range(200):
            await asyncio.sleep(1)
            reducers |= {task.reducer for task in coordinator_of(world).plan.tasks}
        assert len(reducers) == 2

    run(story())


def test_a_slow_trainer_does_not_set_the_pace_where_trainers_take_turns() -> None:
    """Reducers forgot that it was slow whenever its turn was over. And peers that had rested made
    those with two turns in a row seem slow.
    """

    async def story(times_slower: float) -> int:
        world = await started(rounds={"overlap": False})
        for number in range(20):
            world.start(f"t{number}", step_s=world.step_s * (1 if number else times_slower))
        await asyncio.sleep(20)
        return await num_merges(world, 36)

    usual = run(story(1))
    assert usual >= 36 / 1.2 - 1, "a merge for every four steps of 0.3 s"
    assert run(story(10)) >= 0.8 * usual


def test_the_fragments_of_one_turn_share_an_entry() -> None:
    """An entry that came after the turn had changed made all peers of the next one seem slow, and
    no reducer waited for them again.
    """

    async def story() -> None:
        world = await started(latency_s=0.02, step_s=0.1)
        for number in range(100):
            world.start(f"t{number}")
        await asyncio.sleep(3)
        before = world.num_rounds
        num_of_dense = await num_merges(world, 3)
        assert 0 < world.num_rounds - before <= 1.2 * num_of_dense

    run(story())


def test_a_newcomer_on_a_slow_line_gets_the_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    """It threw each download away, since the run had moved on meanwhile."""
    monkeypatch.setattr(simulated, "SHAPES", [("embed.weight", (64, 256)), *simulated.SHAPES[1:]])

    async def story() -> None:
        world = await started(ANNA, BEN, codec={"name": "int4"})
        world.start(CLEO).down.bytes_per_s = 9e3  # about as much as the updates need
        await world.until(
            lambda: DENSE in coordinator_of(world).state.roster.merged_deltas.get(CLEO, {}), 60
        )
        world.check_equal()

    run(story())


def test_a_reducer_that_hangs_is_replaced_long_before_the_next_deltas_are_due() -> None:
    """Its heartbeats go on and the service has no news, so only a trainer's own deadline notices
    it.
    """

    async def story() -> None:
        world = simulated.World(rounds={"every_s": 120})
        await world.start_service()
        world.start("host", Role.STORAGE)
        for name in (ANNA, BEN, CLEO, "dora"):
            world.start(name)
        coordinator = coordinator_of(world)
        await world.until(lambda: coordinator.num_rounds >= 2)
        await asyncio.sleep(2)
        world.machines[
            next(task.reducer for task in coordinator.plan.tasks if task.fragment == DENSE)
        ].job_s = 1e6
        assert await num_merges(world, 120 + 60)

    run(story())


def test_a_service_with_a_backlog_does_not_wait_for_more_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With thousands of peers its pauses left less time than their heartbeats need."""

    async def story() -> None:
        world = await started(ANNA)
        assert world.service is not None
        monkeypatch.setattr(service, "PAUSE_PER_PEER_S", 1.0)
        for number in range(20 * service.MAX_BATCH_JOBS):
            world.service.deliver(ANNA, Heartbeat(1, Counters(), is_slow=number % 2 == 0))
        await asyncio.wait_for(world.service.status(), 5)

    run(story())
