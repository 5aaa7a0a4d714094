"""Guests in virtual time: their credit, and the judge's history across hosts."""

import asyncio
from typing import Any

import pytest

from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId
from tests.sim.clock import on_virtual_time
from tests.sim.invariants import check_all
from tests.sim.small_run import ANNA, BEN, CLEO, DENSE, HOST
from tests.sim.world import World

MALLORY = PeerId("mallory")
SIGNAL = 0.004  # What all honest steps have in common. Their noise is 0.018.


async def start_public_run(guests: dict[PeerId, float], **options: Any) -> World:
    """Returns a run of two members, and of guests whose deltas have this much of their signal."""
    outer = {"judges_guests": True}
    options.setdefault("shapes", [("embed.weight", (64, 128))])
    world = World(outer=outer, model={"num_experts": 1}, **options)
    world.start_host()
    for member in (ANNA, BEN):
        world.start(member).trainer.drift = SIGNAL
    await world.until_all_move(1, 60)
    for guest, signal in guests.items():
        world.start(guest, is_trusted=False).trainer.drift = SIGNAL * signal
    await world.until_rounds(10)
    return world


async def earned_tokens(world: World, peer: PeerId, num_rounds: int) -> int:
    before = world.state.members[peer].num_tokens
    await world.until_rounds(num_rounds)
    return world.state.members[peer].num_tokens - before


async def lose_host(world: World) -> None:
    await world.let_trainers_catch_up()
    world.crash_service()
    world.crash(HOST)


@on_virtual_time
async def test_only_a_guest_that_agrees_earns_tokens() -> None:
    world = await start_public_run({CLEO: 1.0, MALLORY: -1.0})
    assert await earned_tokens(world, CLEO, 8) > 0.7 * await earned_tokens(world, ANNA, 8)
    assert world.state.members[MALLORY].num_tokens == 0
    assert world.state.members[MALLORY].verdict is Verdict.DISAGREES
    check_all(world)


@on_virtual_time
async def test_a_guest_earns_tokens_only_if_most_of_the_model_counts() -> None:
    shapes = [("embed.weight", (32, 64)), ("layers.0.mlp.experts.0.w", (128, 128))]
    world = await start_public_run({CLEO: 1.0, MALLORY: 1.0}, shapes=shapes)
    forger = world.machines[MALLORY].trainer
    forger.drift_by_fragment = {
        each.id: -SIGNAL for each in world.layout.fragments if each.id != DENSE
    }
    await world.until_rounds(3)
    honest = await earned_tokens(world, CLEO, 8)
    assert honest > 0.7 * await earned_tokens(world, ANNA, 8)
    assert await earned_tokens(world, MALLORY, 8) < 0.3 * honest


@pytest.mark.parametrize("run_format", [15, 16])
@on_virtual_time
async def test_a_crashed_host_goes_on_judging_with_one_member(run_format: int) -> None:
    world = await start_public_run({CLEO: 1.0, MALLORY: -1.0}, run_format=run_format)
    world.crash(BEN)
    await lose_host(world)
    world.start_host()
    assert await earned_tokens(world, CLEO, 3)
    assert world.state.members[MALLORY].num_tokens == 0
    assert any(update.member_cosine for update in world.updates()) == (run_format == 16)
    assert not world.failures


@on_virtual_time
async def test_a_host_that_takes_over_goes_on_judging_with_one_member() -> None:
    world = await start_public_run({CLEO: 1.0, MALLORY: -1.0})
    world.crash(BEN)
    await lose_host(world)
    await asyncio.sleep(10)
    assert world.take_over(ANNA)
    await world.until_rounds(4)
    assert await earned_tokens(world, CLEO, 3)
    assert world.state.members[MALLORY].num_tokens == 0
    assert not world.failures


@on_virtual_time
async def test_a_damaged_history_is_ignored() -> None:
    world = await start_public_run({CLEO: 1.0})
    await lose_host(world)
    files = world.machines[HOST].disk.files
    (name,) = [name for name in files if name.startswith("history-")]
    files[name] = files[name][:-1] + bytes([files[name][-1] ^ 1])
    world.start_host()
    assert await earned_tokens(world, CLEO, 8)
    assert not world.failures


@pytest.mark.slow
@on_virtual_time
async def test_guests_that_take_turns_earn_most_of_their_tokens() -> None:
    guests = [PeerId(f"guest-{number}") for number in range(16)]
    world = await start_public_run(dict.fromkeys(guests, 1.0), rounds={"max_senders": 6})
    await world.until_rounds(16)

    def credits() -> list[int]:
        return [world.state.members[peer].num_tokens for peer in (ANNA, *guests)]

    before = credits()
    await world.until_rounds(24)
    member, *earned = [new - old for new, old in zip(credits(), before, strict=True)]
    assert sum(earned) > 0.8 * len(guests) * member
