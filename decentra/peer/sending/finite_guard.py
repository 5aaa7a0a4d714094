"""Pauses this peer's training process (the trainer) if it keeps producing NaN or Inf values.

The cause may be local (the device or the data) or global (the run's weights or learning rate). The
peer therefore pauses instead of exiting. It retries after a rollback, or when the organiser starts
a new stage, which is a phase of the run with its own learning rate and dataset. It exits only if
other peers produce finite values from the same weights.
"""

from abc import ABC, abstractmethod

from decentra.ids import PeerId
from decentra.peer.network.session import ServiceSession
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.runtime.system import EventSink

MAX_DISCARDED_DELTAS = 3  # in a row; a single bad batch spoils only one delta
# Another peer counts as healthy after this many new deltas. Its first delta may have been computed
# before this peer paused, so a second delta is required.
NUM_NEW_DELTAS = 2

PAUSED_STATE = "paused: not finite"
_NON_FINITE_WEIGHTS = f"this peer's weights were not finite {MAX_DISCARDED_DELTAS} times in a row"
_OVERFLOW = "this peer's gradients are not finite at any loss scale"
_LOCAL_HINT = (
    "Check its device, data and learning rate. If it trains in fp16, use bf16 or fp32, for example "
    "with the option --sft bf16=true or --device cpu"
)


class FiniteGuard(ABC):
    """Decides when a trainer with non-finite values pauses, retries or fails.

    Args:
        session: The connection to the coordinator on the host. Used to read the run's state and to
            send a heartbeat after each change.
        trainer_sync: The link to the trainer.
        events: Receives the messages for the user.

    Attributes:
        cause: The reason why the trainer is paused. Empty if it is not paused.
        error: The message of a fatal error, which makes the peer exit. Empty if there is none.
    """

    def __init__(
        self, session: ServiceSession, trainer_sync: TrainerSync, events: EventSink
    ) -> None:
        self.cause = ""
        self.error = ""
        self._session = session
        self._trainer_sync = trainer_sync
        self._events = events
        self._num_discarded = 0
        self._num_overflow_reports = 0
        self._conditions = (0, 0)

    @property
    def is_paused(self) -> bool:
        return bool(self.cause)

    @property
    def has_new_overflow(self) -> bool:
        """Whether the trainer has reported a persistent overflow that `update` has not handled."""
        return self._trainer_sync.trainer.totals.num_overflow_reports > self._num_overflow_reports

    def record_delta(self, *, is_finite: bool) -> None:
        """Records the outcome of an attempt to encode a delta."""
        self._num_discarded = 0 if is_finite else self._num_discarded + 1
        if self._num_discarded >= MAX_DISCARDED_DELTAS:
            self._pause(_NON_FINITE_WEIGHTS)

    def update(self) -> None:
        """Pauses, resumes or fails, according to the trainer's reports and the run's state."""
        conditions = (self._trainer_sync.num_rewinds, len(self._session.view.state.stages))
        if conditions != self._conditions:
            self._conditions = conditions
            self._retry()
        if self.has_new_overflow:
            self._num_overflow_reports += 1
            self._pause(_OVERFLOW)
        can_compare = self.is_paused and not self._trainer_sync.is_rewinding
        if can_compare and not self._session.view.state.is_stopping and self._are_others_finite():
            self.error = (
                f"{self.cause}, while other peers stay finite on the same weights. {_LOCAL_HINT}"
            )

    def _pause(self, cause: str) -> None:
        if self.is_paused:
            return
        self.cause = cause
        self._trainer_sync.trainer.set_step_limit(0)
        self._start_counting()
        self._report(
            f"{cause}, so it pauses. It retries when the organiser rolls the run back or starts a "
            f"new stage. Ctrl-C leaves the run. {_LOCAL_HINT}"
        )

    def _retry(self) -> None:
        self._num_discarded = 0
        if self.is_paused:
            self.cause = ""
            self._report("the run's weights or stage have changed, so this peer resumes training")

    def _report(self, reason: str) -> None:
        self._events.emit("finite-state", reason=reason)
        self._session.is_heartbeat_due.set()

    def _are_others_finite(self) -> bool:
        """Returns whether at least as many peers stay finite as have paused.

        This prevents a single malicious peer from making several paused peers exit by faking finite
        deltas.
        """
        view = self._session.view
        others = [
            peer for peer in view.peers.values() if peer.is_live and peer.peer != view.local_peer
        ]
        num_paused = 1 + sum(peer.counters.is_non_finite for peer in others)
        return self._count_finite_peers() >= num_paused

    @abstractmethod
    def _start_counting(self) -> None:
        """Records the state of the run at the moment when this peer pauses."""

    @abstractmethod
    def _count_finite_peers(self) -> int:
        """Returns how many other peers have trained with finite values since this peer paused."""


class SyncFiniteGuard(FiniteGuard):
    """Counts the other peers that have completed the round that this peer could not train."""

    _paused_at_round: int

    def _start_counting(self) -> None:
        self._paused_at_round = self._session.view.state.num_rounds

    def _count_finite_peers(self) -> int:
        # Empty deltas are ignored, because a non-finite peer sends them before it pauses.
        view = self._session.view
        if view.state.num_rounds > self._paused_at_round:
            return sum(map(bool, view.state.closed_rounds[-1].kept))
        return view.swarm.clock.num_trained


class AsyncFiniteGuard(FiniteGuard):
    """Counts the other peers that have had new deltas merged."""

    _seen_deltas: dict[PeerId, set[object]]

    def _start_counting(self) -> None:
        self._seen_deltas = {peer: {delta} for peer, delta in self._newest_deltas().items()}

    def _count_finite_peers(self) -> int:
        for peer, delta in self._newest_deltas().items():
            self._seen_deltas.setdefault(peer, {None}).add(delta)
        return sum(len(deltas) > NUM_NEW_DELTAS for deltas in self._seen_deltas.values())

    def _newest_deltas(self) -> dict[PeerId, tuple[int, str]]:
        """Returns the sequence number and the process of each other peer's newest merged delta."""
        view = self._session.view
        return {
            peer: max((delta.sequence_number, delta.process) for delta in deltas.values())
            for peer, deltas in view.state.merged_deltas.items()
            if deltas and peer != view.local_peer
        }
