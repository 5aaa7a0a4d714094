"""What a hostile reducer can get into the log, and how it loses its task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from dataclasses import replace

import pytest

from decentra.config import Manifest, ModelSpec, StopSpec
from decentra.config.sft import PRETRAINING_DEFAULTS
from decentra.doctor.forecast import with_round_defaults
from decentra.fragments.magnitude import Magnitude
from decentra.ids import FragmentId, PeerId
from decentra.monitoring.snapshot import build_snapshot
from decentra.protocol import limits, log
from decentra.protocol.assignment import Workers, assign
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.disputes import MAX_LONE_UPDATES
from decentra.protocol.effects import Effect, Send, Write
from decentra.protocol.messages import (
    Dispute,
    Goodbye,
    IncludedDelta,
    ReducerComplaint,
    Role,
    Stamp,
    UpdateRejected,
)
from tests.bench.lab import describe_run
from tests.digests import fake_digest
from tests.sim import hostile
from tests.sim.clock import run
from tests.sim.world import World
from tests.unit.protocol.coordinating import (
    DENSE,
    HOST,
    check_of,
    greet,
    manifest,
    merge,
    report,
    started,
    submit,
    task_of,
    with_shares,
)

MALLORY = PeerId("mallory")
HONEST = (PeerId("anna"), PeerId("ben"), PeerId("cleo"))
USUAL = Magnitude(0.001, 0.002)


def with_hostile_reducer(*honest: PeerId, **changes: object) -> Coordinator:
    """Returns a run with a host, whose reducer is Mallory. `changes` go into its manifest."""
    rules = manifest(lease_s=10_000).model_copy(update=changes)
    coordinator, _ = started(rules, MALLORY, host=HOST)
    greet(coordinator, HOST, role=Role.STORAGE)
    for peer in honest:
        greet(coordinator, peer)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer == MALLORY
    return coordinator


def updates_of(entries: Iterable[log.Entry]) -> list[log.Update]:
    updates = []
    for entry in entries:
        updates += [update for update, _senders in log.updates_in(entry)]
    return updates


def committed(effects: list[Effect]) -> list[log.Update]:
    """Returns the updates that these effects write to the log."""
    return updates_of(effect.entry for effect in effects if isinstance(effect, Write))


# ---------------------------------------------------------------- only the witness confirms

Event = Callable[[Coordinator], list[Effect]]


def histories(
    coordinator: Coordinator, events: list[Event], depth: int
) -> Iterator[list[log.Update]]:
    """Yields the updates that each step commits, in all histories of up to `depth` events."""
    if depth == 0:
        return
    for event in events:
        after = deepcopy(coordinator, {id(coordinator.manifest): coordinator.manifest})
        yield committed(event(after) + after.commit(0.0))
        yield from histories(after, events, depth - 1)


@pytest.mark.parametrize("witness_has_it", [False, True])
def test_no_history_commits_an_update_that_no_honest_witness_has(witness_has_it: bool) -> None:
    coordinator = with_hostile_reducer()
    update = report(coordinator, 1, MALLORY)
    witness_timeout_s = coordinator.manifest.rounds.witness_timeout_s
    events: list[Event] = [
        lambda state: state.handle(MALLORY, update, 0.0),
        lambda state: state.handle(MALLORY, check_of(update), 0.0),
        lambda state: greet(state, MALLORY),
        lambda state: state.handle(HOST, Goodbye("it restarts"), 0.0),
        lambda state: state.tick(0.0, witness_timeout_s),
    ]
    if witness_has_it:  # shows that the search can reach a commit
        events[1] = lambda state: state.handle(HOST, check_of(update), 0.0)
    assert any(histories(coordinator, events, depth=4)) == witness_has_it


def test_an_accomplice_that_is_not_the_witness_confirms_nothing() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    update = report(coordinator, 1, MALLORY)
    coordinator.handle(MALLORY, update, 0.0)
    coordinator.handle(HONEST[0], check_of(update), 0.0)
    assert not committed(coordinator.commit(0.0))

    (confirmed,) = committed(submit(coordinator, update))
    assert confirmed.reducer == MALLORY


@pytest.mark.parametrize(
    "lie", [{"num_bytes": 1 << 30}, {"magnitude": Magnitude(1e-6, 1e-6)}, {"weights": "other"}]
)
def test_a_report_must_match_what_the_witness_measured(lie: dict[str, object]) -> None:
    coordinator = with_hostile_reducer(*HONEST)
    update = report(coordinator, 1, MALLORY, magnitude=USUAL)
    coordinator.handle(MALLORY, replace(update, **lie), 0.0)
    coordinator.handle(HOST, check_of(update), 0.0)
    assert not committed(coordinator.commit(0.0))


def test_a_peer_cannot_become_the_reducer_by_choosing_its_key() -> None:
    peers = [PeerId(f"peer-{number}") for number in range(8)]
    reducers = set()
    for secret in range(16):
        (assignment,) = assign({DENSE: 1}, Workers({DENSE: peers}, secret=str(secret)))
        reducers.add(assignment.reducer)
    assert len(reducers) > 2


def test_no_peer_becomes_a_reducer_if_the_manifest_names_the_host() -> None:
    rules = manifest(lease_s=10_000, reducers="host")
    coordinator, _ = started(rules, host=HOST)
    for peer in (MALLORY, *HONEST):
        greet(coordinator, peer)
    coordinator.commit(0.0)
    assert not coordinator.plan.assignments

    greet(coordinator, HOST, role=Role.STORAGE)
    coordinator.commit(0.0)
    coordinator.handle(HOST, report(coordinator, 1, MALLORY), 0.0)
    witnesses = set()
    for number in range(1, 5):  # none of them answers
        witnesses.add(task_of(coordinator).witness)
        coordinator.tick(0.0, number * rules.rounds.witness_timeout_s)
        coordinator.commit(number * rules.rounds.witness_timeout_s)
        assert task_of(coordinator).reducer == HOST
    assert witnesses == {MALLORY, *HONEST}


@pytest.mark.parametrize(("hidden_size", "reducers"), [(128, "host"), (1024, "peers")])
def test_the_host_merges_small_rounds_by_default(hidden_size: int, reducers: str) -> None:
    rules = Manifest(name="m", model=ModelSpec(config={"hidden_size": hidden_size}))
    assert with_round_defaults(*describe_run(rules)).rounds.reducers == reducers


# ---------------------------------------------------------------- limits


def test_an_update_over_the_limit_is_refused() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    for serial in range(1, 30):
        submit(coordinator, report(coordinator, serial, *HONEST, magnitude=USUAL))
    too_long = Magnitude(5 * USUAL.rms, USUAL.peak)
    effects = submit(coordinator, report(coordinator, 30, *HONEST, magnitude=too_long))
    assert not committed(effects)
    messages = [effect.message for effect in effects if isinstance(effect, Send)]
    assert any(isinstance(message, UpdateRejected) for message in messages)


def test_the_only_trainer_of_an_expert_cannot_raise_its_limit_above_the_others() -> None:
    rules = with_shares(num_experts=4, num_shares=4)
    rules = rules.model_copy(update={"sft": PRETRAINING_DEFAULTS})
    coordinator, _ = started(rules, MALLORY, *HONEST)

    def step(peer: PeerId, serial: int, magnitude: Magnitude) -> FragmentId:
        fragment = next(
            task.fragment for task in coordinator.plan.assignments if task.reducer == peer
        )
        update = report(coordinator, serial, peer, fragment=fragment, magnitude=magnitude)
        assert committed(submit(coordinator, update))
        return fragment

    limit = limits.first_limit(rules)
    for serial in range(1, 30):
        for peer in HONEST:
            step(peer, serial, USUAL)
        fragment = step(MALLORY, serial, limit)
        limit = coordinator.fragment_states[fragment].limit
    assert limit.ratio_to(limits.first_limit(rules)) <= 1


def test_the_limit_does_not_grow_once_the_run_is_stopping() -> None:
    rules = manifest()
    rules = rules.model_copy(update={"stop": StopSpec(rounds=1), "sft": PRETRAINING_DEFAULTS})
    coordinator, _ = started(rules, MALLORY)
    fragment = coordinator.plan.assignments[0].fragment
    seen = [limits.first_limit(rules)]
    for serial in (1, 2):
        update = report(coordinator, serial, MALLORY, fragment=fragment, magnitude=seen[-1])
        assert committed(submit(coordinator, update))
        coordinator.tick(0.0, 1.0)
        assert coordinator.state.is_stopping
        seen.append(coordinator.fragment_states[fragment].limit)
    assert seen[0].rms < seen[1].rms == seen[2].rms


def test_a_claim_of_tokens_does_not_end_the_run() -> None:
    coordinator = with_hostile_reducer(stop=StopSpec(tokens=1_000_000))
    claim = IncludedDelta(MALLORY, Stamp("p", 1), 1 << 39)
    update = report(coordinator, 1, included=(claim,), tokens=(1 << 39,))
    assert committed(submit(coordinator, update))
    coordinator.tick(0.0, 1.0)
    assert not coordinator.state.is_stopping


def test_status_names_a_peer_whose_deltas_are_clipped() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    included = tuple(
        IncludedDelta(peer, Stamp("p", 1), 5, is_clipped=peer == MALLORY)
        for peer in (MALLORY, *HONEST)
    )
    submit(coordinator, report(coordinator, 1, included=included))
    fragment_states = tuple(coordinator.fragment_states.values())
    summary = log.RunSummary(
        1, coordinator.number, fragment_states, clipped=coordinator.clipped_fractions()
    )
    status = build_snapshot(coordinator.manifest, coordinator.swarm_view(), summary)
    assert "mallory (100%)" in status["clipping"]
    assert "anna" not in status["clipping"]


def test_what_a_limit_cuts_off_comes_in_later_updates() -> None:
    """The only trainer goes on for long without the service, and then has a very long delta."""

    async def scenario() -> None:
        world = World(outer={"rule": "average"}, placement={"experts_per_peer": 2})
        host = world.start_host().agent
        anna = world.start("anna", max_steps=400)
        anna.trainer.drift = 0.01
        await world.until_commits(10)
        world.cut(anna.peer, None)
        await world.until(lambda: anna.trainer.is_finished)
        world.cuts.clear()
        await world.until(lambda: anna.agent is None)
        await asyncio.sleep(1)

        updates = updates_of(logged.entry for logged in world.entries())
        assert min(update.step_fraction for update in updates) < 0.2
        for fragment, ledger in anna.trainer.ledgers.items():
            lost_N = ledger.total_N - host.replica.weights[fragment].values_N
            assert lost_N.abs().max() < 1e-3

    run(scenario())


# ---------------------------------------------------------------- losing the task


def test_a_reducer_is_replaced_when_most_senders_dispute_its_update() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    merge(coordinator, 1, MALLORY, *HONEST)
    dispute = Dispute(DENSE, coordinator.fragment_states[DENSE].entry)
    for peer in (HONEST[0], HONEST[0], HOST, MALLORY):
        coordinator.handle(peer, dispute, 0.0)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer == MALLORY

    coordinator.handle(HONEST[1], dispute, 0.0)
    greet(coordinator, MALLORY)  # connecting again does not clear its record
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != MALLORY


def test_a_reducer_that_merges_only_its_own_deltas_is_replaced() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    for serial in range(1, MAX_LONE_UPDATES + 1):
        assert task_of(coordinator).reducer == MALLORY
        merge(coordinator, serial, MALLORY)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != MALLORY


def test_honest_updates_in_between_do_not_excuse_lone_ones() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    for serial in range(1, 2 * MAX_LONE_UPDATES, 2):
        merge(coordinator, serial, MALLORY, *HONEST)
        merge(coordinator, serial + 1, MALLORY)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != MALLORY


def with_absent_trainers() -> tuple[Coordinator, list[PeerId]]:
    absent = [PeerId(f"gone-{number}") for number in range(3)]
    coordinator = with_hostile_reducer(*HONEST, *absent)
    for peer in absent:
        coordinator.handle(peer, Goodbye("done"), 0.0)
    return coordinator, absent


def test_naming_absent_trainers_does_not_excuse_lone_updates() -> None:
    coordinator, absent = with_absent_trainers()
    for serial in range(1, MAX_LONE_UPDATES + 1):
        merge(coordinator, serial, *absent)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != MALLORY


def test_naming_absent_trainers_does_not_outvote_disputes() -> None:
    coordinator, absent = with_absent_trainers()
    merge(coordinator, 1, *HONEST, *absent)
    for peer in HONEST:
        coordinator.handle(peer, Dispute(DENSE, coordinator.fragment_states[DENSE].entry), 0.0)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != MALLORY


@pytest.mark.parametrize("is_stalling", [False, True])
def test_a_reducer_cannot_keep_its_task_by_getting_all_witnesses_doubted(is_stalling: bool) -> None:
    coordinator = with_hostile_reducer(*HONEST)
    for serial in range(1, len(HONEST) + 2):
        update = report(coordinator, serial, *HONEST)
        coordinator.handle(MALLORY, replace(update, weights=fake_digest("other")), 0.0)
        coordinator.handle(task_of(coordinator).witness, check_of(update), 0.0)
        coordinator.commit(0.0)
        coordinator.commit(0.0)
        merge(coordinator, serial, *HONEST)
    assert coordinator.scheduler.doubts.until.keys() == {HOST, *HONEST}

    dispute = Dispute(DENSE, coordinator.fragment_states[DENSE].entry)
    objection = ReducerComplaint(MALLORY, "no update") if is_stalling else dispute
    for peer in HONEST:
        coordinator.handle(peer, objection, 0.0)
    coordinator.commit(0.0)
    assert task_of(coordinator).reducer != MALLORY


def test_a_reducer_whose_update_no_witness_gets_is_replaced() -> None:
    coordinator = with_hostile_reducer(*HONEST)
    update = report(coordinator, 1, MALLORY, update=fake_digest("invented"))
    witness_timeout_s = coordinator.manifest.rounds.witness_timeout_s
    for now in (
        0.0,
        0.9 * witness_timeout_s,
        witness_timeout_s,
        1.9 * witness_timeout_s,
        2 * witness_timeout_s,
    ):
        coordinator.handle(MALLORY, update, now)  # repeating it gains no time
        coordinator.tick(0.0, now)
        coordinator.commit(now)
    assert task_of(coordinator).reducer != MALLORY


# ---------------------------------------------------------------- whole swarms


@pytest.mark.parametrize("seed", range(len(hostile.ATTACKS)))
def test_a_simulated_swarm_withstands_each_attack(seed: int) -> None:
    outcome = hostile.simulate(seed)
    assert outcome.num_forged
    assert not outcome.violation


def test_a_reducer_cannot_have_the_same_training_applied_again_and_again() -> None:
    outcome = hostile.simulate(0, hostile.Mallory.deny_step)
    assert outcome.num_forged
    assert not outcome.violation


def test_a_fast_hostile_peer_gets_no_rounds_of_its_own() -> None:
    """In this history the honest newcomers seem slow beside it, but must still be waited for."""
    assert not hostile.simulate(9).violation


def test_the_simulation_sees_an_attack_work_without_the_bounds() -> None:
    seed = hostile.ATTACKS.index(hostile.Mallory.inflate)
    assert hostile.simulate(seed, outer={"merge": "mean"}).violation
