"""A peer keeps a copy of the rounds that a restored host has lost."""

import asyncio
from dataclasses import replace

import pytest

from decentra.averaging.client import RunStatus
from decentra.monitoring.status import build_status
from decentra.protocol import lineage
from decentra.protocol.messages import Role
from decentra.storage.replica_state import STATE_FILE, read_replica_state
from tests.sim.clock import on_virtual_time
from tests.sim.disk import MemoryDisk
from tests.sim.epochs import hosted, join
from tests.sim.small_run import ANNA, BEN, CLEO
from tests.sim.world import Backup, World, start_run


async def restore_without_anna(world: World, backup: Backup) -> int:
    """Restores the host while anna is offline, and returns the round that she has saved."""
    await world.let_trainers_catch_up()
    world.agent(ANNA).leave("it was asked to")
    await world.until(lambda: world.machines[ANNA].agent is None)
    num_rounds = world.state.num_rounds
    world.restore_host(backup)
    await world.until(lambda: not world.service.blocked_reason)
    return num_rounds


async def bring_anna_back(world: World) -> None:
    world.start(ANNA, world.machines[ANNA].role)
    await world.until(lambda: world.agent(ANNA).view.state.term == world.state.term)
    await asyncio.sleep(5)


def kept_rounds(world: World) -> list[int]:
    return sorted(copy.num_rounds for copy in world.machines[ANNA].disk.copies)


def warnings_of(world: World) -> dict[str, str]:
    return build_status(RunStatus(world.manifest, world.state, *world.service.status()))["warnings"]


@pytest.mark.parametrize("is_sync", [False, True], ids=["async", "sync"])
@on_virtual_time
async def test_the_copy_is_complete_and_status_shows_it(is_sync: bool) -> None:
    if is_sync:
        world = hosted(ANNA, step_s=3.0)
        join(world, ANNA)
    else:
        world = await start_run(ANNA)
    await world.until_rounds(1)
    backup = world.backup()
    await world.until_rounds(2)
    num_rounds = await restore_without_anna(world, backup)
    saved = read_replica_state(world.machines[ANNA].disk)
    await bring_anna_back(world)

    (files,) = world.machines[ANNA].disk.copies.values()
    rescued = read_replica_state(MemoryDisk({STATE_FILE: files[STATE_FILE]}))
    assert (rescued.entries, rescued.files) == (saved.entries, saved.files)
    assert {digest for each in rescued.files for digest in each.digests} <= files.keys()
    assert kept_rounds(world) == [num_rounds]
    assert f"--take-over round-{num_rounds}" in warnings_of(world)["lost_rounds"]


@on_virtual_time
async def test_a_copy_is_kept_even_if_the_restored_run_has_overtaken_the_peer() -> None:
    world = await start_run(ANNA)
    backup = world.backup()
    await world.until_rounds(3)
    num_rounds = await restore_without_anna(world, backup)
    world.start(BEN)
    await world.until(lambda: world.state.num_rounds > num_rounds + 3)
    world.crash_service()  # The snapshot of the next term has more commits than anna's log.
    world.start_service()
    await world.until_rounds(1)
    await bring_anna_back(world)
    assert kept_rounds(world) == [num_rounds]


@on_virtual_time
async def test_a_copy_is_kept_after_a_take_over_from_an_outdated_peer() -> None:
    world = await start_run(ANNA, BEN)
    for peer, num_more in ((BEN, 1), (ANNA, 8)):
        await world.until_rounds(num_more)
        await world.let_trainers_catch_up()
        world.agent(peer).leave("it was asked to")
        await world.until(lambda peer=peer: world.machines[peer].agent is None)
    num_rounds = world.state.num_rounds
    world.crash_service()
    world.crash(world.host.peer)
    world.take_over(BEN)
    world.start(CLEO)
    await world.until(lambda: world.state.num_rounds > num_rounds + 2)
    world.crash_service()
    world.start_service()
    await world.until_rounds(1)
    await bring_anna_back(world)
    assert kept_rounds(world) == [num_rounds]


