"""Async runs whose trainers discard some unmerged work, or differ much in speed.

Shapes: N elements of the dense fragment.
"""

import asyncio
from pathlib import Path

import pytest

from decentra.averaging.client import RunStatus
from decentra.deltas.compression.packet import decode_packet
from decentra.errors import Refused
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.protocol import log
from decentra.protocol.messages import Diagnostics
from tests.sim.clock import on_virtual_time
from tests.sim.invariants import check_final_weights
from tests.sim.small_run import ANNA, BEN, CLEO, DENSE, model_shapes
from tests.sim.world import World, start_run

SHAPES = model_shapes(embedding=(64, 64))
DECAYING = {"name": "topk64", "error_decay": 0.5}
SLOW_STEP_S = 1.0
ROUND_S = 10.0


async def distance_from_run(error_decay: float) -> float:
    """Returns how far a trainer's live weights are from the committed ones after 40 rounds."""
    codec = DECAYING | {"error_decay": error_decay}
    world = await start_run(ANNA, BEN, CLEO, shapes=SHAPES, codec=codec)
    await world.until_rounds(40)
    live_N = world.machines[ANNA].trainer.values[DENSE]
    return float((live_N - world.agent(ANNA).replica.weights[DENSE].values_N).norm())


@pytest.mark.slow
@on_virtual_time
async def test_error_decay_keeps_a_trainer_near_the_runs_weights() -> None:
    assert await distance_from_run(0.5) < await distance_from_run(0.0) / 2


@on_virtual_time
async def test_the_only_trainer_of_a_fragment_discards_nothing() -> None:
    world = await start_run(ANNA, BEN, shapes=SHAPES, codec=DECAYING)
    await world.until_rounds(3)
    trackers = world.agent(ANNA).trainer_sync.trackers
    own = next(iter(world.machines[ANNA].trainer.trained - world.machines[BEN].trainer.trained))
    for fragment, error_decay in ((DENSE, 0.5), (own, 0.0)):
        await world.until(lambda: trackers[fragment].delta is not None)  # noqa: B023
        assert trackers[fragment].delta.error_decay == error_decay


@on_virtual_time
async def test_with_error_decay_the_last_round_is_like_any_other() -> None:
    world = await start_run(ANNA, BEN, CLEO, shapes=SHAPES, codec=DECAYING)
    await world.order("stop", "enough")
    await world.until(lambda: not any(world.machines[peer].agent for peer in (ANNA, BEN, CLEO)))
    check_final_weights(world, (ANNA, BEN, CLEO), world.state.fragment_states)
    packets = [offer.packet for offer in world.offers if offer.header.fragment == DENSE]
    assert {decode_packet(packet, world.layout[DENSE]).codec for packet in packets} == {"topk64"}
    assert not any(update.residual for update in world.updates())


async def start_unequal_run(*, is_trusted: bool) -> World:
    """Returns a run in which anna is twelve times as fast as the others."""
    world = World(rounds={"min_interval_s": ROUND_S}, step_s=SLOW_STEP_S)
    world.start_host()
    world.start(ANNA, step_s=SLOW_STEP_S / 12, is_trusted=is_trusted)
    for peer in (BEN, CLEO):
        world.start(peer, is_trusted=is_trusted)
    await world.until_rounds(12)
    return world


def status_of(world: World) -> RunReport:
    coordinator = world.coordinator
    diagnostics = Diagnostics(clipped=coordinator.clipping.fractions())
    run = RunStatus(world.manifest, coordinator.state, coordinator.views.complete(), diagnostics)
    return build_status(run, run_dir=Path("my-run"))


def newest_delta_of_anna(world: World) -> log.CommittedDelta:
    commits = [each.entry for each in world.entries() if isinstance(each.entry, log.Commit)]
    dense = [each for each in commits if any(update.fragment == DENSE for update in each.updates)]
    return [sender for each in dense for sender in each.senders if sender.peer == ANNA][-1]


@pytest.mark.slow
@on_virtual_time
async def test_a_fast_peer_counts_in_full_once_it_is_allowed() -> None:
    world = await start_unequal_run(is_trusted=True)
    assert newest_delta_of_anna(world).is_clipped
    assert "decentra allow my-run anna" in status_of(world)["clipping"]

    await world.order("allow", ANNA)
    world.crash_service()
    world.start_service()
    await asyncio.sleep(6 * ROUND_S)
    assert not newest_delta_of_anna(world).is_clipped
    assert status_of(world)["clipping"] == ""
    with pytest.raises(Refused, match="anna, ben, cleo"):
        await world.order("allow", "dora")
    await world.order("revoke", ANNA)
    assert not world.state.allowed


@on_virtual_time
async def test_status_does_not_propose_to_allow_a_stranger() -> None:
    warning = status_of(await start_unequal_run(is_trusted=False))["clipping"]
    assert "anna" in warning
    assert "allow" not in warning


@on_virtual_time
async def test_status_shows_the_steps_of_a_round_and_advises_who_makes_too_many() -> None:
    status = status_of(await start_unequal_run(is_trusted=False))
    steps = {peer["name"]: peer["round_steps"] for peer in status["peers"]}
    assert steps == pytest.approx({"host": 0, ANNA: 120, BEN: 10, CLEO: 10}, abs=2)
    assert "ben" not in status["round_length"]
    advice = f"--sft gradient_accumulation_steps: anna ({steps[ANNA]} steps) by 2."
    assert status["round_length"].endswith(advice)
