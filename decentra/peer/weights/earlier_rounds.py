"""Tracks which past versions of the model a peer can restore, for rollbacks and downloads.

A peer stores full weights periodically, along with the updates in between, so it can rebuild recent
rounds by replay. Older files are garbage-collected. To keep older rounds restorable, the host
checkpoints some of them. A checkpoint is an index of the round's existing files, which are then
exempt from garbage collection (pinned). Clients download a checkpoint by the hash of its index.

Terms:
    milestone: A round whose checkpoint is never deleted, such as the last round of a stage.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence

from decentra.ids import Digest, compute_digest
from decentra.peer.dependencies import Dependencies
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import fragment_progress, log, serialization
from decentra.protocol.messages import RestorePoint, RoundCheckpoint
from decentra.protocol.run_state import RunState
from decentra.storage.files import BlobStore
from decentra.storage.fragment_files import RoundIndex
from decentra.storage.replica_state import ReplicaState
from decentra.storage.retention import make_retention

# The number of rounds to track. The updates of older rounds have usually been garbage-collected.
NUM_RECENT_ROUNDS = 160


class EarlierRounds(ABC):
    """Maps recent rounds to their positions in the log, and manages the host's checkpoints.

    The coroutines of this class must be called from the task that applies updates. That task
    deletes old files, so calling them from another task would be a race condition.
    """

    def __init__(self, state: RunState, weights: WeightTable, deps: Dependencies) -> None:
        self._state = state
        self._weights = weights
        self._deps = deps
        self._retention = make_retention(state.rules)
        self._recent: dict[int, RestorePoint] = {}  # by round, oldest first
        self._invalidated: set[RoundCheckpoint] = (
            set()
        )  # checkpoints of rounds that were rolled back

    @property
    def recent(self) -> tuple[RestorePoint, ...]:
        """The latest rounds, oldest first, including those whose files this peer lacks."""
        return tuple(self._recent.values())

    @property
    def checkpoints(self) -> tuple[RoundCheckpoint, ...]:
        """The checkpoints that have not been rolled back, oldest first."""
        return tuple(sorted(self._weights.checkpoints.keys() - self._invalidated))

    def on_entry(self, entry: log.Entry) -> None:
        """Records the round that a new log entry completes, and invalidates rolled-back rounds.

        Call this method after `entry` has been applied to the run's state.
        """
        ends_stage = isinstance(entry, log.Ended) or (
            # If a finished run was resumed, its `Ended` entry already closed the previous stage.
            isinstance(entry, log.Staged) and entry.start != self._state.resumed
        )
        if ends_stage or isinstance(entry, log.Commit | log.Rollback | log.Snapshot):
            self._update(is_rollback=isinstance(entry, log.Rollback), ends_stage=ends_stage)

    @abstractmethod
    def _update(self, *, is_rollback: bool, ends_stage: bool) -> None:
        """Calls `_record` if the current weights are those of the current round."""

    def _current_point(self) -> RestorePoint:
        state = self._state
        weights = {
            fragment: fragment_state.weights
            for fragment, fragment_state in state.fragment_states.items()
        }
        return RestorePoint(
            state.num_rounds, state.last_weight_change, log.combined_digest(weights)
        )

    def _record(
        self, point: RestorePoint, last_valid: int, permanent: Collection[int] = ()
    ) -> None:
        """Adds a round, and invalidates those after `last_valid` unless they are in `permanent`."""

        def is_valid(previous_point: RestorePoint) -> bool:
            return previous_point.round <= last_valid or previous_point.round in permanent

        points = {existing.round: existing for existing in filter(is_valid, self.recent)}
        points.setdefault(point.round, point)
        self._recent = dict(list(points.items())[-NUM_RECENT_ROUNDS:])
        for checkpoint in self._weights.checkpoints:
            if not is_valid(checkpoint.point) and checkpoint.point.weights != point.weights:
                self._invalidated.add(checkpoint)

    def stored(self) -> dict[RestorePoint, RoundIndex]:
        """Returns the rounds that this peer can reconstruct, each with the index of its files."""
        stored = {
            checkpoint.point: self._weights.checkpoints[checkpoint]
            for checkpoint in self.checkpoints
        }
        for point in self.recent:
            if index := self._get_index(point):
                stored[point] = index
        return stored

    def _get_index(self, point: RestorePoint) -> RoundIndex | None:
        fragments = (store.files.until(point.entry) for store in self._weights.values())
        index = RoundIndex(tuple(filter(None, fragments)))
        return index if log.combined_digest(index.weights) == point.weights else None

    # ------------------------------------------------------------ The host's checkpoints

    async def load(self, saved: ReplicaState) -> None:
        """Restores the state saved by an earlier process. Drops checkpoints with missing files."""
        self._recent = {point.round: point for point in saved.recent_rounds}
        for checkpoint in saved.checkpoints:
            index = await self._deps.compute(_pin_stored, self._deps.blobs, checkpoint.index)
            if index is not None:
                self._weights.checkpoints[checkpoint] = index

    async def take_due_checkpoints(self, position: int) -> None:
        """Creates the checkpoints that the retention policy requires, and releases the others.

        Args:
            position: The number of the latest log entry that this peer has applied to its weights.

        Raises:
            OSError: The disk is full.
        """
        await self._release(sorted(self._invalidated))
        newest = max((checkpoint.point.round for checkpoint in self.checkpoints), default=0)
        open_round = max(self._recent, default=0)
        for point in self.recent:
            is_new = point.round > newest and point.entry <= position
            is_due = point.round < open_round and self._retention.needs_checkpoint(point.round)
            if is_new and (is_due or point.round in self._state.milestones):
                await self._add_checkpoint(point, self._get_index(point))

    async def _add_checkpoint(self, point: RestorePoint, index: RoundIndex | None) -> None:
        if index is None or any(
            existing.point.round == point.round for existing in self.checkpoints
        ):
            return
        digest = await self._deps.compute(_store_and_pin, self._deps.blobs, index)
        checkpoint = RoundCheckpoint(point, digest, self._state.last_commit)
        self._weights.checkpoints[checkpoint] = index
        if self._recent.get(point.round) != point:  # rolled back in the meantime
            self._invalidated.add(checkpoint)

        milestones = self._state.milestones
        numbers = {existing.point.round for existing in self.checkpoints} - milestones
        retained = {*self._retention.rounds_to_keep(numbers), *milestones}
        await self._release(
            [existing for existing in self.checkpoints if existing.point.round not in retained]
        )

    async def _release(self, checkpoints: Sequence[RoundCheckpoint]) -> None:
        for checkpoint in checkpoints:
            self._invalidated.discard(checkpoint)
            index = self._weights.checkpoints.pop(checkpoint)
            await self._deps.compute(_unpin, self._deps.blobs, checkpoint.index, index)


class SyncEarlierRounds(EarlierRounds):
    """The rounds of a synchronous run, in which one commit updates all fragments.

    The run repeats the rounds that were rolled back, which invalidates their milestones.
    """

    def newest_closed(self) -> tuple[RestorePoint, RoundIndex] | None:
        """Returns the latest completed round that can be reconstructed."""
        stored = self.stored()
        newest = max(filter(self._state.has_round, stored), default=None)
        return None if newest is None else (newest, stored[newest])

    async def checkpoint_newest_closed(self) -> None:
        """Checkpoints the latest completed round before the host downloads newer weights.

        If the download fails partway, the host has fragments from different rounds. It can then
        roll back to this checkpoint to get a consistent model.

        Raises:
            OSError: The disk is full.
        """
        if newest := self.newest_closed():
            await self._add_checkpoint(*newest)

    def _update(self, *, is_rollback: bool, ends_stage: bool) -> None:
        point = self._current_point()
        self._record(point, last_valid=point.round - 1)


class AsyncEarlierRounds(EarlierRounds):
    """The rounds of an asynchronous run, in which fragments are updated independently.

    We define a round's weights as those right after the update of the non-expert parameters. If
    only experts are trained, we use the last weights before the round counter increases. For the
    last round of a stage or run, we use the final weights.

    After a rollback, the run continues with new round numbers, so its milestones remain valid.
    """

    def __init__(self, state: RunState, weights: WeightTable, deps: Dependencies) -> None:
        super().__init__(state, weights, deps)
        # The round that the latest rollback restored. The end of a stage must not replace it.
        self._sealed_round: int | None = None

    async def load(self, saved: ReplicaState) -> None:
        await super().load(saved)
        # The latest checkpoint may be a rollback target, so treat its weights as final.
        self._sealed_round = max(
            (checkpoint.point.round for checkpoint in self.checkpoints), default=None
        )

    def _update(self, *, is_rollback: bool, ends_stage: bool) -> None:
        state = self._state
        number = state.num_rounds
        is_known = number == max(self._recent, default=None) and not is_rollback
        is_closed = (
            fragment_progress.has_dense_module(state.fragment_states) or number in state.milestones
        )
        if is_known and is_closed and not ends_stage:
            return
        point = self._current_point()
        last_valid = number - 1
        if is_rollback:
            last_valid = min(last_valid, self._find_round(point.weights))
            self._sealed_round = number
        permanent = set(state.milestones)
        if ends_stage and number != self._sealed_round:
            permanent.discard(number)
        self._record(point, last_valid, permanent)

    def _find_round(self, weights: Digest) -> int:
        """Returns the latest known round with these weights, or the current round if none.

        Round numbers keep increasing after a rollback, so only the weights identify its target.
        """
        if weights == self._state.get_round_weights(0):
            return 0
        known_points = [*self.recent, *(checkpoint.point for checkpoint in self.checkpoints)]
        numbers = [point.round for point in known_points if point.weights == weights]
        return max(numbers, default=self._state.num_rounds)


def _store_and_pin(blobs: BlobStore, index: RoundIndex) -> Digest:
    blob = serialization.to_bytes(index)
    digest = compute_digest(blob)
    blobs.put(digest, blob)
    blobs.sync(digest)
    blobs.pin(digest, *index.digests)
    return digest


def _pin_stored(blobs: BlobStore, digest: Digest) -> RoundIndex | None:
    blob = blobs.read(digest)
    index = None if blob is None else RoundIndex.parse(blob)
    if index is None or not all(map(blobs.has, index.digests)):
        return None
    blobs.pin(digest, *index.digests)
    return index


def _unpin(blobs: BlobStore, digest: Digest, index: RoundIndex) -> None:
    blobs.pin(replaces=[digest, *index.digests])
