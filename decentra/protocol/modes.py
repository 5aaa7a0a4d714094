"""The state of a run in each of the two modes. This module performs no I/O.

| | `SyncRunState` | `AsyncRunState` |
|---|---|---|
| a round contains | a slice from each participant | the deltas that have come for one fragment |
| a delta belongs to | its round and its starting weights | its sender's process and the term |
| the budget is | a number of rounds, which a resume repeats | that of the current stage |
"""

from decentra.config.rules import Rules
from decentra.protocol import log, participation, validation
from decentra.protocol.messages import DeltaId, PeerView, RestorePoint, ResumePoint, UpdateReport
from decentra.protocol.run_state import RunState


def new_run_state(rules: Rules) -> RunState:
    """Returns the state of a run before its first log entry."""
    return SyncRunState(rules) if rules.is_sync else AsyncRunState(rules)


class SyncRunState(RunState):
    """A run whose log closes one round at a time, and records the weights after each."""

    @property
    def open_round(self) -> int | None:
        number = len(self.closed_rounds) + 1
        return number if number <= self.last_round and not self.is_stopping else None

    @property
    def progress(self) -> float:
        return (self.num_rounds - self.resumed.num_rounds) / self.rules.slices.num_rounds

    def has_round(self, point: RestorePoint) -> bool:
        is_past = point.round <= self.num_rounds
        return is_past and point.weights == self.get_round_weights(point.round)

    def is_delta_current(
        self,
        delta_id: DeltaId,
        sender: PeerView | None,
        newest: log.MergedDelta | None,
        *,
        in_any_process: bool,
    ) -> bool:
        return validation.is_for_next_round(self, delta_id)

    def has_required_parties(self, report: UpdateReport) -> bool:
        senders = {delta.peer for delta in report.included}
        is_from_host = report.reducer == self.host
        return is_from_host and senders == participation.senders(self, report.fragment)

    def _resume(self, point: ResumePoint) -> None:
        super()._resume(point)
        self._begin_budget()


class AsyncRunState(RunState):
    """A run whose fragments advance independently of each other."""

    @property
    def open_round(self) -> None:
        return None

    @property
    def progress(self) -> float | None:
        stop = self.stage.spec.stop
        if not stop.has_budget:
            return None
        used = self.stage_usage
        return min(1.0, stop.progress(used.num_rounds, used.num_tokens))

    def has_round(self, point: RestorePoint) -> bool:
        return point.round <= self.num_rounds  # The log has no digest of a round's weights.

    def is_delta_current(
        self,
        delta_id: DeltaId,
        sender: PeerView | None,
        newest: log.MergedDelta | None,
        *,
        in_any_process: bool,
    ) -> bool:
        return (
            (in_any_process or validation.is_from_newest_process(sender, delta_id))
            and validation.is_for_this_term(self, delta_id)
            and validation.has_deltas_left(newest)
        )

    def has_required_parties(self, report: UpdateReport) -> bool:
        return True
