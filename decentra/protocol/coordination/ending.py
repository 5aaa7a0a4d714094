"""Decides when a run stops training and when it ends.

Shutdown has two phases, and each begins with an entry in the run log:

1. After `log.Stopping`, trainers stop training. In an asynchronous run they send their final
   deltas. In both modes, they then report the validation loss of the final weights.
2. After `log.Ended`, peers leave. They can rejoin only if the organiser continues the run.

The first phase has no fixed timeout. A synchronous run waits for all connected trainers. An
asynchronous run waits for the faster half of its trainers, and then gives the others a grace
period, once for the deltas and once for the losses. It never waits for a guest. The organiser can
skip these waits by running `decentra stop` again. The run also waits until the host has the final
weights. A `stop` command during that wait ends the run immediately.

This module performs no I/O.
"""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace

from decentra.ids import Digest, PeerId, get_fragment_module, is_trained
from decentra.protocol import log, participation, results, timing, validation
from decentra.protocol.coordination.membership import Membership, PeerRecord
from decentra.protocol.messages import NO_DIGEST, ClockView
from decentra.protocol.names import MAX_LISTED_PEERS

BUDGET_USED = "the run has reached the end of its budget"
GRACE_S = timing.EXPIRY_S / 2  # grace period for an unresponsive or slow trainer
NOTABLE_WAIT_S = 60.0  # longer waits are highlighted to the user


def describe_ended_run(reason: str) -> str:
    """Returns the error message for a peer that tries to join a run that has ended."""
    return (
        f"the run is over ({reason}); 'decentra pull' downloads its result, and its organiser can "
        "continue it with 'decentra resume' or 'decentra stage'"
    )


@dataclass
class _FinalWait:
    """The state of the wait between `log.Stopping` and `log.Ended`.

    Attributes:
        started_at: The time when the run began to stop, or when the host restarted, if later.
        num_trainers: The maximum number of trainers that have been present since then.
        half_finished_at: The time when half of these trainers had finished sending.
        is_interrupted: Whether the organiser has ended the wait.
        is_for_losses: Whether the weights are final, and the trainers are evaluating them.
    """

    started_at: float
    num_trainers: int = 0
    half_finished_at: float = math.inf
    is_interrupted: bool = False
    is_for_losses: bool = False


class Ending(ABC):
    """Decides when to write the `log.Stopping` and `log.Ended` entries.

    Attributes:
        membership: The run's peers and their liveness.
    """

    def __init__(self, membership: Membership) -> None:
        self.membership = membership
        self._wait: _FinalWait | None = None
        self._restarted_at = -math.inf

    def on_new_term(self, now: float) -> None:
        """Restarts the trainers' grace period if the host restarts after the last round.

        A restarted host does not know which trainers were about to report a validation loss.
        """
        if self.membership.state.progress == 1:
            self._restarted_at = now

    def due_stop(self) -> log.Stopping | None:
        """Returns the entry that stops the run, once its budget is used up."""
        if self.membership.state.is_stopping or not self._is_trained():
            return None
        return log.Stopping(BUDGET_USED)

    def on_entry(self, now: float) -> None:
        """Starts or clears the wait. Call it after an entry has been applied to the state."""
        state = self.membership.state
        if not state.is_stopping or state.is_over:
            self._wait = None
        elif self._wait is None:
            self._wait = self._first_wait(now)

    @property
    def are_weights_final(self) -> bool:
        """Whether the run is about to end, and merges no further deltas."""
        return self._wait is not None and self._wait.is_for_losses

    def stop_waiting(self) -> None:
        """Lets a stopping run end without waiting for the trainers' remaining messages."""
        if self._wait is not None:
            self._wait.is_interrupted = True

    def due_end(self, now: float) -> log.Ended | None:
        """Returns `log.Ended` once no trainer is awaited and the host has the final weights."""
        state = self.membership.state
        wait = self._wait
        if wait is None or state.stop_reason is None:
            return None
        awaited = self.awaited(now)
        present = self.membership.without_guests(self.membership.present_trainers())
        trainers = [trainer for trainer in present if trainer.has_weights]
        wait.num_trainers = max(wait.num_trainers, len(trainers))
        if 0 < 2 * len(awaited) <= wait.num_trainers:
            wait.half_finished_at = min(wait.half_finished_at, now)
        if awaited or self._must_wait_for_host():
            return None
        if not (wait.is_for_losses or wait.is_interrupted):
            self._wait = _FinalWait(now, is_for_losses=True)
            return self.due_end(now)
        return log.Ended(state.stop_reason, self.select_result())

    def awaited(self, now: float) -> list[PeerRecord]:
        """Returns the trainers that the run is waiting for before it ends."""
        wait = self._wait
        if wait is None or wait.is_interrupted:
            return []
        return self.membership.without_guests(self._find_awaited(wait, now))

    def add_to_view(self, progress: ClockView, now: float) -> ClockView:
        """Returns `progress` with a description of what a stopping run is waiting for."""
        if self._wait is None:
            return progress
        awaited = self.awaited(now)
        names = sorted(
            trainer.name if trainer.is_live else f"{trainer.name} (offline)" for trainer in awaited
        )
        if len(names) > MAX_LISTED_PEERS:
            names = [f"more than {MAX_LISTED_PEERS} peers"]
        last_messages = "evaluations" if self.are_weights_final else "deltas"
        subject = f"the last {last_messages} of {', '.join(names)}"
        if not awaited:
            subject = "the host to receive the final weights"
        return replace(
            progress,
            waits_for=f"the run is ending; waiting for {subject}",
            is_notable=now >= self._wait.started_at + NOTABLE_WAIT_S,
            final_weights=self._weights_to_announce(),
        )

    @abstractmethod
    def select_result(self) -> log.Result | None:
        """Returns the round that is the run's result, or None if that is always the last one."""

    @abstractmethod
    def _first_wait(self, now: float) -> _FinalWait:
        """Returns the wait that begins when the run stops."""

    @abstractmethod
    def _weights_to_announce(self) -> Digest:
        """Returns the final weights, if the trainers cannot tell from the log that they are."""

    @abstractmethod
    def _is_trained(self) -> bool:
        """Returns whether the run has completed all its training."""

    @abstractmethod
    def _find_awaited(self, wait: _FinalWait, now: float) -> list[PeerRecord]:
        """Returns the trainers whose last messages are missing, and may still arrive in time."""

    def _must_wait_for_host(self) -> bool:
        state = self.membership.state
        host = self.membership.peers.get(state.host)
        if host is None:
            return False
        return not host.is_live or host.position < state.last_weight_change


