"""In every history with gossip, no step counts twice and no peer goes back to a lost log.

The search drives the real rules of `catching_up` beside the real coordinator and delta tracker of
`test_every_history`. One trainer connects to the service and loses it at any time. Its neighbour
is a liar, which shows any head that was ever signed, with the entries of any log that ever existed.
The faults are a rollback, a killed trainer, and a host that restarts or is restored from a backup.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

import pytest

from decentra.ids import Digest
from decentra.protocol import catching_up, log
from decentra.protocol.catching_up import Standpoint
from decentra.protocol.heads import SignedHead, extend_lineage
from tests.unit.protocol.coordinating import ANNA
from tests.unit.protocol.test_every_history import (
    MAX_ENTRIES,
    MAX_STEPS,
    NUM_ELEMENTS,
    Faults,
    LogPosition,
    Offer,
    Service,
    Services,
    Trainer,
    Trainers,
    element_of,
    steps_in,
)


class Signed(NamedTuple):
    """A head that a process of the service has signed, and the log that it names."""

    head: SignedHead
    position: LogPosition


class Peer(NamedTuple):
    """The trainer with its log.

    Attributes:
        trainer: Its weights and its delta. Its position has the newest own delta that it knows of.
        at: The log that it has.
        head: The signed head that it took last.
        stream_at: The log that its open stream has sent so far, or None without a stream.
        has_skipped: See `LogFollower`.
        was_welcomed: The service has answered this process, so it trains.
    """

    trainer: Trainer
    at: LogPosition
    head: SignedHead
    stream_at: LogPosition | None
    has_skipped: bool = False
    was_welcomed: bool = True

    @property
    def own_delta(self) -> log.MergedDelta | None:
        return self.trainer.position.newest_delta(ANNA)


class State(NamedTuple):
    service: Service
    signed: tuple[Signed, ...]  # in the order of signing
    peer: Peer
    faults_left: Faults
    offers: frozenset[Offer] = frozenset()
    forfeited: frozenset[int] = frozenset()


def chain_of(position: LogPosition) -> log.HashChain:
    return log.HashChain(len(position.entries), Digest(str(id(position))))


def sign(position: LogPosition, lineage: tuple[str, ...], *, has_written: bool) -> Signed:
    chain = chain_of(position)
    head = SignedHead(chain.number, chain.digest, Digest(""), lineage, has_written)
    return Signed(head, position)


@cache
def seen_with(position: LogPosition, own_delta: log.MergedDelta | None) -> LogPosition:
    """Returns a position as a peer sees it that takes `own_delta` for its newest."""
    own_deltas = () if own_delta is None else (own_delta,)
    return LogPosition([], {ANNA: replace(position.heads[ANNA], merged_deltas=own_deltas)})


class GossipSearch:
    """Explores all states that the trainer and the service can reach.

    Args:
        checks_order: Going back to an earlier head is a violation even if no step is miscounted.
    """

    def __init__(self, *, checks_order: bool = True) -> None:
        self.num_states = 0
        self.num_gossip_moves = 0
        self._checks_order = checks_order
        self._services = Services()
        self._trainers = Trainers(without="")

    def find_violation(self, faults: Faults) -> str | None:
        """Returns a description of the first state that breaks a promise; None if there is none."""
        service = self._services.first
        first = sign(service.position, ("0",), has_written=True)
        trainer = self._trainers.start(ANNA, seen_with(service.position, None))
        peer = Peer(trainer, service.position, first.head, service.position)
        # Breadth first, because a peer that may go back and forth has endless histories.
        queue = deque([State(service, (first,), peer, faults)])
        seen = set(queue)
        while queue:
            before = queue.popleft()
            for successor in self._successors(before):
                state = with_offer(successor)
                violation = self._check_order(before, state)
                if violation is None and state not in seen:
                    seen.add(state)
                    queue.append(state)
                    violation = self._check(state)
                if violation is not None:
                    return violation
        self.num_states = len(seen)
        return None

    def _check_order(self, before: State, state: State) -> str | None:
        heads = [signed.head for signed in state.signed]
        has_gone_back = heads.index(state.peer.head) < heads.index(before.peer.head)
        return "went back to an earlier head" if self._checks_order and has_gone_back else None

    def _check(self, state: State) -> str | None:
        peer = state.peer
        newest = state.service.position
        if max(newest.weights) > 1:
            return "a step counts twice in the log"
        if peer.stream_at not in (None, peer.at):
            return "the stream's next entry does not fit"
        if self._checks_order and not peer.head.names(chain_of(peer.at)):
            return "has another log than its head names"
        connected = self._connect(peer, state.signed[-1])
        if connected.own_delta != newest.newest_delta(ANNA):
            return "does not know its newest delta"
        trainer = connected.trainer
        for step in range(trainer.num_steps):
            element = element_of(ANNA, trainer.process, step)
            allowed = (0, 1) if element in state.forfeited else (1,)
            if trainer.live[element] not in allowed:
                return f"a step counts {trainer.live[element]} times"
        return None

    # ------------------------------------------------------------ the peer

    def _move(
        self, peer: Peer, position: LogPosition, head: SignedHead, own: log.MergedDelta | None
    ) -> Peer:
        if position is peer.at:  # a delta is settled only when its fragment moves
            trainer = peer.trainer._replace(position=seen_with(position, own))
        else:
            trainer = self._trainers.catch_up(peer.trainer, seen_with(position, own))
        return peer._replace(trainer=trainer, at=position, head=head)

    def _read_entries(self, peer: Peer, position: LogPosition, head: SignedHead) -> Peer:
        newest = position.newest_delta(ANNA)
        has_own_delta = newest != peer.at.newest_delta(ANNA)
        return self._move(peer, position, head, newest if has_own_delta else peer.own_delta)

    def _connect(self, peer: Peer, newest: Signed) -> Peer:
        position = newest.position
        entry_hash = catching_up.hash_for_hello(chain_of(peer.at), has_skipped=peer.has_skipped)
        if entry_hash and peer.at in position.path:
            peer = self._read_entries(peer, position, newest.head)
        else:
            peer = self._move(peer, position, newest.head, position.newest_delta(ANNA))
        return peer._replace(stream_at=position, has_skipped=False, was_welcomed=True)

    def _gossip(self, state: State) -> Iterator[Peer]:
        peer = state.peer
        standpoint = Standpoint(
            head=peer.head,
            is_connected=peer.stream_at is not None,
            has_delta_in_flight=peer.trainer.tracker.stamp is not None,
        )
        later = [signed.position for signed in state.signed if peer.at in signed.position.earlier]
        for head, position in state.signed:
            if catching_up.may_skip(standpoint, head):
                yield self._move(peer, position, head, peer.own_delta)._replace(has_skipped=True)
            if not catching_up.may_follow(standpoint, head):
                continue
            for offered in later:
                chain = chain_of(offered)
                if chain.number == head.number and catching_up.ends_at(chain, head):
                    yield self._read_entries(peer, offered, head)

    def _own_events(self, state: State) -> Iterator[Peer]:
        peer = state.peer
        trainer = peer.trainer
        yield self._connect(peer, state.signed[-1])
        yield peer._replace(stream_at=None)
        if not peer.was_welcomed:
            return
        if trainer.num_steps < MAX_STEPS[ANNA]:
            live = list(trainer.live)
            live[element_of(ANNA, trainer.process, trainer.num_steps)] += 1
            stepped = trainer._replace(live=tuple(live), num_steps=trainer.num_steps + 1)
            yield peer._replace(trainer=stepped)
        if trainer.tracker.stamp is None:
            yield peer._replace(trainer=self._trainers.encode(trainer))

    # ------------------------------------------------------------ the service and the faults

    def _successors(self, state: State) -> Iterator[State]:
        for peer in self._own_events(state):
            yield state._replace(peer=peer)
        for peer in self._gossip(state):
            self.num_gossip_moves += 1
            yield state._replace(peer=peer)
        if len(state.service.position.earlier) < MAX_ENTRIES:
            yield from self._entries(state)
        if state.faults_left.kills:
            yield self._kill(state)
        if state.faults_left.restores:
            yield from self._restores(state)

    def _entries(self, state: State) -> Iterator[State]:
        position = state.service.position
        for offer in state.offers:
            service = self._services.commit(state.service, position, (offer,))
            if service is not None:
                yield with_entry(state, service)
        if not state.faults_left.rollbacks:
            return
        faults_left = state.faults_left._replace(rollbacks=state.faults_left.rollbacks - 1)
        for keeps_progress in (True, False):
            service = self._services.roll_back(state.service, keeps_progress)
            undone = steps_in(position.weights) if keeps_progress else set(range(NUM_ELEMENTS))
            if service is not None:
                after = state._replace(faults_left=faults_left, forfeited=state.forfeited | undone)
                yield with_entry(after, service)

    def _kill(self, state: State) -> State:
        peer = state.peer
        trainer = self._trainers.start(ANNA, peer.trainer.position, peer.trainer.process + 1)
        return state._replace(
            service=self._services.restart_trainer(state.service, 0),
            peer=peer._replace(trainer=trainer, stream_at=None, was_welcomed=False),
            faults_left=state.faults_left._replace(kills=state.faults_left.kills - 1),
        )

    def _restores(self, state: State) -> Iterator[State]:
        """Starts the service from its folder as it was at any head. The last is a plain restart."""
        newest = state.service.position
        for head, position in state.signed:
            if position not in newest.path:
                continue
            service = self._services.restore(state.service, position)
            lineage = extend_lineage(head.lineage, str(service.process))
            yield state._replace(
                service=service,
                signed=(*state.signed, sign(position, lineage, has_written=False)),
                peer=state.peer._replace(stream_at=None),
                faults_left=state.faults_left._replace(restores=state.faults_left.restores - 1),
                forfeited=state.forfeited | steps_in(newest.weights) - steps_in(position.weights),
            )


def with_entry(state: State, service: Service) -> State:
    signed = sign(service.position, state.signed[-1].head.lineage, has_written=True)
    return state._replace(service=service, signed=(*state.signed, signed))


def with_offer(state: State) -> State:
    """Lets a connected trainer offer its delta to the current process of the service."""
    tracker = state.peer.trainer.tracker
    if state.peer.stream_at is None or tracker.stamp is None or tracker.values is None:
        return state
    stamp = replace(tracker.stamp, service_process=str(state.service.process))
    return state._replace(offers=state.offers | {Offer(ANNA, stamp, tracker.values)})


# ---------------------------------------------------------------- tests

ROLLBACK_AND_RESTORE = Faults(rollbacks=1, restores=1)


@pytest.mark.parametrize("faults", [ROLLBACK_AND_RESTORE, Faults(kills=1, restores=1)], ids=str)
def test_every_history_with_gossip(faults: Faults) -> None:
    search = GossipSearch()
    assert search.find_violation(faults) is None
    assert search.num_states > 1000
    assert search.num_gossip_moves > 100


@pytest.mark.trial
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "faults", [Faults(kills=1, rollbacks=1, restores=1), Faults(rollbacks=1, restores=2)], ids=str
)
def test_every_history_with_gossip_and_three_faults(faults: Faults) -> None:
    assert GossipSearch().find_violation(faults) is None


def always(*_: Any) -> bool:
    return True


def never(*_: Any) -> bool:
    return False


def own_hash(chain: log.HashChain, **_: Any) -> str:
    return chain.digest


@pytest.mark.parametrize(
    ("rule", "stand_in", "faults", "violation"),
    [
        ("listens_to_neighbours", always, Faults(), "does not fit"),
        ("is_of_same_or_later_process", always, ROLLBACK_AND_RESTORE, "went back"),
        ("is_ahead", always, Faults(), "went back"),
        ("ends_at", always, Faults(restores=1), "another log"),
        ("needs_every_entry", never, Faults(), "a step counts"),
        ("hash_for_hello", own_hash, Faults(kills=1), "newest delta"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_each_rule_of_gossip_is_needed(
    rule: str, stand_in: object, faults: Faults, violation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catching_up, rule, stand_in)
    assert violation in (GossipSearch().find_violation(faults) or "")


def test_going_back_to_a_lost_log_would_miscount_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catching_up, "is_of_same_or_later_process", always)
    search = GossipSearch(checks_order=False)
    assert "a step counts" in (search.find_violation(ROLLBACK_AND_RESTORE) or "")
