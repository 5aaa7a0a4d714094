"""Searches all small histories of the real `Clock` and `Pace`, and switches each rule off once.

Anna and Ben are honest. They come, leave and train at any time, so the histories include a lone
fast peer, a latecomer, a sleeper and a peer that is gone for good. Cleo never advances, or crawls.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from decentra.config import StopSpec
from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.coordination import clock
from decentra.protocol.coordination.membership import Membership, PeerRecord
from decentra.protocol.messages import ClockView, Role
from decentra.protocol.pace import Pace
from decentra.protocol.run_state import RunState
from tests.unit.protocol.coordinating import ANNA, BEN, CLEO, manifest

LEAD = 1 / 4  # a twentieth would only make the histories longer
STEPS_PER_EPOCH = {ANNA: 4, BEN: 8, CLEO: 1 << 20}
HONEST = (ANNA, BEN)
MAX_CRAWLS = 1
RULES = manifest().model_copy(update={"stop": StopSpec(epochs=1, peers=2)})
LONGEST_WAIT_S = clock.JOIN_PATIENCE_FACTOR * RULES.stop.patience_s


@dataclass
class History:
    """A run after some events."""

    clock: clock.Clock
    view: ClockView
    now: float = 0.0
    num_crawls: int = 0

    @property
    def state(self) -> RunState:
        return self.clock.state

    def key(self) -> object:
        members = self.state.members
        peers = tuple((self.is_present(peer), members[peer].epochs) for peer in members)
        return peers, self.state.epochs, self.view.waits_for, self.num_crawls

    def copy(self) -> History:
        state = replace(self.state, members=dict(self.state.members))
        membership = Membership(state, dict(self.clock.membership.peers))
        return replace(self, clock=replace(self.clock, membership=membership))

    def place(self, peer: PeerId) -> float:
        return self.state.members[peer].epochs or 0.0

    def is_present(self, peer: PeerId) -> bool:
        return self.clock.membership.peers[peer].is_live

    def toggle(self, peer: PeerId) -> None:
        records = self.clock.membership.peers
        records[peer] = replace(records[peer], is_live=not records[peer].is_live)
        self.wait(0.0)

    def train(self, peer: PeerId) -> bool:
        """Merges one step of a peer, and returns False if the peer is absent or has to wait."""
        pace = Pace(self.view, merged_epochs=max(self.place(peer), self.view.epochs))
        if not self.is_present(peer) or pace.max_steps(STEPS_PER_EPOCH[peer]) < 1:
            return False
        epochs = min(1.0, pace.epochs_after(1, STEPS_PER_EPOCH[peer]))
        self.state.apply(0, log.Commit((log.CommittedDelta(peer, "p", 1, 1, epochs=epochs),), ()))
        self.num_crawls += peer == CLEO
        self.wait(0.0)
        return True

    def wait(self, duration_s: float) -> None:
        self.now += duration_s
        entry = self.clock.due_advance(self.now)
        if entry is not None:
            self._check_advance(entry.epochs, has_waited=duration_s > 0)
            self.state.apply(0, entry)
        self.view = self.clock.observe(self.now)
        for peer in HONEST:
            lead = self.place(peer) - self.state.epochs
            assert lead < LEAD + 1 / STEPS_PER_EPOCH[peer], "a peer runs ahead"

    def _check_advance(self, epochs: float, *, has_waited: bool) -> None:
        assert self.state.epochs < epochs <= 1
        if has_waited:
            return
        places = [self.place(peer) for peer in STEPS_PER_EPOCH if self.place(peer)]
        assert self.state.epochs > 0 or len(places) >= 2, "a lone peer uses up the budget"
        for place in places:
            assert not self.state.epochs <= place < epochs, "a peer is passed before the deadline"


def successors(history: History) -> Iterator[History]:
    waited = history.copy()
    waited.wait(LONGEST_WAIT_S)
    yield waited
    for peer in STEPS_PER_EPOCH:
        toggled = history.copy()
        toggled.toggle(peer)
        yield toggled
        trained = history.copy()
        if trained.train(peer) and trained.num_crawls <= MAX_CRAWLS:
            yield trained


def check_that_it_ends(history: History) -> None:
    """The present honest peers train on, and Cleo crawls just before each deadline."""
    if not any(map(history.is_present, HONEST)):
        return
    for _ in range(3 * clock.JOIN_PATIENCE_FACTOR):
        while any(map(history.train, HONEST)):
            pass
        if history.state.progress == 1:
            return
        history.train(CLEO)
        history.wait(0.9 * RULES.stop.patience_s)
    raise AssertionError("the run is held up")


def search() -> int:
    """Checks every state that can be reached, and returns their number."""
    membership = Membership(RunState(RULES))
    for peer in STEPS_PER_EPOCH:
        membership.state.apply(0, log.Admitted(peer, Role.TRAINER, peer))
        membership.peers[peer] = PeerRecord(peer, peer, Role.TRAINER, is_live=False, position=1)
    first = History(clock.Clock(membership), ClockView())
    seen = {first.key()}
    pending = [first]
    while pending:
        for history in successors(pending.pop()):
            if history.key() not in seen:
                seen.add(history.key())
                check_that_it_ends(history.copy())
                pending.append(history)
    return len(seen)


@pytest.fixture(autouse=True)
def _short_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "MAX_LEAD", LEAD)


def test_no_peer_holds_up_the_run_or_makes_another_run_ahead() -> None:
    assert search() > 1000


@pytest.mark.parametrize(
    ("owner", "rule", "replacement", "violation"),
    [
        (clock.Clock, "_has_finished", lambda *_: True, "passed before the deadline|lone peer"),
        (clock, "MAX_LEAD", 1.0, "runs ahead"),
        (clock.Clock, "_num_missing", lambda *_: 0, "lone peer"),
        (clock.Clock, "_patience_s", lambda *_: 1e15, "held up"),
        (clock, "MIN_GAIN", math.ldexp(1, -24), "held up"),
    ],
)
def test_each_rule_is_needed(
    monkeypatch: pytest.MonkeyPatch, owner: object, rule: str, replacement: object, violation: str
) -> None:
    monkeypatch.setattr(owner, rule, replacement)
    with pytest.raises(AssertionError, match=violation):
        search()
