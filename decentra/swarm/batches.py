"""Reads a user's loader from the step at which a synchronous run needs this peer.

That takes an order which a restarted process can repeat. The loop's own random generators are never
seeded or restored for it: with differential privacy, noise that is used twice can be subtracted.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader

from decentra.errors import ConfigError, TrainingError
from decentra.swarm.counting import length_of

Item = TypeVar("Item")

NUM_SEEDS = 1 << 64  # that torch accepts
MAX_BATCHES_PER_STEP = 2048  # more than a loop accumulates, but not than a warm-up has
NUM_COMPARED_STEPS = 4  # overflows also add batches to a step, but not to each alike
NO_STEP_ADVICE = (
    "If gradients overflow in fp16, train in bf16 or fp32. Otherwise give Swarm the optimizer, or "
    "call swarm.step()"
)


def sampler_owner(loader: object) -> Any:
    """Returns the part of a `DataLoader` whose `sampler` orders the rows, or else the loader."""
    owner: Any = loader
    while getattr(owner, "batch_sampler", None) is not None:  # accelerate nests them
        owner = owner.batch_sampler
    return owner


def takes_generator(sampler: object) -> bool:
    """Returns whether a sampler draws its order from a `generator` attribute, as torch's do."""
    return isinstance(getattr(sampler, "generator", False), torch.Generator | None)


def begin_epoch(
    items: Iterable[Item], sampler: Any, epoch: int, seed: int | None
) -> Iterator[Item]:
    """Returns a pass through a loader or a sampler, in an order that follows from the epoch.

    Args:
        items: The loader, or the sampler itself.
        sampler: If it shuffles and has no `set_epoch`, it borrows a generator to draw the order.
        epoch: Counts from 0.
        seed: For that generator. With None, the sampler shuffles as it does by itself.
    """
    for part in (items, sampler):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
    if seed is None or hasattr(sampler, "set_epoch") or not takes_generator(sampler):
        return iter(items)
    own_generator = sampler.generator
    sampler.generator = torch.Generator().manual_seed((seed + epoch) % NUM_SEEDS)
    try:
        iterator = iter(items)
        first_items = list(islice(iterator, 1))  # the sampler draws its order only now
    finally:
        sampler.generator = own_generator
    return chain(first_items, iterator)


def shuffling_seed(loader: object, peer_seed: int, rank: int) -> int:
    """Returns the seed of a loader's orders: that of its own generator, or else the peer's."""
    owner = sampler_owner(loader)
    is_split_among_ranks = hasattr(getattr(loader, "batch_sampler", None), "batch_sampler")
    if is_split_among_ranks:
        return peer_seed
    generator = getattr(getattr(owner, "sampler", None), "generator", None)
    if isinstance(generator, torch.Generator):
        return generator.initial_seed()
    return hash((peer_seed, rank))


