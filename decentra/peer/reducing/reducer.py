"""The reducer task, which aggregates deltas into updates and sends the updates to the host.

Incoming deltas are queued in `DeltaQueues`, and `merge` computes the updates. The host validates
each update before it is committed to the log.

Terms:
    reducer state: What a merge leaves for the next one, such as momentum. See `handover`.
    pinned blob: A blob that is exempt from garbage collection.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor

from decentra.config.rules import AggregationRules, CodecRules
from decentra.deltas.outer.optimizers import OuterOptimizer, make_outer_optimizer
from decentra.deltas.outer.round import Round
from decentra.ids import FragmentId, PeerId, short
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.links import Links
from decentra.peer.reducing.delta_queues import DeltaQueues
from decentra.peer.reducing.handover import Handover
from decentra.peer.reducing.merge import MergeJob, MergeResult, merge_all
from decentra.peer.reducing.update_checker import UpdateChecker
from decentra.peer.tasks import Signal, loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.replica import Replica
from decentra.protocol import limits, validation
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import UpdateReport
from decentra.protocol.requests import PutUpdates

MAX_BATCH_ELEMENTS = 1 << 22  # small fragments are batched up to this size
BATCHES_PER_THREAD = 3  # several batches per thread balance the load


@dataclass(frozen=True)
class _Proposal:
    """An update that the host process has received, but has not committed yet."""

    report: UpdateReport
    host_process: str


class Reducer:
    """Merges the deltas of the fragments assigned to this peer, as soon as they are ready.

    Attributes:
        wakeup: A signal that is set when `step` may have work.
    """

    def __init__(
        self,
        *,
        rules: AggregationRules,
        codecs: CodecRules,
        view: RunView,
        replica: Replica,
        delta_queues: DeltaQueues,
        checker: UpdateChecker,
        links: Links,
        deps: Dependencies,
    ) -> None:
        self.wakeup = Signal(replica.changed, delta_queues.changed)
        self._rules = rules
        self._codecs = codecs
        self._view = view
        self._replica = replica
        self._delta_queues = delta_queues
        self._checker = checker
        self._links = links
        self._deps = deps
        self._proposals: dict[FragmentId, _Proposal] = {}
        self._handover = Handover(view, links, deps)
        self._has_pinned_states = False
        self._has_warned_duplicates = False
        self._work_lock = asyncio.Lock()

    async def step(self) -> bool:
        """Merges the next batch of fragments, and returns whether any fragment was ready.

        Raises:
            OSError: The disk is full.
            DecentraError: The host did not accept the updates.
        """
        if not self._view.state.is_trusted(self._view.local_peer):
            return False
        async with self._work_lock:
            await self._pin_states()
            return await self._merge_next_batch()

    async def sweep(self) -> None:
        """Garbage-collects unreferenced blobs, such as updates that were never committed.

        This method waits for any running merge. A merge's output files are unreferenced until it
        finishes, and would otherwise be deleted.

        Raises:
            OSError: A file cannot be deleted.
        """
        async with self._work_lock, self._replica.weights.lock:
            if not (self._view.is_current and self._view.peers):
                return  # the local log may be outdated, and newer entries may need these blobs
            await self._pin_states()
            reports = self._checker.open_reports()
            reports += [proposal.report for proposal in self._proposals.values()]
            used = [report.update for report in reports]
            used += [change.digest for change in self._replica.backlog.all()]
            await self._deps.compute(self._deps.blobs.sweep, frozenset(used))

    async def close(self) -> None:
        """Saves the reducer states that are only in memory."""
        await self._handover.save()

    async def _merge_next_batch(self) -> bool:
        due_fragments = await self._delta_queues.due(self._unmerged_fragments(), loop_time())
        batch = self._first_batch(due_fragments)
        if not batch:
            return False
        starts = [self._view.state.fragment_states[fragment] for fragment in batch]
        layout = self._replica.weights.layout
        blobs = [await self._handover.fetch(start, layout[start.fragment]) for start in starts]
        states = [await self._load_optimizer_state(start) for start in starts]
        jobs = []
        for start, blob, state_SN in zip(starts, blobs, states, strict=True):
            if start == self._view.state.fragment_states[start.fragment]:
                jobs.append(await self._make_job(start.fragment, blob, state_SN))
        results = await self._merge(jobs)
        self._warn_duplicates(results)
        await self._propose(results)
        return True

    def _warn_duplicates(self, results: Sequence[MergeResult]) -> None:
        """Warns, at most once, if two peers have sent identical deltas."""
        duplicates = next((result.duplicates for result in results if result.duplicates), ())
        if duplicates and not self._has_warned_duplicates:
            self._has_warned_duplicates = True
            names = " and ".join(self._view.peer(peer).name or short(peer) for peer in duplicates)
            reason = (
                f"{names} have sent identical deltas, so they are duplicating work. If they have "
                "the same data and seed, call torch.manual_seed(swarm.seed) inside the with block"
            )
            self._deps.events.emit("identical-deltas", reason=reason)

    @cached_property
    def _optimizer(self) -> OuterOptimizer:
        """The outer optimizer. It is loaded lazily, so only reducers need to have it installed."""
        return make_outer_optimizer(self._rules)

    # ------------------------------------------------------------ Scheduling

    def _unmerged_fragments(self) -> list[FragmentId]:
        """Returns the fragments that need an update from this peer."""
        view = self._view
        if not view.is_current or not view.state.may_merge:
            return []
        fragments = []
        for fragment in view.fragments_to_reduce():
            lacks_weights = view.is_host and not self._replica.is_newest(fragment)
            if not lacks_weights and not self._is_proposed(fragment):
                fragments.append(fragment)
        return fragments

    def _is_proposed(self, fragment: FragmentId) -> bool:
        """Returns whether this peer's update of the fragment is already awaiting its commit."""
        view = self._view
        proposal = self._proposals.get(fragment)
        if proposal is None or proposal.host_process != view.peer(view.host).process:
            return False
        return validation.is_update_valid(view.state, view.peers, proposal.report)

    def _first_batch(self, due_fragments: Sequence[FragmentId]) -> list[FragmentId]:
        num_threads = self._deps.num_threads
        num_batches = 1 if num_threads == 1 else BATCHES_PER_THREAD * num_threads
        batch: list[FragmentId] = []
        num_elements = 0
        for fragment in due_fragments:
            num_elements += self._replica.weights.layout[fragment].num_elements
            if len(batch) >= num_threads and num_elements > num_batches * MAX_BATCH_ELEMENTS:
                break
            batch.append(fragment)
        return batch

    # ------------------------------------------------------------ State from earlier rounds

    @property
    def _num_host_vectors(self) -> int:
        """The number of state vectors of an outer optimizer that only the host runs."""
        return 0 if self._rules.is_reduced_by_peers else self._optimizer.num_state_vectors

    async def _load_optimizer_state(self, state: FragmentState) -> Tensor | None:
        num_vectors = self._num_host_vectors
        initial_weights = self._view.state.rules.weights.initial[state.fragment]
        if not num_vectors:
            return None
        layout = self._replica.weights.layout[state.fragment]
        read = self._checker.optimizer_states.read
        state_SN = await self._deps.compute(read, layout, state.weights, num_vectors)
        if state_SN is None and state.weights != initial_weights:
            reason = f"the outer optimizer's state for {state.fragment} is missing, so it is reset"
            self._deps.events.emit("optimizer-state-lost", reason=reason)
        return state_SN

    async def _pin_states(self) -> None:
        """Pins the reducer states that are still needed, and once the host's optimizer states."""
        if self._view.is_host and self._num_host_vectors and not self._has_pinned_states:
            fragments = tuple(self._view.state.rules.weights.initial)
            await self._deps.compute(self._checker.optimizer_states.pin, fragments)
            self._has_pinned_states = True
        await self._handover.pin(proposal.report for proposal in self._proposals.values())

    # ------------------------------------------------------------ Merging

    async def _make_job(
        self, fragment: FragmentId, reducer_state: bytes, state_SN: Tensor | None
    ) -> MergeJob:
        view = self._view
        fragment_state = view.state.fragment_states[fragment]
        layout = self._replica.weights.layout[fragment]
        selected = await self._delta_queues.select(layout, loop_time())
        current = Round(
            rules=self._rules,
            codecs=self._codecs,
            fragment=layout,
            optimizer=self._optimizer,
            bounds=selected.bounds,
            limit=limits.get_limit(view.state.rules.limit, view.state.stage.spec, fragment_state),
            allowed=view.state.allowed_peers(),
            personal=view.state.personal_peers(),
            num_trainers=view.state.count_trainers(),
            slow=view.plan.slow.trainers,
            active_fraction=selected.active_fraction,
            state_SN=state_SN,
            judge=selected.judge,
            guests=selected.guests,
        )
        return MergeJob(
            current, fragment_state.entry, view.local_peer, selected.deltas, reducer_state
        )

    async def _merge(self, jobs: Sequence[MergeJob]) -> list[MergeResult]:
        deps = self._deps
        damaged: list[Sequence[PeerId]] = [()] * len(jobs)
        try:
            results = await deps.compute(merge_all, jobs, deps.blobs, deps.num_threads)
            damaged = [result.damaged for result in results]
        finally:
            for job, senders in zip(jobs, damaged, strict=True):
                self._delta_queues.end_merge(job, senders)
        return results

    async def _propose(self, results: Sequence[MergeResult]) -> None:
        updates = []
        states = {}
        for result in results:
            if result.report is not None:
                updates.append((result.report, result.packet))
                states[result.report.fragment] = result.optimizer_state
        if not updates:
            return
        view = self._view
        host_process = view.peer(view.host).process
        reports = tuple(report for report, _ in updates)
        if view.is_host:
            await self._checker.accept(updates, states)
        else:
            packets = [packet for _, packet in updates]
            await self._links.upload(view.host, PutUpdates(reports), packets)
        for report in reports:
            self._proposals[report.fragment] = _Proposal(report, host_process)
