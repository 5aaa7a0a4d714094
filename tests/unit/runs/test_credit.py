"""A model's card and ancestry credit exactly the training that is in its weights."""

import asyncio
from copy import deepcopy
from types import SimpleNamespace

from decentra.config import RunKind
from decentra.ids import FragmentId
from decentra.protocol import log
from decentra.protocol.log_encoding import NumberedEntry
from decentra.protocol.messages import NO_DIGEST
from decentra.runs.exporting.credit import CreditHistory, read_credit
from decentra.runs.exporting.training_record import stages_until
from tests.support.coordinating import (
    ANNA,
    BEN,
    DENSE,
    entries_in,
    manifest,
    merge,
    started,
    with_shares,
)


def numbered(effects):
    entries = enumerate(entries_in(effects), 1)
    return [NumberedEntry(number, entry, NO_DIGEST) for number, entry in entries]


def replay_credit(rules, entries, num_rounds):
    history = CreditHistory(rules)
    for logged in entries:
        history.add(logged.number, logged.entry)
    return history.get_credit(num_rounds)


def roll_back_bens_round(rules):
    """Anna trains round 1, and ben round 2, which is rolled back. She then trains round 3."""
    coordinator, effects = started(rules, ANNA, BEN)
    effects += merge(coordinator, 1, ANNA)
    weights = ((DENSE, coordinator.state.fragment_states[DENSE].weights),)
    effects += merge(coordinator, 2, BEN)
    effects += coordinator.command(log.Rollback(weights, "a spike", restored_round=1), 0.0)
    return coordinator.state, effects + merge(coordinator, 3, ANNA)


def test_a_peer_that_begins_during_the_download_is_credited():
    coordinator, effects = started(manifest(), ANNA, BEN)
    effects += merge(coordinator, 1, ANNA)
    before = deepcopy(coordinator.state)
    effects += merge(coordinator, 2, BEN)

    async def all_entries():
        return numbered(effects)

    reader = SimpleNamespace(retry=lambda request: request(), all_entries=all_entries)
    assert asyncio.run(read_credit(reader, before, 2)) == {"anna": 5, "ben": 5}


def test_the_round_of_a_rollback_stands_for_the_restored_weights():
    state, effects = roll_back_bens_round(manifest())
    assert replay_credit(state.rules, numbered(effects), 2) == {"anna": 5}
    assert replay_credit(state.rules, numbered(effects), 3) == {"anna": 10}


def test_a_round_of_experts_has_every_commit_until_the_next_round():
    coordinator, effects = started(with_shares(2, 2), ANNA, BEN)
    for number, (peer, expert) in enumerate([(ANNA, 0), (BEN, 1), (ANNA, 0)], 1):
        effects += merge(coordinator, number, peer, fragment=FragmentId(f"expert.{expert}/0"))
    assert coordinator.state.num_rounds == 2
    assert replay_credit(coordinator.state.rules, numbered(effects), 1) == {"anna": 5, "ben": 5}


def test_a_stage_says_that_it_counts_rounds_that_were_rolled_back():
    rules = manifest().model_copy(update={"kind": RunKind.RECIPE, "sft": {"learning_rate": 0.1}})
    state, _ = roll_back_bens_round(rules)
    (sentence,) = stages_until(state, 3)
    assert sentence.endswith("in 3 rounds. This includes rounds that were rolled back.")
