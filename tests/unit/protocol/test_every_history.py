"""In every history of a small run, no training step is lost and none is counted twice.

A step that a rollback has dropped does not come back either.

The search drives the real `Coordinator` and one real `DeltaTracker` for each of two trainers, on a
single fragment. It explores every order of these events:

- A trainer makes a step, encodes a delta, applies the next entry, or skips to the head of the log.
- The reducer reports an update of any deltas that were ever offered, on any earlier weights. The
  coordinator alone decides whether that counts.
- Faults: a trainer is killed, the organiser rolls back, the host is restored from an older log.

Each step adds 1 to an element of the weights that no other step touches. So an element says how
often its step has been counted. The test only supplies what `peer` does around the tracker: it
delta ids deltas, offers them, and moves the live weights as the tracker's module describes.

There are far more histories than different coordinators or trackers. So `Search` keeps each of
these once, never changes it, and caches the outcome of each event.
"""

import pickle
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import combinations
from typing import Any, NamedTuple

import pytest
import torch

from decentra.config import CodecSpec
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import build_layout
from decentra.ids import Digest, FragmentId, PeerId
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.peer.sending.delta_tracker import Delta, DeltaTracker
from decentra.protocol import log, validation
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.effects import Effect
from decentra.protocol.messages import DeltaId, IncludedDelta, UpdateReport
from decentra.protocol.run_state import RunState
from tests.support.coordinating import (
    ANNA,
    BEN,
    DENSE,
    HOST,
    begin_term,
    entries_in,
    folded,
    greet,
    manifest,
)

MAX_ENTRIES = 3  # commits and rollbacks
MAX_STEPS = {ANNA: 2, BEN: 1}  # of each process
MAX_PROCESSES = 2  # of each trainer
FIRST_ELEMENT = {ANNA: 0, BEN: MAX_STEPS[ANNA] * MAX_PROCESSES}
NUM_ELEMENTS = sum(MAX_STEPS.values()) * MAX_PROCESSES

Weights = tuple[int, ...]
ZERO: Weights = (0,) * NUM_ELEMENTS
WEIGHTS_BY_DIGEST: dict[Digest, Weights] = {}


def digest_of(weights: Weights) -> Digest:
    digest = Digest(repr(weights))
    WEIGHTS_BY_DIGEST[digest] = weights
    return digest


FRAGMENT = build_layout([("weight", (NUM_ELEMENTS,))])[DENSE]
MANIFEST = manifest().model_copy(
    update={"initial_checkpoint": {DENSE: digest_of(ZERO)}, "codec": CodecSpec(name="fp32")}
)


def add(left: Weights, right: Weights, sign: int = 1) -> Weights:
    return tuple(first + sign * second for first, second in zip(left, right, strict=True))


def element_of(peer: PeerId, process: int, step: int) -> int:
    return FIRST_ELEMENT[peer] + process * MAX_STEPS[peer] + step


def values_of(delta: Delta) -> Weights:
    """Decodes a tracker's delta."""
    return tuple(delta.decoded(FRAGMENT).dense().int().tolist())


# ---------------------------------------------------------------- states


@dataclass(eq=False)
class LogPosition:
    """The log up to one entry. Equal logs are the same object, and together they form a tree.

    Attributes:
        entries: All entries, without the snapshots of later terms.
        state: The state after them.
        earlier: The positions before the earlier commits and rollbacks, oldest first.
    """

    entries: list[log.Entry]
    state: RunState
    earlier: tuple[LogPosition, ...] = ()
    children: dict[log.Entry, LogPosition] = field(default_factory=dict, repr=False)

    @property
    def fragment_state(self) -> log.FragmentState:
        return self.state.fragment_states[DENSE]

    @property
    def weights(self) -> Weights:
        return WEIGHTS_BY_DIGEST[self.fragment_state.weights]

    @property
    def path(self) -> tuple[LogPosition, ...]:
        return (*self.earlier, self)

    def newest_delta(self, peer: PeerId) -> log.MergedDelta | None:
        return self.state.newest_delta(peer, DENSE)

    def __repr__(self) -> str:
        return f"<log {[position.weights for position in self.path]}>"


