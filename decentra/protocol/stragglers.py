"""Decides how long a round of an asynchronous run waits for stragglers.

The model is synchronised in fragments (groups of parameters), and the same policy applies in two
places. The peer that aggregates a fragment waits for deltas from several trainers, and a trainer
waits for updates to several fragments. This module calls whatever is awaited a *source*.

A source's *duration* is measured from the end of the last round that included it to its next
arrival. A source that takes more than twice the median duration is a straggler. Rounds do not wait
for a straggler until it has been on time twice in a row, so a source that slows down delays the
others only once. Late arrivals are included in the next round.

A source's first duration is an underestimate, because the source started working before timing
began. With many sources, this barely affects the median. With two, that one measurement would make
the other source look slow, and two equally fast trainers would end up in alternating rounds. The
first duration is therefore ignored in that case.

This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import Generic, TypeVar

from decentra.protocol import timing

Source = TypeVar("Source", bound=Hashable)

# Processes on busy machines can be late by a fraction of a second without being stragglers.
MARGIN_S = timing.TICK_S
NUM_ON_TIME_TO_RECOVER = 2
# With two sources, the minimum wait for the second source's first arrival. Peers that are started
# together become ready a few seconds apart.
FIRST_WAIT_S = timing.CALL_S
# A source's typical duration is the maximum of this many recent durations. The latest duration
# alone is unreliable: after a late delta, the next one often arrives immediately, which would make
# all other sources look slow.
NUM_DURATIONS = 4


@dataclass
class StragglerPolicy(Generic[Source]):
    """Decides when a round proceeds without the sources that have not arrived.

    In all methods, `expected` contains the sources that take part in the round, and `arrived` maps
    the sources that have delivered to their arrival times. All times are in seconds on the same
    monotonic clock.

    Attributes:
        max_wait_s: The maximum time to wait.
        round_began_at: The end time of the previous round. In the first round, the arrival time of
            the first source.
    """

    max_wait_s: float
    round_began_at: float = 0.0
    # Each straggler's number of consecutive on-time arrivals. It persists while a trainer is not
    # sampled.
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
        since = max((self._start_of(source) for source in awaited), default=self.round_began_at)
        present = [source for source in expected if source in arrived]
        usual_s = sorted(map(self._usual_s, present))
        half = (len(expected) + 1) // 2
        if not 0 < half <= len(usual_s):
            return since + self.max_wait_s
        wait_s = _allowed_s(usual_s[half - 1])
        if len(expected) == 2 and awaited and not self._is_pace_known(present[0]):
            wait_s = max(wait_s, self._min_wait_s(awaited[0]))
        return since + min(self.max_wait_s, wait_s)

    def record_arrival(self, source: Source, now: float) -> None:
        """Records that a source has arrived, and whether it was on time."""
        self.round_began_at = self.round_began_at or now
        duration_s = now - self._start_of(source)
        durations_s = self._durations_s.setdefault(source, [])
        durations_s.append(duration_s)
        del durations_s[:-NUM_DURATIONS]

        others = [other for other in self._started_at if other != source]
        if len(others) == 1 and not self._is_pace_known(others[0]):
            others = []
        median_s = median_low(map(self._usual_s, [source, *others]))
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
        self.round_began_at = now

    def forget(self, source: Source) -> None:
        """Removes all records of a source that has left.

        Do not call this for a trainer that is merely not sampled for a round. Such a trainer
        responds immediately when it is next sampled. Without its earlier durations, it would make
        the others look slow.
        """
        self._stragglers.pop(source, None)
        self._started_at.pop(source, None)
        self._durations_s.pop(source, None)

    def _start_of(self, source: Source) -> float:
        return self._started_at.get(source, self.round_began_at)

    def _min_wait_s(self, source: Source) -> float:
        """Returns how long to wait for one of two sources while the other's pace is unknown."""
        if source not in self._started_at:  # it may still be starting up, or be far slower
            return FIRST_WAIT_S
        if not self._is_pace_known(source):  # it delivered first, so it cannot be much slower
            return self.max_wait_s
        return _allowed_s(self._usual_s(source))

    def _is_pace_known(self, source: Source) -> bool:
        return len(self._durations_s.get(source, ())) > 1

    def _usual_s(self, source: Source) -> float:
        return max(self._durations_s.get(source, ()), default=0.0)

    def _awaited(
        self, expected: Collection[Source], arrived: Mapping[Source, float]
    ) -> list[Source]:
        """Returns the sources that the round still waits for."""
        missing = [source for source in expected if source not in arrived]
        return [source for source in missing if source not in self._stragglers]


def _allowed_s(usual_s: float) -> float:
    return max(2 * usual_s, usual_s + MARGIN_S)
