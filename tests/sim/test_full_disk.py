"""A peer with a full disk says so, on its screen and to the run, and says when that is over."""

import asyncio

import pytest

from decentra.errors import Unreachable
from tests.sim.clock import run
from tests.sim.invariants import check_all
from tests.sim.small_run import ANNA, BEN
from tests.sim.world import start_run


def test_a_full_disk_is_announced_once_and_so_is_its_end() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, BEN)
        disk = world.machines[ANNA].disk

        def notices() -> list[str]:
            return [event.fields["reason"] for event in world.events if event.name == "disk-state"]

        def state_in_run() -> str:
            return world.coordinator.peers[ANNA].counters.state

        disk.is_full = True
        await asyncio.sleep(40)
        (notice,) = notices()
        assert f"the disk of {disk.root} is full" in notice
        assert "its work is on hold" in notice
        assert state_in_run().startswith("disk full")

        disk.is_full = False
        await world.until(lambda: state_in_run() == "training")
        assert len(notices()) == 2
        assert "has free space again" in notices()[1]
        await world.until_rounds(2, 30)
        check_all(world)

    run(scenario())


@pytest.mark.parametrize(("kind", "argument"), [("stop", "enough"), ("revoke", BEN)])
@pytest.mark.parametrize("full_for_s", [0, 30])
def test_a_command_that_fails_on_a_full_disk_has_no_effect(kind, argument, full_for_s) -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, BEN)
        world.log_store.is_full = True
        await asyncio.sleep(full_for_s)  # by then, a commit is waiting for the disk
        with pytest.raises(Unreachable, match="try again"):
            await world.order(kind, argument)
        world.log_store.is_full = False
        await world.until_rounds(2, 120)
        state = world.coordinator.state
        assert not state.is_stopping
        assert not state.revoked

        await world.order(kind, argument)
        assert state.is_stopping or state.revoked
        check_all(world)

    run(scenario())
