"""A rollback reaches exactly the round that it names, or it is refused and changes nothing."""

import asyncio
import re
from typing import Any

import pytest

from decentra.config.resolve import resolve
from decentra.errors import Refused
from decentra.host.rollback_plan import RollbackPlan, plan_rollback, round_before
from decentra.protocol import log, serialization
from decentra.protocol.messages import RestorePoints, Role
from decentra.protocol.modes import new_run_state
from decentra.runs.coverage import report_coverage
from decentra.storage.fragment_store import MAX_UPDATES_PER_CHECKPOINT
from tests.sim.clock import on_virtual_time
from tests.sim.epochs import LAYOUTS, finish, hosted, join, until_over
from tests.sim.invariants import check_equal_weights
from tests.sim.small_run import ANNA, BEN, CLEO, HOST
from tests.sim.world import World, start_run

NUM_ROUNDS = 26  # the host's peer alone has then deleted the updates up to round 16


async def plan(world: World, to_round: int = 0, before_peer: str = "") -> RollbackPlan:
    answer = await world.order("restore-points", "")
    stored = serialization.from_bytes(RestorePoints, answer.encode())
    entries = [each for each in world.entries() if each.number in world.log_store.entries]
    if before_peer:
        to_round = round_before(world.manifest, entries, stored.points, before_peer)
    return plan_rollback(world.manifest, world.state, stored.points, to_round)


async def roll_back(world: World, planned: RollbackPlan) -> None:
    await world.order("rollback", str(planned.command))
    weights = {fragment: state.weights for fragment, state in world.state.fragment_states.items()}
    assert log.combined_digest(weights) == planned.command.weights


async def restart_host(world: World) -> None:
    world.crash_service()
    world.crash(HOST)
    world.start_host()
    await asyncio.sleep(20)


async def with_missed_rounds(**options: Any) -> World:
    """Returns a finished run in which ben missed rounds 4 to 10, and the host restarted."""
    world = hosted(ANNA, BEN, stop={"rounds": NUM_ROUNDS}, **options)
    join(world, ANNA, BEN, total_steps=2 * NUM_ROUNDS)
    await world.until_rounds(3)
    world.crash(BEN)
    await world.order("excuse", BEN)
    await world.until_rounds(7)
    join(world, BEN, total_steps=2 * NUM_ROUNDS)
    await world.until_rounds(2)
    await restart_host(world)
    await until_over(world)
    return world


def advised_rounds(world: World) -> list[int]:
    (warning,) = report_coverage(world.state)["coverage_warnings"]
    return [int(number) for number in re.findall(r"--to (\d+)", warning)]


@pytest.mark.slow_variants
@pytest.mark.parametrize("layout", LAYOUTS)
@on_virtual_time
async def test_the_advised_rollback_makes_up_for_the_missed_rounds(layout: str) -> None:
    world = await with_missed_rounds(layout=layout)
    assert advised_rounds(world) == [3]
    updates_of_round_4 = next(
        logged.entry.updates
        for logged in world.entries()
        if isinstance(logged.entry, log.Commit) and logged.entry.round == 4
    )
    planned = await plan(world, to_round=3)
    assert "discards the work of all peers in rounds 4 to 26" in planned.description
    await roll_back(world, planned)
    assert world.state.num_rounds == 3
    assert not world.machines[HOST].disk.has(updates_of_round_4[0].update)

    await restart_host(world)  # before its peer has taken the weights
    join(world, ANNA, BEN, total_steps=2 * NUM_ROUNDS)
    await finish(world)
    await roll_back(world, await plan(world, to_round=5))


@on_virtual_time
async def test_rounds_beyond_the_bound_are_neither_advised_nor_rounded_down() -> None:
    world = await with_missed_rounds(rounds={"history_bytes": 5000})
    assert world.state.kept_rounds == range(3)
    assert advised_rounds(world) == []
    with pytest.raises(Refused, match="rounds 0 to 2, 9, 16 to 25"):
        await plan(world, to_round=3)
    with pytest.raises(Refused):
        await world.roll_back(3)
    assert world.state.is_over
    await roll_back(world, await plan(world, to_round=9))  # a validated round


