"""The evidence on which reducers and witnesses are replaced. No I/O, no clock, no randomness.

The consequence is always mild: other peers are preferred for a while. `disputes` has the evidence
against reducers that cheat, and `scheduler` acts on all of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import median_high

from decentra.ids import PeerId
from decentra.protocol.assignment import BATCH_BYTES

DOUBT_S = 600.0  # how long other peers are preferred to one that failed
COMPLAINT_S = 120.0  # how long a complaint counts

# A reducer is slow if it takes longer than `SLOW_S`, and `SLOW_FACTOR` times as long as the others,
# `NUM_DELAYS` times in a row.
SLOW_S = 0.5
SLOW_FACTOR = 3
NUM_DELAYS = 3


@dataclass
class Doubts:
    """The peers that have failed as reducers or witnesses. Connecting again clears no doubt.

    Attributes:
        until: When each doubt ends.
        failed_reducers: Those that failed as reducers. They rank below the other doubted peers,
            since a hostile reducer can get every witness doubted.
    """

    until: dict[PeerId, float] = field(default_factory=dict)
    failed_reducers: set[PeerId] = field(default_factory=set)

    def add(self, peer: PeerId, now: float, *, as_reducer: bool = False) -> None:
        """Doubts a peer for `DOUBT_S` from now."""
        self.until[peer] = now + DOUBT_S
        if as_reducer:
            self.failed_reducers.add(peer)

    def expire(self, now: float) -> list[PeerId]:
        """Ends the doubts whose time is up, and returns their peers."""
        cleared = [peer for peer, until in self.until.items() if now >= until]
        for peer in cleared:
            del self.until[peer]
            self.failed_reducers.discard(peer)
        return cleared


@dataclass
class ReducerSpeeds:
    """The recent delays of each reducer, in seconds per `BATCH_BYTES`."""

    _delays_s: dict[PeerId, deque[float]] = field(default_factory=dict)

    def record(self, reducer: PeerId, delay_s: float, num_bytes: int) -> None:
        """Records how long it took to make an update and have it checked."""
        delays_s = self._delays_s.setdefault(reducer, deque(maxlen=NUM_DELAYS))
        delays_s.append(delay_s / max(1.0, num_bytes / BATCH_BYTES))

    def is_measured(self, reducer: PeerId) -> bool:
        """Returns whether a reducer has made enough updates to be judged."""
        return len(self._delays_s.get(reducer, ())) == NUM_DELAYS

    def is_slow(self, reducer: PeerId) -> bool:
        """Returns whether all recent delays of a measured reducer were far above the others'.

        If no other reducer has any delays, `SLOW_S` is the bound, so that another one is tried.
        """
        others_s = [min(delays_s) for peer, delays_s in self._delays_s.items() if peer != reducer]
        bound_s = SLOW_FACTOR * median_high(others_s) if others_s else SLOW_S
        return min(self._delays_s[reducer]) > bound_s

    def reset(self, reducer: PeerId) -> None:
        """Forgets a reducer's delays."""
        self._delays_s.pop(reducer, None)

    def keep_only(self, peers: Collection[PeerId]) -> None:
        """Forgets all other peers."""
        for peer in self._delays_s.keys() - peers:
            del self._delays_s[peer]


@dataclass
class Complaints:
    """The trainers whose deltas do not get through a reducer.

    Attributes:
        by_reducer: For each reducer, the peers that complained, and until when that counts.
    """

    by_reducer: dict[PeerId, dict[PeerId, float]] = field(default_factory=dict)

    def add(self, peer: PeerId, reducer: PeerId, now: float) -> set[PeerId]:
        """Records a complaint, and returns all peers whose complaints about the reducer count."""
        earlier = self.by_reducer.get(reducer, {})
        current = {other: until for other, until in earlier.items() if until > now}
        current[peer] = now + COMPLAINT_S
        self.by_reducer[reducer] = current
        return set(current)

    def clear(self, reducer: PeerId) -> None:
        """Forgets the complaints about a reducer."""
        self.by_reducer.pop(reducer, None)
