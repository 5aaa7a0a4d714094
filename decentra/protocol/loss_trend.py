"""Tells when a training has gone wrong: its loss stays far above its best. No I/O, no clock.

Each trainer follows its own losses, because only it sees them all. `status`, `pull` and
`simulate` warn if at least half of the peers see a rise.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from decentra.protocol.bounds import MAX_LOSS, Loss
from decentra.protocol.names import MAX_LISTED_PEERS

# A loss jumps after each update and falls until the next, so a window has whole rounds.
MIN_WINDOW_STEPS = 10
NUM_HIGH_WINDOWS = 2
MIN_RISE = 0.25  # as a fraction of the first loss; the noise of the batches comes on top


@dataclass(frozen=True, slots=True)
class LossRise:
    """A peer's lowest mean loss over a window of rounds, and its newest one."""

    lowest: Loss
    newest: Loss


class LossTrend:
    """Follows the means of one loss over windows of rounds, in constant memory."""

    def __init__(self) -> None:
        self._first: float | None = None
        self._lowest = math.inf
        self._threshold = math.inf
        self._means = deque[float](maxlen=NUM_HIGH_WINDOWS)
        self._noise = _Mean()  # how much a loss differs from the one before
        self._window = _Window()

    @property
    def rise(self) -> LossRise | None:
        """None while the loss is near its best. One that can be negative has no known scale."""
        is_high = min(self._means, default=0.0) > self._threshold
        return LossRise(self._lowest, self._means[-1]) if is_high and self._lowest > 0 else None

    def add_step(self, loss: float, step: int, round_number: int) -> None:
        """Notes a training loss. Steps may be left out."""
        window = self._window
        if round_number != window.round and step >= window.first_step + MIN_WINDOW_STEPS:
            self._close_window(next_step=step)
        self._window.round = round_number
        self._add(loss)

    def add_evaluation(self, loss: float) -> None:
        """Notes a held-out loss, which is a window by itself."""
        self._add(loss)
        self._close_window()

    def _add(self, loss: float) -> None:
        if not math.isfinite(loss):  # a step that has overflowed changes no weights
            return
        window = self._window
        if self._first is None:
            self._first = loss
        if window.losses.count:
            self._noise.add(abs(loss - window.newest))
        window.losses.add(loss)
        window.newest = loss

    def _close_window(self, next_step: int = 0) -> None:
        losses = self._window.losses
        self._window = _Window(first_step=next_step)
        if self._first is None or not losses.count:
            return
        mean = min(losses.value, MAX_LOSS)
        self._means.append(mean)
        if mean < self._lowest:
            self._lowest = mean
            self._threshold = mean + MIN_RISE * max(self._first, mean) + self._noise.value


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
    newest: float = 0.0


def describe_divergence(rises: Mapping[str, LossRise | None]) -> str:
    """Returns a warning, or "" for a healthy run.

    Args:
        rises: By name, for all peers that report a loss.
    """
    risen = {name: rise for name, rise in rises.items() if rise is not None}
    if not risen or 2 * len(risen) < len(rises):
        return ""
    cases = []
    for name in sorted(risen)[:MAX_LISTED_PEERS]:
        cases.append(f"{name} from {risen[name].lowest:.3g} to {risen[name].newest:.3g}")
    if len(risen) > len(cases):
        cases.append(f"{len(risen) - len(cases)} more")
    return (
        "The training seems to have diverged. The loss has risen, and stays far above its best: "
        f"{', '.join(cases)}. Try a lower learning rate, or more rounds with fewer steps in each."
    )
