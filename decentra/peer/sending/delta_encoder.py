"""Encodes a snapshot of the trainer's weights as deltas, in the worker thread.

A delta is the compressed difference between the live weights (the trainer's local model) and the
committed weights (the global model). There is one delta per fragment. The fragment's `DeltaTracker`
holds the delta, which is "in flight" until it has been merged into an update.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace

from torch import Tensor

from decentra.errors import TrainingError
from decentra.ids import FragmentId
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.peer.dependencies import Dependencies
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.peer.sending.finite_guard import FiniteGuard
from decentra.peer.tasks import report_failure
from decentra.peer.view import RunView
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol.messages import DeltaId


@dataclass
class DeltaEncoder:
    """Encodes the next delta of each fragment. `delta_id` identifies the latest set of deltas."""

    delta_id: DeltaId
    weights: WeightTable
    trainer_sync: TrainerSync
    deps: Dependencies
    view: RunView
    guard: FiniteGuard
    _num_checked_tokens: int = 0  # token count when the weights were last known to be finite

    def begin_batch(self) -> None:
        """Advances `delta_id`. The deltas of one round share an id, so their tokens count once."""
        number = self.delta_id.sequence_number + 1
        self.delta_id = replace(self.delta_id, sequence_number=number)

    async def encode(
        self,
        fragments: Sequence[FragmentId],
        is_last: Callable[[], bool],
        *,
        ends_batch: bool = True,
    ) -> bool:
        """Encodes one delta for each of the given fragments, and stores it in their trackers.

        Args:
            fragments: The fragments to encode. None of them may have a delta in flight.
            is_last: Returns whether these are the final deltas. It is called when the live weights
                are copied.
            ends_batch: Whether no further fragments follow with the same `delta_id`. Only then are
                all weights known to be finite.

        Returns:
            True on success. False if the live weights were not finite, in which case they have been
                reset to the committed weights.
        """
        trainer = self.trainer_sync.trainer

        async def use_snapshot() -> bool:
            num_tokens = trainer.totals.num_tokens
            try:
                await self._encode(fragments, is_last=is_last())
            except TrainingError as error:
                reason = f"{error}: training continues from the run's weights"
                report_failure(self.deps.events, "encode", reason)
                return False
            if ends_batch:
                self._num_checked_tokens = num_tokens
            return True

        num_unchecked = trainer.totals.num_tokens - self._num_checked_tokens
        is_finite = await trainer.read(fragments, use_snapshot)
        # Without new training steps, finite weights are no evidence that training has recovered.
        if (num_unchecked and ends_batch) or not is_finite:
            self.guard.record_delta(is_finite=is_finite)
        if not is_finite:
            await self.trainer_sync.discard_non_finite(self._num_checked_tokens)
            self._num_checked_tokens = trainer.totals.num_tokens
        return is_finite

    async def _encode(self, fragments: Sequence[FragmentId], *, is_last: bool) -> None:
        trainer = self.trainer_sync.trainer
        # Read the counts before any await: the trainer keeps running, and the copied weights do not
        # include its later steps.
        progress = {fragment: trainer.get_progress(fragment) for fragment in fragments}
        num_steps = trainer.totals.num_steps
        async with self.weights.lock:
            jobs = self._make_jobs(progress, is_last=is_last)
            trackers = await self.deps.compute(_encode_deltas, jobs, trainer.memory)
            for tracker in trackers:
                self.trainer_sync.put_tracker(tracker)
        sizes = [len(tracker.delta.packet) for tracker in trackers if tracker.delta is not None]
        if sizes:
            self.deps.events.emit(
                "deltas-encoded",
                sequence_number=self.delta_id.sequence_number,
                num_fragments=len(sizes),
                num_bytes=sum(sizes),
                num_steps=num_steps,
            )

    def _make_jobs(
        self, progress: Mapping[FragmentId, TrainerProgress], *, is_last: bool
    ) -> list[_EncodeJob]:
        jobs = []
        for fragment, fragment_progress in progress.items():
            tracker = self.trainer_sync.trackers.get(fragment)
            state = self.weights.get_state(fragment)
            if tracker is None or state is None:
                continue
            job = _EncodeJob(
                tracker=copy(tracker),
                weights_N=self.weights[fragment].values_N,
                progress=fragment_progress,
                delta_id=replace(self.delta_id, num_rollbacks=state.num_rollbacks),
                is_last=is_last,
                num_trainers=self.view.count_trainers(fragment),
            )
            jobs.append(job)
        return jobs


@dataclass(frozen=True)
class _EncodeJob:
    """A copy of a tracker, and the arguments for `DeltaTracker.encode`."""

    tracker: DeltaTracker
    weights_N: Tensor
    progress: TrainerProgress
    delta_id: DeltaId
    is_last: bool
    num_trainers: int


def _encode_deltas(jobs: Sequence[_EncodeJob], memory: SharedMemory) -> list[DeltaTracker]:
    """Encodes the deltas and returns the updated trackers. Blocking."""
    for job in jobs:
        live_N = memory.live(job.tracker.fragment.id)
        job.tracker.encode(
            live_N,
            job.weights_N,
            job.progress,
            job.delta_id,
            is_last=job.is_last,
            num_trainers=job.num_trainers,
        )
        decay_N = job.tracker.decay(live_N, job.weights_N)
        if decay_N is not None:
            memory.shift_snapshot(job.tracker.fragment.id, decay_N)
    return [job.tracker for job in jobs]
