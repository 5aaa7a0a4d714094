"""Schedules a trainer's evaluations of the global model, and records the losses.

Between rounds, a peer's local weights differ from the global model. To evaluate the global model,
the trainer swaps its weights in temporarily. It gets them from the sidecar. The held-out loss is
measured on the peer's validation data. The general-text loss is measured on a few fixed passages,
and indicates catastrophic forgetting.

In every run, a trainer evaluates the initial weights and the last weights. The rounds between them
follow from the manifest in a synchronous run, and from `EvaluationSchedule` otherwise.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from decentra.protocol.messages import NO_DIGEST
from decentra.swarm.metrics import PeerMetrics
from decentra.swarm.session import SidecarSession

MIN_INTERVAL_S = 1.0
# The target fraction of wall-clock time for evaluation, early and late in a run. The early value
# leaves room for evaluating the base model and the final model: with ten or more periodic
# evaluations, the total stays within 10 %.
EARLY_TIME_FRACTION = 0.08
LATE_TIME_FRACTION = 0.02
# The interval between evaluations grows from its early to its late value. While it grows, it equals
# this fraction of the time since the first evaluation.
MAX_INTERVAL_PER_AGE = 0.05


class HeldOutLosses:
    """Runs evaluations and tracks a trainer's held-out losses. Call its methods on every rank.

    Args:
        session: The sidecar session, which swaps the global weights into the model.
        peer_metrics: The peer's metrics, which receive the held-out and general-text losses.
        wait_for_slice: A function that blocks after an evaluation until the trainer may step again.

    Attributes:
        loss: The most recent held-out loss of the global model.
        round: The round of the weights that were most recently evaluated during training.
        weights: The hash of those weights.
        initial_loss: The held-out loss of the run's initial weights, if this process has had them.
        has_tried_initial: Whether the initial weights were evaluated, or are unavailable.
        curve: The (round, held-out loss) pair of each evaluation since the last rollback.
        schedule: The schedule of evaluations in an async run.
        mode: Decides which weights to evaluate. `Swarm` sets it once the sidecar has told it the
            run's mode.
    """

    def __init__(
        self, session: SidecarSession, peer_metrics: PeerMetrics, wait_for_slice: Callable[[], None]
    ) -> None:
        self.loss: float | None = None
        self.round = 0
        self.weights = NO_DIGEST
        self.initial_loss: float | None = None
        self.curve: list[tuple[int, float]] = []
        self.schedule = EvaluationSchedule()
        self.mode: EvaluationMode = AsyncEvaluation(session, self.schedule)
        self.has_tried_initial = False
        self._session = session
        self._metrics = peer_metrics
        self._wait_for_slice = wait_for_slice
        session.on_weights_discarded = self._forget

    def expect_last(self) -> None:
        """Declares that the loop will evaluate the last weights when they are due."""
        session = self._session
        session.owes_evaluation |= not session.is_over

    @property
    def is_initial_due(self) -> bool:
        """Whether to try `initial_weights`. In a sync run's round 0, `is_due` covers them."""
        session = self._session
        is_newest = self.mode.is_initial(session.schedule.num_rounds)
        is_settled = self.initial_loss is not None or self.has_tried_initial
        return not (is_settled or is_newest or session.is_over)

    @property
    def is_required(self) -> bool:
        """Whether the run needs the loss of its newest weights, to choose or report its result."""
        session = self._session
        if session.ending is not None or session.stop is not None:
            return False
        initial_losses = (self.initial_loss, self._metrics.stats.initial_general_loss)
        return self.mode.is_required(has_initial_losses=initial_losses != (None, None))

    @property
    def is_due(self) -> bool:
        """Whether the global model should be evaluated now."""
        return self.is_required or (not self._session.is_over and self.mode.is_scheduled())

    def evaluate(self, measure_loss: Callable[[], float]) -> None:
        """Calls `measure_loss` on each version of the global model whose evaluation is due.

        The session calls it again for the last weights, in case the loop has ended by then.
        """
        session = self._session
        if session.has_last_weights:
            self.loss = float(measure_loss())
            return
        if not session.channel.is_open:
            return
        self.expect_last()
        session.on_last_weights = partial(self._evaluate_if_due, measure_loss)
        if self.is_initial_due:
            with self.initial_weights() as has_initial_weights:
                if has_initial_weights:
                    self.initial_loss = float(measure_loss())
        self._evaluate_if_due(measure_loss)

    def _evaluate_if_due(self, measure_loss: Callable[[], float]) -> None:
        if self.is_due:
            with self.run_weights() as has_run_weights:
                if has_run_weights:
                    self.record(measure_loss())

    def record(
        self,
        held_out_loss: float | None,
        general_loss: float | None = None,
        earlier_losses: Mapping[str, float] = {},
    ) -> None:
        """Records the losses of the weights that `run_weights` most recently swapped in.

        Args:
            held_out_loss: The loss on this peer's held-out data, or None if it has none.
            general_loss: The loss on general text, if the base model's loss on it is known.
            earlier_losses: The losses on the validation sets of earlier versions, by name.
        """
        peer_metrics = self._metrics
        self.round = self._session.evaluated_round
        self.weights = self._session.evaluated_weights
        peer_metrics.update(general_loss=general_loss)
        peer_metrics.update_earlier_sets(earlier_losses, are_initial=False)
        if held_out_loss is None:
            return
        self.loss = float(held_out_loss)
        peer_metrics.add_held_out_loss(self.loss, self.round)
        self.curve.append((self.round, self.loss))
        if self.initial_loss is None and self.mode.is_initial(self.round):
            self.initial_loss = self.loss

    def _forget(self) -> None:
        """Drops all losses except those of the initial weights."""
        self.loss = None
        self.round = 0
        self.weights = NO_DIGEST
        self.curve.clear()
        self._metrics.forget_losses()

    @contextmanager
    def run_weights(self) -> Iterator[bool]:
        """Swaps the run's latest weights into the model, and restores the local weights on exit.

        Yields:
            Whether the weights were swapped. False if training is over.
        """
        started_at = time.monotonic()
        try:
            with self._session.run_weights() as has_run_weights:
                yield has_run_weights
        finally:
            num_rounds = self._session.metrics.get("rounds", 0)
            self.schedule.record(started_at, time.monotonic(), num_rounds)
        self._wait_for_slice()

    @contextmanager
    def initial_weights(self) -> Iterator[bool]:
        """Swaps in the initial weights like `run_weights`, without delaying the next evaluation.

        Yields:
            Whether the weights were swapped. A peer that joins late may be unable to get them.
        """
        self.has_tried_initial = True
        is_ending = self._session.is_over  # a peer may rejoin only to evaluate the last weights
        with self._session.run_weights(is_initial=True) as has_initial_weights:
            yield has_initial_weights
        if not is_ending:  # the wait would finish the session before that evaluation
            self._wait_for_slice()


