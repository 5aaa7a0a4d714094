"""Trusted reducers run outer momentum, and hand it over. Losing it only resets it."""

import asyncio
from typing import Any

import pytest
import torch

from decentra.config.resolve import MOMENTUM_OPTIMIZERS, STATELESS_OPTIMIZERS
from decentra.deltas.compression.packet import decode_packet, max_packet_bytes
from decentra.deltas.outer.carry import unpack_carry
from decentra.deltas.outer.optimizers import BUILT_IN
from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.messages import Role
from tests.sim.clock import on_virtual_time
from tests.sim.invariants import check_all
from tests.sim.momentum import LR, MOMENTUM, NESTEROV, check_momentum, velocity_after
from tests.sim.small_run import ANNA, BEN, CLEO, DENSE, HOST, small_run
from tests.sim.world import World


async def reduced_by(reducer: PeerId, **options: Any) -> World:
    """Returns a run of two untrusted trainers, in which this peer has built up momentum."""
    settings = {"shapes": [("embed.weight", (16, 64))], "model": {"num_experts": 1}}
    world = World(**{"outer": NESTEROV, **settings, **options})
    world.blobs = {}
    world.start_host()
    for name in (BEN, CLEO):
        world.start(name, is_trusted=False)
    await world.until_all_move(2, 60)
    if reducer != HOST:
        world.start(reducer, Role.STORAGE)
    await until_reducer_is(world, reducer)
    return world


async def until_reducer_is(world: World, reducer: PeerId) -> None:
    await world.until(lambda: world.state.fragment_states[DENSE].reducer == reducer, 90)
    await world.until_all_move(2, 90)


def num_notices(world: World) -> int:
    return [event.name for event in world.events].count("optimizer-state-lost")


def test_trusted_reducers_run_every_built_in_async_optimizer() -> None:
    kinds = {name: kind for name, kind in BUILT_IN.items() if not kind.is_sync_only}
    stateful = {name for name, kind in kinds.items() if kind.num_state_vectors}
    assert set(MOMENTUM_OPTIMIZERS) == stateful
    assert set(STATELESS_OPTIMIZERS) == kinds.keys() - stateful


@on_virtual_time
async def test_momentum_follows_the_fragment_to_a_peer_and_back() -> None:
    world = await reduced_by(ANNA)
    world.cut(ANNA, BEN)
    await until_reducer_is(world, HOST)
    assert check_momentum(world) == []
    assert num_notices(world) == 0
    assert not world.machines[ANNA].disk.held, "the former reducer releases the memory"
    check_all(world)


@on_virtual_time
async def test_momentum_costs_no_upload_or_disk_write_while_the_reducer_stays() -> None:
    codec = {"name": "topk512", "updates": "int2", "error_decay": 0.2}
    world = await reduced_by(ANNA, codec=codec, rounds={"host_up": "1gbit"})
    traffic = world.agent(ANNA).links.traffic
    sent_bytes = traffic.sent_bytes
    await world.until_rounds(5)
    state = world.state.fragment_states[DENSE]
    assert state.residual
    assert traffic.sent_bytes - sent_bytes <= 6 * state.num_bytes

    states = {update.residual for update in world.updates()}
    for machine in world.machines.values():
        assert states.isdisjoint(machine.disk.files)
        assert len(machine.disk.held) <= 2 * (machine.peer == ANNA)


@on_virtual_time
async def test_momentum_survives_a_restart_of_the_host_and_a_new_stage() -> None:
    world = await reduced_by(HOST, sft={"learning_rate": 0.1}, stop={"tokens": 10**9})
    world.crash_service()
    world.agent(HOST).leave("the host is stopping")
    await world.until(lambda: world.machines[HOST].agent is None, 60)
    world.crash(HOST)
    world.start_host()
    await world.until_all_move(2, 90)
    await world.start_stage(learning_rate=0.01)
    await world.until_all_move(2, 90)
    assert check_momentum(world) == []


@pytest.mark.parametrize("is_taken_over", [False, True])
@on_virtual_time
async def test_a_peers_momentum_survives_the_loss_of_the_host(is_taken_over: bool) -> None:
    world = await reduced_by(ANNA)
    await world.let_trainers_catch_up()
    await asyncio.sleep(0.3)
    world.crash_service()
    world.crash(HOST)
    if is_taken_over:
        await asyncio.sleep(10)
        assert world.take_over(BEN)
    else:
        world.start_host()
    await world.until_all_move(3, 120)
    assert check_momentum(world) == []
    assert not world.rollbacks()


@pytest.mark.parametrize("reducer", [ANNA, HOST])
@on_virtual_time
async def test_a_reducer_that_crashes_costs_one_reset(reducer: PeerId) -> None:
    world = await reduced_by(reducer)
    world.crash(reducer)
    if reducer == HOST:
        world.crash_service()
        world.start_host()
    await world.until_all_move(3, 120)
    assert len(check_momentum(world)) == num_notices(world) == 1
    check_all(world)


@pytest.mark.parametrize("reducer", [ANNA, HOST])
@on_virtual_time
async def test_a_rollback_discards_the_momentum(reducer: PeerId) -> None:
    world = await reduced_by(reducer)
    await world.roll_back(world.state.num_rounds - 2)
    await world.until_all_move(2, 90)
    assert world.rollbacks()
    assert check_momentum(world) == []
    assert num_notices(world) == 0


@on_virtual_time
async def test_momentum_and_residual_change_reducers_together() -> None:
    """The weights, the residual and the future steps of the velocity add up to the deltas."""
    outer = NESTEROV | {"clipping": False}
    world = await reduced_by(ANNA, codec={"name": "fp32", "updates": "int2"}, outer=outer)
    world.cut(ANNA, BEN)
    await until_reducer_is(world, HOST)

    fragment = world.layout[DENSE]
    packets = {
        (offer.sender, offer.header.delta_id.sequence_number): offer.packet
        for offer in world.offers
    }
    means_N = torch.zeros(fragment.num_elements)
    weights_N = torch.zeros(fragment.num_elements)
    for logged in world.entries():
        for update, senders in log.get_updates(logged.entry):
            weights_N += decode_packet(world.blobs[update.update], fragment).dense()
            for sender in senders:
                delta_N = decode_packet(packets[sender.peer, sender.sequence_number], fragment)
                means_N += delta_N.dense() * sender.num_tokens / sum(update.tokens)

    last = world.updates()[-1]
    blob = world.machines[HOST].disk.files[last.residual]
    residual_N = decode_packet(blob[max_packet_bytes(fragment, "int8") :], fragment).dense()
    expected_N = LR / (1 - MOMENTUM) * (means_N - MOMENTUM**2 * velocity_after(world, last))
    assert (weights_N + residual_N - expected_N).norm() < 0.02 * expected_N.norm()


@pytest.mark.parametrize("num_bytes", [1, 100, 10_000])
def test_a_malformed_state_is_ignored(num_bytes: int) -> None:
    state_SN, residual = unpack_carry(small_run().layout[DENSE], bytes(num_bytes), num_vectors=1)
    assert not state_SN.any()
    assert not residual
