"""Decides when training starts and which trainers each round waits for, and estimates time left.

Every run waits for `stop.peers` trainers before it starts. After that, an asynchronous run does not
wait for specific trainers. In a synchronous run, each round waits for a delta from every
*participant*, a trainer on the run's roster (see `roster`). An *excused* participant is skipped
until it reconnects.

Decisions are returned as entries for the run log. This module performs no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field, replace
from itertools import pairwise

from decentra.ids import PeerId
from decentra.protocol import log, roster
from decentra.protocol.bounds import MAX_TIME_S
from decentra.protocol.coordination.membership import Membership, PeerRecord
from decentra.protocol.messages import ClockView, DataSize, Role
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.protocol.run_state import RunState

DEFAULT_PEERS = 2  # a synchronous run waits for this many if no peers were invited by name
NUM_TIMED_GAINS = 64  # the number of progress samples used to estimate the remaining time


@dataclass
class Clock:
    """Creates the log entries that change the roster, and estimates the remaining time.

    All `now` arguments are in seconds on the same monotonic clock.
    """

    membership: Membership
    _round: int | None = None
    _opened_at: float | None = None  # the first round opens when the first trainer connects
    _majority_since: float = math.inf
    # Recent (progress, time) samples.
    _history: deque[tuple[float, float]] = field(
        default_factory=lambda: deque(maxlen=NUM_TIMED_GAINS)
    )

    @property
    def state(self) -> RunState:
        return self.membership.state

    def enrol(self, peer: PeerId, data_size: DataSize | None) -> log.Participant | None:
        """Returns a log entry that adds a trainer to the roster or reinstates it, if needed."""
        record = self.membership.peers[peer]
        may_enrol = record.may_enrol and record.role is Role.TRAINER
        if data_size is None or self.state.open_round is None or not may_enrol:
            return None
        before = self.state.participants.get(record.name, log.Participant(record.name))
        after = replace(before, data_size=data_size, is_excused=False)
        return None if after == before else after

    def due_start(self) -> log.Started | None:
        """Returns the entry that starts the rounds, once enough trainers have joined."""
        return None if self.state.may_merge or self._num_missing() else log.Started()

    def due_excuse(self, now: float) -> log.Participant | None:
        """Returns an entry that excuses an absent participant, if the run has waited long enough.

        A participant is excused after it has been absent for `stop.patience_s` while a majority of
        the participants was connected.
        """
        state = self.state
        patience_s = state.manifest.stop.patience_s
        if patience_s is None:
            return None
        num_all = sum(not roster.is_dismissed(state, each) for each in state.participants.values())
        num_present = sum(not self._absence_of(each) for each in roster.expected(state))
        has_majority = 2 * num_present > num_all
        self._majority_since = min(self._majority_since, now) if has_majority else math.inf
        if now < self._majority_since + patience_s:
            return None
        for participant in filter(self._absence_of, self._awaited()):
            record = self._record_of(participant)
            if record is None or now >= record.last_seen_at + patience_s:
                return replace(participant, is_excused=True)
        return None

    def observe(self, now: float) -> ClockView:
        """Records the run's state after a batch of events, and returns a progress summary."""
        if self._round != self.state.open_round or self._opened_at is None:
            self._round = self.state.open_round
            has_begun = self.state.num_rounds or self.membership.present_trainers()
            self._opened_at = now if has_begun else None
        self._time_progress(now)
        awaited = self._awaited()
        is_held_up = self._num_missing() > 0 or any(map(self._absence_of, awaited))
        return ClockView(
            progress=self.state.progress,
            time_left_s=self._time_left_s(),
            awaited=tuple(participant.name for participant in awaited),
            delivered=tuple(self.state.members[peer].name for peer in self._delivered()),
            num_trained=sum(map(self._has_trained, self._delivered())),
            waits_for=self._describe_wait(awaited, now),
            is_held_up=is_held_up,
            is_notable=is_held_up or (bool(awaited) and self._waited_minutes(now) > 0),
        )

    def absent_names(self) -> list[str]:
        """Returns the awaited participants that are not connected."""
        return [participant.name for participant in filter(self._absence_of, self._awaited())]

    # ------------------------------------------------------------ Awaited participants

    def _num_missing(self) -> int:
        """Returns the number of additional, unnamed trainers that the run needs before starting."""
        state = self.state
        if state.may_merge or state.is_stopping:
            return 0
        num_known = len(self.membership.active_trainers())
        if state.manifest.is_sync:
            num_known = len(state.participants)
        has_names = any(participant.invite for participant in state.participants.values())
        num_expected = state.manifest.stop.peers or (0 if has_names else DEFAULT_PEERS)
        return max(0, num_expected - num_known)

    def _awaited(self) -> list[log.Participant]:
        return roster.awaited(self.state, self._delivered())

    def _delivered(self) -> list[PeerId]:
        state = self.state
        host = self.membership.peers.get(state.host)
        if host is None or not host.delivered or host.position < state.last_move:
            return []
        return [peer for peer in host.delivered if peer in state.members]

    def _has_trained(self, peer: PeerId) -> bool:
        return peer in self.membership.peers[self.state.host].trained

    def _record_of(self, participant: log.Participant) -> PeerRecord | None:
        member = self.state.member_named(participant.name)
        return None if member is None else self.membership.peers.get(member.peer)

    def _absence_of(self, participant: log.Participant) -> str:
        """Returns the reason why a participant is absent, or "" if it is training."""
        if participant.data_size is None:
            return "not joined yet"
        record = self._record_of(participant)
        return "" if record is not None and record.is_live else "offline"

    def _waited_minutes(self, now: float) -> int:
        return 0 if self._opened_at is None else int((now - self._opened_at) / 60)

    def _describe_wait(self, awaited: list[log.Participant], now: float) -> str:
        parts = []
        for participant in sorted(awaited, key=self._absence_of, reverse=True)[:MAX_LISTED_PEERS]:
            parts.append(f"{participant.name} ({self._absence_of(participant) or 'training'})")
        if len(awaited) > len(parts):
            parts.append(f"{len(awaited) - len(parts)} others")
        if self._num_missing():
            parts.append(f"{self._num_missing()} more")
        if not parts:
            return ""
        minutes = self._waited_minutes(now)
        since = f", for {minutes} min so far" if minutes else ""
        if self.state.num_rounds == 0:
            return f"round 1 waits for its expected peers: {', '.join(parts)}{since}"
        return f"round {self.state.open_round} waits for {', '.join(parts)}{since}"

    # ------------------------------------------------------------ Remaining time

    def _time_progress(self, now: float) -> None:
        progress = self.state.progress
        if not progress or (self._history and progress < self._history[-1][0]):
            self._history.clear()
        elif not self._history or progress > self._history[-1][0]:
            self._history.append((progress, now))

    def _time_left_s(self) -> float | None:
        gains = []
        for (earlier, earlier_at), (later, later_at) in pairwise(self._history):
            gains.append((later_at - earlier_at, later - earlier))
        usual = sorted(gains)[:-1]  # the longest interval may include a wait for an absent peer
        if not usual or self.state.is_stopping:
            return None
        elapsed_s = sum(duration_s for duration_s, _ in usual)
        gained = sum(gain for _, gain in usual)
        remaining = 1.0 - self._history[-1][0]
        return min(MAX_TIME_S, remaining * elapsed_s / gained)
