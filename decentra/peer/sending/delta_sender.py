"""Turns this peer's training into deltas.

`DeltaSchedule` says when, a `DeltaTracker` for each fragment encodes them, and `DeltaPusher`
delivers them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from itertools import filterfalse

from torch import Tensor

from decentra.errors import TrainingError
from decentra.ids import Digest, FragmentId
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.peer.network.session import ServiceSession
from decentra.peer.ports import Ports
from decentra.peer.sending.delta_pusher import DeltaPusher
from decentra.peer.sending.delta_schedule import DeltaSchedule
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.peer.tasks import Signal, loop_time, report_failure
from decentra.peer.weights.replica import Replica
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.protocol import validation
from decentra.protocol.messages import DeltaId


class DeltaSender:
    """The task that encodes deltas when they are due and has them delivered.

    Args:
        process: Identifies this process of the peer in its delta ids.
        session: The stream to the service.
        replica: The committed weights.
        trainer_sync: The trainer and the trackers.
        schedule: Says when deltas are due.
        pusher: Delivers them.
        ports: The worker and the events.

    Attributes:
        wakeup: Is set when `step` may have work.
        is_done: Is set once the trainer has made its steps, or the run is stopping.
    """

    def __init__(
        self,
        *,
        process: str,
        session: ServiceSession,
        replica: Replica,
        trainer_sync: TrainerSync,
        schedule: DeltaSchedule,
        pusher: DeltaPusher,
        ports: Ports,
    ) -> None:
        self.schedule = schedule
        self.pusher = pusher
        self.wakeup = Signal(session.changed, replica.progressed, schedule.timer, pusher.changed)
        self.is_done = asyncio.Event()
        self._session = session
        self._replica = replica
        self._trainer_sync = trainer_sync
        self._ports = ports
        self._delta_id = DeltaId(process, 0)  # the newest batch's delta id
        self._final_steps = 0  # the trainer's steps when `is_done` was set
        # Fragments that no token had trained, with the weights and the steps at that time.
        self._untrained: dict[FragmentId, tuple[Digest, int]] = {}
        self._cut_off: set[FragmentId] = set()  # their last deltas after a stop left something out
        trainer_sync.trainer.watch_steps(self._on_trainer_steps)

    @property
    def has_sent_all(self) -> bool:
        """Whether the trainer has made its steps, and the log has all that it will take of them."""
        trackers = self._trainer_sync.trackers
        if not self._final_steps or not trackers:
            return False
        return all(self._is_merged(fragment) or fragment in self._cut_off for fragment in trackers)

    def _is_merged(self, fragment: FragmentId) -> bool:
        tracker = self._trainer_sync.trackers[fragment]
        return tracker.is_complete and tracker.num_steps >= self._final_steps

    async def step(self, pushes: asyncio.TaskGroup) -> bool:
        """Encodes the deltas that are due, and starts to deliver all that reducers lack."""
        trainer = self._trainer_sync.trainer
        view = self._session.view
        now = loop_time()
        if view.swarm.is_stopping or (trainer.is_finished and not self._final_steps):
            self._final_steps = max(1, trainer.totals.num_steps)
            self.is_done.set()
            self._cut_off_unmerged()
        self.schedule.pace_trainer()
        if self.schedule.should_encode(now):
            await self._encode_batch()
            self.schedule.pace_trainer()
        if self._session.is_open:
            # The weights of an unsettled fragment may come from entries that the run has lost.
            is_unsettled = self._replica.backlog.is_unsettled
            self.pusher.push(filterfalse(is_unsettled, self._trainer_sync.trackers), pushes)
        return False

    def _cut_off_unmerged(self) -> None:
        """Gives up the progress for which a run that is stopping takes no further delta."""
        view = self._session.view
        for fragment, tracker in self._trainer_sync.trackers.items():
            has_left = validation.has_deltas_left(view.state.newest_delta(view.me, fragment))
            if has_left or tracker.delta is not None or self._is_merged(fragment):
                continue
            if not self._cut_off:
                reason = "the run is ending, and takes only a part of this peer's last steps"
                report_failure(self._ports.events, "sending the last deltas", reason)
            self._cut_off.add(fragment)

    def _on_trainer_steps(self) -> None:
        if self._trainer_sync.trainer.is_finished or self.schedule.is_due(loop_time()):
            self.wakeup.set()

    def _free_fragments(self) -> list[FragmentId]:
        """Returns the fragments that have no delta in flight and may have new progress."""
        weights = self._replica.weights
        num_steps = self._trainer_sync.trainer.totals.num_steps
        free = []
        for fragment, tracker in self._trainer_sync.trackers.items():
            if tracker.delta is not None or fragment not in weights or fragment in self._cut_off:
                continue
            if self._untrained.get(fragment) != (weights[fragment].digest, num_steps):
                free.append(fragment)
        return free

    async def _encode_batch(self) -> None:
        fragments = self._free_fragments()
        if not fragments:
            return
        trainer = self._trainer_sync.trainer
        began = loop_time()
        self._delta_id = replace(self._delta_id, sequence_number=self._delta_id.sequence_number + 1)
        await trainer.read(fragments, partial(self._encode_snapshot, fragments))

        packet_bytes = {}
        for fragment in fragments:
            tracker = self._trainer_sync.trackers.get(fragment)
            if tracker is None:
                continue  # the expert has moved to another peer meanwhile
            if tracker.delta is not None:
                packet_bytes[fragment] = len(tracker.delta.packet)
                continue
            self._untrained[fragment] = (self._replica.weights[fragment].digest, tracker.num_steps)
            self.pusher.announce_untrained(fragment, self._delta_id)
        self.schedule.start_batch(packet_bytes, began)
        if packet_bytes:
            self._ports.events.emit(
                "deltas-encoded",
                sequence_number=self._delta_id.sequence_number,
                num_fragments=len(packet_bytes),
                num_bytes=sum(packet_bytes.values()),
                num_steps=trainer.totals.num_steps,
            )
        elif self._final_steps:
            self._session.is_heartbeat_due.set()

    async def _encode_snapshot(self, fragments: Sequence[FragmentId], is_replaced: bool) -> None:
        """Encodes the live weights that the trainer has just copied to the shared memory."""
        try:
            if is_replaced:
                raise TrainingError("the training loop loaded other weights")
            await self._encode(fragments)
        except TrainingError as error:
            trackers = self._trainer_sync.trackers
            await self._trainer_sync.discard_progress([f for f in fragments if f in trackers])
            reason = f"{error}: it goes on from the run's weights"
            report_failure(self._ports.events, "encode", reason)

    async def _encode(self, fragments: Sequence[FragmentId]) -> None:
        trainer = self._trainer_sync.trainer
        weights = self._replica.weights
        # Read these before any wait: the trainer goes on, and the copy lacks its later steps.
        progress = {fragment: trainer.progress_of(fragment) for fragment in fragments}
        is_last = self.schedule.is_ending
        self._delta_id = replace(self._delta_id, epochs=self.schedule.epochs)
        async with weights.lock:
            jobs = self._jobs_for(progress, is_last=is_last)
            for tracker in await self._ports.compute(_encode_deltas, jobs, trainer.memory):
                self._trainer_sync.put_tracker(tracker)

    def _jobs_for(
        self, progress: Mapping[FragmentId, TrainerProgress], *, is_last: bool
    ) -> list[_EncodeJob]:
        weights = self._replica.weights
        jobs = []
        for fragment, fragment_progress in progress.items():
            tracker = self._trainer_sync.trackers.get(fragment)
            state = weights.state_of(fragment)
            if tracker is None or state is None:
                continue
            job = _EncodeJob(
                tracker=copy(tracker),
                weights_N=weights[fragment].values_N,
                progress=fragment_progress,
                delta_id=replace(self._delta_id, num_rollbacks=state.num_rollbacks),
                is_last=is_last,
            )
            jobs.append(job)
        return jobs


@dataclass(frozen=True)
class _EncodeJob:
    """A copy of a tracker, and the arguments of its `encode`."""

    tracker: DeltaTracker
    weights_N: Tensor
    progress: TrainerProgress
    delta_id: DeltaId
    is_last: bool


def _encode_deltas(jobs: Sequence[_EncodeJob], memory: SharedMemory) -> list[DeltaTracker]:
    """Returns the trackers with their new deltas. Blocks."""
    for job in jobs:
        live_N = memory.live(job.tracker.fragment.id)
        job.tracker.encode(live_N, job.weights_N, job.progress, job.delta_id, is_last=job.is_last)
    return [job.tracker for job in jobs]
