"""One hostile peer beside three honest ones of its size, in a run with epochs."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor

from decentra.deltas.compression.packet import encode_packet
from decentra.ids import FragmentId
from decentra.peer.sending.delta_pusher import OutgoingDelta
from decentra.peer.sending.delta_tracker import Delta
from decentra.protocol import participation
from tests.sim.clock import on_virtual_time, run
from tests.sim.epochs import finish, host_weights, hosted, join, until_over
from tests.sim.hostile import HONEST, MALLORY
from tests.sim.small_run import DENSE
from tests.sim.world import World

TOTAL_STEPS = 75
DRIFT = 0.005  # the cosine of two honest deltas is about 0.5
Attack = Callable[[Tensor], Tensor]  # gets the delta that the hostile peer has trained

ATTACKS: dict[str, Attack] = {
    "huge": lambda delta_N: torch.full_like(delta_N, -1e9),
    "reversed and scaled": lambda delta_N: -100 * delta_N,
}


def forge(world: World, attack: Attack = torch.clone, **id_changes: Any) -> None:
    world.hostile.add(MALLORY)
    pusher = world.agent(MALLORY).sender.pusher
    honest_outgoing = pusher.outgoing

    def outgoing(fragment: FragmentId, delta: Delta) -> OutgoingDelta:
        header, _ = honest_outgoing(fragment, delta)
        layout = world.layout[fragment]
        packet = encode_packet(layout, attack(delta.decoded(layout).dense()), "fp32")
        delta_id = replace(header.delta_id, **id_changes)
        return OutgoingDelta(replace(header, delta_id=delta_id), packet)

    pusher.outgoing = outgoing


async def train(drift: float, attack: Attack | None, *, is_first: bool) -> tuple[float, set[str]]:
    """Returns the progress, and the peers of whose coverage `status` warns.

    A hostile peer that comes last knows the others' size, and declares twice as much.
    """
    world = hosted(stop={"peers": 4 if attack else 3}, shapes=[("embed.weight", (128, 64))])
    peers = [MALLORY, *HONEST] if is_first else [*HONEST, MALLORY]
    for peer in peers if attack else HONEST:
        is_inflated = peer == MALLORY and not is_first
        join(world, peer, total_steps=TOTAL_STEPS * (1 + is_inflated), step_s=0.1)
        world.machines[peer].trainer.drift = drift
        if attack and peer == MALLORY:
            forge(world, attack)
        assert not world.num_commits
        await asyncio.sleep(5)
    await until_over(world)
    named = {
        name for name in world.state.participants if participation.coverage(world.state, name) < 0.9
    }
    return float(host_weights(world)[DENSE].mean()), named


@cache
def honest_progress(drift: float) -> float:
    return run(train(drift, None, is_first=False))[0]


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("attack", ATTACKS)
def test_two_thirds_of_the_progress_remain_and_the_peer_is_named(
    attack: str, is_first: bool
) -> None:
    progress, named = run(train(DRIFT, ATTACKS[attack], is_first=is_first))
    assert progress >= 2 / 3 * honest_progress(DRIFT)
    assert named == {MALLORY}


@pytest.mark.slow_variants
@pytest.mark.parametrize("false_round", [0, 1, 3, 10**12])
@on_virtual_time
async def test_a_delta_for_another_round_moves_neither_weights_nor_clock(false_round: int) -> None:
    world = hosted(*HONEST, MALLORY)
    join(world, *HONEST, MALLORY)
    await world.until_rounds(1)
    forge(world, round=false_round)
    await asyncio.sleep(30)
    assert world.num_commits == 1
    assert world.coordinator.views.clock.awaited == (MALLORY,)
    await world.order("excuse", MALLORY)
    await finish(world)


@on_virtual_time
async def test_a_false_round_does_not_freeze_a_run_without_a_budget() -> None:
    world = World()
    world.start_host()
    join(world, MALLORY)
    forge(world, round=10**12)
    await world.until_commits(2)
    join(world, *HONEST)
    await world.until_all_move(2, 60)


@on_virtual_time
async def test_without_epochs_nothing_is_merged_before_the_expected_peers_have_come() -> None:
    world = World(stop={"tokens": 10**9, "peers": 4})
    world.start_host()
    join(world, MALLORY)
    await asyncio.sleep(120)
    assert not world.num_commits
    join(world, *HONEST)
    await world.until_all_move(2, 60)
