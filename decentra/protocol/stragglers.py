"""How long to wait for what should come together: deltas of one fragment, or fragments of one
peer. No I/O, no clock, no randomness.

Each one takes some time from the merge that had its last delta to its next one. Those that take
more than twice as long as half of them are not waited for, until they were quick enough twice in a
row. So one that is slow delays the others once, when it becomes slow. What comes late counts in the
next merge.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)

# processes on busy machines are late by parts of a second, and that is nothing to learn from
MARGIN_S = 0.25
TRUSTED = 2  # times in a row that one has to be quick enough
# the longest of these sets the limit: after a late delta the next one comes at once, which would
# make all others seem slow
NUM_TIMES = 4


@dataclass
class StragglerPolicy(Generic[K]):
    """``most_s``: the longest wait. ``began``: when the newest merge was done, or the first one
    came. Times are seconds.
    """

    most_s: float
    began: float = 0.0
    # how often in a row these were quick enough; kept while it is not their turn
    slow: dict[K, int] = field(default_factory=dict)
    _free_at: dict[K, float] = field(default_factory=dict)  # when the last delta of each was merged
    # from then until the next one, newest last
    _took_s: dict[K, tuple[float, ...]] = field(default_factory=dict)

    def is_enough(self, wanted: Collection[K], came: Mapping[K, float], now: float) -> bool:
        """Whether to go on with those that came, at these times."""
        return bool(came) and (self._missing(wanted, came) == [] or now >= self.until(wanted, came))

    def until(self, wanted: Collection[K], came: Mapping[K, float]) -> float:
        """When it goes on without the missing ones."""
        half, took_s = (
            (len(wanted) + 1) // 2,
            sorted(max(self._took_s.get(one, [0.0])) for one in wanted if one in came),
        )
        since = max((self._free(one) for one in self._missing(wanted, came)), default=self.began)
        return since + min(
            self.most_s, _limit(took_s[half - 1]) if 0 < half <= len(took_s) else self.most_s
        )

    def add(self, one: K, now: float) -> None:
        """It came."""
        self.began = self.began or now
        self._took_s[one] = (*self._took_s.get(one, ())[1 - NUM_TIMES :], now - self._free(one))
        if self._took_s[one][-1] > _limit(
            median_low(max(self._took_s.get(other, [0.0])) for other in {one, *self._free_at})
        ):
            self.slow[one] = 0
        elif one in self.slow:
            self.slow[one] += 1
            if self.slow[one] >= TRUSTED:
                del self.slow[one]

    def close(self, wanted: Collection[K], came: Mapping[K, float], now: float) -> None:
        """A merge is done with those that came."""
        for one in self._missing(wanted, came):
            self.slow[one] = 0
        self._free_at = {
            one: at for one, at in self._free_at.items() if one in wanted
        } | dict.fromkeys(came, now)
        self.began = now

    def forget(self, one: K) -> None:
        """Drops the times of a peer that left. They are kept between its turns: a rested peer
        answers at once, which would make others seem slow.
        """
        for some in (self.slow, self._free_at, self._took_s):
            some.pop(one, None)

    def _free(self, one: K) -> float:
        return self._free_at.get(one, self.began)

    def _missing(self, wanted: Collection[K], came: Mapping[K, float]) -> list[K]:
        """That are waited for."""
        return [one for one in wanted if one not in came and one not in self.slow]


def _limit(half_s: float) -> float:
    return max(2 * half_s, half_s + MARGIN_S)
