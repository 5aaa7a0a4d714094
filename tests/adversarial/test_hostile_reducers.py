"""A hostile peer gets no update of its own into the log, and limits bound all other updates."""

import asyncio

import pytest
import torch

from decentra.averaging.client import RunStatus
from decentra.config import StopSpec
from decentra.deltas.compression.packet import encode_packet
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.errors import Refused, RejectedPayload
from decentra.ids import FragmentId, PeerId, compute_digest, get_fragment_module, is_trained
from decentra.monitoring.status import build_status
from decentra.protocol import log
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.diagnostics import MIN_JUDGED_DELTAS
from decentra.protocol.coordination.effects import Effect
from decentra.protocol.messages import DeltaId, Diagnostics, IncludedDelta, UpdateReport
from decentra.protocol.requests import PutUpdates
from tests.sim import hostile
from tests.sim.clock import run
from tests.sim.world import World, start_run
from tests.support.coordinating import (
    DENSE,
    HOST,
    entries_in,
    first_limit,
    manifest,
    report,
    started,
    submit,
    with_shares,
)
from tests.support.training import SFT_ARGUMENTS

MALLORY = PeerId("mallory")
HONEST = (PeerId("anna"), PeerId("ben"), PeerId("cleo"))
USUAL = Magnitude(0.001, 0.002)


def with_hostile_peer(*honest: PeerId, **changes: object) -> Coordinator:
    """Returns a run in which Mallory trains. `changes` go into its manifest."""
    coordinator, _ = started(manifest().model_copy(update=changes), MALLORY, *honest)
    return coordinator


def committed(effects: list[Effect]) -> list[log.Update]:
    """Returns the updates that these effects write to the log."""
    return [update for entry in entries_in(effects) for update, _ in log.get_updates(entry)]


# ---------------------------------------------------------------- only the host's copy commits


def test_the_service_takes_reports_from_the_host_only() -> None:
    coordinator = with_hostile_peer(*HONEST)
    update = report(coordinator, 1, MALLORY)
    coordinator.handle(MALLORY, update, 0.0)
    assert not committed(coordinator.commit(0.0))
    assert committed(submit(coordinator, update))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("is_trusted", "value", "reason"),
    [(False, 1e-6, "only trusted peers"), (True, 1e3, "times the limit")],
)
def test_the_host_refuses_a_forged_update(is_trusted: bool, value: float, reason: str) -> None:
    """Even a trusted reducer cannot pass the limit: the host measures the update itself."""

    async def scenario() -> None:
        world = await start_run(MALLORY, is_trusted=is_trusted)
        agent = world.agent(MALLORY)
        await world.until(lambda: world.delta_in_flight(MALLORY, DENSE))
        delta_id = world.offer_of(MALLORY, DENSE).header.delta_id
        world.crash(MALLORY)
        await asyncio.sleep(1)

        fragment = world.layout[DENSE]
        packet = encode_packet(fragment, torch.full((fragment.num_elements,), value), "fp32")
        forged = UpdateReport(
            fragment=DENSE,
            start=world.state.fragment_states[DENSE].entry,
            reducer=HOST,
            update=compute_digest(packet),
            num_bytes=len(packet),
            included=(IncludedDelta(MALLORY, delta_id, 8),),
            tokens=(8,),
            magnitude=Magnitude(1e-6, 1e-6),
        )
        with pytest.raises((Refused, RejectedPayload), match=reason):
            await agent.links.upload(HOST, PutUpdates((forged,)), [packet])
        await asyncio.sleep(1)
        assert forged.update not in {update.update for update in world.updates()}

    run(scenario())


# ---------------------------------------------------------------- limits


def test_an_update_over_the_limit_is_refused() -> None:
    coordinator = with_hostile_peer(*HONEST)
    for sequence_number in range(1, 30):
        submit(coordinator, report(coordinator, sequence_number, *HONEST, magnitude=USUAL))
    too_long = Magnitude(5 * USUAL.rms, USUAL.peak)
    assert not committed(submit(coordinator, report(coordinator, 30, *HONEST, magnitude=too_long)))
    assert committed(submit(coordinator, report(coordinator, 30, *HONEST, magnitude=USUAL)))