class BatchCursor:
    """A place in the passes of a loop, each of which may have a loader of its own.

    Attributes:
        epoch: The passes before the present one.
        num_earlier: The batches of those passes.
        index: The batches from the start of the present pass to the place, which may be beyond it.
        step_offset: The `Pace.step_offset` that the place belongs to.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.num_earlier = 0
        self.index = 0
        self.step_offset = 0
        self._loader: Iterable[Any] = ()
        self._num_loaders = 0
        self._num_read = 0  # in the present pass

    @property
    def position(self) -> int:
        """The number of batches from the start of the first pass to the place."""
        return self.num_earlier + self.index

    @property
    def pass_batches(self) -> int | None:
        """The length of a pass, if the loader says it or one has ended."""
        return length_of(self._loader) or (self.num_earlier // self.epoch if self.epoch else None)

    def open(self, loader: Iterable[Any]) -> None:
        """Goes on in the same loader, or begins a pass through another one."""
        is_same = loader is self._loader
        if self._num_read and (not is_same or self._num_read == length_of(loader)):
            self._end_pass()
        self._num_loaders += not is_same
        self._loader = loader

    def seek(self, num_batches: int) -> None:
        """Moves behind this many batches, counted from the start of the first pass.

        Raises:
            ConfigError: That place has been left behind for good.
        """
        is_in_earlier_pass = num_batches < self.num_earlier
        is_read = num_batches < self.num_earlier + self._num_read
        is_consumed = is_read and isinstance(self._loader, Iterator)
        if is_consumed or (is_in_earlier_pass and self._num_loaders > 1):
            raise ConfigError(
                f"the run has gone back to this peer's batch {num_batches}. A loop with several "
                "loaders or an iterator cannot: start the script again, and it goes on there"
            )
        if not isinstance(self._loader, DataLoader | Sequence):
            warnings.warn(
                f"this peer goes on at batch {num_batches} of a {type(self._loader).__name__}. If "
                "that shuffles anew in each process, rows are lost; give swarm.batches the "
                "DataLoader itself, and wrap its result",
                stacklevel=6,
            )
        if is_in_earlier_pass:
            length = self.num_earlier // self.epoch
            self.epoch = num_batches // length
            self.num_earlier = self.epoch * length
        self.index = num_batches - self.num_earlier

    def rest_of_pass(self, seed: int | None) -> Iterator[Any]:
        """Yields this pass from the place on, and moves the place. `seed` is for `begin_epoch`."""
        length = length_of(self._loader)
        batches: Iterable[Any] = ()
        if isinstance(self._loader, Iterator):
            batches = self._loader
        elif length and self.index >= length:
            self._num_read = length
        else:
            sampler = getattr(sampler_owner(self._loader), "sampler", None)
            batches = begin_epoch(self._loader, sampler, self.epoch, seed)
            self._num_read = 0
        for batch in batches:
            self._num_read += 1
            if self._num_read > self.index:
                self.index = self._num_read
                yield batch
        self._end_pass()

    def _end_pass(self) -> None:
        self.epoch += bool(self._num_read)
        self.num_earlier += self._num_read
        self.index -= self._num_read
        self._num_read = 0


class StepWatch:
    """Compares the batches that a loop draws for each step with the number that it has declared.

    Args:
        batches_per_step: The declared number.
        num_pending: The batches that an earlier call has yielded since the last step.
    """

    def __init__(self, batches_per_step: int, num_pending: int) -> None:
        self.batches_per_step = batches_per_step
        self.num_pending = num_pending
        self._recent_counts: deque[int] = deque(maxlen=NUM_COMPARED_STEPS)

    def end_step(self, *, is_sync: bool) -> None:
        """Resets `num_pending`, and warns if the step contradicts the declaration."""
        counts = self._recent_counts
        counts.append(self.num_pending)
        self.num_pending = 0
        is_steady = counts.count(counts[-1]) == NUM_COMPARED_STEPS
        if not counts[-1]:
            warnings.warn(
                "the loop has made a step without a new batch from swarm.batches, and each step "
                "counts. For several updates on a batch, write Swarm(invite, model, [optimizer]) "
                "and call swarm.step() after the last. To prefetch, do so inside the loader",
                stacklevel=2,
            )
        elif is_sync and is_steady and counts[-1] != self.batches_per_step:
            warnings.warn(
                f"this loop takes {counts[-1]} batches for a step. To find its rows after missed "
                f"rounds it needs swarm.batches(..., batches_per_step={counts[-1]})",
                stacklevel=2,
            )

    def check_progress(self, pass_batches: int | None) -> None:
        """Raises TrainingError if a whole pass has no step. Warns if its length is unknown."""
        limit = self.batches_per_step + MAX_BATCHES_PER_STEP
        if pass_batches is None and self.num_pending == limit:
            warnings.warn(
                f"{limit} batches have led to no optimizer step. In a warm-up that is normal. "
                + NO_STEP_ADVICE,
                stacklevel=3,
            )
        if pass_batches and self.num_pending > max(pass_batches, limit):
            raise TrainingError(
                f"{self.num_pending} batches, more than a whole pass, led to no optimizer step. "
                f"Move such a warm-up before the loop. {NO_STEP_ADVICE}"
            )
