"""The reducer task, which aggregates deltas into updates and sends the updates to the host.

Incoming deltas are queued in `DeltaQueues`, and `merge` computes the updates. The host validates
each update before it is committed to the log.

Terms:
    carry: What a merge leaves for the next one, such as momentum. See `handover`.
    pinned blob: A blob that is exempt from garbage collection.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.aggregator import AggregatorState
from decentra.deltas.outer.inputs import RoundInfo, Trainers
from decentra.ids import DENSE, FragmentId, short
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.links import Links
from decentra.peer.reducing.aggregators import Aggregators
from decentra.peer.reducing.credit import GuestCredit
from decentra.peer.reducing.delta_queues import DeltaQueues, RoundDeltas
from decentra.peer.reducing.handover import Handover
from decentra.peer.reducing.merge import MergeJob, MergeResult, merge_all
from decentra.peer.reducing.update_checker import UpdateChecker
from decentra.peer.tasks import Signal, loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.replica import Replica
from decentra.protocol import limits, pacing, validation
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
        view: RunView,
        replica: Replica,
        delta_queues: DeltaQueues,
        checker: UpdateChecker,
        links: Links,
        deps: Dependencies,
    ) -> None:
        self.wakeup = Signal(replica.changed, delta_queues.changed)
        self._view = view
        self._replica = replica
        self._delta_queues = delta_queues
        self._checker = checker
        self._links = links
        self._deps = deps
        self._proposals: dict[FragmentId, _Proposal] = {}
        self._aggregators = Aggregators(view, deps)
        self._credit = GuestCredit()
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
        """Saves the carries and the histories that are only in memory."""
        await self._handover.save()
        await self._aggregators.close()

    async def _merge_next_batch(self) -> bool:
        due_fragments = await self._delta_queues.due(self._unmerged_fragments(), loop_time())
        batch = self._first_batch(due_fragments)
        if not batch:
            return False
        starts = [self._view.state.fragment_states[fragment] for fragment in batch]
        states = [await self._load_state(start) for start in starts]
        jobs = []
        try:
            for start, state in zip(starts, states, strict=True):
                if start == self._view.state.fragment_states[start.fragment]:
                    jobs.append(await self._make_job(start, state))
            deps = self._deps
            results = await deps.compute(merge_all, jobs, deps.blobs, deps.num_threads)
        finally:
            for job in jobs:
                self._aggregators.give_back(job.aggregator)
        for job, result in zip(jobs, results, strict=True):
            self._delta_queues.end_merge(job, result.damaged)
            if result.report is not None:
                self._credit.record(result.report)
        self._warn_duplicates(results)
        await self._propose(results)
        await self._aggregators.save_if_due(batch)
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
        if self._view.state.rules.aggregation.is_reduced_by_peers:
            return 0
        return self._aggregators.optimizer.num_state_vectors

    async def _load_state(self, start: FragmentState) -> AggregatorState:
        """Prepares a fragment's aggregator, and returns the state after its last update."""
        fragment = self._replica.weights.layout[start.fragment]
        await self._aggregators.load(fragment)
        carry = await self._handover.fetch(start, fragment)
        return {"carry": carry, "optimizer": await self._load_optimizer_state(start)}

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
        """Pins the carries that are still needed, and once the host's optimizer states."""
        if self._view.is_host and self._num_host_vectors and not self._has_pinned_states:
            fragments = tuple(self._view.state.rules.weights.initial)
            await self._deps.compute(self._checker.optimizer_states.pin, fragments)
            self._has_pinned_states = True
        await self._handover.pin(proposal.report for proposal in self._proposals.values())

    # ------------------------------------------------------------ Merging

    async def _make_job(self, start: FragmentState, state: AggregatorState) -> MergeJob:
        view = self._view
        fragment = self._replica.weights.layout[start.fragment]
        selected = await self._delta_queues.select(fragment, loop_time())
        info = RoundInfo(
            self._describe_trainers(fragment, selected),
            selected.slices,
            limits.get_limit(view.state.rules.limit, view.state.stage.spec, start),
            selected.active_fraction,
            self._aggregators.expected_cosine(fragment.id),
            version=start.entry,
        )
        aggregator = self._aggregators.borrow(fragment.id)
        return MergeJob(aggregator, state, info, start.entry, view.local_peer, selected.deltas)

    def _describe_trainers(self, fragment: Fragment, selected: RoundDeltas) -> Trainers:
        view = self._view
        # A synchronous round has a delta from every participant, even from one that is offline.
        present = {*selected.deltas, *(() if selected.slices else view.trainers(fragment.id))}
        guests = set(view.state.guests_among(present))
        credit = {}
        if fragment.module == DENSE:
            self._credit.retain_only(view.state.members)
            fragments = self._replica.weights.layout.fragments
            for guest in guests.intersection(selected.deltas, view.state.members):
                experts = view.state.members[guest].experts
                credit[guest] = self._credit.factor(guest, experts, fragments, fragment.id)
        return Trainers(
            num_joined=view.state.count_trainers(),
            # While the run stops, the peers that have left are the reference for the last deltas.
            present=None if view.state.is_stopping and not selected.slices else present,
            allowed=view.state.allowed_peers(),
            slow=view.plan.slow.trainers,
            guests=guests if view.state.judges_guests else None,
            waiting=pacing.waiting_guests(view.plan, guests),
            credit=credit,
        )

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