def test_the_only_trainer_of_an_expert_cannot_raise_its_limit_above_the_others() -> None:
    rules = with_shares(num_experts=4, num_shares=4)
    rules = rules.model_copy(update={"sft": SFT_ARGUMENTS})
    coordinator, _ = started(rules, MALLORY, *HONEST)

    def step(peer: PeerId, sequence_number: int, magnitude: Magnitude) -> FragmentId:
        experts = coordinator.state.members[peer].experts
        fragment = min(
            f for f in rules.initial_checkpoint if is_trained(get_fragment_module(f), experts)
        )
        update = report(coordinator, sequence_number, peer, fragment=fragment, magnitude=magnitude)
        assert committed(submit(coordinator, update))
        return fragment

    limit = first_limit(rules)
    for sequence_number in range(1, 30):
        for peer in HONEST:
            step(peer, sequence_number, USUAL)
        fragment = step(MALLORY, sequence_number, limit)
        limit = coordinator.state.fragment_states[fragment].limit
    assert limit.ratio_to(first_limit(rules)) <= 1


def test_the_limit_does_not_grow_once_the_run_is_stopping() -> None:
    rules = manifest()
    rules = rules.model_copy(update={"stop": StopSpec(rounds=1), "sft": SFT_ARGUMENTS})
    coordinator, _ = started(rules, MALLORY)
    seen = [first_limit(rules)]
    for sequence_number in (1, 2):
        update = report(coordinator, sequence_number, MALLORY, magnitude=seen[-1])
        assert committed(submit(coordinator, update))
        coordinator.tick(1.0)
        assert coordinator.state.is_stopping
        seen.append(coordinator.state.fragment_states[DENSE].limit)
    assert seen[0].rms < seen[1].rms == seen[2].rms


def test_a_claim_of_tokens_does_not_end_the_run() -> None:
    coordinator = with_hostile_peer(stop=StopSpec(tokens=1_000_000))
    delta_id = DeltaId("p", 1, term_id=coordinator.state.term.id)
    claim = IncludedDelta(MALLORY, delta_id, 1 << 39)
    update = report(coordinator, 1, included=(claim,), tokens=(1 << 39,))
    assert committed(submit(coordinator, update))
    coordinator.tick(1.0)
    assert not coordinator.state.is_stopping


def test_status_names_a_peer_whose_deltas_are_clipped() -> None:
    coordinator = with_hostile_peer(*HONEST)
    for number in range(1, MIN_JUDGED_DELTAS + 1):
        delta_id = DeltaId("p", number, term_id=coordinator.state.term.id)
        included = tuple(
            IncludedDelta(peer, delta_id, 5, is_clipped=peer == MALLORY)
            for peer in (MALLORY, *HONEST)
        )
        submit(coordinator, report(coordinator, number, included=included))
    diagnostics = Diagnostics(clipped=coordinator.clipping.fractions())
    status = build_status(
        RunStatus(
            coordinator.manifest, coordinator.state, coordinator.views.complete(), diagnostics
        )
    )
    assert "mallory (100%)" in status["clipping"]
    assert "anna" not in status["clipping"]


def test_what_a_limit_cuts_off_comes_in_later_updates() -> None:
    """The only trainer goes on for long without the service, and then has a very long delta."""

    async def scenario() -> None:
        world = World(outer={"optimizer": "mean"}, placement={"experts_per_peer": 2})
        host = world.start_host().agent
        anna = world.start("anna", max_steps=400)
        anna.trainer.drift = 0.01
        await world.until_commits(10)
        world.cut(anna.peer, None)
        await world.until(lambda: anna.trainer.is_finished)
        world.cuts.clear()
        await world.until(lambda: anna.agent is None)
        await asyncio.sleep(1)

        assert min(update.step_fraction for update in world.updates()) < 0.2
        for fragment, ledger in anna.trainer.ledgers.items():
            lost_N = ledger.total_N - host.replica.weights[fragment].values_N
            assert lost_N.abs().max() < 1e-3

    run(scenario())


# ---------------------------------------------------------------- whole swarms


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(len(hostile.ATTACKS)))
def test_a_simulated_swarm_withstands_each_attack(seed: int) -> None:
    outcome = hostile.simulate(seed)
    assert outcome.num_forged
    assert not outcome.violation


@pytest.mark.slow
def test_a_fast_hostile_peer_gets_no_rounds_of_its_own() -> None:
    """In this history the honest newcomers seem slow beside it, but must still be waited for."""
    assert not hostile.simulate(9).violation


def test_the_simulation_sees_an_attack_work_without_the_bounds() -> None:
    seed = hostile.ATTACKS.index(hostile.Mallory.inflate)
    assert hostile.simulate(seed, outer={"clipping": False}).violation
