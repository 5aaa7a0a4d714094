"""Decides which updates count. No I/O, no clock, no randomness.

A reducer's report that passes `validation` is pending. It is confirmed once the fragment's witness
reports the same result. Any other update changes nothing, and its reducer makes a new one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log, validation
from decentra.protocol.commit_entry import build_commit
from decentra.protocol.effects import Send
from decentra.protocol.messages import (
    Assignment,
    Rejected,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)
from decentra.protocol.run_state import RunState
from decentra.protocol.scheduler import Scheduler


@dataclass
class PendingUpdate:
    """An update that waits for its witness, and since when."""

    report: UpdateReport
    since: float


@dataclass
class Verdicts:
    """The outcome of comparing pending updates with their witnesses' reports.

    Attributes:
        confirmed: The updates that can be committed, sorted by fragment.
        rejections: Messages for the reducers and witnesses that disagree.
    """

    confirmed: list[UpdateReport] = field(default_factory=list)
    rejections: list[Send] = field(default_factory=list)


@dataclass
class Committer:
    """Collects the reports of reducers and witnesses, and tells the scheduler who has failed.

    Attributes:
        state: The state of the run.
        scheduler: Knows each fragment's reducer and witness.
        pending: The updates that wait for their witnesses.
        witness_reports: For each fragment, the newest report of each peer. It can arrive before
            the reducer's report.
    """

    state: RunState
    scheduler: Scheduler
    pending: dict[FragmentId, PendingUpdate] = field(default_factory=dict)
    witness_reports: dict[FragmentId, dict[PeerId, WitnessReport]] = field(default_factory=dict)

    def on_update_report(self, peer: PeerId, report: UpdateReport, now: float) -> list[Send]:
        """Makes an update pending, or returns the answer that says why it does not count."""
        fragment = report.fragment
        if fragment not in self.state.fragment_states:
            return [Send(peer, Rejected("malformed", "this run has no such fragment"))]
        if report.error:  # the peer could not make the update
            self.scheduler.doubt(peer, now)
            return []

        # These two need no answer: the peer reads in the log or in the plan what has happened.
        if not validation.starts_from_newest_weights(self.state, report):
            return []
        assignment = self.scheduler.assignment_of(fragment)
        if assignment is None or assignment.reducer != peer:
            return []

        rejection = self._validate(report)
        if rejection is not None:
            return [Send(peer, rejection)]
        # A reducer that repeats its report must not put off the witness's deadline.
        since = self.pending[fragment].since if fragment in self.pending else now
        self.pending[fragment] = PendingUpdate(report, since)
        return []

    def on_witness_report(self, peer: PeerId, report: WitnessReport) -> None:
        """Keeps a report. It counts only if its sender is the witness when `judge` runs."""
        if report.fragment in self.state.fragment_states:
            self.witness_reports.setdefault(report.fragment, {})[peer] = report

    def on_moved(self, fragments: Iterable[FragmentId]) -> None:
        """Drops all reports about fragments that have new weights."""
        for fragment in fragments:
            self.pending.pop(fragment, None)
            self.witness_reports.pop(fragment, None)

    def drop_pending(self, fragments: Iterable[FragmentId]) -> None:
        """Drops the pending updates of these fragments."""
        for fragment in fragments:
            self.pending.pop(fragment, None)

    def check_deadlines(self, now: float) -> None:
        """Reports the updates that have waited for their witness for `rounds.witness_timeout_s`."""
        for fragment, pending in self.pending.items():
            if now < pending.since + self.state.manifest.rounds.witness_timeout_s:
                continue
            assignment = self.scheduler.assignment_of(fragment)
            if assignment is not None and assignment.witness:
                self.scheduler.on_unconfirmed(assignment, now)
                pending.since = now

    def judge(self, now: float) -> Verdicts:
        """Compares the pending updates with their witnesses' reports, and drops refuted ones."""
        verdicts = Verdicts()
        for fragment in sorted(self.pending):
            report = self.pending[fragment].report
            assignment = self.scheduler.assignment_of(fragment)
            if assignment is None:
                continue
            if not assignment.witness:
                if self._needs_no_witness(assignment.reducer):
                    verdicts.confirmed.append(report)
                continue
            check = self.witness_reports.get(fragment, {}).get(assignment.witness)
            if check is None or check.start != report.start or check.update != report.update:
                continue
            if _agree(report, check):
                verdicts.confirmed.append(report)
            else:
                verdicts.rejections += self._refute(assignment, check, now)
        return verdicts

    def commit(self, confirmed: Sequence[UpdateReport], now: float) -> log.Commit:
        """Returns the entry for confirmed updates, and tells the scheduler how long they took."""
        reports = {report.fragment: report for report in confirmed}
        for assignment in self.scheduler.largest_assignments():
            report = reports.get(assignment.fragment)
            if report is not None:
                delay_s = max(0.0, report.took_s) + now - self.pending[report.fragment].since
                self.scheduler.on_delay(assignment, report, delay_s, now)
        return build_commit(self.state, self.scheduler.plan, confirmed)

    def _validate(self, report: UpdateReport) -> UpdateRejected | None:
        defect = validation.find_defect(self.state, report)
        if defect is not None:
            return UpdateRejected(report.fragment, defect)
        service_process = self.scheduler.plan.service_process
        stale = []
        for delta in report.included:
            if not validation.delta_counts(self.state, service_process, report.fragment, delta):
                stale.append(delta)
        if stale:
            reason = "some of its deltas do not count any more"
            return UpdateRejected(report.fragment, reason, tuple(stale))
        return None

    def _needs_no_witness(self, reducer: PeerId) -> bool:
        """Only the host is believed alone. Others wait until it can check, if the run has one."""
        host = self.scheduler.membership.host
        has_host = bool(host) and host not in self.state.revoked
        return reducer == host or not has_host

    def _refute(self, assignment: Assignment, check: WitnessReport, now: float) -> list[Send]:
        del self.pending[assignment.fragment]
        del self.witness_reports[assignment.fragment]
        self.scheduler.on_unconfirmed(assignment, now)
        reason = "two peers got different weights" if check.weights else "its witness refused it"
        rejection = UpdateRejected(assignment.fragment, reason)
        return [Send(assignment.reducer, rejection), Send(assignment.witness, rejection)]


def _agree(report: UpdateReport, check: WitnessReport) -> bool:
    return (
        bool(check.weights)
        and check.weights == report.weights
        and check.num_bytes == report.num_bytes
        and check.magnitude.is_close_to(report.magnitude)
    )