class Service(NamedTuple):
    """Identifies a coordinator: its log, its term, and the newest process of each trainer."""

    position: LogPosition
    term: int = 0
    trainer_processes: tuple[int, ...] = (0, 0)


@dataclass(eq=False)
class TrackerState:
    """A tracker that is never changed. Equal trackers are the same object."""

    tracker: DeltaTracker = field(repr=False)
    delta_id: DeltaId | None  # of the delta that is on its way
    values: Weights | None


class Trainer(NamedTuple):
    peer: PeerId
    position: LogPosition  # up to which it has applied the log
    live: Weights
    tracker: TrackerState
    process: int = 0
    num_steps: int = 0
    sequence_number: int = 0


class Offer(NamedTuple):
    """A delta that the reducer may get at any later time, or never."""

    peer: PeerId
    delta_id: DeltaId
    values: Weights


class Faults(NamedTuple):
    kills: int = 0
    rollbacks: int = 0
    restores: int = 0


class State(NamedTuple):
    service: Service
    trainers: tuple[Trainer, ...]
    faults_left: Faults
    offers: frozenset[Offer] = frozenset()
    forfeited: frozenset[int] = frozenset()  # the steps that a rollback or a restore has undone


# ---------------------------------------------------------------- the product, with cached events


class Services:
    """Runs events on copies of real coordinators."""

    def __init__(self) -> None:
        self.commit = cache(self._commit)
        self.roll_back = cache(self._roll_back)
        self.restart_trainer = cache(self._restart_trainer)
        self.restore = cache(self._restore)

        coordinator = Coordinator(resolve(MANIFEST), 0.0)
        entries = entries_in(begin_term(coordinator, 0) + connect_all(coordinator, (0, 0)))
        self.first = Service(LogPosition(entries, folded(MANIFEST, entries)))
        self._pickled = {self.first: pickle.dumps(coordinator)}

    def _commit(
        self, service: Service, start: LogPosition, offers: tuple[Offer, ...]
    ) -> Service | None:
        """Reports an update. Returns None if the coordinator does not commit it."""
        weights = start.weights
        for offer in offers:
            weights = add(weights, offer.values)
        report = UpdateReport(
            DENSE,
            start=start.fragment_state.entry,
            reducer=HOST,
            update=Digest("update"),
            num_bytes=1,
            weights=digest_of(weights),
            included=tuple(IncludedDelta(offer.peer, offer.delta_id, 1) for offer in offers),
            tokens=(1,),
        )
        return self._append(service, lambda coordinator: coordinator.handle(HOST, report, 0.0))

    def _roll_back(self, service: Service, keeps_progress: bool) -> Service | None:
        order = log.Rollback(((DENSE, digest_of(ZERO)),), "", keeps_progress)
        return self._append(service, lambda coordinator: coordinator.command(order, 0.0))

    def _restart_trainer(self, service: Service, index: int) -> Service:
        processes = list(service.trainer_processes)
        peer = list(MAX_STEPS)[index]
        coordinator = pickle.loads(self._pickled[service])
        coordinator.detach(peer, str(processes[index]), 0.0)
        processes[index] += 1
        assert not connect(coordinator, peer, processes[index])
        return self._keep(service._replace(trainer_processes=tuple(processes)), coordinator)

    def _restore(self, service: Service, position: LogPosition) -> Service:
        term = service.term + 1
        state = folded(MANIFEST, position.entries)
        state.number -= 1  # the term's snapshot takes no number, so all terms share their positions
        coordinator = Coordinator(resolve(MANIFEST), 0.0)
        coordinator.load(state)
        begin_term(coordinator, term)
        assert not connect_all(coordinator, service.trainer_processes)
        return self._keep(service._replace(position=position, term=term), coordinator)

    def _append(
        self, service: Service, event: Callable[[Coordinator], list[Effect]]
    ) -> Service | None:
        coordinator = pickle.loads(self._pickled[service])
        entries = entries_in(event(coordinator) + coordinator.commit(0.0))
        if not entries:
            return None
        (entry,) = entries
        parent = service.position
        if entry not in parent.children:
            entries = [*parent.entries, entry]
            parent.children[entry] = LogPosition(entries, coordinator.state, parent.path)
        return self._keep(service._replace(position=parent.children[entry]), coordinator)

    def _keep(self, service: Service, coordinator: Coordinator) -> Service:
        if service not in self._pickled:
            self._pickled[service] = pickle.dumps(coordinator)
        return service


