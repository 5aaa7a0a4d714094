"""A peer's learning rate in a run that ends by itself. No I/O, no clock, no randomness.

    improving   the full rate, until the loss has not improved for a while
    decaying    the rate falls linearly to `FLOOR`
    converged   `FLOOR` while the training loss is above its level at the best point; else 0

The loss is the held-out loss, or for a peer without held-out rows the training loss.

A peer that has converged may wait for hours for peers with more data. At any constant rate it would
learn its rows by heart, and without training it would be forgotten. Both raise its held-out loss,
but only forgetting raises its training loss. So it trains just enough to hold that loss, much as in
flooding (arXiv 2002.08709). Trials: tests/bench/LOG.md, "a small peer beside a large one".
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

FLOOR = 0.1  # relative to the peak rate
# A loss improves if it falls by this fraction, and by this many nats.
MIN_RELATIVE_GAIN = 0.005
MIN_GAIN = 0.005
PATIENCE_POINTS = 3
MIN_PATIENCE_STEPS = 20
EARLY_PATIENCE_STEPS = 100  # for a peer whose epoch is longer
DECAY_FRACTION = 0.25  # relative to the steps before the decay
MIN_DECAY_STEPS = 10
# The cap, for a loss that never levels off or is never measured, is the larger of these.
MAX_EPOCHS = 10
MIN_CAP_STEPS = 400
SMOOTHING_STEPS = 20  # over which the training loss is averaged, roughly


@dataclass
class Plateau:
    """Follows a noisy loss curve, and finds where it levels off.

    Attributes:
        best_loss: The loss at the newest improvement.
        best_step: The step of that improvement.
        num_stale_points: The points since then.
    """

    best_loss: float = math.inf
    best_step: int = 0
    num_stale_points: int = 0

    def add(self, step: int, loss: float) -> bool:
        """Adds a point, and returns whether it is an improvement. NaN never is."""
        min_gain = max(MIN_GAIN, MIN_RELATIVE_GAIN * abs(loss))
        if not loss + min_gain < self.best_loss:
            self.num_stale_points += 1
            return False
        self.best_loss = loss
        self.best_step = step
        self.num_stale_points = 0
        return True

    def is_reached(self, step: int, epoch_steps: int) -> bool:
        """Returns whether the loss has not improved for long enough.

        Gains get rarer as training goes on, so the patience is as long as the way to the best
        point was. It is at most an epoch, because rows that come again can be overfitted.
        """
        patience_steps = min(epoch_steps, max(EARLY_PATIENCE_STEPS, self.best_step))
        has_waited = step - self.best_step >= max(MIN_PATIENCE_STEPS, patience_steps)
        return has_waited and self.num_stale_points >= PATIENCE_POINTS


@dataclass
class PlateauSchedule:
    """Turns a peer's losses into a factor on its learning rate.

    Attributes:
        epoch_steps: The optimizer steps of one pass through the peer's rows; at least 1.
        has_held_out: Whether `add_point` gets held-out losses. Otherwise it gets `training_loss`.
        training_loss: The smoothed training loss; None before the first one.
        loss_step: The step with the newest training loss.
        kept_loss: The training loss at the best point.
        plateau: Follows the curve that decides.
        decay_step: The step at which the decay began; None until then.
    """

    epoch_steps: int
    has_held_out: bool
    training_loss: float | None = None
    loss_step: int = 0
    kept_loss: float = math.inf
    plateau: Plateau = field(default_factory=Plateau)
    decay_step: int | None = None

    def add_training_loss(self, step: int, loss: float) -> None:
        """Adds the mean training loss of the steps since the previous call."""
        if not math.isfinite(loss):
            return
        weight = min(1.0, (step - self.loss_step) / SMOOTHING_STEPS)
        previous = loss if self.training_loss is None else self.training_loss
        self.training_loss = previous + weight * (loss - previous)
        self.loss_step = step
        if self.kept_loss == math.inf:  # the first point may stay the best one
            self.kept_loss = loss

    def add_point(self, step: int, loss: float) -> None:
        """Adds a point of the curve that decides."""
        has_improved = self.plateau.add(step, loss)
        if has_improved and self.training_loss is not None:
            self.kept_loss = self.training_loss

    def advance(self, step: int) -> float:
        """Returns the factor on the learning rate after this many steps."""
        if self.decay_step is None and self._should_decay(step):
            self.decay_step = step
        if not self.has_converged(step):
            return 1.0 - (1.0 - FLOOR) * self._decayed_fraction(step)
        is_being_forgotten = self.training_loss is None or self.training_loss > self.kept_loss
        return FLOOR if is_being_forgotten else 0.0

    def has_converged(self, step: int) -> bool:
        """Returns whether the decay is over after this many steps."""
        return self._decayed_fraction(step) >= 1.0

    def _should_decay(self, step: int) -> bool:
        cap_steps = max(MIN_CAP_STEPS, MAX_EPOCHS * self.epoch_steps)
        # A held-out loss that improves proves that the rows are not learnt by heart yet.
        cap_start = self.plateau.best_step if self.has_held_out else 0
        return step >= cap_start + cap_steps or self.plateau.is_reached(step, self.epoch_steps)

    def _decayed_fraction(self, step: int) -> float:
        if self.decay_step is None:
            return 0.0
        decay_steps = min(self.epoch_steps, DECAY_FRACTION * self.decay_step)
        return (step - self.decay_step) / max(MIN_DECAY_STEPS, decay_steps)
