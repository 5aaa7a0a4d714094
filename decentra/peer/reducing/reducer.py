"""The task of a reducer: it merges the deltas of its fragments and sends the updates to the host.

`Inboxes` keeps the deltas, `merge` computes, and the host decides whether an update counts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor

from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.outer.clipping import Clipper
from decentra.deltas.outer.encoding import FINE_CODEC
from decentra.deltas.outer.optimizers import OuterOptimizer, outer_optimizer_of
from decentra.deltas.outer.round import Round, SliceRound
from decentra.errors import DecentraError
from decentra.ids import Digest, FragmentId, PeerId
from decentra.peer.network.links import Links
from decentra.peer.ports import Ports
from decentra.peer.reducing.inboxes import SMALL_PACKET_BYTES, Inboxes
from decentra.peer.reducing.merge import MergeJob, MergeResult, merge_all
from decentra.peer.reducing.update_checker import UpdateChecker
from decentra.peer.tasks import Signal, loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.replica import Replica
from decentra.protocol import limits, roster, timing, validation
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import UpdateReport
from decentra.protocol.requests import GetBlob, PutUpdates
from decentra.protocol.run_state import RunState
from decentra.storage.files import BlobStore

MAX_BATCH_ELEMENTS = 1 << 22  # fragments are merged together up to this size

AwaitedTrainers = Mapping[FragmentId, Sequence[PeerId]]


@dataclass(frozen=True)
class _Proposal:
    """An update that this process of the host has accepted."""

    report: UpdateReport
    host_process: str


class Reducer:
    """Merges the fragments that the plan gives to this peer, as soon as their deltas are here.

    Attributes:
        wakeup: Is set when `step` may have work.
    """

    def __init__(
        self,
        *,
        view: RunView,
        replica: Replica,
        inboxes: Inboxes,
        checker: UpdateChecker,
        links: Links,
        ports: Ports,
    ) -> None:
        self.wakeup = Signal(replica.changed, inboxes.delta_arrived)
        self._view = view
        self._replica = replica
        self._inboxes = inboxes
        self._checker = checker
        self._links = links
        self._ports = ports
        self._clippers: dict[FragmentId, Clipper] = {}
        self._proposals: dict[FragmentId, _Proposal] = {}
        self._pinned_residuals: set[Digest] = set()
        self._has_pinned_states = False

    async def step(self) -> bool:
        """Merges the next batch of fragments, and returns whether one was due.

        Raises:
            OSError: The disk is full.
            DecentraError: The host did not take the updates.
        """
        if self._view.is_host and self._optimizer.num_state_vectors and not self._has_pinned_states:
            fragments = tuple(self._view.state.manifest.initial_checkpoint)
            await self._ports.compute(self._checker.optimizer_states.pin, fragments)
            self._has_pinned_states = True
        if not self._view.state.is_trusted(self._view.me) or not self._view.state.may_merge:
            return False
        await self._pin_residuals()
        batch = self._next_batch(loop_time())
        if not batch:
            return False
        starts = [self._view.state.fragment_states[fragment] for fragment in batch]
        residuals = [await self._residual_of(start) for start in starts]
        states = [await self._optimizer_state_of(start) for start in starts]
        has_all_slices = self._has_all_slices()  # the roster may have changed meanwhile
        jobs = []
        for start, residual, state_SN in zip(starts, residuals, states, strict=True):
            if start == self._view.state.fragment_states[start.fragment] and has_all_slices:
                jobs.append(self._job_for(start.fragment, residual, state_SN))
        await self._propose(await self._merge(jobs))
        return True

    @cached_property
    def _optimizer(self) -> OuterOptimizer:
        """A peer that never reduces need not have it installed."""
        return outer_optimizer_of(self._view.state.manifest)

    # ------------------------------------------------------------ when

    def _awaited_trainers(self) -> AwaitedTrainers:
        """Returns the fragments that need an update from this peer, and whose deltas to expect."""
        view = self._view
        awaited = {}
        for fragment in view.fragments_to_reduce() if view.is_current else ():
            lacks_weights = view.is_host and not self._replica.is_newest(fragment)
            if lacks_weights or self._is_proposed(fragment):
                continue
            self._inboxes.drop_stale(fragment)
            if self._inboxes.of(fragment).deltas:
                awaited[fragment] = self._trainers_to_await(fragment)
        return awaited

    def _trainers_to_await(self, fragment: FragmentId) -> list[PeerId]:
        state = self._view.state
        if state.manifest.is_sync:
            # By name, so that the rounding of their sum does not depend on the peers' keys.
            return sorted(roster.senders(state, fragment), key=lambda p: state.members[p].name)
        return self._view.trainers(fragment, among=self._view.plan.current_trainers)

    def _has_all_slices(self) -> bool:
        """A run without slices has an empty roster."""
        state = self._view.state
        delivered = {state.members[peer].name for peer in self._inboxes.delivered()}
        return all(participant.name in delivered for participant in roster.expected(state))

    def _is_proposed(self, fragment: FragmentId) -> bool:
        """Returns whether the host has an update of this peer that is going to count."""
        view = self._view
        proposal = self._proposals.get(fragment)
        if proposal is None or proposal.host_process != view.peer(view.host).process:
            return False
        return validation.update_counts(view.state, view.peers, proposal.report)

    def _next_batch(self, now: float) -> list[FragmentId]:
        """Returns the fragments to merge now. If there are none, it sets the time to look again."""
        if not self._has_all_slices():
            return []
        due = []
        later = []
        for fragment, trainers in self._awaited_trainers().items():
            if self._view.state.manifest.is_sync:
                due += [fragment] if trainers else []
                continue
            ahead = self._inboxes.trainers_ahead(fragment)
            due_at = self._inboxes.of(fragment).due_at(trainers, ahead)
            if due_at <= now:
                due.append(fragment)
            else:
                later.append(due_at)
        if due and later:
            linger_until = self._linger_until(due)
            if now < linger_until:
                later.append(linger_until)
                due = []
        self.wakeup.set_at(min(later, default=math.inf))

        # The longest waiting come first, or a slow peer would merge the same ones again and again.
        due.sort(key=lambda fragment: self._inboxes.of(fragment).start)
        batch: list[FragmentId] = []
        num_elements = 0
        for fragment in due:
            num_elements += self._replica.weights.layout[fragment].num_elements
            if batch and num_elements > MAX_BATCH_ELEMENTS:
                break
            batch.append(fragment)
        return batch

    def _linger_until(self, due: Sequence[FragmentId]) -> float:
        """Returns the time until which complete fragments wait for the incomplete ones.

        Each entry costs every peer a message. With turns it costs the most, and a turn ends only
        with the other fragments anyway.
        """
        until = self._inboxes.small_delta_at + timing.LINGER_S
        if not self._view.plan.current_trainers:
            return until
        completed_at = []
        for fragment in due:
            deltas = self._inboxes.of(fragment).deltas.values()
            if any(len(delta.packet) >= SMALL_PACKET_BYTES for delta in deltas):
                return until
            completed_at.append(max(delta.arrived_at for delta in deltas))
        return max(until, min(completed_at) + timing.TICK_S)

    # ------------------------------------------------------------ what earlier rounds left

    async def _optimizer_state_of(self, state: FragmentState) -> Tensor | None:
        num_vectors = self._optimizer.num_state_vectors
        initial_weights = self._view.state.manifest.initial_checkpoint[state.fragment]
        if not num_vectors:
            return None
        layout = self._replica.weights.layout[state.fragment]
        read = self._checker.optimizer_states.read
        state_SN = await self._ports.compute(read, layout, state.weights, num_vectors)
        if state_SN is None and state.weights != initial_weights:
            reason = f"this host lacks the outer optimizer's state of {state.fragment}; it restarts"
            self._ports.events.emit("optimizer-state-lost", reason=reason)
        return state_SN

    async def _residual_of(self, state: FragmentState) -> bytes:
        """Returns a fragment's residual, which its former reducer may hand on."""
        fragment = state.fragment
        if not state.residual:
            return b""
        residual = await self._ports.compute(self._ports.blobs.read, state.residual)
        if residual is not None:
            return residual
        max_bytes = max_packet_bytes(self._replica.weights.layout[fragment], FINE_CODEC)
        sources = [state.reducer] if self._view.peer(state.reducer).is_live else []
        try:
            downloader = self._links.downloader
            return await downloader.download(GetBlob(state.residual), max_bytes, sources)
        except DecentraError as error:
            reason = f"the run goes on without the rounding error of the last update of {fragment}"
            self._ports.events.emit("residual-lost", reason=reason, detail=str(error))
            return b""

    async def _pin_residuals(self) -> None:
        """Keeps on disk the residuals that the log names or may name, and deletes older ones."""
        wanted = {state.residual for state in self._view.state.fragment_states.values()}
        wanted |= {proposal.report.residual for proposal in self._proposals.values()}
        wanted = set(filter(None, wanted))
        if wanted != self._pinned_residuals:
            new = tuple(sorted(wanted - self._pinned_residuals))
            old = tuple(sorted(self._pinned_residuals - wanted))
            self._pinned_residuals = wanted
            await self._ports.compute(_repin, self._ports.blobs, new, old)

    # ------------------------------------------------------------ merging

    def _job_for(self, fragment: FragmentId, residual: bytes, state_SN: Tensor | None) -> MergeJob:
        view = self._view
        manifest = view.state.manifest
        fragment_state = view.state.fragment_states[fragment]
        layout = self._replica.weights.layout[fragment]
        self._inboxes.drop_stale(fragment)
        inbox = self._inboxes.of(fragment)
        awaited = self._trainers_to_await(fragment)
        bounds: SliceRound | Clipper
        if manifest.is_sync:
            deltas = {peer: inbox.deltas[peer] for peer in awaited}
            bounds = _describe_round(view.state, awaited)
        else:
            ahead = self._inboxes.trainers_ahead(fragment)
            deltas = inbox.select([peer for peer in awaited if peer not in ahead], loop_time())
            bounds = self._clippers.pop(fragment, Clipper(layout, manifest.outer.max_weight))
            # At the end, the votes of those that have left bound a late delta.
            if not view.state.is_stopping:
                bounds.keep_only({*view.trainers(fragment), *deltas})
        active_fraction = 1.0
        if view.plan.current_trainers:
            active_fraction = min(1.0, len(deltas) / max(1, len(view.trainers(fragment))))
        current = Round(
            manifest=manifest,
            fragment=layout,
            optimizer=self._optimizer,
            bounds=bounds,
            limit=limits.limit_of(manifest, fragment_state),
            active_fraction=active_fraction,
            residual=residual,
            state_SN=state_SN,
        )
        return MergeJob(current, fragment_state.entry, view.me, deltas)

    async def _merge(self, jobs: Sequence[MergeJob]) -> list[MergeResult]:
        try:
            results = await self._ports.compute(merge_all, jobs, self._ports.blobs)
        finally:
            for job in jobs:
                if isinstance(job.round.bounds, Clipper):
                    self._clippers[job.round.fragment.id] = job.round.bounds
        for job, result in zip(jobs, results, strict=True):
            waiting = self._inboxes.of(job.round.fragment.id).deltas
            for sender in result.damaged:
                if waiting.get(sender) is job.deltas[sender]:
                    del waiting[sender]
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


def _describe_round(state: RunState, senders: Sequence[PeerId]) -> SliceRound:
    number = len(state.closed_rounds) + 1
    counted = roster.counted_fractions(state)
    steps = {}
    unbounded = set()
    for peer in senders:
        participant = state.participants[state.members[peer].name]
        assert participant.data_size is not None
        declared = participant.data_size.steps_of(number, state.manifest.stop.num_slices)
        steps[peer] = counted[participant.name] * len(declared)
        if participant.is_unbounded:
            unbounded.add(peer)
    return SliceRound(steps, unbounded, state.progress or 0.0, number == state.last_round)


def _repin(blobs: BlobStore, new: Sequence[Digest], old: Sequence[Digest]) -> None:
    blobs.pin(*new, instead_of=old)
