"""Applies downloaded updates to a peer's weights, in a worker thread.

A training peer has two copies of the model. The committed weights are its replica of the global
model. The live weights are in the training process (the trainer), and also contain the local steps
that have not been merged yet. A global update is added to both copies. If the update includes this
peer's own delta, that delta is subtracted from the live weights so that it is not counted twice.
`delta_tracker` has the formulas.

Each job handles one fragment. It performs one "change": adding an update, or overwriting the
fragment with fully downloaded weights. The host's replicated log lists the updates in order, along
with the hash of the resulting weights.

Shapes: N is the number of elements in a fragment.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from decentra.deltas.compression.packet import decode_packet
from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import FragmentId
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.protocol import log
from decentra.runtime.system import map_in_threads
from decentra.storage.fragment_files import AppliedUpdate
from decentra.storage.fragment_store import FragmentStore, decode_weights
from decentra.storage.replica_state import PendingChange

Packer = Callable[[Tensor], Tensor]  # `ModelFunctions.pack` for one fragment


@dataclass(frozen=True)
class LiveFragment:
    """The trainer's state for one fragment.

    Attributes:
        memory: The shared memory for sending weight changes to the trainer. None before the trainer
            has started.
        tracker: Records which local steps have been merged. It is a copy, which the job modifies in
            place. None if this peer does not train the fragment.
        progress: The trainer's steps and tokens so far.
        pack: Quantizes the weights for the trainer. None if the trainer stores them exactly.
    """

    memory: SharedMemory | None
    tracker: DeltaTracker | None
    progress: TrainerProgress
    pack: Packer | None = None


@dataclass(frozen=True)
class ApplyJob:
    """The inputs for applying one change to one fragment.

    Attributes:
        change: The operation to perform, and the version of the fragment that it produces.
        payload: The encoded update, or the fragment's full weights.
        store: The committed weights. The job has exclusive access to their tensor. Empty for a new
            fragment.
        state_before: The fragment's state in the log before this change.
        live: The trainer's state for the fragment. None if this peer has no trainer.
    """

    change: PendingChange
    payload: bytes
    store: FragmentStore
    state_before: log.FragmentState | None
    live: LiveFragment | None

    @property
    def tracker(self) -> DeltaTracker | None:
        return None if self.live is None else self.live.tracker


@dataclass(frozen=True)
class AppliedChange:
    """The result of an `ApplyJob`.

    Attributes:
        change: The change that was applied.
        store: The new committed weights.
        tracker: The new tracker, if this peer trains the fragment.
        is_recovery: Whether existing weights were replaced with full weights.
        is_damaged: Whether the weights failed their hash check and could not be repaired from disk.
    """

    change: PendingChange
    store: FragmentStore
    tracker: DeltaTracker | None
    is_recovery: bool
    is_damaged: bool = False


@dataclass
class BatchResult:
    """The results of `apply_batch`. Changes that are not listed in `applied` had no effect.

    Attributes:
        applied: The changes that were applied.
        unreadable: The error message for each fragment with an invalid payload.
        disk_error: The error that ended the batch early.
    """

    applied: list[AppliedChange] = field(default_factory=list)
    unreadable: dict[FragmentId, str] = field(default_factory=dict)
    disk_error: OSError | None = None


def apply_batch(
    jobs: Sequence[ApplyJob], checkpoint_rounds: int | None = None, num_threads: int = 1
) -> BatchResult:
    """Applies one change per fragment, and writes any checkpoints that are due. Blocking.

    Errors are returned rather than raised, because other fragments may already have been modified
    in place.

    Args:
        jobs: The changes, at most one for each fragment.
        checkpoint_rounds: The rounds between two checkpoints, if all fragments take theirs in the
            same round. Otherwise each store decides for itself.
        num_threads: The number of fragments to update in parallel.
    """
    result = BatchResult()

    def apply(job: ApplyJob) -> AppliedChange | None:
        try:
            return None if result.disk_error else _apply(job)
        except RejectedPayload as error:
            result.unreadable[job.change.fragment] = str(error)
        except OSError as error:
            result.disk_error = error
        return None

    # Only updates run in parallel. Loading full weights deletes files that other fragments may also
    # use.
    may_overlap = all(job.change.update is not None and job.live is None for job in jobs)
    result.applied = list(
        filter(None, map_in_threads(apply, jobs, num_threads if may_overlap else 1))
    )
    if result.disk_error is not None:
        return result
    result.applied = [_checkpoint_if_due(applied, checkpoint_rounds) for applied in result.applied]
    return result


def _apply(job: ApplyJob) -> AppliedChange:
    is_update = job.change.update is not None and not job.store.is_empty
    if is_update:
        store, difference_N = _add_update(job)
    else:
        store, difference_N = _replace_weights(job)

    if job.live is not None:
        if difference_N is None or _is_reset(job):
            _reload_live(job.live, job.change, store, drops_progress=difference_N is not None)
        else:
            _shift_live(job.live, job.change, difference_N)
    is_recovery = not is_update and not job.store.is_empty
    return AppliedChange(job.change, store, job.tracker, is_recovery)


def _add_update(job: ApplyJob) -> tuple[FragmentStore, Tensor | None]:
    """Returns the new store, and the decoded update if this peer trains the fragment."""
    assert job.change.update is not None
    state = job.change.fragment_state
    update_N = None
    if job.tracker is not None:
        update_N = decode_packet(job.payload, job.store.fragment).dense()
    step = AppliedUpdate(state.entry, job.change.update, state.weights)
    return job.store.apply(step, job.payload, update_N), update_N


def _replace_weights(job: ApplyJob) -> tuple[FragmentStore, Tensor | None]:
    """Returns the new store, and the difference to the old weights if it is needed and known."""
    state = job.change.fragment_state
    values_N = decode_weights(job.store.fragment, job.payload)
    difference_N = None
    if job.tracker is not None and not job.store.is_empty:
        if job.store.digest:
            difference_N = values_N - job.store.values_N
        elif job.state_before is not None and job.state_before.weights == state.weights:
            # The committed weights were corrupted in memory, but the live weights are intact.
            difference_N = torch.zeros_like(values_N)
    return job.store.overwrite(state.entry, state.weights, values_N), difference_N


def _is_reset(job: ApplyJob) -> bool:
    """Returns whether this change includes a rollback that also discards unmerged local steps."""
    if job.state_before is None:
        return False
    return job.change.fragment_state.num_resets > job.state_before.num_resets


def _reload_live(
    live: LiveFragment, change: PendingChange, store: FragmentStore, *, drops_progress: bool
) -> None:
    """Replaces the live weights with the committed ones."""
    if live.tracker is not None:
        live.tracker.settle(change.fragment_state, change.own_delta)
        live.tracker.forget(live.progress if drops_progress else None)
    if live.memory is not None:
        put_weights(live.memory, store, live.pack)


def put_weights(memory: SharedMemory, store: FragmentStore, pack: Packer | None) -> None:
    """Sends committed weights to the trainer, quantized by `pack` if it is given."""
    if pack is None:
        memory.put("load", store.fragment.id, store.values_N)
    else:
        memory.put("load-packed", store.fragment.id, pack(store.values_N))


def _shift_live(live: LiveFragment, change: PendingChange, difference_N: Tensor) -> None:
    """Adds the global update to the live weights, minus this peer's own merged delta."""
    tracker = live.tracker
    assert tracker is not None, "only trained fragments have a difference"
    own_delta = tracker.settle(change.fragment_state, change.own_delta)
    if own_delta is not None and change.own_delta is not None:
        tracker.subtract_merged(difference_N, own_delta, change.own_delta.step_fraction)
    if live.memory is not None:
        live.memory.put("shift", change.fragment, difference_N)


def _checkpoint_if_due(applied: AppliedChange, checkpoint_rounds: int | None) -> AppliedChange:
    store = applied.store
    is_due = store.needs_checkpoint
    if checkpoint_rounds and applied.change.update is not None:
        state = applied.change.fragment_state
        is_due = (state.round or state.num_updates) % checkpoint_rounds == 0
    if not is_due:
        return applied
    try:
        store = store.verify()
        store = store.take_checkpoint()
    except IntegrityError:
        return replace(applied, is_damaged=True)
    except OSError:
        pass  # the disk is full, so the checkpoint is tried again after the next update
    return replace(applied, store=store)
