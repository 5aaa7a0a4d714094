"""Situations in which a run stood still or lost merges, each made on purpose in the simulated
swarm.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from decentra.averaging import service
from decentra.errors import VersionMismatch
from decentra.gossip.messages import UpdateHeader
from decentra.ids import FragmentId, PeerId, digest_of
from decentra.peer.agent import Agent
from decentra.protocol import log, roster, run_state
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.messages import Role
from tests.sim import world as simulated
from tests.sim.clock import run
from tests.sim.network import Away
from tests.sim.world import World

DENSE = FragmentId("dense/0")
HOST, ANNA, BEN, CLEO = map(PeerId, ("host", "anna", "ben", "cleo"))


async def started(
    *trainers: PeerId, latency_s: float = 0.01, num_steps: int | None = None, **changes: Any
) -> World:
    world = World(latency_s=latency_s, **changes)
    await world.start_service()
    world.start(HOST, Role.STORAGE)
    for name in trainers:
        world.start(name, num_steps=num_steps)
    await world.until_all_move(2, 60)
    return world


def agent_of(world: World, name: PeerId) -> Agent:
    agent = world.machines[name].agent
    assert agent is not None
    return agent


def coordinator_of(world: World) -> Coordinator:
    assert world.service is not None
    return world.service.coordinator


async def backed_up_before_peers_came(num_updates: int) -> tuple[World, simulated.Backup]:
    world = await started()
    await world.until(lambda: agent_of(world, HOST).replica.has_weights)
    backup = world.backup()
    for name in (ANNA, BEN):
        world.start(name)
    await world.until_all_move(num_updates, 120)
    return world, backup


def has_gone_back(world: World) -> bool:
    return any(isinstance(line.entry, log.Rollback) for line in world.entries())


# ---------------------------------------------------------------- reducers and witnesses


def test_a_witness_listens_again_after_it_dropped_its_streams_twice_in_a_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As several late updates make it do after a broken line. It missed the second time, and
    checked no update any more.
    """

    async def story() -> None:
        world = await started(ANNA)
        witness = agent_of(world, coordinator_of(world).plan.tasks[0].witness)
        listen = witness.merging.listen

        def drop_streams() -> None:
            witness._updates.follow({})
            witness.connection.signal.set()

        def listen_in_vain() -> None:
            monkeypatch.undo()
            listen()
            drop_streams()

        monkeypatch.setattr(witness.merging, "listen", listen_in_vain)
        drop_streams()
        await world.until_all_move(3, 60)

    run(story())


def test_peers_that_keep_offering_void_deltas_do_not_stop_a_fragment() -> None:
    """Each refusal named a delta that its sender had replaced by the next one meanwhile, so no
    update counted.
    """

    async def story() -> None:
        world = await started(ANNA, BEN, CLEO, latency_s=0.05)
        ben = agent_of(world, BEN)
        await world.until(lambda: ben.replica.progress[DENSE].delta is not None)
        assert ben._offering is not None
        sent, packet = ben._offering._sent(DENSE)

        async def flood() -> None:
            for serial in count(10**6):
                world.deliver_late(
                    (BEN, CLEO)[serial % 2],
                    replace(sent, stamp=replace(sent.stamp, serial=serial, num_rollbacks=7)),
                    packet,
                )
                await asyncio.sleep(0.02)

        flooding, before = asyncio.create_task(flood()), coordinator_of(world).num_rounds
        await world.until(lambda: coordinator_of(world).num_rounds >= before + 10, 60)
        flooding.cancel()

    run(story())


def test_a_late_update_of_a_former_reducer_does_not_stop_a_fragment() -> None:
    """The witness checked the update that came last, and the service waited for a check of the
    other one.
    """

    async def story() -> None:
        world = await started(ANNA, BEN, latency_s=0.2)
        coordinator = coordinator_of(world)
        task = next(task for task in coordinator.plan.tasks if task.fragment == DENSE)
        await world.until(
            lambda: (
                DENSE not in coordinator.committer.pending
                and DENSE not in coordinator.committer.witness_reports
            )
        )
        # which holds its check back
        world.machines[task.witness].awake_at = asyncio.get_running_loop().time() + 6
        await asyncio.sleep(5)
        packet = next(
            packet for (_, _, fragment, _), packet in world.deltas.items() if fragment == DENSE
        )
        for name in world.machines:
            agent_of(world, name).merging.keep(
                [
                    UpdateHeader(
                        DENSE,
                        coordinator.committer.pending[DENSE].report.start,
                        digest_of(packet),
                        packet,
                    )
                ]
            )
        await world.until_all_move(2, 30)
        world.check()

    run(story())


