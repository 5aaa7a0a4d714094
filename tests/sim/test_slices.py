"""Honest swarms with epochs: every slice is in the weights once, or the run says that it is not."""

import asyncio
from typing import Any

import pytest

from decentra.config.formats import CURRENT_FORMAT
from decentra.errors import ConfigError
from decentra.ids import PeerId
from decentra.protocol import participation
from decentra.protocol.messages import NO_TERM, Role
from tests.sim.clock import now, on_virtual_time, run
from tests.sim.epochs import (
    LAYOUTS,
    check_coverage,
    finish,
    hosted,
    join,
    measure_slices,
    until_over,
)
from tests.sim.small_run import ANNA, BEN, CLEO, HOST
from tests.sim.world import World

ALL = (ANNA, BEN, CLEO)
HOUR_S = 3600


async def after_two_rounds(**options: Any) -> World:
    """Returns a run of three equal peers, in the middle of the third of five slices."""
    world = hosted(*ALL, step_s=3.0, **options)
    join(world, *ALL)
    await world.until_rounds(2)
    await world.until(lambda: steps_of(world, BEN) == 10)
    return world


async def check_waits(world: World, *awaited: PeerId, duration_s: float = 60) -> None:
    num_rounds = world.state.num_rounds
    await asyncio.sleep(duration_s)
    assert world.state.num_rounds == num_rounds
    assert world.coordinator.views.clock.awaited == awaited


async def crash_service_after(world: World, number: int) -> None:
    """Kills the service as soon as a peer has heard of a round."""
    while world.agent(ANNA).view.state.num_rounds < number:
        await world.agent(ANNA).session.changed.next().wait()
    world.crash_service()


async def resume(world: World) -> None:
    await world.order("resume", "")
    world.start(HOST, Role.STORAGE)


def steps_of(world: World, peer: PeerId) -> int:
    return sum(each.trainer.num_steps for each in world.trainer_processes if each.peer == peer)


# ---------------------------------------------------------------- sizes and speeds


@pytest.mark.slow_variants
@pytest.mark.parametrize("num_peers", [2, 18, pytest.param(40, marks=pytest.mark.trial)])
@on_virtual_time
async def test_any_number_of_peers_take_the_time_of_the_slowest(num_peers: int) -> None:
    world = hosted(stop={"peers": num_peers})
    world.max_trainers = num_peers
    join(world, ANNA, total_steps=40, step_s=1.0)
    for number in range(1, num_peers):
        join(world, PeerId(f"peer{number}"), step_s=0.05 * (1 + number % 20))
    await world.until_rounds(4)
    assert world.coordinator.views.clock.time_left_s == pytest.approx(8, rel=0.2)
    await finish(world)
    assert now() < 1.2 * 40


@pytest.mark.slow_variants
@pytest.mark.parametrize("sizes", [(3, 3), (3, 37_500), (3, 20_000, 37_500), (3, 3, 3, 5)])
@on_virtual_time
async def test_from_one_row_to_100_000_each_step_is_made_once(sizes: tuple[int, ...]) -> None:
    # Three peers with fewer steps than rounds are only accepted in earlier formats.
    world = hosted(
        stop={"peers": len(sizes), "rounds": 20}, run_format=15 if sizes[2:] else CURRENT_FORMAT
    )
    steps = {PeerId(f"peer{number}"): size for number, size in enumerate(sizes)}
    for peer, size in steps.items():
        join(world, peer, total_steps=size, step_s=20 / size)
    await finish(world)
    assert {peer: steps_of(world, peer) for peer in steps} == steps


@on_virtual_time
async def test_a_short_peer_is_refused_once_a_shared_invite_has_brought_three() -> None:
    world = hosted()
    world.coordinator.progress_tracker.num_invited = 3
    join(world, ANNA, total_steps=3)
    await asyncio.sleep(30)
    assert not world.failures
    join(world, BEN, CLEO)
    await asyncio.sleep(60)
    assert "3 steps for the run's 5 rounds" in world.failures.pop()
    assert world.state.num_rounds == steps_of(world, ANNA) == 0

    join(world, ANNA, total_steps=5)
    await finish(world)
    assert all(all(closed.kept) for closed in world.state.closed_rounds)


@pytest.mark.parametrize("is_allowed", [False, True])
@on_virtual_time
async def test_far_more_rows_than_the_median_count_in_full_once_allowed(is_allowed: bool) -> None:
    world = hosted(*ALL)
    join(world, ANNA, total_steps=37_500, step_s=0.001)
    join(world, BEN, CLEO)
    await asyncio.sleep(3)
    assert participation.counted_fractions(world.state)[ANNA] < 0.01  # known before round 1
    if is_allowed:
        await world.order("allow", ANNA)
    await finish(world, may_miss=[] if is_allowed else [ANNA])
    assert is_allowed or participation.coverage(world.state, ANNA) < 0.9


