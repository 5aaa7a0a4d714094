"""Reducers and witnesses that crash, lag or get misleading messages do not stop a run."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count

import pytest

from decentra.gossip.messages import UpdatePacket
from decentra.ids import FragmentId, PeerId, digest_of
from decentra.protocol import log
from decentra.protocol.messages import Role
from tests.sim import probes
from tests.sim.clock import run
from tests.sim.invariants import check_all
from tests.sim.small_run import ANNA, BEN, CLEO, DENSE, HOST
from tests.sim.world import Offer, World, start_run


def merged_serials(world: World, fragment: FragmentId) -> set[tuple[PeerId, int]]:
    """Returns the sender and the serial number of each delta of a fragment in the log."""
    merged = set()
    for logged in world.entries():
        for peer, delta in log.merged_deltas_in(logged.entry):
            if delta.fragment == fragment:
                merged.add((peer, delta.serial))
    return merged


def test_another_peer_merges_the_deltas_that_a_dead_reducer_had() -> None:
    async def scenario() -> None:
        world = World(3, latency_s=0.5)
        world.start_service()
        for name in (ANNA, BEN, CLEO):
            world.start(name)
        world.start(HOST, Role.STORAGE)
        await world.until_commits(3)

        reducer = probes.assignment_of(world.coordinator, DENSE).reducer
        inbox = world.agent(reducer).reducer.inbox(DENSE)
        await world.until(lambda: len(inbox.deltas) > 1)
        world.crash(reducer)
        orphaned = set()
        for peer, delta in inbox.deltas.items():
            if delta.packet and peer != reducer:
                orphaned.add((peer, delta.header.stamp.serial))

        await world.until(lambda: orphaned <= merged_serials(world, DENSE), 60)
        world.start(reducer)
        await world.until_commits(3)
        await asyncio.sleep(1)
        check_all(world)

    run(scenario())


def test_two_storage_peers_do_not_wait_for_each_other() -> None:
    """While a reducer is away, neither may subscribe to the other and stay there."""

    async def scenario() -> None:
        world = World()
        world.start_host()
        world.start("storage", Role.STORAGE)
        for _ in range(3):
            world.start(ANNA)
            await world.until_commits(3, 60)
            world.crash(ANNA)
            await asyncio.sleep(1)

    run(scenario())


def test_a_witness_subscribes_again_after_it_dropped_its_streams_twice_in_a_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Several late updates make it do that after its link broke."""

    async def scenario() -> None:
        world = await start_run(ANNA)
        witness = probes.assignment_of(world.coordinator, DENSE).witness
        subscriptions = world.agent(witness).subscriptions

        def refresh_and_drop_again() -> None:
            monkeypatch.undo()
            subscriptions.refresh()
            subscriptions.drop_all()

        monkeypatch.setattr(subscriptions, "refresh", refresh_and_drop_again)
        subscriptions.drop_all()
        await world.until_all_move(3, 60)

    run(scenario())


def test_peers_that_keep_offering_void_deltas_do_not_stop_a_fragment() -> None:
    """Each refusal names a delta that its sender has already replaced with the next one."""

    async def scenario() -> None:
        world = await start_run(ANNA, BEN, CLEO, latency_s=0.05)
        await world.until(lambda: world.delta_in_flight(BEN, DENSE))
        offer = world.offer_of(BEN, DENSE)

        async def flood() -> None:
            for serial in count(10**6):
                stamp = replace(offer.header.stamp, serial=serial, num_rollbacks=7)
                sender = CLEO if serial % 2 else BEN
                world.deliver_late(Offer(sender, replace(offer.header, stamp=stamp), offer.packet))
                await asyncio.sleep(0.02)

        flooding = asyncio.create_task(flood())
        await world.until_rounds(10, 60)
        flooding.cancel()

    run(scenario())


def test_a_late_update_of_a_former_reducer_does_not_stop_a_fragment() -> None:
    """The witness checks the update that came last, while the service waits for the other one."""

    async def scenario() -> None:
        world = await start_run(ANNA, BEN, latency_s=0.2)
        coordinator = world.coordinator
        witness = probes.assignment_of(coordinator, DENSE).witness

        def is_between_rounds() -> bool:
            has_update = probes.pending_report(coordinator, DENSE) is not None
            return not has_update and not probes.has_witness_report(coordinator, DENSE)

        await world.until(is_between_rounds)
        world.machines[witness].suspend(6)  # which holds back its report on the next update
        await asyncio.sleep(5)
        start = probes.pending_report(coordinator, DENSE).start
        packet = next(offer.packet for offer in world.offers if offer.header.fragment == DENSE)
        for peer in world.machines:
            world.agent(peer).cache.add([UpdatePacket(DENSE, start, digest_of(packet), packet)])
        await world.until_all_move(2, 30)
        check_all(world)

    run(scenario())


@pytest.mark.parametrize("duty", ["reducer", "witness"])
def test_the_others_do_not_wait_for_a_full_disk(duty: str) -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, BEN)
        peer = getattr(probes.assignment_of(world.coordinator, DENSE), duty)
        world.machines[peer].disk.is_full = True
        await world.until_rounds(3, world.manifest.rounds.witness_timeout_s)

    run(scenario())


def test_a_run_goes_on_after_a_rollback_of_one_round() -> None:
    """The reducer must not take its old update of these weights for a new one."""

    async def scenario() -> None:
        world = await start_run(ANNA)
        await asyncio.sleep(0.3)
        await world.order("rollback", str(world.coordinator.fragment_states[DENSE].entry - 1))
        assert world.rollbacks()
        await world.until_all_move(2, 20)
        check_all(world)

    run(scenario())
