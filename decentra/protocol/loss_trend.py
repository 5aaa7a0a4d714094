"""Tells when a training has gone wrong: its loss stays far above its best. No I/O, no clock.

Each trainer follows its own losses, because only it sees them all. `status`, `pull` and
`simulate` warn if at least half of the peers see a rise.

A trainer that restarts forgets its best loss, and a `Trainer` reports one only every
`logging_steps`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median_low

from decentra.protocol.bounds import MAX_LOSS, Count, Loss
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.runtime.units import format_some

# A loss jumps after each update and falls until the next, so a window has whole rounds.
MIN_WINDOW_STEPS = 10
NUM_HIGH_WINDOWS = 2
# A high window exceeds the lowest one by this fraction of the first loss, and by the noise.
MIN_RISE = 0.25
# The noise of one loss is this multiple of the mean step upwards: about three standard deviations.
NOISE_FACTOR = 6.0


@dataclass(frozen=True, slots=True)
class LossRise:
    """A peer's lowest mean loss over a window of rounds, the round of that, and its newest mean."""

    lowest: Loss
    best_round: Count
    newest: Loss


class LossTrend:
    """Follows the means of one loss over windows of rounds. A rollback starts it anew."""

    def __init__(self) -> None:
        self._start()

    def _start(self) -> None:
        self._first: float | None = None
        self._previous = 0.0
        self._upward_steps = _Mean()
        self._window = _Window()
        self._closed = deque[_Mean](maxlen=NUM_HIGH_WINDOWS)
        self._best: _Window | None = None
        self._threshold = math.inf

    @property
    def rise(self) -> LossRise | None:
        """None while the loss is near its best. One that can be negative has no known scale."""
        if self._best is None or self._best.losses.value < 0:
            return None
        recent = self._closed.copy()
        # No round follows the last one, so a window counts once it is about as long as the others.
        if self._window.losses.count >= max(1, recent[-1].count - 1):
            recent.append(self._window.losses)
        if any(mean.value <= self._threshold for mean in recent):
            return None
        return LossRise(self._best.losses.value, self._best.round, recent[-1].value)

    def add_step(self, loss: float, step: int, round_number: int) -> None:
        """Notes a training loss. Steps may be left out, as is one that has overflowed."""
        if not math.isfinite(loss):
            return
        window = self._window
        if round_number > window.round and step >= window.first_step + MIN_WINDOW_STEPS:
            self._close_window(next_step=step)
        self._add(loss, round_number)

    def add_evaluation(self, loss: float, round_number: int) -> None:
        """Notes a held-out loss, which is a window by itself."""
        self._add(loss if math.isfinite(loss) else MAX_LOSS, round_number)
        self._close_window()

    def _add(self, loss: float, round_number: int) -> None:
        loss = min(loss, MAX_LOSS)
        if round_number < self._window.round:
            self._start()
        if self._first is None:
            self._first = loss
        else:
            self._upward_steps.add(max(0.0, loss - self._previous))
        self._previous = loss
        self._window.round = round_number
        self._window.losses.add(loss)

    def _close_window(self, next_step: int = 0) -> None:
        window = self._window
        self._window = _Window(next_step, window.round)
        if self._first is None:
            return
        mean = window.losses
        self._closed.append(mean)
        if self._best is None or mean.value < self._best.losses.value:
            self._best = window
        if mean.value <= self._threshold:  # a divergence must not count as noise
            lowest = self._best.losses
            noise = NOISE_FACTOR * self._upward_steps.value / math.sqrt(lowest.count)
            self._threshold = lowest.value + MIN_RISE * max(self._first, lowest.value) + noise


@dataclass
class _Mean:
    value: float = 0.0
    count: int = 0

    def add(self, value: float) -> None:
        self.count += 1
        self.value += (value - self.value) / self.count


@dataclass
class _Window:
    first_step: int = 0
    round: int = 0
    losses: _Mean = field(default_factory=_Mean)


def describe_divergence(rises: Mapping[str, LossRise | None]) -> str:
    """Returns a warning, or "" for a healthy run.

    Args:
        rises: By name, for all peers that report a loss.
    """
    risen = {name: rise for name, rise in rises.items() if rise is not None}
    if not risen or 2 * len(risen) < len(rises):
        return ""
    cases = [
        f"{name} from {rise.lowest:.3g} to {rise.newest:.3g}"
        for name, rise in sorted(risen.items())
    ]
    best_round = median_low(rise.best_round for rise in risen.values())
    return (
        "The training seems to have diverged or overfitted. The loss was lowest near round "
        f"{best_round}, and has risen far above that: {format_some(cases, MAX_LISTED_PEERS)}. "
        "Try a lower learning rate, or fewer steps in a round."
    )