@pytest.mark.trial
@pytest.mark.timeout(600)
@on_virtual_time
async def test_slices_of_hours_and_a_nights_sleep_lose_nothing() -> None:
    world = hosted(ANNA, BEN, stop={"rounds": 2})
    join(world, ANNA, step_s=36)
    join(world, BEN, step_s=720)
    await asyncio.sleep(3 * HOUR_S)
    world.machines[BEN].suspend(8 * HOUR_S)
    world.cut(BEN, None)
    await check_waits(world, BEN, duration_s=8 * HOUR_S)
    world.reconnect(BEN, None)
    await asyncio.sleep(HOUR_S)
    await finish(world)
    assert steps_of(world, BEN) == 20


@pytest.mark.slow_variants
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_final_weights_do_not_depend_on_speeds_and_links(layout: str) -> None:
    async def train(steps_s: tuple[float, ...], bytes_per_s: float, gap_s: float) -> object:
        world = hosted(*ALL, layout=layout, codec={"name": "int2"}, latency_s=100 / bytes_per_s)
        for peer, size, step_s in zip(ALL, (5, 20, 35), steps_s, strict=True):
            join(world, peer, total_steps=size, step_s=step_s)
            world.machines[peer].uplink.bytes_per_s = bytes_per_s
            await asyncio.sleep(gap_s)
        await until_over(world)
        for peer in ALL:  # the codec has left nothing behind
            fractions = measure_slices(world, peer, tolerance=0.3)
            assert all(abs(kept - (index < 5)) < 0.3 for index, kept in fractions.items())
        return world.machines[HOST].last_weights

    assert run(train((2, 0.1, 0.1), 1e6, gap_s=2)) == run(train((0.1, 0.5, 2), 1e3, gap_s=70))


@on_virtual_time
async def test_a_sparse_codec_is_refused() -> None:
    with pytest.raises(ConfigError, match="only for async runs"):
        hosted(codec={"name": "topk128"})


# ---------------------------------------------------------------- who is awaited


@on_virtual_time
async def test_an_invited_peer_is_awaited_and_its_trial_does_not_count() -> None:
    world = hosted(*ALL)
    join(world, ANNA, BEN)
    join(world, CLEO, total_steps=5, max_steps=5)
    world.machines[CLEO].trainer.waits_for_others = False
    await check_waits(world, CLEO)
    assert [steps_of(world, peer) for peer in ALL] == [4, 4, 5]
    join(world, CLEO)
    await finish(world)


@on_virtual_time
async def test_a_slow_latecomer_is_awaited_from_the_open_round_on() -> None:
    world = hosted(step_s=2.0)
    join(world, ANNA, BEN)
    await world.until_rounds(1)
    join(world, CLEO, step_s=10.0)
    await finish(world, may_miss=[CLEO])
    assert participation.merged_fractions(world.state, CLEO) == [None, 1, 1, 1, 1]


@on_virtual_time
async def test_the_peer_beside_a_host_without_internet_does_not_go_on_alone() -> None:
    world = await after_two_rounds(stop={"patience_s": 30})
    for peer in (BEN, CLEO):
        world.cut(peer, None)
        world.cut(peer, HOST)
    await check_waits(world, BEN, CLEO, duration_s=600)
    world.reconnect(BEN, None)
    world.reconnect(BEN, HOST)
    await asyncio.sleep(10)  # they do not come back in the same second
    world.cuts.clear()
    await finish(world)


@pytest.mark.slow_variants
@pytest.mark.parametrize("layout", LAYOUTS)
@on_virtual_time
async def test_an_outage_costs_no_step(layout: str) -> None:
    world = await after_two_rounds(layout=layout)
    world.cut(BEN, None)
    await check_waits(world, BEN, duration_s=240)
    world.reconnect(BEN, None)
    await finish(world)
    assert [steps_of(world, peer) for peer in ALL] == [20, 20, 20]


@on_virtual_time
async def test_the_last_round_waits_for_all_fragments_of_a_peer() -> None:
    world = await after_two_rounds(layout="movable")
    await world.until_rounds(2)
    pusher = world.agent(BEN).sender.pusher
    push = pusher.push
    pusher.push = lambda fragments, tasks: push(list(fragments)[:1], tasks)
    await check_waits(world, BEN)
    world.cut(BEN, None)
    await check_waits(world, BEN)
    pusher.push = push
    world.reconnect(BEN, None)
    await finish(world)


@pytest.mark.slow_variants
@pytest.mark.parametrize("layout", LAYOUTS)
@on_virtual_time
async def test_an_excused_peer_misses_rounds_until_it_is_back(layout: str) -> None:
    world = await after_two_rounds(layout=layout)
    world.cut(BEN, None)
    await check_waits(world, BEN)
    await world.order("excuse", "")
    await world.until(lambda: world.state.num_rounds == 3)
    world.reconnect(BEN, None)
    await finish(world, may_miss=[BEN])
    assert participation.merged_fractions(world.state, BEN) == [1, 1, None, 1, 1]


