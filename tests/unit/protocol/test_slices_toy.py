"""Searches all small histories of the rule "round k takes slice k of each member", as a toy.

Weights are the list of what was trained into them. Messages are late, repeated or lost. Each rule
is switched off once, and some history then has to break.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import pytest

PEERS = (0, 1)
FRAGMENTS = (0, 1)
NUM_ROUNDS = 2
RULES = (
    "all members are awaited",
    "a delivery has all fragments",
    "a delta names its round",
    "a rollback or a new term voids deltas",
    "a missed slice leaves the live weights",
    "a rollback takes the coverage back",
    "a slice follows from the log",
)


class Work(NamedTuple):
    peer: int
    slice: int
    start: Weights


Round = tuple[tuple[Work, ...], ...]  # for each fragment
Weights = tuple[Round, ...]


class Trainer(NamedTuple):
    weights: Weights = ()
    era: int = 0  # the rollbacks and terms that it has seen
    unmerged: tuple[Work, ...] = ()
    has_trained: bool = False
    num_slices: int = 0


class Run(NamedTuple):
    faults_left: int
    weights: Weights = ()
    coverage: tuple[frozenset[int], ...] = ()  # who is reported to be in each round
    era: int = 0
    excused: frozenset[int] = frozenset()
    ever_excused: frozenset[int] = frozenset()
    trainers: tuple[Trainer, ...] = (Trainer(), Trainer())
    inbox: frozenset[tuple[int, int, tuple[Work, ...]]] = frozenset()  # peer, fragment, delta

    def with_trainer(self, peer: int, trainer: Trainer) -> Run:
        return self._replace(trainers=(*self.trainers[:peer], trainer, *self.trainers[peer + 1 :]))


def steps_of_peer(run: Run, peer: int, off: str) -> Iterator[Run]:
    trainer = run.trainers[peer]
    if not trainer.has_trained and len(trainer.weights) < NUM_ROUNDS:
        counts_itself = off == "a slice follows from the log"
        number = trainer.num_slices if counts_itself else len(trainer.weights)
        trained = trainer._replace(
            unmerged=(*trainer.unmerged, Work(peer, number, trainer.weights)),
            has_trained=True,
            num_slices=trainer.num_slices + counts_itself,
        )
        yield run.with_trainer(peer, trained)

    is_same_round = len(trainer.weights) == len(run.weights) or off == "a delta names its round"
    is_same_era = trainer.era == run.era or off == "a rollback or a new term voids deltas"
    if trainer.has_trained and is_same_round and is_same_era:
        for fragment in FRAGMENTS:
            yield run._replace(inbox=run.inbox | {(peer, fragment, trainer.unmerged)})

    if trainer.weights == run.weights:
        yield run.with_trainer(peer, trainer._replace(era=run.era))
    else:
        merged = {work for fragments in run.weights for work in fragments[0]}
        missed = tuple(work for work in trainer.unmerged if work not in merged)
        kept = missed if off == "a missed slice leaves the live weights" else ()
        yield run.with_trainer(peer, Trainer(run.weights, run.era, kept, False, trainer.num_slices))
    yield run._replace(excused=run.excused - {peer})  # it joins the open round


def close_round(run: Run, off: str) -> Iterator[Run]:
    deltas = {(peer, fragment): delta for peer, fragment, delta in run.inbox}
    members = set(PEERS) - run.excused
    needs = any if off == "a delivery has all fragments" else all
    delivered = {peer for peer in members if needs((peer, part) in deltas for part in FRAGMENTS)}
    is_complete = delivered == members or off == "all members are awaited"
    if not (delivered and is_complete and len(run.weights) < NUM_ROUNDS):
        return
    update = tuple(
        tuple(work for peer in sorted(delivered) for work in deltas.get((peer, fragment), ()))
        for fragment in FRAGMENTS
    )
    coverage = (*run.coverage, frozenset(delivered))
    yield run._replace(weights=(*run.weights, update), coverage=coverage, inbox=frozenset())


def faults(run: Run, off: str) -> Iterator[Run]:
    if not run.faults_left:
        return
    run = run._replace(faults_left=run.faults_left - 1)
    for peer in PEERS:
        yield run.with_trainer(peer, Trainer(run.weights, run.era))  # a restart
        yield run._replace(excused=run.excused | {peer}, ever_excused=run.ever_excused | {peer})
    for number in range(len(run.weights) + 1):  # a rollback, or a new term from any round
        kept = None if off == "a rollback takes the coverage back" else number
        yield run._replace(
            weights=run.weights[:number],
            coverage=run.coverage[:kept],
            era=run.era + 1,
            inbox=frozenset(),
        )


def find_violation(run: Run) -> str | None:
    if len(run.coverage) != len(run.weights):
        return "the coverage has other rounds than the weights"
    for number, reported in enumerate(run.coverage):
        expected = tuple(Work(peer, number, run.weights[:number]) for peer in sorted(reported))
        if any(works != expected for works in run.weights[number]):
            return "the weights do not have each reported slice once"
        if reported | run.ever_excused != set(PEERS):
            return "a member was passed without an order"
    return None


def search(max_faults: int, off: str = "") -> str | None:
    """Returns what breaks, if anything does."""
    frontier = [Run(max_faults)]
    seen = set(frontier)
    for run in frontier:
        if violation := find_violation(run):
            return violation
        steps = {after for peer in PEERS for after in steps_of_peer(run, peer, off)}
        steps = steps.union(close_round(run, off)) - {run}
        if not steps and len(run.weights) < NUM_ROUNDS:
            return "the run is stuck"
        new = steps.union(faults(run, off)) - seen
        seen |= new
        frontier += new
    return None


@pytest.mark.parametrize("max_faults", [3, pytest.param(5, marks=pytest.mark.trial)])
def test_each_slice_is_in_the_weights_once_or_is_reported_missing(max_faults: int) -> None:
    assert search(max_faults) is None


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_needed(rule: str) -> None:
    assert search(2, off=rule) is not None
