"""Every history of one fragment in a small run: no step of a trainer is lost, and none is counted
twice.

Two trainers; reducers that merge any deltas that were ever offered, into any weights that the
fragment ever had, and report that at any time; trainers that are killed; rollbacks; a service that
is restored from an older copy of its log. ``RULES`` and ``log.fate`` keep the account. Without any
of them a history breaks.

A state holds numbers instead of entries and deltas, since these take long to compare.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import product
from typing import Any, NamedTuple

import pytest

from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.messages import Stamp

FRAGMENT, PEERS = FragmentId("dense/0"), (PeerId("a"), PeerId("b"))
MAX_ENTRIES, NUM_STEPS = 3, (2, 1)
RULES = {  # and the faults that show the need for each: kills, rollbacks, restored services
    "start": (0, 0, 0),  # an update starts from the newest weights
    "fate": (0, 0, 0),  # its deltas are open
    "service": (0, 1, 1),  # they were offered to this process of the service
    "process": (1, 0, 1),  # by the newest process of their trainer
    "serial": (0, 0, 1),  # a trainer's serial never goes back
    "returns": (0, 1, 0),  # a stamp counts the rollbacks
    # a trainer offers no delta while its weights are those of lost entries
    "on the log": (0, 2, 1),
}

Faults = tuple[int, int, int]
Steps = tuple[tuple[int, int, int], ...]  # (trainer, its process, number)


class Delta(NamedTuple):
    stamp: Stamp
    steps: Steps


_numbers: dict[object, int] = {}
_values: list[Any] = []


def number_of(value: object) -> int:
    """The same for equal values; ``_values`` has them by their numbers."""
    if value not in _numbers:
        _numbers[value] = len(_values)
        _values.append(value)
    return _numbers[value]


class Trainer(NamedTuple):
    process: int = 0
    num_steps: int = 0
    at: tuple[int, ...] = ()  # entries that it has applied
    progress: Steps = ()  # in its live weights, and not in those of the run
    delta: int | None = None
    serial: int = 0


class State(NamedTuple):
    entries: tuple[int, ...]
    trainers: tuple[Trainer, ...]
    num_left: Faults
    offered: frozenset[tuple[int, int]] = frozenset()  # (trainer, delta)
    # by a rollback, or lost with the newest entries
    undone: frozenset[tuple[int, int, int]] = frozenset()
    has_dropped: bool = False  # a rollback after which peers drop their progress


def digest(steps: Steps) -> Digest:
    """Equal weights have the same one, however they came about."""
    return Digest(repr(steps))


@cache
def fold(entries: tuple[int, ...]) -> tuple[log.FragmentState, dict[PeerId, log.MergedDelta]]:
    fragment_states, newest = (
        {FRAGMENT: log.FragmentState(FRAGMENT, digest(()))},
        dict[PeerId, log.MergedDelta](),
    )
    for number, entry in enumerate(map(_values.__getitem__, entries), 1):
        fragment_states |= log.after(fragment_states, number, entry)
        newest |= dict(log.taken(entry))
    return fragment_states[FRAGMENT], newest


@cache
def weights(entries: tuple[int, ...]) -> Steps:
    found: Steps = eval(fold(entries)[0].weights, {})
    return found


def caught_up(one: Trainer, number: int, entries: tuple[int, ...]) -> Trainer:
    """As ``peer.replica``, for one entry or many."""
    (fragment_state, newest), progress, delta = fold(entries), one.progress, one.delta
    if (
        delta is not None
        and (fate := log.fate(_values[delta].stamp, fragment_state, newest.get(PEERS[number])))
        is not log.Fate.OPEN
    ):
        progress = tuple(
            step
            for step in progress
            if fate is not log.Fate.MERGED or step not in _values[delta].steps
        )
        delta = None
    if fragment_state.num_resets > fold(one.at)[0].num_resets:
        progress, delta = (), None
    return one._replace(at=entries, progress=progress, delta=delta)


@cache
def entry_of(start: Steps, deltas: tuple[tuple[int, int], ...]) -> int:
    after = digest(
        tuple(sorted(start + tuple(step for _, delta in deltas for step in _values[delta].steps)))
    )
    senders = tuple(
        log.Sender(PEERS[number], _values[delta].stamp.process, _values[delta].stamp.serial, 1)
        for number, delta in deltas
    )
    return number_of(
        log.Commit(
            senders,
            (log.Update(FRAGMENT, Digest("u"), 1, after, tuple(range(len(senders))), (1,)),),
        )
    )


def with_offers(state: State, without: str) -> State:
    """Trainers offer at once, since reducers may get a delta at any later time, or never. Offers
    that can never count again are left out.
    """
    trainers, entries = state.trainers, state.entries
    ready = [
        (number, one)
        for number, one in enumerate(trainers)
        if entries[: len(one.at)] == one.at or without == "on the log"
    ]
    offered = state.offered | {
        (number, one.delta) for number, one in ready if one.delta is not None
    }
    newest = (
        one
        for one in offered
        if _values[one[1]].stamp.process == str(trainers[one[0]].process) or without == "process"
    )
    return state._replace(offered=frozenset(newest))


def is_open(entries: tuple[int, ...], number: int, delta: int) -> bool:
    fragment_state, newest = fold(entries)
    return (
        log.fate(_values[delta].stamp, fragment_state, newest.get(PEERS[number])) is log.Fate.OPEN
    )


def of_trainer(state: State, number: int, without: str) -> Iterator[Trainer]:
    """What a trainer can do next."""
    one, entries = state.trainers[number], state.entries
    if one.num_steps < NUM_STEPS[number]:
        yield one._replace(
            num_steps=one.num_steps + 1,
            progress=(*one.progress, (number, one.process, one.num_steps)),
        )
    if one.at != entries:
        yield caught_up(one, number, entries)
        if entries[: len(one.at)] == one.at:
            yield caught_up(one, number, entries[: len(one.at) + 1])
    if one.delta is None and one.progress:
        fragment_state, newest = fold(one.at)
        known = newest.get(PEERS[number])
        serial = (
            1 if without == "serial" else 1 + max(one.serial, 0 if known is None else known.serial)
        )
        stamp = Stamp(
            str(one.process), serial, 0 if without == "returns" else fragment_state.num_rollbacks
        )
        yield one._replace(delta=number_of(Delta(stamp, one.progress)), serial=serial)


def following(state: State, without: str) -> Iterator[State]:
    entries, (num_kills, num_rollbacks, num_restores) = state.entries, state.num_left
    for number, one in enumerate(state.trainers):
        before, after = state.trainers[:number], state.trainers[number + 1 :]
        for changed in of_trainer(state, number, without):
            yield state._replace(trainers=(*before, changed, *after))
        if num_kills:
            trainers = (*before, Trainer(one.process + 1, at=entries), *after)
            yield state._replace(
                trainers=trainers, num_left=(num_kills - 1, num_rollbacks, num_restores)
            )
    if len(entries) < MAX_ENTRIES:
        open_ = [one for one in state.offered if is_open(entries, *one) or without == "fate"]
        pairs = [(first, second) for first, second in product(open_, open_) if first[0] < second[0]]
        lengths = range(len(entries) + 1) if without == "start" else [len(entries)]
        for length, deltas in product(lengths, [*zip(open_), *pairs]):
            yield state._replace(entries=(*entries, entry_of(weights(entries[:length]), deltas)))
        for keeps in (True, False) if num_rollbacks and weights(entries) else ():
            back = number_of(log.Rollback(((FRAGMENT, digest(())),), "", keeps))
            undone, num_left = (
                state.undone | set(weights(entries)),
                (num_kills, num_rollbacks - 1, num_restores),
            )
            yield state._replace(
                entries=(*entries, back),
                num_left=num_left,
                undone=undone,
                has_dropped=state.has_dropped or not keeps,
            )
    for length in range(len(entries)) if num_restores else ():
        undone, num_left = (
            state.undone | (set(weights(entries)) - set(weights(entries[:length]))),
            (num_kills, num_rollbacks, num_restores - 1),
        )
        offered = state.offered if without == "service" else frozenset()
        yield state._replace(
            entries=entries[:length], num_left=num_left, undone=undone, offered=offered
        )


def wrong(state: State) -> str:
    """What is broken; empty if all holds."""
    shared = weights(state.entries)
    if len(set(shared)) < len(shared):
        return f"counted twice: {shared}"
    for number, one in enumerate(state.trainers):
        now = caught_up(one, number, state.entries)
        slowly = one
        while state.entries[: len(slowly.at)] == slowly.at != state.entries:
            slowly = caught_up(slowly, number, state.entries[: len(slowly.at) + 1])
        if slowly.at == state.entries and slowly != now:
            return f"reading each entry gives {slowly}, skipping them {now}"
        for step in ((number, one.process, index) for index in range(one.num_steps)):
            num = shared.count(step) + now.progress.count(step)
            if num > 1 or (num == 0 and step not in state.undone and not state.has_dropped):
                return f"step {step} is there {num} times"
    return ""


def search(faults: Faults, without: str = "") -> tuple[str, int]:
    """What breaks first, and the number of states that were looked at."""
    first = State((), (Trainer(), Trainer()), faults)
    seen, waiting = {first}, [first]
    while waiting:
        for state in (with_offers(one, without) for one in following(waiting.pop(), without)):
            if state not in seen:
                seen.add(state)
                if reason := wrong(state):
                    return f"{reason}\n{state}", len(seen)
                waiting.append(state)
    return "", len(seen)


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_needed(rule: str) -> None:
    assert search(RULES[rule], without=rule)[0]


@pytest.mark.parametrize("faults", [(0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1)], ids=str)
def test_every_history(faults: Faults) -> None:
    reason, num_states = search(faults)
    assert not reason
    assert num_states > 100


@pytest.mark.trial
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("faults", [(1, 1, 1), (0, 2, 1)], ids=str)
def test_every_history_with_several_faults(faults: Faults) -> None:
    assert not search(faults)[0]
