"""The task of a reducer: it merges the deltas of its fragments and reports the updates.

`Reducer` keeps the deltas, `merge` computes, and the service decides whether an update counts.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from decentra.config import Manifest
from decentra.gossip.exchange import RETRY_S
from decentra.ids import FragmentId, PeerId
from decentra.peer.merge import MergeJob, MergeResult, merge_all
from decentra.peer.ports import Compute
from decentra.peer.reducer import SMALL_PACKET_BYTES, Reducer
from decentra.peer.replica import Replica
from decentra.peer.reports import ReportSender, first_batch, workable
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import Signal, loop_time
from decentra.peer.update_cache import UpdateCache
from decentra.protocol import limits
from decentra.protocol.messages import UpdateReport

# Each log entry costs every peer a message. So a fragment whose deltas are complete waits for the
# other fragments, as long as small deltas arrive this closely.
LINGER_S = 0.05
# If trainers take turns, it waits up to this long after its own last delta. An entry then costs
# the most, and the turn ends only with the other fragments anyway. A trainer that lacks one more
# step is later than `LINGER_S`.
TURN_LINGER_S = 0.25

AwaitedTrainers = Mapping[FragmentId, Sequence[PeerId]]


class Aggregator:
    """Merges the fragments that the plan gives to this peer, as soon as their deltas are here.

    Attributes:
        wakeup: Is set when `step` may have work.
    """

    def __init__(
        self,
        *,
        manifest: Manifest,
        session: ServiceSession,
        replica: Replica,
        cache: UpdateCache,
        reducer: Reducer,
        reports: ReportSender,
        compute: Compute,
    ) -> None:
        self.wakeup = Signal(
            session.changed, replica.progressed, cache.arrived, reducer.delta_arrived
        )
        self._manifest = manifest
        self._view = session.view
        self._replica = replica
        self._cache = cache
        self._reducer = reducer
        self._reports = reports
        self._compute = compute

    async def step(self) -> bool:
        """Merges the next batch of fragments, and returns whether one was due.

        Raises:
            OSError: The disk is full.
        """
        began = loop_time()
        async with self._replica.weights.lock:
            awaited = self._awaited_trainers()
            batch = self._next_batch(awaited, loop_time())
            if not batch:
                return False
            jobs = [self._start_merge(fragment, awaited[fragment]) for fragment in batch]
            results = await self._compute(merge_all, jobs)
            for job, result in zip(jobs, results, strict=True):
                self._finish_merge(job, result)
            updates = [result.update for result in results if result.update is not None]
            if updates:
                self._cache.add(updates, is_own=True)  # subscribers get them during the sync
            await self._reports.sync(updates)

        self._report([result.report for result in results], took_s=loop_time() - began)
        if len(updates) < len(results):
            await asyncio.sleep(RETRY_S)
        return True

    def _awaited_trainers(self) -> AwaitedTrainers:
        """Returns the fragments that need an update from this peer, and whose deltas to expect."""
        plan = self._view.plan
        awaited = {}
        for fragment in workable(self._replica, self._view.fragments_to_reduce()):
            if not self._is_reported(fragment):
                trainers = self._view.trainers(fragment, among=plan.current_trainers)
                awaited[fragment] = self._paced(trainers) or trainers
        return awaited

    def _paced(self, trainers: Sequence[PeerId]) -> list[PeerId]:
        """Returns those trainers that the run's clock waits for."""
        return sorted(set(self._view.swarm.clock.awaited).intersection(trainers))

    def _is_reported(self, fragment: FragmentId) -> bool:
        """Returns whether the newest update of the weights is ours, and the service has it."""
        update = self._cache.newest(fragment, self._replica.weights[fragment].digest)
        return update is not None and self._reports.has_sent(UpdateReport, update)

    def _next_batch(self, awaited: AwaitedTrainers, now: float) -> list[FragmentId]:
        """Returns the fragments to merge now. If there are none, it sets the time to look again."""
        due = []
        has_incomplete = False
        for fragment, trainers in awaited.items():
            inbox = self._reducer.inbox(fragment)
            if self._paced(trainers):
                is_due = now >= inbox.paced_due_at(trainers)
            else:
                is_due = inbox.is_due(trainers, now)
            if is_due:
                due.append(fragment)
            elif inbox.deltas:
                has_incomplete = True

        if has_incomplete:
            linger_until = self._linger_until(due)
            if now < linger_until:
                self.wakeup.set_at(linger_until)
                due = []
        if not due:
            self._wake_at_next_cut_off(awaited, now)
        return first_batch(self._replica, due)

    def _wake_at_next_cut_off(self, awaited: AwaitedTrainers, now: float) -> None:
        for fragment, trainers in awaited.items():
            inbox = self._reducer.inbox(fragment)
            due_at = (
                inbox.paced_due_at(trainers) if self._paced(trainers) else inbox.due_at(trainers)
            )
            if now < due_at < math.inf:
                self.wakeup.set_at(due_at)

    def _linger_until(self, due: Sequence[FragmentId]) -> float:
        """Returns the time until which complete fragments wait for the incomplete ones."""
        until = self._reducer.small_delta_at + LINGER_S
        if not due or not self._view.plan.current_trainers:
            return until
        completed_at = []
        for fragment in due:
            deltas = self._reducer.inbox(fragment).deltas.values()
            if any(len(delta.packet) >= SMALL_PACKET_BYTES for delta in deltas):
                return until
            completed_at.append(max(delta.arrived_at for delta in deltas))
        return max(until, min(completed_at) + TURN_LINGER_S)

    def _start_merge(self, fragment: FragmentId, awaited: Sequence[PeerId]) -> MergeJob:
        return self._reducer.start_merge(
            self._replica.weights[fragment],
            awaited=awaited,
            trainers=self._view.trainers(fragment),
            takes_turns=bool(self._view.plan.current_trainers),
            limit=limits.limit_of(self._manifest, self._replica.log.fragment_states[fragment]),
            progress=self._view.swarm.clock.progress or 0.0,
            is_stopping=self._view.swarm.is_stopping,
        )

    def _finish_merge(self, job: MergeJob, result: MergeResult) -> None:
        self._reducer.finish_merge(job, result)
        if result.checked is not None:
            self._replica.weights.remember_check(result.report.fragment, result.checked)

    def _report(self, reports: Sequence[UpdateReport], took_s: float) -> None:
        """Sends the reports of one batch, which share its time by their sizes."""
        total_bytes = sum(report.num_bytes for report in reports)
        per_byte_s = took_s / max(SMALL_PACKET_BYTES, total_bytes)
        for report in reports:
            share_s = per_byte_s * max(SMALL_PACKET_BYTES, report.num_bytes)
            self._reports.send(replace(report, took_s=share_s))