def connect(coordinator: Coordinator, peer: PeerId, process: int) -> list[Effect]:
    effects = greet(coordinator, peer, process=str(process))
    return effects + coordinator.commit(0.0)


def connect_all(coordinator: Coordinator, processes: tuple[int, ...]) -> list[Effect]:
    effects = []
    for peer, process in zip(MAX_STEPS, processes, strict=True):
        effects += connect(coordinator, peer, process)
    return effects


class Trainers:
    """Runs events on copies of real trackers. `without` names a rule of `peer` to leave out."""

    def __init__(self, without: str) -> None:
        self.encode = cache(self._encode)
        self.catch_up = cache(self._catch_up)
        self._without = without
        self._trackers: dict[str, TrackerState] = {}

    def start(self, peer: PeerId, position: LogPosition, process: int = 0) -> Trainer:
        tracker = self._freeze(DeltaTracker(FRAGMENT, resolve(MANIFEST).codecs))
        return Trainer(peer, position, position.weights, tracker, process)

    def _encode(self, trainer: Trainer) -> Trainer:
        sequence_number = (
            1 if self._without == "sequence numbers grow" else trainer.sequence_number + 1
        )
        delta_id = DeltaId(
            str(trainer.process), sequence_number, trainer.position.fragment_state.num_rollbacks
        )

        tracker = self._thaw(trainer.tracker)
        live_N = torch.tensor(trainer.live, dtype=torch.float32)
        weights_N = torch.tensor(trainer.position.weights, dtype=torch.float32)
        if tracker.encode(live_N, weights_N, progress_of(trainer), delta_id, is_last=False) is None:
            return trainer
        return trainer._replace(tracker=self._freeze(tracker), sequence_number=sequence_number)

    def _catch_up(self, trainer: Trainer, position: LogPosition) -> Trainer:
        """Moves a trainer to a position, which need not follow its own."""
        if position is trainer.position:
            return trainer
        tracker = self._thaw(trainer.tracker)
        merged = tracker.settle(position.fragment_state, position.newest_delta(trainer.peer))
        if position.fragment_state.num_resets > trainer.position.fragment_state.num_resets:
            tracker.forget(progress_of(trainer))
            live = position.weights
        else:
            live = add(trainer.live, add(position.weights, trainer.position.weights, sign=-1))
            if merged is not None:
                live = add(live, values_of(merged), sign=-1)
        return trainer._replace(position=position, live=live, tracker=self._freeze(tracker))

    def _thaw(self, state: TrackerState) -> DeltaTracker:
        return deepcopy(state.tracker, {id(MANIFEST): MANIFEST, id(FRAGMENT): FRAGMENT})

    def _freeze(self, tracker: DeltaTracker) -> TrackerState:
        fields = [value for value in vars(tracker).values() if value is not MANIFEST]
        key = repr(fields)
        if key not in self._trackers:
            delta = tracker.delta
            if delta is None:
                self._trackers[key] = TrackerState(tracker, delta_id=None, values=None)
            else:
                self._trackers[key] = TrackerState(tracker, delta.delta_id, values_of(delta))
        return self._trackers[key]


def progress_of(trainer: Trainer) -> TrainerProgress:
    return TrainerProgress(trainer.num_steps, (trainer.num_steps,))


# ---------------------------------------------------------------- the search