@on_virtual_time
async def test_an_order_while_a_peer_loads_its_rows_does_not_keep_it_out() -> None:
    world = await after_two_rounds()
    world.agent(BEN).leave("it was asked to")
    await world.order("excuse", BEN)
    await world.until(lambda: world.machines[BEN].agent is None)
    join(world, BEN)
    world.machines[BEN].trainer.has_rows = False
    await asyncio.sleep(1)
    await world.order("allow", BEN)
    world.machines[BEN].trainer.has_rows = True
    await finish(world, may_miss=[BEN])
    assert participation.merged_fractions(world.state, BEN)[-1] == 1


@on_virtual_time
async def test_patience_excuses_a_disconnected_peer_and_never_a_slow_one() -> None:
    world = hosted(*ALL, stop={"patience_s": 20})
    join(world, ANNA, BEN)
    join(world, CLEO, step_s=10.0)
    await world.until_rounds(2)
    world.crash(BEN)
    await finish(world, may_miss=[BEN])
    assert participation.coverage(world.state, BEN) == pytest.approx(0.4)


@on_virtual_time
async def test_revoking_ends_the_wait_for_a_member_and_for_a_name_that_never_came() -> None:
    world = hosted(*ALL)
    world.invited["dora"] = "d" * 16
    join(world, *ALL)
    await check_waits(world, PeerId("dora"))
    await world.order("revoke", "dora")
    await world.until_rounds(2)
    world.crash(BEN)
    await check_waits(world, BEN)
    await world.order("revoke", BEN)
    await finish(world, may_miss=[BEN])


@on_virtual_time
async def test_a_loop_that_ends_early_holds_nobody_up_and_its_coverage_says_so() -> None:
    world = hosted(ANNA, BEN)
    join(world, ANNA)
    join(world, BEN, total_steps=30, max_steps=15)
    await finish(world, may_miss=[BEN])
    assert participation.coverage(world.state, BEN) == pytest.approx(0.5)


@on_virtual_time
async def test_fewer_peers_than_experts_train_them_all() -> None:
    world = hosted(ANNA, BEN, layout="movable")
    join(world, ANNA, BEN)
    await finish(world)
    assert all(state.num_updates >= 4 for state in world.state.fragment_states.values())


# ---------------------------------------------------------------- going on, and going back


@on_virtual_time
async def test_after_restarts_only_the_open_slice_is_trained_again() -> None:
    world = await after_two_rounds()
    world.crash(BEN)
    world.restore_host(world.backup())
    await check_waits(world, BEN)
    join(world, BEN)
    await finish(world)
    assert [steps_of(world, peer) for peer in ALL] == [20, 22, 20]


@on_virtual_time
async def test_after_stop_and_resume_the_first_peer_back_waits_for_the_others() -> None:
    world = await after_two_rounds()
    await world.order("stop", "enough for today")
    await until_over(world)
    check_coverage(world)
    await resume(world)
    join(world, ANNA)
    await check_waits(world, BEN, CLEO, duration_s=400)
    join(world, BEN, CLEO)
    await finish(world)
    assert world.state.num_rounds == 5

    await resume(world)
    join(world, *ALL)
    await finish(world)
    assert world.state.num_rounds == 10


@pytest.mark.slow_variants
@pytest.mark.parametrize("layout", LAYOUTS)
@on_virtual_time
async def test_what_a_rollback_takes_back_is_trained_again(layout: str) -> None:
    world = await after_two_rounds(layout=layout)
    for num_rounds in (2, 0):
        await world.until_rounds(2)
        await world.roll_back(num_rounds)
        assert world.state.num_rounds == num_rounds
    await finish(world)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("lost_after_round", [4, 5])
@on_virtual_time
async def test_a_take_over_from_an_old_folder_trains_the_lost_rounds_again(
    layout: str, lost_after_round: int
) -> None:
    world = await after_two_rounds(layout=layout)
    archive = world.start("archive", Role.STORAGE).peer
    await asyncio.sleep(2)
    world.crash(archive)
    await crash_service_after(world, lost_after_round)
    world.crash(HOST)
    assert world.take_over(archive)
    for peer in ALL:  # the new host gets their log, and cannot fetch their weights
        world.cut(peer, world.host.peer)
        await world.agent(peer).deps.service.update_term(NO_TERM, [world.host.peer])
    await world.until(world.rollbacks)
    world.cuts.clear()
    await finish(world)


@on_virtual_time
async def test_a_merged_slice_whose_entry_is_lost_is_trained_again() -> None:
    world = await after_two_rounds()
    await world.until_rounds(2)
    await asyncio.sleep(8)
    backup = world.backup()
    host = world.agent(HOST)
    host.heartbeats.send = host.session.is_heartbeat_due.clear  # so the run does not end yet
    await world.until(lambda: all(world.agent(p).replica.weights.num_rounds() == 5 for p in ALL))
    for peer in ALL:
        world.cut(peer, None)
        world.cut(peer, HOST)
    world.restore_host(backup)
    await asyncio.sleep(30)
    world.cuts.clear()
    await finish(world)
