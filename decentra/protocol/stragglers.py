"""Straggler mitigation for asynchronous runs: a barrier with an adaptive timeout.

In each round, a reducer's barrier waits for one arrival (a delta) from each source (a trainer).

A source's latency is the time from the end of its previous round to its next arrival. A source that
exceeds twice the median latency is marked as a straggler. Later rounds do not wait for it until it
has been on time twice in a row. Late arrivals are included in the next round.

The first latency measurement of a source is too low, because the source began working before the
timer started. With many sources, the median is robust to this. With only two sources, that
measurement is ignored. Using it would mark one of two equally fast trainers as a straggler, and the
two would then contribute to alternate rounds.

This module performs no I/O.
"""

from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from statistics import median_low

from decentra.protocol import timing

# Processes on busy machines can be late by a fraction of a second without being stragglers.
MARGIN_S = timing.TICK_S
NUM_ON_TIME_TO_RECOVER = 2
# If there are only two sources and one has never arrived, wait at least this long for it. Peers
# that are launched at the same time become ready a few seconds apart.
FIRST_WAIT_S = timing.CALL_S
# A source's latency estimate is the maximum over a sliding window of this many measurements. One
# is too noisy: after a late delta, the next one often arrives at once, with near-zero latency.
NUM_DURATIONS = 4


@dataclass
class StragglerPolicy[Source: Hashable]:
    """Decides when a round proceeds without the sources that have not arrived.

    In all methods, `expected` contains the sources that take part in the round, and `arrived` maps
    the sources that have delivered to their arrival times. All times are in seconds on the same
    monotonic clock.

    Attributes:
        max_wait_s: The maximum time to wait.
        round_started_at: The end time of the previous round. In the first round, the arrival
            time of the first source.
    """

    max_wait_s: float
    round_started_at: float = 0.0
    # Each straggler's number of consecutive on-time arrivals. The count is kept during rounds in
    # which client sampling skips the trainer.
    _stragglers: dict[Source, int] = field(default_factory=dict)
    _started_at: dict[Source, float] = field(default_factory=dict)  # end of the source's last round
    _durations_s: dict[Source, list[float]] = field(default_factory=dict)  # newest last

    def is_enough(
        self, expected: Collection[Source], arrived: Mapping[Source, float], now: float
    ) -> bool:
        """Returns whether the round should proceed with the sources that have arrived."""
        if not arrived:
            return False
        return not self._awaited(expected, arrived) or now >= self.deadline(expected, arrived)

    def deadline(self, expected: Collection[Source], arrived: Mapping[Source, float]) -> float:
        """Returns the time at which the round proceeds without the missing sources."""
        awaited = self._awaited(expected, arrived)
        started_at = max(
            (self._start_time(source) for source in awaited), default=self.round_started_at
        )
        arrived_sources = [source for source in expected if source in arrived]
        typical_s = sorted(map(self._typical_s, arrived_sources))
        half = (len(expected) + 1) // 2
        if not 0 < half <= len(typical_s):
            return started_at + self.max_wait_s
        wait_s = _allowed_s(typical_s[half - 1])
        if len(expected) == 2 and awaited and not self._has_timing_history(arrived_sources[0]):
            wait_s = max(wait_s, self._min_wait_s(awaited[0]))
        return started_at + min(self.max_wait_s, wait_s)

    def record_arrival(self, source: Source, now: float) -> None:
        """Records that a source has arrived, and whether it was on time."""
        self.round_started_at = self.round_started_at or now
        duration_s = now - self._start_time(source)
        durations_s = self._durations_s.setdefault(source, [])
        durations_s.append(duration_s)
        del durations_s[:-NUM_DURATIONS]

        others = [other for other in self._started_at if other != source]
        if len(others) == 1 and not self._has_timing_history(others[0]):
            others = []
        median_s = median_low(map(self._typical_s, [source, *others]))
        if duration_s > _allowed_s(median_s):
            self._stragglers[source] = 0
        elif source in self._stragglers:
            self._stragglers[source] += 1
            if self._stragglers[source] >= NUM_ON_TIME_TO_RECOVER:
                del self._stragglers[source]

    def close_round(
        self, expected: Collection[Source], arrived: Mapping[Source, float], now: float
    ) -> None:
        """Ends a round, and marks the awaited sources that did not arrive as stragglers."""
        for source in self._awaited(expected, arrived):
            self._stragglers[source] = 0
        for source in self._started_at.keys() - expected:
            del self._started_at[source]
        for source in arrived.keys() & self._durations_s.keys():
            self._started_at[source] = now
        self.round_started_at = now

    def forget(self, source: Source) -> None:
        """Removes all records of a source that has left.

        Do not call this for a trainer that client sampling has only skipped. That trainer already
        has a delta ready when it is next selected. Without its history, its latency estimate would
        be near zero and would skew the median.
        """
        self._stragglers.pop(source, None)
        self._started_at.pop(source, None)
        self._durations_s.pop(source, None)

    def _start_time(self, source: Source) -> float:
        return self._started_at.get(source, self.round_started_at)

    def _min_wait_s(self, source: Source) -> float:
        """Returns the minimum wait for `source` if the only other source's latency is unknown."""
        if source not in self._started_at:
            # The source has not completed a round. It may be starting up, or be much slower.
            return FIRST_WAIT_S
        if not self._has_timing_history(source):
            # The source has completed a round while the other's latency is still unknown, so it
            # cannot be much slower than the other.
            return self.max_wait_s
        return _allowed_s(self._typical_s(source))

    def _has_timing_history(self, source: Source) -> bool:
        return len(self._durations_s.get(source, ())) > 1

    def _typical_s(self, source: Source) -> float:
        return max(self._durations_s.get(source, ()), default=0.0)

    def _awaited(
        self, expected: Collection[Source], arrived: Mapping[Source, float]
    ) -> list[Source]:
        """Returns the sources that the round still waits for."""
        missing = [source for source in expected if source not in arrived]
        return [source for source in missing if source not in self._stragglers]


def _allowed_s(typical_s: float) -> float:
    return max(2 * typical_s, typical_s + MARGIN_S)