class Search:
    """Explores all states that a run can reach. `without` names a rule of `peer` to leave out."""

    def __init__(self, without: str = "") -> None:
        self.num_states = 0
        self._without = without
        self._services = Services()
        self._trainers = Trainers(without)

    def find_violation(self, faults: Faults) -> str | None:
        """Returns a description of the first state that miscounts a step; None if there is none."""
        service = self._services.first
        trainers = tuple(self._trainers.start(peer, service.position) for peer in MAX_STEPS)
        stack = [State(service, trainers, faults)]
        # More offers only allow more histories. So a state needs no visit if the same state was
        # seen with these offers and others.
        seen: dict[State, list[frozenset[Offer]]] = {}
        while stack:
            for successor in self._successors(stack.pop()):
                state = self._with_offers(successor)
                seen_offers = seen.setdefault(state._replace(offers=frozenset()), [])
                if any(state.offers <= offers for offers in seen_offers):
                    continue
                violation = None if seen_offers else self._check(state)
                if violation is not None:
                    return f"{violation}\n{state}"
                seen_offers.append(state.offers)
                self.num_states += 1
                stack.append(state)
        return None

    def _check(self, state: State) -> str | None:
        head = state.service.position
        if max(head.weights) > 1:
            return f"a step is in the log twice: {head.weights}"
        for trainer in state.trainers:
            skipped = self._trainers.catch_up(trainer, head)
            if trainer.position in head.path:
                stepped = trainer
                for position in head.path[len(trainer.position.path) :]:
                    stepped = self._trainers.catch_up(stepped, position)
                if (
                    stepped.live != skipped.live
                    or stepped.tracker.delta_id != skipped.tracker.delta_id
                ):
                    return f"applying each entry gives {stepped}, skipping gives {skipped}"
            is_dropped = trainer.position.fragment_state.num_resets < head.fragment_state.num_resets
            for step in range(trainer.num_steps):
                element = element_of(trainer.peer, trainer.process, step)
                if is_dropped and head.weights[element]:
                    return f"step {step} of {trainer.peer} counts after a rollback dropped it"
                allowed = (0, 1) if element in state.forfeited else (1,)
                if skipped.live[element] not in allowed:
                    return f"step {step} of {trainer.peer} counts {skipped.live[element]} times"
        return None

    def _with_offers(self, state: State) -> State:
        """Lets the trainers offer their deltas in the current term."""
        offers = set(state.offers)
        for trainer in state.trainers:
            delta_id = trainer.tracker.delta_id
            values = trainer.tracker.values
            if delta_id is None or values is None:
                continue
            is_on_the_log = trainer.position in state.service.position.path
            if is_on_the_log or self._without == "no offers from weights of lost entries":
                delta_id = replace(delta_id, term_id=str(state.service.term))
                offers.add(Offer(trainer.peer, delta_id, values))
        return state._replace(offers=frozenset(offers))

    def _successors(self, state: State) -> Iterator[State]:
        for index, trainer in enumerate(state.trainers):
            for changed in self._trainer_events(trainer, state.service.position):
                yield with_trainer(state, index, changed)
        if len(state.service.position.earlier) < MAX_ENTRIES:
            yield from self._commits(state)
            if state.faults_left.rollbacks:
                yield from self._rollbacks(state)
        if state.faults_left.kills:
            yield from self._kills(state)
        if state.faults_left.restores:
            yield from self._restores(state)

    def _trainer_events(self, trainer: Trainer, head: LogPosition) -> Iterator[Trainer]:
        if trainer.num_steps < MAX_STEPS[trainer.peer]:
            live = list(trainer.live)
            live[element_of(trainer.peer, trainer.process, trainer.num_steps)] += 1
            yield trainer._replace(live=tuple(live), num_steps=trainer.num_steps + 1)
        if trainer.tracker.delta_id is None:
            yield self._trainers.encode(trainer)
        yield self._trainers.catch_up(trainer, head)
        if trainer.position in head.earlier:
            yield self._trainers.catch_up(trainer, head.path[len(trainer.position.path)])

    def _commits(self, state: State) -> Iterator[State]:
        offers = sorted(state.offers, key=lambda offer: offer.peer)
        choices = [(offer,) for offer in offers]
        choices += [pair for pair in combinations(offers, 2) if pair[0].peer != pair[1].peer]
        for start in state.service.position.path:
            for chosen in choices:
                service = self._services.commit(state.service, start, chosen)
                if service is not None:
                    yield state._replace(service=service)

    def _rollbacks(self, state: State) -> Iterator[State]:
        faults_left = state.faults_left._replace(rollbacks=state.faults_left.rollbacks - 1)
        for keeps_progress in (True, False):
            service = self._services.roll_back(state.service, keeps_progress)
            if service is None:
                continue
            if keeps_progress:
                forfeited = state.forfeited | steps_in(state.service.position.weights)
            else:
                forfeited = frozenset(range(NUM_ELEMENTS))
            yield state._replace(service=service, faults_left=faults_left, forfeited=forfeited)

    def _kills(self, state: State) -> Iterator[State]:
        faults_left = state.faults_left._replace(kills=state.faults_left.kills - 1)
        for index, trainer in enumerate(state.trainers):
            service = self._services.restart_trainer(state.service, index)
            restarted = self._trainers.start(trainer.peer, service.position, trainer.process + 1)
            after = state._replace(service=service, faults_left=faults_left)
            yield with_trainer(after, index, restarted)

    def _restores(self, state: State) -> Iterator[State]:
        faults_left = state.faults_left._replace(restores=state.faults_left.restores - 1)
        head = state.service.position
        for position in head.earlier:
            lost = steps_in(head.weights) - steps_in(position.weights)
            yield state._replace(
                service=self._services.restore(state.service, position),
                faults_left=faults_left,
                forfeited=state.forfeited | lost,
            )


