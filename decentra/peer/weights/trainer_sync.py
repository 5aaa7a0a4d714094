"""Propagates the global model to a peer's training process (the trainer).

This code runs in the peer's networking process, which holds a replica of the global model, called
the committed weights. It copies them through shared memory into the trainer's model (the live
weights). This happens at startup, when the peer's experts are reassigned, and when local steps must
be discarded.

Weights are transferred in fragments. Each trained fragment has a `DeltaTracker`, which records the
local steps that have been merged into the global model.
"""

from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from copy import copy

from decentra.config.rules import CodecRules
from decentra.ids import FragmentId, is_trained
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_proxy import MAX_IN_FLIGHT_ELEMENTS, TrainerProxy
from decentra.peer.dependencies import Dependencies
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.peer.weights.apply import LiveFragment, Packer, put_weights
from decentra.peer.weights.weight_table import WeightTable
from decentra.storage.fragment_store import FragmentStore


class TrainerSync:
    """Keeps the trainer's live weights in sync with this peer's committed weights.

    Trackers are copy-on-write: a job in the worker thread modifies a copy, and `put_tracker` swaps
    it in.

    Attributes:
        trainer: The proxy for the training process.
        is_rewinding: Whether the trainer still has weights from before a rollback. A host that has
            lost recent updates has the same effect as a rollback.
        num_rewinds: The number of rollbacks that the trainer has recovered from.
        num_discarded_tokens: The number of tokens in steps that were discarded as non-finite.
    """

    def __init__(
        self, trainer: TrainerProxy, codecs: CodecRules, weights: WeightTable, deps: Dependencies
    ) -> None:
        self.trainer = trainer
        self.is_rewinding = False
        self.num_rewinds = 0
        self.num_discarded_tokens = 0
        self._codecs = codecs
        self._weights = weights
        self._deps = deps
        self._trackers: dict[FragmentId, DeltaTracker] = {}
        self._experts: tuple[int, ...] | None = None

    @property
    def trackers(self) -> Mapping[FragmentId, DeltaTracker]:
        """The tracker of each fragment that this peer trains."""
        return self._trackers

    def put_tracker(self, tracker: DeltaTracker) -> None:
        """Stores the tracker that a job returned. Requires `WeightTable.lock`."""
        assert self._weights.lock.locked()
        self._trackers[tracker.fragment.id] = tracker

    def live_fragment(self, fragment: FragmentId) -> LiveFragment:
        """Returns the trainer state that a job needs to update a fragment's live weights."""
        return LiveFragment(
            memory=None if self.trainer.is_paused else self.trainer.memory,
            tracker=copy(self._trackers.get(fragment)),
            progress=self.trainer.get_progress(fragment),
            pack=self._get_packer(fragment),
        )

    async def apply_placement(self, experts: tuple[int, ...]) -> None:
        """Applies a new expert assignment. The non-expert fragments are trained by all peers."""
        if experts == self._experts:
            return
        self._experts = experts
        fragments = self._weights.layout.fragments
        trained = frozenset(f.id for f in fragments if is_trained(f.module, experts))
        if trained == self.trainer.trained:
            return
        await self.trainer.set_trained(trained)

        removed = self._trackers.keys() - trained
        added = trained - self._trackers.keys()
        async with self._weights.lock:  # otherwise a running job could restore a deleted tracker
            for fragment in removed:
                del self._trackers[fragment]  # its unsent progress is discarded
        changed = sorted(fragment for fragment in removed | added if fragment in self._weights)
        if not self.trainer.is_paused:
            await self.load(changed)  # newly assigned experts were frozen and need fresh weights
        for fragment in sorted(added):
            self._trackers[fragment] = self._new_tracker(fragment)
        await self._weights.set_trained(trained)

    async def start_training(self) -> None:
        """Sends the initial weights to the trainer and starts it, if it is still waiting."""
        trained = self.trainer.trained
        if not self.trainer.is_paused or not trained or not trained <= self._weights.keys():
            return
        await self.load(self._weights)
        await self.trainer.start_training()
        self._deps.events.emit("training")

    async def load(self, fragments: Iterable[FragmentId]) -> None:
        """Replaces the live weights of these fragments with the committed ones."""
        async for batch in self.batches(fragments):
            async with self._weights.lock:
                stores = [self._weights[fragment] for fragment in batch]
                packers = [self._get_packer(fragment) for fragment in batch]
                await self._deps.compute(_load_weights, self.trainer.memory, stores, packers)
            self.trainer.send_pending()

    async def discard_progress(self, fragments: Collection[FragmentId]) -> None:
        """Discards the progress since the last merged delta, and reloads the committed weights."""
        async with self._weights.lock:
            for fragment in self._trackers.keys() & fragments:
                self._trackers[fragment].forget(self.trainer.get_progress(fragment))
        await self.load(fragments)

    async def discard_non_finite(self, num_finite_tokens: int) -> None:
        """Resets the trainer to the committed weights, and counts the lost steps as discarded.

        Args:
            num_finite_tokens: The trainer's token count when its weights were last finite.
        """
        await self.discard_progress(list(self._trackers))
        await self.trainer.wait_until_applied()
        async with self._weights.lock:
            for fragment, tracker in self._trackers.items():
                tracker.forget(self.trainer.get_progress(fragment))
        self.num_discarded_tokens += self.trainer.totals.num_tokens - num_finite_tokens

    def end_rewind(self) -> None:
        """Marks the recovery from a rollback as complete, and clears the outdated losses."""
        self.is_rewinding = False
        self.num_rewinds += 1
        self.trainer.forget_losses()

    async def batches(self, fragments: Iterable[FragmentId]) -> AsyncIterator[list[FragmentId]]:
        """Yields the fragments in small batches, with backpressure from the trainer.

        Waiting for the trainer to consume earlier batches bounds the temporary memory usage.
        """
        batch: list[FragmentId] = []
        num_elements = 0
        for fragment in list(fragments):
            if num_elements >= MAX_IN_FLIGHT_ELEMENTS:
                await self.trainer.wait_for_capacity()
                yield batch
                batch = []
                num_elements = 0
            batch.append(fragment)
            num_elements += self._weights.layout[fragment].num_elements
        if batch:
            await self.trainer.wait_for_capacity()
            yield batch

    def _get_packer(self, fragment: FragmentId) -> Packer | None:
        bits = self.trainer.get_packed_bits(fragment)
        if not bits:
            return None
        pack, layout = self._deps.model.pack, self._weights.layout[fragment]
        return lambda values_N: pack(layout, values_N, bits)

    def _new_tracker(self, fragment: FragmentId) -> DeltaTracker:
        progress = self.trainer.get_progress(fragment)
        return DeltaTracker(
            self._weights.layout[fragment],
            self._codecs,
            counted_tokens=progress.tokens,
            num_steps=progress.num_steps,
        )


def _load_weights(
    memory: SharedMemory, stores: Sequence[FragmentStore], packers: Sequence[Packer | None]
) -> None:
    for store, pack in zip(stores, packers, strict=True):
        put_weights(memory, store, pack)
