"""Tracks which trainers a run is waiting for, and estimates the run's remaining time (ETA).

The host runs this logic as peers join, leave and upload deltas. There are two barriers:

- At startup, every run waits until enough trainers (`stop.peers`) have joined.
- In a synchronous run, each round waits for a delta from every registered trainer (participant).

An offline participant would block the round indefinitely. It can therefore be *excused*, which
removes it from the barrier until it reconnects.

This module performs no I/O. It returns state changes as entries for the run's replicated log.
"""

import math
from collections import deque
from dataclasses import dataclass, field, replace
from itertools import pairwise

from decentra.ids import PeerId
from decentra.protocol import log, participation
from decentra.protocol.bounds import MAX_TIME_S
from decentra.protocol.coordination.membership import Membership, PeerRecord
from decentra.protocol.coordination.rounds import Rounds
from decentra.protocol.messages import ClockView, DataSize, Role
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.protocol.run_state import RunState

DEFAULT_PEERS = 2  # the default for `stop.peers` if the host is started without names
NUM_PROGRESS_SAMPLES = 64  # the number of progress samples used to estimate the remaining time


@dataclass
class ProgressTracker:
    """Manages the startup and round barriers, and estimates the remaining time.

    All `now` arguments are in seconds on the same monotonic clock.

    Attributes:
        membership: The run's peers and their liveness.
        rounds: Decides which trainers count towards the start.
        num_invited: The number of trainers that a synchronous run's invites admit, if one of them
            is a multi-use invite. Round 1 waits for that many, unless `stop.peers` is set.
    """

    membership: Membership
    rounds: Rounds
    num_invited: int = 0
    _round: int | None = None
    _opened_at: float | None = None  # round start time; None until the first trainer connects
    _majority_since: float = math.inf
    # Recent (progress, time) samples.
    _history: deque[tuple[float, float]] = field(
        default_factory=lambda: deque(maxlen=NUM_PROGRESS_SAMPLES)
    )

    @property
    def state(self) -> RunState:
        return self.membership.state

    def enrol(self, peer: PeerId, data_size: DataSize | None) -> log.Participant | None:
        """Returns a log entry that registers or reinstates a trainer, or None if unchanged."""
        record = self.membership.peers[peer]
        may_enrol = record.may_enrol and record.role is Role.TRAINER
        if data_size is None or self.state.open_round is None or not may_enrol:
            return None
        before = self.state.participants.get(record.name, log.Participant(record.name))
        after = replace(before, data_size=data_size, is_excused=False)
        return None if after == before else after

    def due_start(self) -> log.Started | None:
        """Returns the entry that releases the startup barrier once enough trainers have joined."""
        # An invitee does not count before it joins, because its invite may yet be closed.
        is_due = not self.state.may_merge and not self.count_missing()
        return log.Started() if is_due else None

    def due_excuse(self, now: float) -> log.Participant | None:
        """Returns an entry that excuses an offline participant whose timeout has expired.

        The timeout is `stop.patience_s`. A quorum (a majority of the participants) must have been
        connected for that whole period.
        """
        state = self.state
        patience_s = state.rules.slices.patience_s
        if patience_s is None:
            return None
        num_eligible = sum(
            not participation.is_ineligible(state, other) for other in state.participants.values()
        )
        num_present = sum(
            not self._describe_absence(other) for other in participation.expected(state)
        )
        has_majority = 2 * num_present > num_eligible
        self._majority_since = min(self._majority_since, now) if has_majority else math.inf
        if now < self._majority_since + patience_s:
            return None
        for participant in filter(self._describe_absence, self._awaited()):
            record = self._get_record(participant)
            if record is None or now >= record.last_seen_at + patience_s:
                return replace(participant, is_excused=True)
        return None

    def observe(self, now: float) -> ClockView:
        """Records the run's state after a batch of events, and returns a progress summary."""
        if self._round != self.state.open_round or self._opened_at is None:
            self._round = self.state.open_round
            has_started = self.state.num_rounds or self.membership.present_trainers()
            self._opened_at = now if has_started else None
        self._record_progress(now)
        awaited = self._awaited()
        is_blocked = self._num_missing() > 0 or any(map(self._describe_absence, awaited))
        return ClockView(
            progress=self.state.progress,
            time_left_s=self._time_left_s(),
            awaited=tuple(participant.name for participant in awaited),
            delivered=tuple(self.state.members[peer].name for peer in self._delivered()),
            num_trained=sum(map(self._has_trained, self._delivered())),
            waits_for=self._describe_wait(awaited, now),
            is_held_up=is_blocked,
            is_notable=is_blocked or (bool(awaited) and self._waited_minutes(now) > 0),
        )

    def count_missing(self) -> int:
        """Returns how many more trainers must join before the run starts."""
        return self._num_missing(counts_invitees=False)

    def absent_names(self) -> list[str]:
        """Returns the names of the offline participants that block the current round."""
        return [participant.name for participant in filter(self._describe_absence, self._awaited())]

    # ------------------------------------------------------------ Awaited participants

    def _num_missing(self, *, counts_invitees: bool = True) -> int:
        """Returns how many more trainers the run needs to start, by default beyond its invitees."""
        state = self.state
        if state.may_merge or state.is_stopping:
            return 0
        num_needed = state.rules.admission.num_awaited or self.num_invited or DEFAULT_PEERS
        return max(0, num_needed - self.rounds.count_trainers(counts_invitees=counts_invitees))

    def _awaited(self) -> list[log.Participant]:
        return participation.awaited(self.state, self._delivered())

    def _delivered(self) -> list[PeerId]:
        state = self.state
        host = self.membership.peers.get(state.host)
        if host is None or not host.delivered or host.position < state.last_weight_change:
            return []
        return [peer for peer in host.delivered if peer in state.members]

    def _has_trained(self, peer: PeerId) -> bool:
        return peer in self.membership.peers[self.state.host].trained

    def _get_record(self, participant: log.Participant) -> PeerRecord | None:
        member = self.state.find_member(participant.name)
        return None if member is None else self.membership.peers.get(member.peer)

    def _describe_absence(self, participant: log.Participant) -> str:
        """Returns the reason why a participant is absent, or "" if it is training."""
        if participant.data_size is None:
            return "not joined yet"
        record = self._get_record(participant)
        return "" if record is not None and record.is_live else "offline"

    def _waited_minutes(self, now: float) -> int:
        return 0 if self._opened_at is None else int((now - self._opened_at) / 60)

    def _describe_wait(self, awaited: list[log.Participant], now: float) -> str:
        parts = []
        for participant in sorted(awaited, key=self._describe_absence, reverse=True)[
            :MAX_LISTED_PEERS
        ]:
            parts.append(
                f"{participant.name} ({self._describe_absence(participant) or 'training'})"
            )
        if len(awaited) > len(parts):
            parts.append(f"{len(awaited) - len(parts)} others")
        if self._num_missing():
            parts.append(f"{self._num_missing()} more")
        if not parts:
            return ""
        minutes = self._waited_minutes(now)
        duration_text = f", for {minutes} min so far" if minutes else ""
        if self.state.num_rounds == 0:
            return f"round 1 waits for its expected peers: {', '.join(parts)}{duration_text}"
        return f"round {self.state.open_round} waits for {', '.join(parts)}{duration_text}"

    # ------------------------------------------------------------ Remaining time

    def _record_progress(self, now: float) -> None:
        progress = self.state.progress
        if not progress or (self._history and progress < self._history[-1][0]):
            self._history.clear()
        elif not self._history or progress > self._history[-1][0]:
            self._history.append((progress, now))

    def _time_left_s(self) -> float | None:
        increments = []
        for (earlier_progress, earlier_at), (later_progress, later_at) in pairwise(self._history):
            increments.append((later_at - earlier_at, later_progress - earlier_progress))
        trimmed_increments = sorted(increments)[
            :-1
        ]  # drop the longest interval, which may include a stall
        if not trimmed_increments or self.state.is_stopping:
            return None
        elapsed_s = sum(duration_s for duration_s, _ in trimmed_increments)
        total_gain = sum(gain for _, gain in trimmed_increments)
        remaining = 1.0 - self._history[-1][0]
        return min(MAX_TIME_S, remaining * elapsed_s / total_gain)