@on_virtual_time
async def test_a_copy_outlasts_the_record_of_its_term(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "MAX_EARLIER_TERMS", 3)
    world = await start_run(ANNA)
    backup = world.backup()
    await world.until_rounds(3)
    num_rounds = await restore_without_anna(world, backup)
    await bring_anna_back(world)
    for _ in range(6):
        world.crash_service()
        world.start_service()
        await world.until_rounds(2)
    assert kept_rounds(world) == [num_rounds]


@on_virtual_time
async def test_a_false_claim_does_not_hide_a_copy() -> None:
    world = await start_run(ANNA)
    backup = world.backup()
    await world.until_rounds(3)
    num_rounds = await restore_without_anna(world, backup)
    await bring_anna_back(world)
    world.start(CLEO, is_trusted=False)
    heartbeats = world.agent(CLEO).heartbeats
    counters = heartbeats.counters
    heartbeats.counters = lambda: replace(counters(), rescued_round=999_999)
    await world.until(lambda: CLEO in warnings_of(world)["lost_rounds"])
    assert warnings_of(world)["lost_rounds"].endswith(f"--take-over round-{num_rounds}")


@on_virtual_time
async def test_the_log_of_a_copy_ends_at_its_weights() -> None:
    """Otherwise a host that takes over would wait for updates that no peer has."""
    world = await start_run(ANNA, BEN)
    backup = world.backup()
    await world.until_rounds(3)
    anna = world.agent(ANNA)
    await world.until(lambda: anna.replica.is_up_to_date)
    num_applied = anna.view.state.num_rounds
    anna.replica.fetcher.collect = lambda _fetches: []
    await world.until(lambda: anna.view.state.num_rounds > num_applied)
    world.crash(BEN)
    await restore_without_anna(world, backup)
    await bring_anna_back(world)
    assert kept_rounds(world) == [num_applied]


@on_virtual_time
async def test_a_shorter_copy_never_evicts_a_longer_one() -> None:
    world = await start_run(ANNA)
    backup = world.backup()
    lost = []
    for num_more in (30, 15, 2, 45):
        await world.until_rounds(num_more)
        lost.append(await restore_without_anna(world, backup))
        await bring_anna_back(world)
        assert kept_rounds(world) == sorted(lost)[-2:]
    notices = [event["reason"] for event in world.events_of(ANNA, "weights-rescued")]
    assert sum("are discarded" in notice for notice in notices) == 2


@on_virtual_time
async def test_a_copy_of_the_same_round_is_replaced_with_a_notice() -> None:
    world = hosted(ANNA, step_s=3.0)
    join(world, ANNA)
    await world.until_rounds(1)
    backup = world.backup()
    copies = []
    for _ in range(2):
        await world.until(lambda: world.state.num_rounds == 4)
        await restore_without_anna(world, backup)
        await bring_anna_back(world)
        copies += world.machines[ANNA].disk.copies

    first, second = copies
    assert first.num_rounds == second.num_rounds
    assert first.commit != second.commit
    notices = [event["reason"] for event in world.events_of(ANNA, "weights-rescued")]
    assert sum("replaced" in notice for notice in notices) == 1


@on_virtual_time
async def test_a_full_disk_delays_the_peer_and_loses_no_weights() -> None:
    world = await start_run(ANNA)
    backup = world.backup()
    await world.until_rounds(3)
    num_rounds = await restore_without_anna(world, backup)
    disk = world.machines[ANNA].disk
    saved = read_replica_state(disk)
    disk.is_full = True
    await bring_anna_back(world)
    assert read_replica_state(disk) == saved
    assert "anna" in warnings_of(world)["disk_full"]

    disk.is_full = False
    await world.until_rounds(2)
    assert kept_rounds(world) == [num_rounds]


@on_virtual_time
async def test_a_rollback_and_a_restart_make_no_copy() -> None:
    world = await start_run(ANNA, BEN)
    world.start("storage", Role.STORAGE)
    await world.until_rounds(4)
    world.crash(ANNA)
    await world.roll_back(1)
    world.crash_service()
    world.start_service()
    await world.until_rounds(2)
    await bring_anna_back(world)
    assert not any(machine.disk.copies for machine in world.machines.values())
    assert "lost_rounds" not in warnings_of(world)
