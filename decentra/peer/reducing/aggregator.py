"""The task of a reducer: it merges the deltas of its fragments and sends the updates to the host.

`Reducer` keeps the deltas, `merge` computes, and the host decides whether an update counts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.outer.clipping import Clipper
from decentra.deltas.outer.step import FINE_CODEC
from decentra.errors import DecentraError
from decentra.ids import Digest, FragmentId, PeerId
from decentra.peer.network.links import Links
from decentra.peer.ports import Ports
from decentra.peer.reducing.merge import MergeJob, SliceRound, merge_all
from decentra.peer.reducing.reducer import SMALL_PACKET_BYTES, Reducer
from decentra.peer.reducing.update_checker import ProposedUpdate, UpdateChecker
from decentra.peer.tasks import Signal, loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.replica import Replica
from decentra.protocol import limits, roster, timing, validation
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


class Aggregator:
    """Merges the fragments that the plan gives to this peer, as soon as their deltas are here.

    Attributes:
        wakeup: Is set when `step` may have work.
    """

    def __init__(
        self,
        *,
        view: RunView,
        replica: Replica,
        reducer: Reducer,
        checker: UpdateChecker,
        links: Links,
        ports: Ports,
    ) -> None:
        self.wakeup = Signal(replica.changed, reducer.delta_arrived)
        self._view = view
        self._replica = replica
        self._reducer = reducer
        self._checker = checker
        self._links = links
        self._ports = ports
        self._clippers: dict[FragmentId, Clipper] = {}
        self._proposals: dict[FragmentId, _Proposal] = {}
        self._pinned_residuals: set[Digest] = set()

    async def step(self) -> bool:
        """Merges the next batch of fragments, and returns whether one was due.

        Raises:
            OSError: The disk is full.
            DecentraError: The host did not take the updates.
        """
        if not self._view.state.is_trusted(self._view.me) or not self._view.state.may_merge:
            return False
        await self._pin_residuals()
        batch = self._next_batch(loop_time())
        if not batch:
            return False
        residuals = {fragment: await self._residual_of(fragment) for fragment in batch}
        has_all_slices = self._has_all_slices()  # the roster may have changed meanwhile
        jobs = []
        for fragment, (start, residual) in residuals.items():
            if start == self._view.state.fragment_states[fragment].entry and has_all_slices:
                jobs.append(self._job_for(fragment, residual))
        updates = await self._merge(jobs)
        if updates:
            await self._propose(updates)
        return True

    # ------------------------------------------------------------ when

    def _awaited_trainers(self) -> AwaitedTrainers:
        """Returns the fragments that need an update from this peer, and whose deltas to expect."""
        view = self._view
        awaited = {}
        for fragment in view.fragments_to_reduce() if view.is_current else ():
            lacks_weights = view.is_host and not self._replica.is_newest(fragment)
            if lacks_weights or self._is_proposed(fragment):
                continue
            self._reducer.drop_stale(fragment)
            if self._reducer.inbox(fragment).deltas:
                awaited[fragment] = self._trainers_to_await(fragment)
        return awaited

    def _trainers_to_await(self, fragment: FragmentId) -> list[PeerId]:
        state = self._view.state
        if state.manifest.has_slices:
            # By name, so that the rounding of their sum does not depend on the peers' keys.
            return sorted(roster.senders(state, fragment), key=lambda p: state.members[p].name)
        return self._view.trainers(fragment, among=self._view.plan.current_trainers)

    def _has_all_slices(self) -> bool:
        """A run without slices has an empty roster."""
        state = self._view.state
        delivered = {state.members[peer].name for peer in self._reducer.delivered()}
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
            if self._view.state.manifest.has_slices:
                due += [fragment] if trainers else []
                continue
            due_at = self._reducer.inbox(fragment).due_at(trainers)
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
        due.sort(key=lambda fragment: self._reducer.inbox(fragment).start)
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
        until = self._reducer.small_delta_at + timing.LINGER_S
        if not self._view.plan.current_trainers:
            return until
        completed_at = []
        for fragment in due:
            deltas = self._reducer.inbox(fragment).deltas.values()
            if any(len(delta.packet) >= SMALL_PACKET_BYTES for delta in deltas):
                return until
            completed_at.append(max(delta.arrived_at for delta in deltas))
        return max(until, min(completed_at) + timing.TICK_S)

    # ------------------------------------------------------------ residuals

    async def _residual_of(self, fragment: FragmentId) -> tuple[int, bytes]:
        """Returns the fragment's newest entry and its residual, which its reducer may hand on."""
        state = self._view.state.fragment_states[fragment]
        if not state.residual:
            return state.entry, b""
        residual = await self._ports.compute(self._ports.blobs.read, state.residual)
        if residual is not None:
            return state.entry, residual
        max_bytes = max_packet_bytes(self._replica.weights.layout[fragment], FINE_CODEC)
        sources = [state.reducer] if self._view.peer(state.reducer).is_live else []
        try:
            downloader = self._links.downloader
            return state.entry, await downloader.download(
                GetBlob(state.residual), max_bytes, sources
            )
        except DecentraError as error:
            reason = f"the run goes on without the rounding error of the last update of {fragment}"
            self._ports.events.emit("residual-lost", reason=reason, detail=str(error))
            return state.entry, b""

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

    def _job_for(self, fragment: FragmentId, residual: bytes) -> MergeJob:
        view = self._view
        manifest = view.state.manifest
        fragment_state = view.state.fragment_states[fragment]
        layout = self._replica.weights.layout[fragment]
        self._reducer.drop_stale(fragment)
        inbox = self._reducer.inbox(fragment)
        awaited = self._trainers_to_await(fragment)
        slices = None
        if manifest.has_slices:
            deltas = {peer: inbox.deltas[peer] for peer in awaited}
            slices = _describe_round(view.state, awaited) if awaited else None
        else:
            deltas = inbox.select(awaited, loop_time())
        clipper = self._clippers.pop(fragment, Clipper(layout, manifest.outer.max_weight))
        return MergeJob(
            manifest=manifest,
            fragment=layout,
            start=fragment_state.entry,
            reducer=view.me,
            deltas=deltas,
            trainers=view.trainers(fragment),
            takes_turns=bool(view.plan.current_trainers),
            limit=limits.limit_of(manifest, fragment_state),
            residual=residual,
            clipper=clipper,
            slices=slices,
            is_stopping=view.state.is_stopping,
        )

    async def _merge(self, jobs: Sequence[MergeJob]) -> list[ProposedUpdate]:
        try:
            results = await self._ports.compute(merge_all, jobs, self._ports.blobs)
        finally:
            self._clippers |= {job.fragment.id: job.clipper for job in jobs}
        updates = []
        for job, result in zip(jobs, results, strict=True):
            waiting = self._reducer.inbox(job.fragment.id).deltas
            for sender in result.damaged:
                if waiting.get(sender) is job.deltas[sender]:
                    del waiting[sender]
            if result.report is not None:
                updates.append((result.report, result.packet))
        return updates

    async def _propose(self, updates: Sequence[ProposedUpdate]) -> None:
        view = self._view
        host_process = view.peer(view.host).process
        reports = tuple(report for report, _ in updates)
        if view.is_host:
            await self._checker.accept(updates)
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