@pytest.mark.parametrize("job", ["reducer", "witness"])
def test_the_others_do_not_wait_for_a_full_disk(job: str) -> None:
    async def story() -> None:
        world = await started(ANNA, BEN)
        coordinator = coordinator_of(world)
        world.machines[getattr(coordinator.plan.tasks[0], job)].disk.is_full = True
        before = coordinator.num_rounds
        await world.until(
            lambda: coordinator.num_rounds >= before + 3, world.manifest.rounds.merge_s
        )

    run(story())


def test_a_run_goes_on_after_a_rollback_of_one_merge() -> None:
    """The reducer took its update of these weights for a new one."""

    async def story() -> None:
        world = await started(ANNA)
        await asyncio.sleep(0.3)
        await world.order("return", str(coordinator_of(world).fragment_states[DENSE].entry - 1))
        assert has_gone_back(world)
        await world.until_all_move(2, 20)
        world.check()

    run(story())


# ---------------------------------------------------------------- power cuts


@pytest.mark.parametrize("has_lost_files", [False, True])
def test_a_peer_restarts_with_updates_that_it_had_not_applied(has_lost_files: bool) -> None:
    """They lead on from its weights, unless a power cut took earlier updates."""

    async def story() -> None:
        world = await started(ANNA, latency_s=0.2)
        replica, disk = agent_of(world, HOST).replica, world.machines[HOST].disk
        async with replica.lock:
            await world.until(lambda: not replica.is_newest(DENSE))
            replica.save(replica.state())
            world.crash(HOST)
        if has_lost_files:
            del disk.files[replica.weights[DENSE].record.steps[-1].update]
        else:
            world.crash(ANNA)
        world.start(HOST, Role.STORAGE)
        await world.until(lambda: agent_of(world, HOST).replica.is_up_to_date, 20)
        world.check_equal()

    run(story())


@pytest.mark.parametrize("has_fetched_weights", [False, True])
def test_a_new_witness_has_the_whole_way_to_an_update_on_disk(has_fetched_weights: bool) -> None:
    """It synced the update that it checked, but neither the earlier ones nor the name of weights
    that it had just fetched.
    """

    async def story() -> None:
        world = await started(ANNA, BEN)
        coordinator = coordinator_of(world)
        (idle,) = {ANNA, BEN} - {
            peer for task in coordinator.plan.tasks for peer in (task.reducer, task.witness)
        }
        (busy,) = {ANNA, BEN} - {idle}
        replica = agent_of(world, idle).replica
        saved_at = replica._saved_at
        await world.until(lambda: replica._saved_at > saved_at)
        if has_fetched_weights:
            replica._skip(DENSE)
        agent_of(world, busy).leave("it was asked to")
        before = coordinator.fragment_states[DENSE].num_updates
        await world.until(lambda: coordinator.fragment_states[DENSE].num_updates > before + 1)
        for name in (HOST, idle):
            world.crash(name)
        world.start(idle)
        await world.until(
            lambda: (
                agent_of(world, idle).replica.is_newest(DENSE)
                and agent_of(world, idle).connection.plan.tasks
            ),
            20,
        )

    run(story())


# ---------------------------------------------------------------- a host that was restored, or away


def test_a_restored_host_takes_the_log_from_a_peer_that_comes_much_later() -> None:
    async def story() -> None:
        world = await started(ANNA)
        backup = world.backup()
        await world.until_all_move(10, 60)
        await asyncio.sleep(0.3)
        world.cut(ANNA, None)
        await world.restore_host(backup)
        await asyncio.sleep(100)
        world.cuts.clear()
        await world.until_all_move(3, 60)
        assert not world.has_lost_lines
        assert not has_gone_back(world)
        world.check()

    run(story())


def test_a_backup_from_before_the_peers_came_loses_no_merge() -> None:
    """Their copies of the log began after their admission, so none led on from the backup."""

    async def story() -> None:
        world, backup = await backed_up_before_peers_came(10)
        before = coordinator_of(world).num_rounds
        await world.restore_host(backup)
        await world.until_all_move(2, 60)
        assert coordinator_of(world).num_rounds > before
        world.check()

    run(story())


def test_a_peer_counts_again_after_the_host_skipped_its_deltas() -> None:
    """The restored host went on from a checkpoint after it had left. Its reducer, which gave the
    lines, still knew its deltas.
    """

    async def story() -> None:
        world, backup = await backed_up_before_peers_came(40)
        away = min({ANNA, BEN} - {task.reducer for task in coordinator_of(world).plan.tasks})
        agent_of(world, away).leave("it was asked to")
        world.start(CLEO)  # a checkpoint follows its admission
        await asyncio.sleep(20)
        await world.restore_host(backup)
        await asyncio.sleep(30)
        world.start(away)
        await world.until_all_move(2, 20)

    run(story())


