"""When a run stops, and when it is over. No I/O, no clock, no randomness.

A run ends in two steps. After `log.Stopping`, trainers make no more steps and offer their last
deltas, or in a sync run their last scores. After `log.Ended`, peers leave. Only `log.Resumed` lets
them in again.
"""

from __future__ import annotations

from dataclasses import dataclass

from decentra.ids import PeerId, is_trained, module_of_fragment
from decentra.protocol import log, results, timing, validation
from decentra.protocol.coordination.membership import Membership

BUDGET_USED = "the run has reached the end of its budget"
LAST_STEP_S = timing.EXPIRY_S / 2


def describe_over(reason: str) -> str:
    """Returns the message for a peer that wants to join a run that has ended for this reason."""
    return (
        f"the run is over ({reason}); 'decentra pull' gets its result, "
        "and its organiser can continue it with 'decentra resume'"
    )


@dataclass
class Ending:
    """Decides when the two last entries are due.

    Attributes:
        membership: The peers.
    """

    membership: Membership
    _stopping_since: float | None = None

    def due_stop(self) -> log.Stopping | None:
        """Returns the entry that stops the run, once its budget is used up."""
        state = self.membership.state
        if state.is_stopping:
            return None
        # Slices whose weights the host cannot get are rolled back, and trained again.
        if state.progress == 1 and not (state.manifest.is_sync and self._must_wait_for_host()):
            return log.Stopping(BUDGET_USED)
        return None

    def on_entry(self, entry: log.Entry) -> None:
        """Forgets the previous end when the run is resumed."""
        if isinstance(entry, log.Resumed):
            self._stopping_since = None

    def due_end(self, now: float) -> log.Ended | None:
        """Returns the last entry, once the trainers are done and the host has the last weights.

        A present trainer may be in a long step, so it gets time for its last deltas or its last
        score. A host that has taken over may still lack weights.
        """
        state = self.membership.state
        if state.stop_reason is None or state.is_over:
            return None
        if self._stopping_since is None:
            self._stopping_since = now
        wait_s = max(LAST_STEP_S, 2 * state.manifest.rounds.straggler_timeout_s)
        deadline = self._stopping_since + wait_s
        trainers = self.membership.active_trainers()
        if now < deadline and any(self._may_send(trainer.peer) for trainer in trainers):
            return None
        if self._must_wait_for_host():
            return None
        return log.Ended(state.stop_reason, results.result_of(state))

    def _may_send(self, trainer: PeerId) -> bool:
        """Returns whether a trainer has a score left, or a delta for one of its fragments."""
        state = self.membership.state
        if state.manifest.is_sync:
            return results.owes_last_score(state, state.members[trainer].name)
        experts = state.members[trainer].experts
        return any(
            validation.has_deltas_left(state.newest_delta(trainer, fragment))
            for fragment in state.fragment_states
            if is_trained(module_of_fragment(fragment), experts)
        )

    def _must_wait_for_host(self) -> bool:
        state = self.membership.state
        host = self.membership.peers.get(state.host)
        if host is None:
            return False
        return not host.is_live or host.position < state.last_move
