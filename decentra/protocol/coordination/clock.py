"""The run's clock: how much of the budget is done, and who waits. No I/O, no randomness.

With a budget of rounds or tokens the log counts these, and nobody waits. Otherwise each delta names
its trainer's place, in epochs over its own rows, and four rules hold:

1. The run's epochs are the least place among the trainers that keep pace. A trainer keeps pace
   until it is done or revoked, or the run has passed its place.
2. A trainer leads by at most a twentieth of the budget, rounded up to a step. Then it waits.
3. The run leaves its start only when `stop.peers` trainers have come.
4. If a trainer has led for `stop.patience_s` and the run has hardly moved, the run moves on to
   the next present trainer.

A trainer that was passed, or came late, goes on at the run's epochs. So it keeps pace again with
its next delta. In a run without a budget, the total steps of a user's own loop count as one epoch.

`tests/unit/protocol/test_every_clock_history.py` searches these rules, and switches each one off.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.bounds import MAX_TIME_S
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.messages import ClockView, Role
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.protocol.pace import AHEAD_STATE, has_reached
from decentra.protocol.run_state import RunState

# Fractions of the budget.
MAX_LEAD = 1 / 20
MIN_GAIN = 1 / 1000  # within the patience; so a trainer cannot hold up the run by crawling

JOIN_PATIENCE_FACTOR = 12  # people take longer to come than a machine takes to restart
NUM_TIMED_GAINS = 64

Places = Mapping[PeerId, float]


@dataclass
class Clock:
    """Decides when the run's epochs advance, and estimates the time left.

    Every `now` is in seconds of one monotonic clock.
    """

    membership: Membership
    _deadline: float = math.inf  # finite while a trainer waits
    _waiting_at_epochs: float = 0.0
    # Recent values of the progress, each with the time at which it was reached.
    _history: deque[tuple[float, float]] = field(
        default_factory=lambda: deque(maxlen=NUM_TIMED_GAINS)
    )

    @property
    def state(self) -> RunState:
        return self.membership.state

    def due_advance(self, now: float) -> log.Advanced | None:
        """Returns the entry that moves the run's epochs, if they can move."""
        places = self._places()
        if not places:
            return None
        unfinished = [place for peer, place in places.items() if not self._has_finished(peer)]
        epochs = min(unfinished, default=max(places.values()))
        if self._num_missing(places):
            epochs = self.state.epochs
        if now >= self._deadline:
            epochs = max(epochs, self._next_present_place(places))
        return log.Advanced(epochs) if epochs > self.state.epochs else None

    def observe(self, now: float) -> ClockView:
        """Notes the run's state after a batch of events, and returns what peers get of it."""
        places = self._places()
        ahead = {peer for peer, place in places.items() if has_reached(place, self._max_epochs)}
        behind = [peer for peer in places.keys() - ahead if not self._has_finished(peer)]
        is_held_up = bool(behind or self._num_missing(places))
        is_waiting = is_held_up and self._has_present_leader(places)
        self._renew_deadline(places, now, is_waiting=is_waiting)
        self._time_progress(now)
        return ClockView(
            progress=self.state.progress,
            time_left_s=self._time_left_s(),
            epochs=self.state.epochs,
            max_epochs=self._max_epochs if self.state.manifest.stop.is_paced else None,
            awaited=tuple(sorted(behind)),
            waits_for=self._describe_wait(places, behind, now),
        )

    # ------------------------------------------------------------ places

    @property
    def _budget_epochs(self) -> float:
        return self.state.manifest.stop.epochs or 1.0

    @property
    def _max_epochs(self) -> float:
        return min(self.state.epochs + MAX_LEAD * self._budget_epochs, self.state.end_epochs)

    def _places(self) -> Places:
        """Returns the places of the trainers that the run has not passed."""
        state = self.state
        if not state.manifest.stop.is_paced or state.is_stopping:
            return {}
        start = state.resumed.epochs
        places = {}
        for peer, record in self.membership.peers.items():
            member = state.members[peer]
            counts_no_epochs = member.contributed and member.epochs is None
            if member.role is not Role.TRAINER or peer in state.revoked or counts_no_epochs:
                continue
            place = max(start, member.epochs or 0.0)
            has_come = (record.is_live and record.has_weights) or place > start
            if has_come and place >= state.epochs:
                places[peer] = place
        # Without a budget, only a first delta shows that some loop knows its total.
        has_pace = state.manifest.stop.epochs is not None or any(places.values())
        return places if has_pace else {}

    def _num_missing(self, places: Places) -> int:
        if not places or self.state.epochs > self.state.resumed.epochs:
            return 0
        return max(0, self.state.manifest.stop.peers - len(places))

    def _is_present(self, peer: PeerId) -> bool:
        return self.membership.peers[peer].is_live

    def _has_finished(self, peer: PeerId) -> bool:
        """A trainer that was interrupted has not finished, since it may be started again."""
        record = self.membership.peers[peer]
        return record.is_done and not record.is_leaving

    # ------------------------------------------------------------ the deadline

    @property
    def _gained_epochs(self) -> float:
        """The run has to get here before the deadline."""
        return min(self._waiting_at_epochs + MIN_GAIN * self._budget_epochs, self.state.end_epochs)

    def _has_present_leader(self, places: Places) -> bool:
        """A trainer waits before it has its full lead, because rounds wait for those behind it."""
        lead_epochs = min(self.state.epochs + MIN_GAIN * self._budget_epochs, self._max_epochs)
        leaders = [peer for peer, place in places.items() if has_reached(place, lead_epochs)]
        return any(map(self._is_present, leaders))

    def _renew_deadline(self, places: Places, now: float, *, is_waiting: bool) -> None:
        if self.state.epochs >= self._gained_epochs or not is_waiting:
            self._deadline = math.inf
            self._waiting_at_epochs = self.state.epochs
        if is_waiting:
            self._deadline = min(self._deadline, now + self._patience_s(places))

    def _patience_s(self, places: Places) -> float:
        patience_s = self.state.manifest.patience_s
        if self._num_missing(places):
            patience_s *= JOIN_PATIENCE_FACTOR
        return patience_s

    def _next_present_place(self, places: Places) -> float:
        present = [place for peer, place in places.items() if self._is_present(peer)]
        beyond = [place for place in present if has_reached(place, self._gained_epochs)]
        return min(beyond, default=self.state.epochs)

    def _reports_waiting(self, peer: PeerId) -> bool:
        """The log lacks the steps of the open round, so such a trainer only seems to be behind."""
        record = self.membership.peers[peer]
        return record.is_live and record.counters.state == AHEAD_STATE

    def _describe_wait(self, places: Places, behind: list[PeerId], now: float) -> str:
        if self._deadline == math.inf:
            return ""
        num_missing = self._num_missing(places)
        if num_missing:
            awaited = f"{num_missing} more of the {self.state.manifest.stop.peers} expected peers"
        else:
            training = [peer for peer in behind if not self._reports_waiting(peer)] or behind
            least_place = min(places[peer] for peer in training)
            last_peers = [peer for peer in training if places[peer] == least_place]
            names = sorted(self.membership.peers[peer].name for peer in last_peers)
            awaited = ", ".join(names[:MAX_LISTED_PEERS])
        minutes = max(1, math.ceil((self._deadline - now) / 60))
        return f"{awaited}, for at most {minutes} min"

    # ------------------------------------------------------------ the time left

    def _time_progress(self, now: float) -> None:
        progress = self.state.progress
        if not progress:
            self._history.clear()
        elif not self._history or progress > self._history[-1][0]:
            self._history.append((progress, now))

    def _time_left_s(self) -> float | None:
        gains = []
        for (earlier, earlier_at), (later, later_at) in pairwise(self._history):
            gains.append((later_at - earlier_at, later - earlier))
        usual = sorted(gains)[:-1]  # the longest may have waited for a peer that was away
        if not usual or self.state.is_stopping:
            return None
        elapsed_s = sum(duration_s for duration_s, _ in usual)
        gained = sum(gain for _, gain in usual)
        remaining = 1.0 - self._history[-1][0]
        return min(MAX_TIME_S, remaining * elapsed_s / gained)