def test_a_peer_counts_again_after_the_host_lost_its_deltas() -> None:
    """It numbered its deltas as the older log had them, and its reducer took them for merged ones."""

    async def story() -> None:
        world = await started(ANNA, BEN, CLEO)
        backup = world.backup()
        await world.until_all_move(20, 60)
        away = min({ANNA, BEN, CLEO} - {task.reducer for task in coordinator_of(world).plan.tasks})
        agent_of(world, away).leave("it was asked to")
        await asyncio.sleep(5)
        for name in (ANNA, BEN, CLEO):
            world.cut(name, None)
        await world.restore_host(backup)
        world.start("newcomer")  # with its admission the service writes an entry of its own
        await asyncio.sleep(20)
        world.cuts.clear()
        await asyncio.sleep(60)
        assert any(event == "log-lost" for _, _, event, _ in world.events)
        world.start(away)
        await world.until_all_move(2, 30)

    run(story())


async def go_back(world: World) -> None:
    """As the service does by itself where no peer has the newest weights: peers keep their
    progress.
    """
    assert world.service is not None
    known = coordinator_of(world).recovery.history[DENSE]
    before = next(one for one in reversed(known) if one != known[-1])
    await world.service._order(
        log.Rollback(((DENSE, before),), "no peer has the newest weights", keeps_progress=True)
    )


async def lose_entries(world: World, backup: simulated.Backup) -> None:
    """The host goes on from an older copy with Anna alone. Ben is still away."""
    for name in (ANNA, BEN):
        world.cut(name, None)
    await world.restore_host(backup)
    # with its admission the service writes an entry of its own
    world.start("newcomer", Role.STORAGE)
    await asyncio.sleep(20)
    world.cuts.remove(frozenset((ANNA, None)))
    await asyncio.sleep(20)
    assert world.has_lost_lines


def test_a_delta_that_a_lost_rollback_made_void_does_not_count_when_it_comes_late() -> None:
    """Its trainer had encoded the same steps anew, so they counted twice."""

    async def story() -> None:
        world = await started(ANNA, BEN)
        ben = agent_of(world, BEN)
        progress = ben.replica.progress[DENSE]
        await world.until(lambda: progress.delta is None)
        for name in (HOST, ANNA):
            world.cut(BEN, name)
        await world.until(lambda: progress.delta is not None)
        assert ben._offering is not None
        late, delta, backup = ben._offering._sent(DENSE), progress.delta, world.backup()
        await go_back(world)
        await world.until(lambda: progress.delta is not delta, 30)
        await lose_entries(world, backup)
        world.cut(BEN, PeerId("newcomer"))
        world.cuts.remove(frozenset((BEN, None)))
        await world.until(lambda: ben.connection.is_open)
        world.deliver_late(BEN, *late)
        await asyncio.sleep(10)
        world.cuts.clear()
        await world.until_all_move(2, 120)
        world.check()

    run(story())


def test_a_delta_from_after_a_lost_rollback_does_not_count_after_another_rollback() -> None:
    """Its stamp fits again then, but its trainer takes it for void as soon as it applies the older
    log.
    """

    async def story() -> None:
        world = await started(ANNA, BEN)
        replica, backup = agent_of(world, BEN).replica, world.backup()
        await go_back(world)
        await world.until(
            lambda: (
                (delta := replica.progress[DENSE].delta) is not None
                and delta.stamp.num_rollbacks == 1
            )
        )
        for name in (HOST, ANNA):
            world.cut(BEN, name)
        await lose_entries(world, backup)
        # Ben hears of the older log and gets its weights, but does not apply them yet
        async with replica.lock:
            world.cuts.clear()
            world.cut(BEN, PeerId("newcomer"))
            await world.until(lambda: DENSE in replica._here)
            await go_back(world)
            await asyncio.sleep(60)
        world.cuts.clear()
        await world.until_all_move(2, 120)
        world.check()

    run(story())


@pytest.mark.parametrize("host_files", ["older", "newer", "none"])
def test_a_run_goes_on_where_no_peer_has_the_weights_of_the_restored_log(host_files: str) -> None:
    """Peers named their weights by the numbers of lost entries, which the service took for those
    of its own log.
    """

    async def story() -> None:
        world = await started(ANNA, BEN)
        files = world.backup()[2]
        await world.until_all_move(3, 60)  # it takes time to copy the folder of a running host
        lines, rows, _ = world.backup()
        await world.until_all_move(3, 60)
        await go_back(world)  # peers delete the files that led to their earlier weights
        await world.until_all_move(8, 60)
        await lose_entries(
            world,
            (lines, rows, {"older": files, "newer": world.backup()[2], "none": {}}[host_files]),
        )
        world.cuts.clear()
        await world.until_all_move(2, 3 * world.manifest.rounds.rollback_s)
        assert has_gone_back(world)
        world.check_equal()

    run(story())