class SyncEnding(Ending):
    """Waits for the final validation losses of all connected trainers."""

    def select_result(self) -> log.Result:
        return results.select_result(self.membership.state)

    def _first_wait(self, now: float) -> _FinalWait:
        return _FinalWait(now, is_for_losses=True)

    def _weights_to_announce(self) -> Digest:
        return NO_DIGEST

    def _is_trained(self) -> bool:
        # The run keeps going until the host has the final weights. If the host cannot get them, the
        # affected rounds are rolled back and trained again.
        return self.membership.state.progress == 1 and not self._must_wait_for_host()

    def _find_awaited(self, wait: _FinalWait, now: float) -> list[PeerRecord]:
        return [trainer for trainer in self._pending_scores() if self._may_score(trainer, now)]

    def _pending_scores(self) -> list[PeerRecord]:
        state = self.membership.state
        expected = [participant.name for participant in participation.expected(state)]
        pending = {name for name in expected if results.is_final_score_pending(state, name)}
        records = self.membership.peers.values()
        return [record for record in records if record.name in pending and not record.is_done]

    def _may_score(self, trainer: PeerRecord, now: float) -> bool:
        """Returns whether a trainer may still report its final validation loss.

        An absent trainer gets a grace period to reconnect, unless it left deliberately or the
        organiser stopped the run.
        """
        if trainer.is_live:
            return True
        if trainer.has_left or self.membership.state.stop_reason != BUDGET_USED:
            return False
        return now < max(trainer.last_seen_at, self._restarted_at) + GRACE_S


class AsyncEnding(Ending):
    """Waits for the final deltas, and then for the losses of the weights that they produce."""

    def __init__(self, membership: Membership, straggler_timeout_s: float) -> None:
        super().__init__(membership)
        self._min_patience_s = max(GRACE_S, 2 * straggler_timeout_s)

    def select_result(self) -> None:
        return None

    def _first_wait(self, now: float) -> _FinalWait:
        return _FinalWait(now)

    def _weights_to_announce(self) -> Digest:
        return self.membership.state.weights if self.are_weights_final else NO_DIGEST

    def _is_trained(self) -> bool:
        return self.membership.state.progress == 1

    def _find_awaited(self, wait: _FinalWait, now: float) -> list[PeerRecord]:
        first_half_s = wait.half_finished_at - wait.started_at
        if now >= wait.half_finished_at + max(self._min_patience_s, first_half_s):
            return []
        if wait.is_for_losses:
            trainers = self.membership.present_trainers()
            return [each for each in trainers if each.owes_evaluation and each.has_weights]
        trainers = self.membership.active_trainers()
        return [trainer for trainer in trainers if self._has_deltas_left(trainer.peer)]

    def _has_deltas_left(self, trainer: PeerId) -> bool:
        state = self.membership.state
        experts = state.members[trainer].experts
        return any(
            validation.has_deltas_left(state.newest_delta(trainer, fragment))
            for fragment in state.fragment_states
            if is_trained(get_fragment_module(fragment), experts)
        )
