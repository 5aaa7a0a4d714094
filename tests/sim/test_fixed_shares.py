"""Simulated runs with fixed shares and no dense module."""

from __future__ import annotations

import asyncio
from typing import Any

from decentra.ids import FragmentId, PeerId
from decentra.monitoring import history
from decentra.peer.metrics import figures_of
from decentra.protocol import log
from decentra.protocol.messages import Role
from tests.sim.clock import run
from tests.sim.test_recovery import (
    ANNA,
    BEN,
    CLEO,
    HOST,
    agent_of,
    coordinator_of,
    has_gone_back,
)
from tests.sim.world import World, experts_only

TOKENS_PER_STEP = 8  # of ``machine.Training``


async def started(*trainers: PeerId, num_shares: int = 2, **changes: Any) -> World:
    """Returns a run of four experts, whose trainers came in this order."""
    world = World(**experts_only(4, num_shares), **changes)
    await world.start_service()
    world.start(HOST, Role.STORAGE)
    for name in trainers:
        await join(world, name)
    return world


async def join(world: World, name: PeerId, **options: Any) -> None:
    world.start(name, **options)
    await world.until(lambda: agent_of(world, name).replica.has_weights, 60)


async def leave(world: World, name: PeerId) -> None:
    agent_of(world, name).leave("it was asked to")
    await world.until(lambda: world.machines[name].agent is None, 60)


async def until_rounds(world: World, num_more: int) -> None:
    target = coordinator_of(world).num_rounds + num_more
    await world.until(lambda: coordinator_of(world).num_rounds >= target, 3.0 * num_more + 20)


async def until_over(world: World) -> None:
    await world.until(lambda: all(one.agent is None for one in world.machines.values()), 200)
    assert coordinator_of(world).is_over
    world.check()


def shares_of(world: World) -> dict[PeerId, tuple[int, ...]]:
    return {share.peer: share.experts for share in coordinator_of(world).swarm().shares}


def notices_of(world: World, name: PeerId) -> list[str]:
    return [
        fields["reason"]
        for _, who, event, fields in world.events
        if (who, event) == (name, "share")
    ]


def test_absent_owners_and_ownerless_experts_hold_nothing_up() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, num_shares=4)
        await until_rounds(world, 5)
        await leave(world, ANNA)
        await asyncio.sleep(world.manifest.placement.adopt_s + 5)
        await until_rounds(world, 5)
        assert shares_of(world) == {ANNA: (0,), BEN: (1,)}
        coordinator = coordinator_of(world)
        assert coordinator.fragment_states[FragmentId("expert.3/0")].num_updates == 0
        assert 0 <= coordinator.num_rounds - figures_of(agent_of(world, BEN))["rounds"] <= 1
        await leave(world, BEN)
        await join(world, CLEO)
        await until_rounds(world, 2)
        world.check()

    run(story())


def test_a_run_stops_after_its_rounds() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, num_shares=3, stop={"rounds": 10})
        await until_over(world)
        coordinator = coordinator_of(world)
        most_moves = max(
            fragment_state.num_updates for fragment_state in coordinator.fragment_states.values()
        )
        assert 10 <= coordinator.num_rounds <= 12
        assert coordinator.num_rounds - most_moves <= 1
        assert history.count_rounds(world.entries()) == coordinator.num_rounds

    run(story())


def test_a_run_stops_after_its_tokens_and_counts_each_once() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, CLEO, stop={"tokens": 2000})
        await until_over(world)
        num_trained = sum(TOKENS_PER_STEP * loop.num_steps for _, _, loop, _ in world.loops)
        assert 2000 <= coordinator_of(world).num_tokens == num_trained < 2400
        merges = history.merges(line.entry for line in world.entries())
        assert sum(merge.num_tokens for merge in merges) == num_trained

    run(story())


def test_shares_rounds_and_tokens_survive_a_restart_from_a_checkpoint() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, num_shares=4)
        await leave(world, ANNA)
        before = coordinator_of(world)
        before._checkpoint_at = 0
        await until_rounds(world, 3)
        await leave(world, BEN)
        await asyncio.sleep(5)
        assert any(isinstance(line.entry, log.Checkpoint) for line in world.entries())
        await world.restore_host(world.backup())
        after = coordinator_of(world)
        assert (after.num_rounds, after.num_tokens) == (before.num_rounds, before.num_tokens)
        await join(world, CLEO)
        await join(world, ANNA)
        await until_rounds(world, 3)
        assert shares_of(world) == {ANNA: (0,), BEN: (1,), CLEO: (2,)}
        world.check()

    run(story())


def test_a_running_peer_keeps_its_share_when_the_host_lost_the_entry() -> None:
    async def story() -> None:
        world = await started()
        await world.until(lambda: agent_of(world, HOST).replica.has_weights)
        backup = world.backup()
        for name in (ANNA, BEN):
            await join(world, name)
        await leave(world, ANNA)
        world.cut(BEN, None)
        await world.restore_host(backup)
        world.start("storage", Role.STORAGE)  # with its admission the service goes on by itself
        await asyncio.sleep(20)
        world.cuts.clear()
        await world.until(lambda: shares_of(world), 60)
        assert shares_of(world) == {BEN: (2, 3)}

    run(story())


def test_both_owners_hear_once_of_an_overlap_also_one_that_was_away() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN)
        world.cut(ANNA, None)
        await join(world, CLEO)
        assert notices_of(world, ANNA) == ["trains experts 0-1"]
        world.cuts.clear()
        await world.until_all_move(2, 60)
        world.crash_service()
        await world.start_service()
        await world.until_all_move(2, 60)
        assert notices_of(world, BEN) == ["trains experts 2-3"]
        for name, other in ((ANNA, CLEO), (CLEO, ANNA)):
            share, overlap = notices_of(world, name)
            assert share == "trains experts 0-1"
            assert overlap.startswith(f"shares experts 0-1 with {other}.")
        world.check()

    run(story())


def test_a_peer_that_asks_for_fewer_experts_hears_why_it_keeps_them() -> None:
    async def story() -> None:
        world = await started(ANNA)
        await leave(world, ANNA)
        await join(world, ANNA, num_experts=1)
        assert "trains experts 0-1, more than it asked for" in notices_of(world, ANNA)[-1]

    run(story())


def test_many_trainers_take_turns() -> None:
    async def story() -> None:
        world = await started(num_shares=4)
        for number in range(20):
            world.start(f"peer{number}")
        await world.until_all_move(3, 120)
        assert len(coordinator_of(world).plan.turns) == 16
        world.check()

    run(story())


def test_a_run_goes_back_to_the_end_of_a_round() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, num_shares=3)
        await until_rounds(world, 6)
        target = coordinator_of(world).num_rounds - 2
        lines = world.entries()
        number = history.entry_then(lines, target, None)
        assert history.count_rounds(lines[:number]) == target
        assert history.count_rounds(lines[: number + 1]) == target + 1
        await world.order("return", str(number))
        assert has_gone_back(world)
        (rollback,) = history.rollbacks(world.entries())
        assert rollback.newest == target
        await world.until_all_move(2, 60)
        world.check()

    run(story())