class EvaluationMode(ABC):
    """Decides which of the run's weights a trainer evaluates."""

    @abstractmethod
    def is_initial(self, number: int) -> bool:
        """Returns whether the weights of this round are known to be the initial ones."""

    @abstractmethod
    def is_required(self, *, has_initial_losses: bool) -> bool:
        """Returns whether the run needs the loss of its newest weights."""

    @abstractmethod
    def is_scheduled(self) -> bool:
        """Returns whether an evaluation is due that the run does not need."""


@dataclass(frozen=True)
class SyncEvaluation(EvaluationMode):
    """Evaluates the rounds that the run validates, and no others."""

    session: SidecarSession

    def is_initial(self, number: int) -> bool:
        return number == 0

    def is_required(self, *, has_initial_losses: bool) -> bool:
        schedule = self.session.schedule
        is_known = schedule.num_rounds == 0 and has_initial_losses
        is_new = schedule.weights_to_validate not in (NO_DIGEST, self.session.evaluated_weights)
        return is_new and not is_known

    def is_scheduled(self) -> bool:
        return False


@dataclass(frozen=True)
class AsyncEvaluation(EvaluationMode):
    """Evaluates the last weights, and earlier ones whenever `schedule` allows."""

    session: SidecarSession
    schedule: EvaluationSchedule

    def is_initial(self, number: int) -> bool:
        return False  # Some fragments may have been updated in round 0.

    def is_required(self, *, has_initial_losses: bool) -> bool:
        return bool(self.session.end_reason) and self.session.owes_evaluation

    def is_scheduled(self) -> bool:
        is_due = self.schedule.is_due(time.monotonic(), self.session.metrics.get("rounds", 0))
        return self.session.channel.ranks.is_true_on_any(is_due)


class EvaluationSchedule:
    """Schedules an async run's evaluations, at intervals that depend on their duration.

    The first evaluation follows the first round. All times come from a monotonic clock.

    Attributes:
        next_at: The earliest time of the next evaluation.
        spent_s: The total duration of all evaluations.
    """

    def __init__(self) -> None:
        self.next_at = 0.0
        self.spent_s = 0.0
        self._first_at: float | None = None
        self._evaluated_round = 0.0

    def is_due(self, now: float, num_rounds: float) -> bool:
        """Returns whether there are new weights and the interval between evaluations has passed."""
        return num_rounds not in (0, self._evaluated_round) and now >= self.next_at

    def record(self, started_at: float, now: float, num_rounds: float) -> None:
        """Records an evaluation that has just ended, and schedules the next one."""
        if self._first_at is None:
            self._first_at = started_at
        cost_s = now - started_at
        self.spent_s += cost_s
        early_interval_s = cost_s / EARLY_TIME_FRACTION
        late_interval_s = min(
            cost_s / LATE_TIME_FRACTION, MAX_INTERVAL_PER_AGE * (now - self._first_at)
        )
        self.next_at = started_at + max(MIN_INTERVAL_S, early_interval_s, late_interval_s)
        self._evaluated_round = num_rounds
