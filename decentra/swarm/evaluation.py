"""Decides when a trainer evaluates an async run's weights, and whether they overfit. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

MIN_INTERVAL_S = 1.0
# Evaluation takes this share of the time at first. With the base model's and the last evaluation,
# which come on top, a run of ten evaluations or more stays within 10 %.
EARLY_TIME_SHARE = 0.08
LATE_TIME_SHARE = 0.02
MAX_INTERVAL_PER_AGE = 0.05  # the late share applies only as far as it leaves gaps this small

OVERFITTING_RISE = 0.05  # relative to the lowest held-out loss
NUM_OVERFITTING_EVALUATIONS = 2  # a single high loss on a few rows may be noise


class EvaluationSchedule:
    """Spaces the evaluations by what they cost. The first one is due after the first round.

    Times are readings of a monotonic clock.

    Attributes:
        next_at: The earliest time of the next evaluation.
        spent_s: The time that all evaluations took.
    """

    def __init__(self) -> None:
        self.next_at = 0.0
        self.spent_s = 0.0
        self._first_at: float | None = None
        self._evaluated_round = 0.0

    def is_due(self, now: float, num_rounds: float) -> bool:
        """Returns whether there are new weights, and time to evaluate them."""
        return num_rounds not in (0, self._evaluated_round) and now >= self.next_at

    def record(self, began_at: float, now: float, num_rounds: float) -> None:
        """Notes an evaluation that has just ended."""
        if self._first_at is None:
            self._first_at = began_at
        cost_s = now - began_at
        self.spent_s += cost_s
        early_interval_s = cost_s / EARLY_TIME_SHARE
        late_interval_s = min(
            cost_s / LATE_TIME_SHARE, MAX_INTERVAL_PER_AGE * (now - self._first_at)
        )
        self.next_at = began_at + max(MIN_INTERVAL_S, early_interval_s, late_interval_s)
        self._evaluated_round = num_rounds


def is_overfitting(held_out_losses: Sequence[float], epochs: float | None) -> bool:
    """Returns whether the held-out loss stays clearly above its lowest value while data repeats.

    The trainer reports the answer, so `status`, the page, `history` and `Swarm.metrics` agree.

    Args:
        held_out_losses: One peer's losses, oldest first.
        epochs: How often it has passed through its data, if that is known.
    """
    if epochs is not None and epochs <= 1:
        return False
    if len(held_out_losses) <= NUM_OVERFITTING_EVALUATIONS:
        return False
    lowest = min(held_out_losses)
    limit = lowest + OVERFITTING_RISE * abs(lowest)
    return all(loss > limit for loss in held_out_losses[-NUM_OVERFITTING_EVALUATIONS:])
