"""How long to wait for things that should arrive together. No I/O, no clock, no randomness.

A reducer waits for the deltas of a fragment's trainers, and a trainer waits for the updates of its
fragments. Both are called sources here.

A source's duration is the time from the round that had its last delta to the arrival of its next
one. A source that takes more than twice as long as the quicker half is a straggler. Stragglers are
not waited for until they were on time twice in a row, so a source that becomes slow delays the
others once. What arrives late counts in the next round.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import Generic, TypeVar

Source = TypeVar("Source", bound=Hashable)

# Processes on busy machines are late by fractions of a second, which says nothing about them.
MARGIN_S = 0.25
NUM_ON_TIME_TO_RECOVER = 2
# A source's usual duration is the longest of this many. After a late delta the next one comes at
# once, which would make all other sources seem slow.
NUM_DURATIONS = 4


@dataclass
class StragglerPolicy(Generic[Source]):
    """Decides when a round goes on without the sources that are missing.

    In all methods, `expected` are the sources that take part in the round, and `arrived` are those
    that have delivered, with their times. Times are seconds of one monotonic clock.

    Attributes:
        max_wait_s: The longest wait.
        began: When the previous round was closed, or else when the first source arrived.
    """

    max_wait_s: float
    began: float = 0.0
    # How often in a row each straggler was on time. This is kept while it is not its turn.
    _stragglers: dict[Source, int] = field(default_factory=dict)
    _started_at: dict[Source, float] = field(default_factory=dict)  # its last round's end
    _durations_s: dict[Source, list[float]] = field(default_factory=dict)  # newest last

    def is_enough(
        self, expected: Collection[Source], arrived: Mapping[Source, float], now: float
    ) -> bool:
        """Returns whether the round should go on with the sources that have arrived."""
        if not arrived:
            return False
        return not self._awaited(expected, arrived) or now >= self.until(expected, arrived)

    def until(self, expected: Collection[Source], arrived: Mapping[Source, float]) -> float:
        """Returns the time at which the round goes on without the missing sources."""
        awaited = self._awaited(expected, arrived)
        since = max((self._start_of(source) for source in awaited), default=self.began)
        usual_s = sorted(self._usual_s(source) for source in expected if source in arrived)
        half = (len(expected) + 1) // 2
        if not 0 < half <= len(usual_s):
            return since + self.max_wait_s
        return since + min(self.max_wait_s, _allowed_s(usual_s[half - 1]))

    def add(self, source: Source, now: float) -> None:
        """Records that a source has arrived, and whether it was on time."""
        self.began = self.began or now
        duration_s = now - self._start_of(source)
        durations_s = self._durations_s.setdefault(source, [])
        durations_s.append(duration_s)
        del durations_s[:-NUM_DURATIONS]

        median_s = median_low(self._usual_s(other) for other in {source, *self._started_at})
        if duration_s > _allowed_s(median_s):
            self._stragglers[source] = 0
        elif source in self._stragglers:
            self._stragglers[source] += 1
            if self._stragglers[source] >= NUM_ON_TIME_TO_RECOVER:
                del self._stragglers[source]

    def close(
        self, expected: Collection[Source], arrived: Mapping[Source, float], now: float
    ) -> None:
        """Ends a round. The sources that were awaited in vain become stragglers."""
        for source in self._awaited(expected, arrived):
            self._stragglers[source] = 0
        for source in self._started_at.keys() - expected:
            del self._started_at[source]
        for source in arrived:
            self._started_at[source] = now
        self.began = now

    def forget(self, source: Source) -> None:
        """Drops what is known about a source that has left.

        Durations are not dropped between a trainer's turns. A rested trainer answers at once, which
        would make the others seem slow.
        """
        self._stragglers.pop(source, None)
        self._started_at.pop(source, None)
        self._durations_s.pop(source, None)

    def _start_of(self, source: Source) -> float:
        return self._started_at.get(source, self.began)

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
