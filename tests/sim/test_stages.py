"""Stages change the budget and the learning rate of a running swarm, and outlast its faults."""

import asyncio
from functools import partial
from itertools import pairwise

import pytest

from decentra.averaging.admin_commands import encode_stage_command
from decentra.config.resolve import resolve
from decentra.errors import IntegrityError, Refused
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog, sign_entries
from decentra.storage import retention
from tests.sim.clock import on_virtual_time
from tests.sim.hosts import RUN_KEY
from tests.sim.invariants import check_final_weights
from tests.sim.small_run import ANNA, BEN, HOST
from tests.sim.world import World, start_run
from tests.support.staging import next_stage

SFT = {"learning_rate": 0.01}


async def until_over(world: World) -> None:
    await world.until(lambda: not any(world.machines[peer].agent for peer in (ANNA, BEN)))


@on_virtual_time
async def test_a_cooldown_lowers_the_learning_rate_for_ten_rounds_and_ends_the_run() -> None:
    world = await start_run(ANNA, BEN, sft=SFT, stop={"rounds": 1000})
    await world.until_rounds(3)
    await world.start_stage(is_cooldown=True, num_tokens=1)
    factors = []
    while not world.state.is_stopping:
        await world.until_rounds(1)
        factors.append(world.machines[ANNA].trainer.schedule.stage_lr_factor)

    assert len(factors) >= 9
    assert factors == sorted(factors, reverse=True)
    assert factors[-1] < 0.3
    await until_over(world)
    check_final_weights(world, (ANNA, BEN), world.state.fragment_states)


@on_virtual_time
async def test_a_stage_outlasts_a_rollback_and_a_take_over() -> None:
    world = await start_run(ANNA, BEN, sft=SFT, stop={"rounds": 1000})
    await world.until_rounds(3)
    await world.start_stage(learning_rate=0.002)
    await world.until_rounds(2)
    assert "Stage 2 still applies" in await world.roll_back(1, lr_factor=0.5)
    await world.until_rounds(2)

    world.crash_service()
    world.crash(HOST)
    assert world.take_over(ANNA)
    await world.until(lambda: not world.service.blocked_reason, 120)
    world.crash(BEN)
    world.start(BEN)
    await world.until_rounds(3)
    pace = world.machines[BEN].trainer.schedule
    assert (pace.stage_lr_factor, pace.lr_factor) == (pytest.approx(0.2), 0.5)


@on_virtual_time
async def test_an_extension_warms_up_and_the_host_keeps_the_finished_weights(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(retention, "MAX_CHECKPOINTS", retention.MIN_CHECKPOINTS)
    world = await start_run(ANNA, BEN, sft=SFT, stop={"rounds": 9})
    await until_over(world)
    last_round = world.state.num_rounds
    weights = {fragment: each.weights for fragment, each in world.state.fragment_states.items()}
    with pytest.raises(Refused, match="stage RUN_DIR --extend"):
        await world.order("resume", "")

    await world.start_stage(is_extension=True, num_rounds=50)
    if world.machines[HOST].agent is None:
        world.start(HOST, world.machines[HOST].role)
    for peer in (ANNA, BEN):
        world.start(peer)
    rates = [0.001]
    while not world.state.is_stopping:
        rates.append(world.state.learning_rate)
        await world.until_rounds(1)
    assert max(rates) == 0.01
    assert all(later < 1.34**2 * earlier for earlier, later in pairwise(rates))

    stored = world.agent(HOST).replica.earlier_rounds.stored()
    kept = {point.round: index.weights for point, index in stored.items()}
    assert kept[last_round] == weights
    assert 7 in kept, "the decay began after three quarters of the rounds"


@on_virtual_time
async def test_only_the_run_key_starts_a_stage_and_only_once() -> None:
    world = await start_run(ANNA, sft=SFT)
    forged = next_stage(
        world.manifest, world.state, Keypair.from_seed(bytes([1] * 32)), learning_rate=0.1
    )
    with pytest.raises(Refused, match="run key"):
        await world.order("stage", encode_stage_command(forged))

    old = next_stage(world.manifest, world.state, RUN_KEY, learning_rate=0.1)
    await world.order("stage", encode_stage_command(old))
    await world.start_stage(learning_rate=0.002)
    with pytest.raises(Refused, match="has changed"):
        await world.order("stage", encode_stage_command(old))

    # A hostile host writes a stage with its own key, or repeats an old one.
    signed_log = SignedLog(resolve(world.manifest), world.new_trust())
    signed_log.extend(world.service.signed_log.tail)
    sign = partial(sign_entries, world.host.key, world.manifest.run_id(), signed_log.position)
    with pytest.raises(IntegrityError, match="not signed with the run key"):
        signed_log.extend(sign([forged]))
    signed_log.extend(sign([old]))
    assert signed_log.state.stage.spec.peak_lr == 0.002


@on_virtual_time
async def test_a_finished_model_outlasts_a_rollback_and_an_end_in_its_own_round() -> None:
    world = await start_run(ANNA, BEN, sft=SFT, stop={"rounds": 9})
    await until_over(world)
    await world.until(lambda: world.machines[HOST].agent is None)
    await world.start_stage(is_extension=True, num_rounds=50)
    world.start(HOST, world.machines[HOST].role)
    await asyncio.sleep(20)
    finished = world.agent(HOST).replica.earlier_rounds.recent[-1]
    await world.roll_back(7)
    await world.order("stop", "")
    earlier_rounds = world.agent(HOST).replica.earlier_rounds
    await world.until(lambda: world.machines[HOST].agent is None, 300)
    assert world.state.is_over
    assert finished in earlier_rounds.stored()