def with_trainer(state: State, index: int, trainer: Trainer) -> State:
    trainers = list(state.trainers)
    trainers[index] = trainer
    return state._replace(trainers=tuple(trainers))


def steps_in(weights: Weights) -> set[int]:
    return {element for element, count in enumerate(weights) if count}


# ---------------------------------------------------------------- tests

ROLLBACK_AND_RESTORE = Faults(rollbacks=1, restores=1)
TWO_ROLLBACKS = Faults(rollbacks=2, restores=1)
KILL_AND_RESTORE = Faults(kills=1, restores=1)


# Each search includes all histories with fewer faults.
@pytest.mark.parametrize(
    "faults",
    [ROLLBACK_AND_RESTORE, pytest.param(KILL_AND_RESTORE, marks=pytest.mark.trial)],
    ids=str,
)
def test_every_history(faults: Faults) -> None:
    search = Search()
    assert search.find_violation(faults) is None
    assert search.num_states > 10_000


@pytest.mark.trial
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "faults", [Faults(kills=1, rollbacks=1, restores=1), TWO_ROLLBACKS], ids=str
)
def test_every_history_with_three_faults(faults: Faults) -> None:
    assert Search().find_violation(faults) is None


def always(*_: Any) -> bool:
    return True


def never_merged(*_: Any) -> None:
    """Stands in for `DeltaTracker.settle`."""


def is_unmerged(
    _state: RunState, _fragment: FragmentId, delta_id: DeltaId, newest: log.MergedDelta | None
) -> bool:
    """Stands in for `validation.is_open`, and overlooks rollbacks."""
    return (
        newest is None
        or newest.process != delta_id.process
        or newest.sequence_number < delta_id.sequence_number
    )


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("owner", "rule", "stand_in", "faults"),
    [
        pytest.param(validation, "starts_from_newest_weights", always, Faults(), id="start"),
        pytest.param(validation, "is_open", always, Faults(), id="fate"),
        pytest.param(validation, "is_open", is_unmerged, Faults(rollbacks=1), id="rollbacks"),
        pytest.param(validation, "is_for_this_term", always, TWO_ROLLBACKS, id="term"),
        pytest.param(validation, "is_from_newest_process", always, KILL_AND_RESTORE, id="process"),
        pytest.param(DeltaTracker, "settle", never_merged, Faults(), id="settle"),
    ],
)
def test_each_rule_is_needed(
    owner: object, rule: str, stand_in: object, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, rule, stand_in)
    assert Search().find_violation(faults) is not None


@pytest.mark.parametrize(
    ("rule", "faults"),
    [
        ("sequence numbers grow", Faults(restores=1)),
        ("no offers from weights of lost entries", TWO_ROLLBACKS),
    ],
)
def test_each_rule_of_the_sender_is_needed(rule: str, faults: Faults) -> None:
    assert Search(without=rule).find_violation(faults) is not None
