"""Evaluates the run's weights in a trainer: when, and with which result."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decentra.protocol.messages import NO_DIGEST
from decentra.swarm.figures import PeerFigures
from decentra.swarm.session import SidecarSession

MIN_INTERVAL_S = 1.0
# Evaluation takes this share of the time at first. With the base model's and the last evaluation,
# which come on top, a run of ten evaluations or more stays within 10 %.
EARLY_TIME_SHARE = 0.08
LATE_TIME_SHARE = 0.02
MAX_INTERVAL_PER_AGE = 0.05  # the late share applies only as far as it leaves gaps this small


class HeldOutLosses:
    """The held-out losses of one trainer. Use it on every rank.

    Args:
        session: Swaps the run's weights into the model.
        figures: Gets the held-out losses, and those on general text.
        wait_for_slice: Returns when the trainer may step again, after an evaluation.

    Attributes:
        loss: The newest held-out loss of the run's weights.
        round: The round of the weights that were evaluated last during the training.
        weights: Their digest.
        initial_loss: The held-out loss of the weights that the run began with.
        curve: The round and the held-out loss of each evaluation since the last rollback.
        schedule: Their times.
    """

    def __init__(
        self, session: SidecarSession, figures: PeerFigures, wait_for_slice: Callable[[], None]
    ) -> None:
        self.loss: float | None = None
        self.round = 0
        self.weights = NO_DIGEST
        self.initial_loss: float | None = None
        self.curve: list[tuple[int, float]] = []
        self.schedule = EvaluationSchedule()
        self._session = session
        self._figures = figures
        self._wait_for_slice = wait_for_slice
        session.on_weights_discarded = self._forget

    @property
    def is_due(self) -> bool:
        """Whether an evaluation of the run's weights is due."""
        session = self._session
        if session.ending is not None or session.stop is not None:
            return False
        if session.is_sync:
            initial_losses = (self.initial_loss, self._figures.stats.initial_general_loss)
            is_known = session.pace.num_rounds == 0 and initial_losses != (None, None)
            wanted = session.pace.weights_to_validate
            return not is_known and wanted not in (NO_DIGEST, session.evaluated_weights)
        is_due = self.schedule.is_due(time.monotonic(), session.metrics.get("rounds", 0))
        return session.channel.ranks.is_true_on_any(is_due)

    def evaluate(self, measure_loss: Callable[[], float]) -> None:
        """Implements `Swarm.evaluate`."""
        if self._session.has_last_weights:
            self.loss = float(measure_loss())
        elif self.is_due:
            with self.run_weights() as has_run_weights:
                if has_run_weights:
                    self.record(measure_loss())

    def record(self, held_out_loss: float | None, general_loss: float | None = None) -> None:
        """Reports the losses of the weights that `run_weights` gave the model last.

        Args:
            held_out_loss: On this peer's held-out data, if it has any.
            general_loss: On a general text, if the base model's loss on it is known.
        """
        is_sync = self._session.is_sync
        figures = self._figures
        self.round = self._session.evaluated_round
        self.weights = self._session.evaluated_weights
        figures.update(general_loss=general_loss)
        if held_out_loss is None:
            return
        self.loss = float(held_out_loss)
        figures.add_held_out_loss(self.loss, self.round)
        self.curve.append((self.round, self.loss))
        if self.initial_loss is None and not (is_sync and self.round):
            self.initial_loss = self.loss

    def _forget(self) -> None:
        """Drops all losses except those of the initial weights."""
        self.loss = None
        self.round = 0
        self.weights = NO_DIGEST
        self.curve.clear()
        self._figures.forget_losses()

    @contextmanager
    def run_weights(self) -> Iterator[bool]:
        """Gives the model the run's newest weights for the block, and its own again afterwards.

        Yields:
            False if the training is over, in which case the model keeps its own weights.
        """
        began_at = time.monotonic()
        try:
            with self._session.run_weights() as has_run_weights:
                yield has_run_weights
        finally:
            num_rounds = self._session.metrics.get("rounds", 0)
            self.schedule.record(began_at, time.monotonic(), num_rounds)
        self._wait_for_slice()

    @contextmanager
    def initial_weights(self) -> Iterator[bool]:
        """Works like `run_weights`, but does not delay the next evaluation.

        Yields:
            Whether the model holds the weights of round 0.
        """
        with self._session.run_weights() as has_run_weights:
            yield has_run_weights and self._session.evaluated_round == 0
        self._wait_for_slice()


class EvaluationSchedule:
    """Spaces an async run's evaluations by their cost. The first is due after the first round.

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
