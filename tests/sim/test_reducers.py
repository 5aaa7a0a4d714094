"""A reducer that dies after it has taken the deltas: another one merges the same bytes. And a power
cut at all peers.
"""

from __future__ import annotations

import asyncio

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.messages import Role
from tests.sim.clock import run
from tests.sim.world import World

NAMES = ("anna", "ben", "cleo")


def test_another_peer_merges_what_a_dead_reducer_had() -> None:
    world = World(3, latency_s=0.5)

    async def story() -> None:
        await world.start_service()
        for name in NAMES:
            world.start(name)
        world.start("host", Role.STORAGE)
        await world.until(lambda: world.num_rounds >= 3)
        assert world.service is not None
        reducer = world.service.coordinator.plan.tasks[0].reducer
        agent = world.machines[reducer].agent
        assert agent is not None
        await world.until(
            lambda: any(len(inbox) > 1 for inbox in agent.merging.reducer.inbox.values())
        )
        fragment, inbox = next(
            (f, dict(inbox)) for f, inbox in agent.merging.reducer.inbox.items() if len(inbox) > 1
        )
        world.crash(reducer)
        lost = {
            (peer, one.sent.stamp.serial)
            for peer, one in inbox.items()
            if one.packet and peer != reducer
        }

        def taken() -> set[tuple[PeerId, int]]:
            found = [log.taken(line.entry) for line in world.entries()]
            return {
                (peer, one.serial)
                for some in found
                for peer, one in some
                if one.fragment == fragment
            }

        await world.until(lambda: lost <= taken(), 60)
        world.start(reducer)
        before = world.num_rounds
        await world.until(lambda: world.num_rounds >= before + 3)
        await asyncio.sleep(1)
        world.check()

    run(story())


def test_a_power_cut_at_all_peers_loses_no_merge() -> None:
    """Their notes of what is on disk are some seconds old then, and the newest updates lie beside
    them.
    """
    world = World(7, step_s=0.05)

    async def story() -> None:
        await world.start_service()
        world.start("host", Role.STORAGE)
        world.start("anna")
        await world.until(lambda: world.num_rounds >= 20)
        for name in ("host", "anna"):
            world.crash(name)
        before = world.num_rounds
        world.start("host", Role.STORAGE)
        world.start("anna")
        await world.until(lambda: world.num_rounds >= before + 3)
        assert not any(isinstance(line.entry, log.Rollback) for line in world.entries())
        world.check()

    run(story())


def test_two_storage_peers_do_not_wait_for_each_other() -> None:
    """Where a reducer was away for a moment, each of them went on to wait for the other's updates."""
    world = World()

    async def story() -> None:
        await world.start_service()
        for name in ("host", "storage"):
            world.start(name, Role.STORAGE)
        for _ in range(3):
            world.start("anna")
            before = world.num_rounds
            await world.until(lambda before=before: world.num_rounds >= before + 3, 60)
            world.crash("anna")
            await asyncio.sleep(1)

    run(story())
