"""In every short history, a fine-tuning run ends by itself exactly when it should.

The search drives the real coordinator, and keeps its own account of what the peers have done.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import pytest

from decentra.config import Manifest, StopSpec
from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.convergence import ABSENCE_LEASES
from decentra.protocol.effects import Effect
from decentra.protocol.messages import NO_PEER, Counters, Goodbye, Heartbeat, ResumePoint
from tests.unit.protocol.coordinating import ANNA, BEN, CLEO, Disk, greet, manifest, merge, started

PEERS = (ANNA, BEN, CLEO)
UNSETTLED = ("", "interrupt")  # the claims of a peer that would gain from more training
MAX_EVENTS = 3  # after the beginning; each further event takes several times as long


class Event(NamedTuple):
    kind: str
    peer: PeerId = NO_PEER


@dataclass(frozen=True)
class Account:
    """What a trainer has done. Its `claim` is "converge", "finish", "interrupt" or empty."""

    is_present: bool = True
    has_trained: bool = False
    claim: str = ""
    has_just_gone: bool = False
    is_revoked: bool = False


def finetuning(**stop: int) -> Manifest:
    model = manifest().model.model_copy(update={"is_pretrained": True})
    return manifest().model_copy(update={"model": model, "stop": StopSpec(**stop)})


class History:
    """Plays events on a new coordinator, and checks after each whether the run stops."""

    def __init__(self, rules: Manifest, events: tuple[Event, ...]) -> None:
        self.rules = rules
        self.events = events
        self.now = 0.0
        self.accounts: dict[PeerId, Account] = {}
        self.disk = Disk()
        self.coordinator, effects = started(rules, load_row=self.disk.rows.get)
        self.disk.store(effects)
        for event in events:
            self.disk.store(self._play(event))
            self.disk.store(self.coordinator.tick(0.0, self.now))
            assert self.coordinator.state.is_stopping == self._should_stop(), events
            self.disk.store(self.coordinator.commit(self.now))

    def next_events(self) -> Iterator[Event]:
        if self.coordinator.state.is_stopping:
            yield Event("end and resume")
            return
        for peer in PEERS[: len(self.accounts) + 1]:
            account = self.accounts.get(peer, Account(is_present=False))
            if account.is_revoked:
                continue
            yield Event("join", peer)  # a present peer restarts
            if account.is_present:
                for kind in ("train", "converge", "finish", "interrupt", "leave", "revoke"):
                    yield Event(kind, peer)
        yield Event("wait")
        yield Event("restart the host")

    def state(self) -> Hashable:
        """Returns what later events depend on, so that equal states are expanded only once."""
        return tuple(self.accounts.items()), frozenset(self.coordinator.peers)

    def _should_stop(self) -> bool:
        accounts = [account for account in self.accounts.values() if not account.is_revoked]
        claims = [account.claim for account in accounts if account.is_present]
        trained = [account for account in accounts if account.has_trained]
        if "converge" not in claims or len(trained) < self.rules.stop.peers:
            return False
        if any(claim in UNSETTLED for claim in claims):
            return False
        if any(account.has_just_gone and account.claim in UNSETTLED for account in trained):
            return False
        return sum(bool(account.claim) for account in trained) >= min(2, self.rules.stop.peers)

    def _note(self, peer: PeerId, **changes: object) -> None:
        self.accounts[peer] = replace(self.accounts.get(peer, Account()), **changes)

    def _play(self, event: Event) -> list[Effect]:
        kind, peer = event
        match kind:
            case "join":
                self._note(peer, is_present=True, claim="", has_just_gone=False)
                return greet(self.coordinator, peer, self.now)
            case "train":
                self._note(peer, has_trained=True)
                return merge(self.coordinator, self.coordinator.number, peer, now=self.now)
            case "converge" | "finish" | "interrupt":
                self._note(peer, claim=kind)
                return self._send_heartbeat(peer)
            case "leave":
                self._note(peer, is_present=False, has_just_gone=True)
                return self.coordinator.handle(peer, Goodbye("Ctrl-C"), self.now)
            case "revoke":
                self._note(peer, is_present=False, is_revoked=True)
                return self.coordinator.command(log.Revocation(peer, "it lied"), self.now)
            case "wait":
                return self._wait()
            case "restart the host":
                return self._restart_host()
        return self._end_and_resume()

    def _send_heartbeat(self, peer: PeerId) -> list[Effect]:
        claim = self.accounts[peer].claim
        heartbeat = Heartbeat(
            position=self.coordinator.number,
            counters=Counters(),
            is_done=claim in ("finish", "interrupt"),
            is_leaving=claim == "interrupt",
            has_converged=claim == "converge",
        )
        return self.coordinator.handle(peer, heartbeat, self.now)

    def _wait(self) -> list[Effect]:
        self.now += ABSENCE_LEASES * self.rules.rounds.lease_s
        effects = []
        for peer, account in self.accounts.items():
            self._note(peer, has_just_gone=False)
            if account.is_present:
                effects += self._send_heartbeat(peer)
        return effects

    def _restart_host(self) -> list[Effect]:
        """It restarts from a checkpoint, so it has no peer in memory."""
        self.coordinator.state.checkpoint_at = 0
        nobody = log.Revocation(f"nobody {self.coordinator.number}", "")
        self.disk.store(self.coordinator.command(nobody, self.now))
        self.coordinator = self.disk.restart(self.rules, self.now)
        for peer in self.accounts:
            self._note(peer, is_present=False, claim="", has_just_gone=True)
        return []

    def _end_and_resume(self) -> list[Effect]:
        effects = self.coordinator.command(log.Ended(""), self.now)
        for peer in self.accounts:
            effects += self.coordinator.handle(peer, Goodbye("over"), self.now)
            self._note(peer, is_present=False, has_trained=False)
        return effects + self.coordinator.command(log.Resumed(ResumePoint(1)), self.now)


def beginning(*peers: PeerId) -> tuple[Event, ...]:
    """All peers join and train, and the first one converges."""
    events = [Event(kind, peer) for peer in peers for kind in ("join", "train")]
    return (*events, Event("converge", peers[0]))


@pytest.mark.parametrize(
    ("num_expected", "first_events"),
    [
        (1, ()),
        (2, beginning(ANNA)),
        (2, beginning(ANNA, BEN)),
        (3, (*beginning(ANNA, BEN), Event("converge", BEN))),
        (3, beginning(ANNA, BEN, CLEO)),
    ],
)
def test_a_run_stops_exactly_when_it_has_converged(
    num_expected: int, first_events: tuple[Event, ...]
) -> None:
    rules = finetuning(peers=num_expected)
    seen: set[Hashable] = set()
    frontier = [History(rules, first_events)]
    num_stops = 0
    for _ in range(MAX_EVENTS):
        reached = []
        for history in frontier:
            for event in history.next_events():
                longer = History(rules, (*history.events, event))
                if longer.state() not in seen:
                    seen.add(longer.state())
                    reached.append(longer)
                    num_stops += longer.coordinator.state.is_stopping
        frontier = reached
    assert num_stops > 0


@pytest.mark.parametrize("stop", [{"when_converged": False}, {"rounds": 9}, {"tokens": 999}])
def test_other_ends_turn_this_one_off(stop: dict[str, int]) -> None:
    coordinator, _ = started(finetuning(peers=1, **stop), ANNA)
    merge(coordinator, 1, ANNA)
    coordinator.handle(ANNA, Heartbeat(1, Counters(), has_converged=True), 0.0)
    coordinator.tick(0.0, 0.0)
    assert not coordinator.state.is_stopping
    assert "end waits" not in coordinator.waits_for(0.0)


def test_status_says_what_the_end_waits_for() -> None:
    history = History(finetuning(peers=3), beginning(ANNA, BEN))
    expected = "The run's end waits for ben to converge, and for 1 more of the 3 expected peers"
    assert expected in history.coordinator.waits_for(0.0)


def test_status_names_a_lost_peer_and_the_way_to_end_without_it() -> None:
    history = History(finetuning(), (*beginning(ANNA, BEN), Event("leave", BEN), Event("wait")))
    sentence = history.coordinator.waits_for(history.now)
    assert "waits for ben to come back" in sentence
    assert "'decentra stop' ends it now" in sentence
