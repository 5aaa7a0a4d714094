"""Whole swarms with a budget of epochs: unequal machines and data, latecomers and sleepers."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from decentra.ids import FragmentId, PeerId
from decentra.peer.sending.delta_pusher import OutgoingDelta
from decentra.protocol import log
from decentra.protocol.bounds import MAX_EPOCHS
from tests.sim.clock import now, run
from tests.sim.invariants import check_all
from tests.sim.small_run import ANNA, BEN, CLEO, HOST, experts_only
from tests.sim.world import World

EPOCHS = 2
PATIENCE_S = 100


def hosted(num_peers: int, **options: Any) -> World:
    world = World(stop={"epochs": EPOCHS, "peers": num_peers, "patience_s": PATIENCE_S}, **options)
    world.start_host()
    return world


def steps_of(world: World, peer: PeerId) -> int:
    """Returns the steps of all processes of a peer."""
    processes = [process for process in world.trainer_processes if process.peer == peer]
    return sum(process.trainer.num_steps for process in processes)


async def until_progress(world: World, progress: float) -> None:
    await world.until(lambda: world.state.progress >= progress)


async def until_over(world: World, timeout_s: float) -> None:
    machines = world.machines.values()
    await world.until(lambda: all(machine.agent is None for machine in machines), timeout_s)
    assert world.state.is_over
    check_all(world)


@pytest.mark.parametrize(
    "options", [{}, {"rounds": {"overlap": False}}, experts_only(num_experts=3, num_shares=3)]
)
@pytest.mark.parametrize("fast_peer", [ANNA, CLEO])
def test_each_peer_reads_its_epochs_in_the_time_of_the_slowest(
    fast_peer: PeerId, options: dict[str, Any]
) -> None:
    sizes = {ANNA: 75, BEN: 38, CLEO: 15}
    step_s = dict.fromkeys(sizes, 2.0) | {fast_peer: 0.1}
    slowest_s = max(EPOCHS * sizes[peer] * step_s[peer] for peer in sizes)

    async def scenario() -> None:
        world = hosted(3, **options)
        for peer, size in sizes.items():
            world.start(peer, steps_per_epoch=size, step_s=step_s[peer])
        await until_progress(world, 0.25)
        asked_at = now()
        announced_s = world.coordinator.views.clock.time_left_s
        await until_over(world, 1.25 * slowest_s)
        assert announced_s == pytest.approx(now() - asked_at, rel=0.33)
        for peer, size in sizes.items():
            assert steps_of(world, peer) == EPOCHS * size

    run(scenario())


def test_a_lone_fast_peer_waits_for_the_expected_one() -> None:
    async def scenario() -> None:
        world = hosted(2)
        world.start(ANNA, steps_per_epoch=50)
        await asyncio.sleep(2 * PATIENCE_S)
        assert steps_of(world, ANNA) == 5
        assert "1 more of the 2 expected peers, for at most" in world.coordinator.waits_for(now())

        world.start(BEN, steps_per_epoch=20)
        await until_over(world, 100)
        assert steps_of(world, BEN) == 40

    run(scenario())


def test_the_status_does_not_blame_a_peer_whose_delta_waits_for_its_round() -> None:
    async def scenario() -> None:
        rounds = {"overlap": False, "inner_steps": 20, "straggler_timeout_s": 60}
        world = hosted(2, rounds=rounds, placement={"experts_per_peer": 2})
        world.start(ANNA, steps_per_epoch=50, step_s=0.1)
        world.start(BEN, steps_per_epoch=47, step_s=8.0)  # rounding puts it ahead in the log
        await world.until(lambda: steps_of(world, BEN) == 7)
        assert "wait for ben," in world.coordinator.waits_for(now())

    run(scenario())


def test_restarts_of_a_peer_and_of_the_host_keep_the_place() -> None:
    async def scenario() -> None:
        world = hosted(2)
        world.start(ANNA, steps_per_epoch=50)
        world.start(BEN, steps_per_epoch=50)
        await until_progress(world, 0.5)
        world.crash(BEN)
        world.crash_service()
        world.start_service()
        await asyncio.sleep(PATIENCE_S / 2)
        assert "ben, for at most" in world.coordinator.waits_for(now())

        world.start(BEN)
        await until_over(world, 100)
        assert 100 <= steps_of(world, BEN) <= 105  # the unmerged steps are made again
        assert not world.events_of(BEN, "missed-epochs")

    run(scenario())


def test_the_run_passes_a_peer_that_is_gone_and_tells_a_latecomer_what_it_missed() -> None:
    async def scenario() -> None:
        world = hosted(2)
        world.start(ANNA, steps_per_epoch=50)
        world.start(BEN, steps_per_epoch=50)
        await until_progress(world, 0.2)
        world.crash(BEN)
        await until_progress(world, 0.5)
        world.start(CLEO, steps_per_epoch=200)
        await until_over(world, PATIENCE_S)
        assert steps_of(world, ANNA) == 100
        assert 140 <= steps_of(world, CLEO) <= 200
        assert "has missed 1." in world.events_of(CLEO, "missed-epochs")[0]["reason"]

    run(scenario())


def test_a_peer_that_never_advances_delays_the_rounds_of_a_long_run_only_once() -> None:
    async def scenario() -> None:
        world = hosted(3, rounds={"overlap": False})
        world.start(ANNA, steps_per_epoch=1000)
        world.start(BEN, steps_per_epoch=1000)
        world.start(CLEO, steps_per_epoch=1000, step_s=1e6)
        await world.until(lambda: world.state.progress >= 0.04, 2 * PATIENCE_S)

    run(scenario())


def test_a_peer_with_a_hundred_times_the_rows_is_hardly_slowed_down() -> None:
    async def scenario() -> None:
        world = hosted(3, rounds={"inner_steps": 20})
        for peer, size in {ANNA: 1000, BEN: 10, CLEO: 10}.items():
            world.start(peer, steps_per_epoch=size)
        await until_over(world, 1.2 * 2000 * world.step_s)
        assert [steps_of(world, peer) for peer in (ANNA, BEN, CLEO)] == [2000, 20, 20]

    run(scenario())


def test_a_machine_whose_inner_steps_outlast_the_patience_is_not_passed() -> None:
    async def scenario() -> None:
        world = hosted(2)
        world.start(ANNA, steps_per_epoch=10)
        world.start(BEN, steps_per_epoch=50, step_s=PATIENCE_S / 3)
        await until_progress(world, 0.12)
        assert not world.events_of(BEN, "missed-epochs")

    run(scenario())


def test_resume_adds_the_budget_again() -> None:
    async def scenario() -> None:
        world = hosted(1)
        world.start(ANNA, steps_per_epoch=10)
        await until_over(world, 100)
        await world.service.command("resume", "")
        world.start(HOST, world.machines[HOST].role)
        world.start(ANNA)
        await until_over(world, 100)
        assert steps_of(world, ANNA) == 40
        entries = [logged.entry for logged in world.entries()]
        epochs = [entry.epochs for entry in entries if isinstance(entry, log.Advanced)]
        assert epochs == sorted(set(epochs))
        assert epochs[-1] == 2 * EPOCHS

    run(scenario())


def test_own_loops_with_different_totals_end_together_in_a_run_without_a_budget() -> None:
    async def scenario() -> None:
        world = World()
        world.start_host()
        world.start(ANNA, steps_per_epoch=20, max_steps=20)
        world.start(BEN, steps_per_epoch=200, max_steps=200)
        await world.until(lambda: steps_of(world, ANNA) == 20)
        assert steps_of(world, BEN) >= 180
        await world.until(lambda: world.machines[BEN].agent is None, 30)
        assert not world.state.is_stopping

    run(scenario())


def test_stop_waits_for_the_last_step_of_a_present_peer() -> None:
    async def scenario() -> None:
        world = World(step_s=200)
        world.start_host()
        trainer = world.start(ANNA).trainer
        await world.until(lambda: trainer.num_steps)
        await world.order("stop", "enough")
        await asyncio.sleep(90)
        assert "waits for anna" in world.coordinator.waits_for(now())
        await until_over(world, world.manifest.patience_s)
        assert world.state.num_tokens == trainer.totals.num_tokens

    run(scenario())


def test_after_stop_and_resume_the_first_peer_back_waits_for_the_other() -> None:
    async def scenario() -> None:
        world = hosted(2, rounds={"overlap": False, "inner_steps": 20})
        for peer in (ANNA, BEN):
            world.start(peer, steps_per_epoch=50, step_s=1.0)
        await until_progress(world, 0.3)
        await asyncio.sleep(3)
        await world.order("stop", "enough for today")
        await until_over(world, 100)
        await world.service.command("resume", "")
        world.start(HOST, world.machines[HOST].role)
        world.start(ANNA)
        await asyncio.sleep(0.8 * PATIENCE_S)
        assert world.state.progress <= 0.1

    run(scenario())


def test_many_peers_with_epochs_take_no_turns() -> None:
    async def scenario() -> None:
        world = hosted(18, shapes=[("embed.weight", (32, 16))], model={"num_experts": 1})
        for index in range(18):
            world.start(PeerId(f"peer{index}"), steps_per_epoch=50)
        await until_progress(world, 0.05)
        assert not world.coordinator.plan.current_trainers

    run(scenario())


def test_an_offline_peer_makes_no_more_steps_than_one_delta_counts_for() -> None:
    async def scenario() -> None:
        world = hosted(2, rounds={"overlap": False, "inner_steps": 10})
        for peer in (ANNA, BEN):
            world.start(peer, steps_per_epoch=2000, step_s=1.0)
        await until_progress(world, 0.01)
        world.cut(BEN, None)
        num_steps = steps_of(world, BEN)
        await asyncio.sleep(0.9 * PATIENCE_S)
        assert steps_of(world, BEN) <= num_steps + 20

    run(scenario())


@pytest.mark.parametrize("false_place", [None, 0.0, MAX_EPOCHS])
def test_a_false_place_neither_falls_nor_leaps(false_place: float | None) -> None:
    async def scenario() -> None:
        world = World()
        world.start_host()
        for peer in (ANNA, BEN):
            world.start(peer, steps_per_epoch=100, max_steps=100)
        await world.until(lambda: world.state.epochs > 0.2)
        before = world.state.members[BEN]
        pusher = world.agent(BEN).sender.pusher
        honest = pusher.outgoing

        def forged(fragment: FragmentId, delta: Any) -> OutgoingDelta:
            header, packet = honest(fragment, delta)
            delta_id = replace(header.delta_id, epochs=false_place)
            return OutgoingDelta(replace(header, delta_id=delta_id), packet)

        pusher.outgoing = forged
        await asyncio.sleep(20)
        assert world.state.members[BEN].contributed > before.contributed
        for claim in (world.state.members[BEN], *world.state.merged_deltas[BEN].values()):
            assert 0.1 <= claim.epochs <= world.state.epochs + 1

    run(scenario())