@on_virtual_time
async def test_a_damaged_or_missing_update_ends_the_history() -> None:
    world = await with_missed_rounds()
    files = world.machines[HOST].disk.files
    first, second, *_ = (update.update for update in world.updates())
    files[second] = files[first]
    with pytest.raises(Refused, match="missing or damaged"):
        await roll_back(world, await plan(world, to_round=3))
    assert world.state.is_over

    del files[second]
    await restart_host(world)
    assert world.state.kept_rounds == range(2)
    assert advised_rounds(world) == []


@on_virtual_time
async def test_after_a_take_over_only_the_rounds_of_the_new_host_are_offered() -> None:
    world = await with_missed_rounds()
    world.crash_service()
    world.crash(HOST)
    assert world.take_over(ANNA)
    await world.until(lambda: world.state.host != HOST)
    assert advised_rounds(world) == []
    with pytest.raises(Refused, match="Available for --to: rounds 16 to 25"):
        await plan(world, to_round=3)
    with pytest.raises(Refused, match="weights from before anna"):
        await plan(world, before_peer=ANNA)
    await roll_back(world, await plan(world, to_round=17))


@on_virtual_time
async def test_a_round_that_has_not_moved_the_weights_is_reached_exactly() -> None:
    world = hosted(ANNA)
    join(world, ANNA, max_steps=4)  # the later slices are empty
    await until_over(world)
    assert world.state.get_round_weights(2) == world.state.get_round_weights(5)
    await roll_back(world, await plan(world, to_round=3))
    assert world.state.num_rounds == 3
    world.start(HOST, Role.STORAGE)
    join(world, ANNA)
    await finish(world, may_miss=[ANNA])


@pytest.mark.slow
@on_virtual_time
async def test_an_async_run_refuses_a_round_that_has_gone_since_the_question() -> None:
    world = await start_run(ANNA, step_s=0.05)
    await world.until_rounds(5)
    early = await plan(world, to_round=3)
    await world.until_rounds(2 * MAX_UPDATES_PER_CHECKPOINT)
    world.crash(ANNA)
    with pytest.raises(Refused):
        await roll_back(world, early)
    with pytest.raises(Refused, match="Available for --to: rounds 0, 4, 8"):
        await plan(world, to_round=3)
    await roll_back(world, await plan(world, to_round=70))
    assert "initial weights" in (await plan(world, before_peer=ANNA)).description


@pytest.mark.slow
@on_virtual_time
async def test_a_mixture_goes_back_to_an_old_round_with_a_lower_learning_rate() -> None:
    """ben's experts miss some rounds, so the fragments' own checkpoints have no common round."""
    world = await start_run(ANNA, BEN, is_trusted=False, step_s=0.1)
    world.crash(BEN)
    await world.until_rounds(5)
    world.start(BEN)
    await world.until(lambda: world.state.num_rounds >= 2 * MAX_UPDATES_PER_CHECKPOINT + 20)
    await restart_host(world)
    old = next(each for each in world.agent(HOST).handler.checkpoints() if each.point.round > 20)
    assert old.point.round < MAX_UPDATES_PER_CHECKPOINT

    discarded = world.agent(HOST).handler.checkpoints()[-3]
    expected = new_run_state(resolve(world.manifest))
    for logged in world.entries():
        if expected.num_rounds < old.point.round:
            expected.apply(logged.number, logged.entry)
    await world.roll_back(old.point.round, lr_factor=0.25)
    (rollback,) = world.rollbacks()
    states = expected.fragment_states.values()
    assert dict(rollback.weights) == {state.fragment: state.weights for state in states}

    await restart_host(world)
    world.start(CLEO)
    await world.until_all_move(2, 60)
    for peer in (ANNA, BEN, CLEO):
        assert world.machines[peer].trainer.schedule.lr_factor == 0.25
    with pytest.raises(Refused):
        await plan(world, to_round=discarded.point.round)
    check_equal_weights(world)


@on_virtual_time
async def test_a_trainer_makes_no_step_until_it_has_all_restored_weights() -> None:
    world = await start_run(ANNA, is_trusted=False)
    machine = world.machines[ANNA]
    machine.slow_jobs["read_weights"] = 60.0
    await world.until_rounds(2)
    await world.roll_back(1)
    await asyncio.sleep(1)
    num_steps = machine.trainer.num_steps
    await asyncio.sleep(50)
    assert machine.trainer.num_steps == num_steps
    await world.until_all_move(2, 60)