def test_a_host_that_never_restarted_knows_peers_that_left_long_ago(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only a restarted service read their rows: it admitted them again, or crashed where it forgot
    one between its hello and the answer.
    """
    monkeypatch.setattr(roster, "MAX_ABSENT", 0)
    monkeypatch.setattr(run_state, "ENTRIES_PER_CHECKPOINT", 5)

    async def story() -> None:
        world = await started(ANNA, BEN)
        agent_of(world, BEN).leave("it was asked to")
        await asyncio.sleep(30)
        assert BEN not in coordinator_of(world).peers
        world.start(BEN)
        await world.until_all_move(2, 30)
        assert [
            line.entry.peer for line in world.entries() if isinstance(line.entry, log.Admitted)
        ].count(BEN) == 1
        world.check()

    run(story())


def test_peers_train_on_while_the_host_speaks_another_protocol(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def attend(*_: object) -> None:
        raise VersionMismatch("the host has a newer decentra")

    async def story() -> None:
        world = await started(ANNA, BEN)
        with monkeypatch.context() as patch:
            patch.setattr(Away, "attend", attend)
            world.crash_service()
            before = agent_of(world, ANNA).counters().num_steps
            await asyncio.sleep(30)
        assert agent_of(world, ANNA).counters().num_steps >= before + 0.9 * 30 / world.step_s
        await world.start_service()
        await world.until_all_move(2, 60)
        world.check()

    run(story())


def test_messages_do_not_pile_up_at_a_host_with_a_full_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "MAX_QUEUED_JOBS", 20)

    async def story() -> None:
        world = await started(ANNA, BEN)
        world.journal.is_full = True
        await asyncio.sleep(300)
        assert world.service is not None
        assert world.service._queue.qsize() <= 20
        world.journal.is_full = False
        await world.until_all_move(2, 60)
        world.check()

    run(story())


def test_a_peer_sleeps_with_a_delta_on_its_way_through_a_rollback_and_many_merges() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN)
        coordinator = coordinator_of(world)
        await world.until(lambda: agent_of(world, BEN).replica.progress[DENSE].delta is not None)
        world.machines[BEN].awake_at = asyncio.get_running_loop().time() + 120
        await world.order("return", str((before := coordinator.number) - 3))
        await asyncio.sleep(120)
        assert coordinator.number > before + 64
        await world.until_all_move(2, 60)
        world.check()

    run(story())


def test_a_peer_that_was_alone_does_not_outweigh_the_others() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, CLEO, outer={"rule": "average", "lr": 1.0})
        await world.until(lambda: agent_of(world, CLEO).replica.progress[DENSE].delta is None)
        world.cut(CLEO, None)
        loop = world.machines[CLEO].loop
        assert loop is not None
        loop.values[DENSE] = loop.values[DENSE] + 1000.0  # which shows its share in the weights
        await asyncio.sleep(60)
        world.cuts.clear()
        await world.until_all_move(3, 60)
        assert agent_of(world, HOST).replica.weights[DENSE].values_N.mean() < 1
        trained = sum(agent_of(world, name).counters().num_tokens for name in (ANNA, BEN, CLEO))
        assert 0.5 * trained < coordinator_of(world).fragment_states[DENSE].num_tokens <= trained

    run(story())


# ---------------------------------------------------------------- the end


@pytest.mark.parametrize("num_steps", [None, 200], ids=["stop", "steps done"])
def test_the_last_peers_stay_until_the_host_has_the_result(num_steps: int | None) -> None:
    async def story() -> None:
        world = await started(ANNA, BEN, num_steps=num_steps)
        world.machines[HOST].disk.is_full = True
        await world.until_all_move(2, 60)
        if num_steps is None:
            await world.order("stop", "enough")
        await asyncio.sleep(150)
        replica, world.machines[HOST].disk.is_full = agent_of(world, HOST).replica, False
        await world.until(
            lambda: all(world.machines[name].agent is None for name in (ANNA, BEN)), 30
        )
        assert {f: one.digest for f, one in replica.weights.items()} == world.machines[
            ANNA
        ].last_weights
        assert not has_gone_back(world)

    run(story())


def test_a_peer_that_missed_the_end_gets_the_result_from_the_host() -> None:
    async def story() -> None:
        world = await started(ANNA, BEN)
        for other in (None, HOST, ANNA):
            world.cut(BEN, other)
        await asyncio.sleep(20)
        await world.order("stop", "enough")
        await world.until(lambda: world.machines[HOST].last_weights, 60)
        await asyncio.sleep(60)
        world.cuts.clear()
        await world.until(
            lambda: world.machines[BEN].last_weights == world.machines[HOST].last_weights, 60
        )

    run(story())
