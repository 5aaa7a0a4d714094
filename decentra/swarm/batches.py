"""Reads a user's loader from the step at which a synchronous run needs this peer.

That takes an order which a restarted process can repeat. The loop's own random generators are never
seeded or restored for it: with differential privacy, noise that is used twice can be subtracted.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, TypeVar

import torch

from decentra.errors import ConfigError, TrainingError
from decentra.swarm.counting import length_of

Item = TypeVar("Item")

NUM_SEEDS = 1 << 64  # that torch accepts
MAX_BATCHES_PER_STEP = 2048  # more than a loop accumulates
NUM_COMPARED_STEPS = 4  # overflows also add batches to a step, but not to each alike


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
    """A place in the epochs of a loader.

    Attributes:
        epoch: The passes before the present one.
        index: The batches of the present pass that lie before the place.
        step_offset: The `Pace.step_offset` that the place belongs to.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.index = 0
        self.step_offset = 0
        self._loader: Iterable[Any] = ()
        self._num_consumed = 0  # batches taken from an iterator, which has only one pass

    def open(self, loader: Iterable[Any]) -> None:
        """Goes on in the same loader, or begins a pass through another one."""
        is_same = loader is self._loader
        if self.index and (not is_same or self.index == length_of(loader)):
            self.epoch += 1
            self.index = 0
        if not is_same:
            self._num_consumed = 0
        self._loader = loader

    def seek(self, num_batches: int) -> None:
        """Moves behind this many batches, counted from the start of the first epoch."""
        length = length_of(self._loader)
        self.epoch, self.index = divmod(num_batches, length) if length else (0, num_batches)
        if self.index < self._num_consumed:
            raise ConfigError(
                f"the run has gone back to this peer's batch {num_batches}, and an iterator "
                "cannot. Start the script again, or give swarm.batches a DataLoader"
            )

    def rest_of_pass(self, seed: int | None) -> Iterator[Any]:
        """Yields the batches from the place on, and moves it. `seed` is for `begin_epoch`."""
        if isinstance(self._loader, Iterator):
            for batch in islice(self._loader, self.index - self._num_consumed, None):
                self.index += 1
                self._num_consumed = self.index
                yield batch
            return

        sampler = getattr(sampler_owner(self._loader), "sampler", None)
        is_in_later_pass = True  # a stream shows its length only when it is read
        while is_in_later_pass:
            num_skipped = self.index
            num_read = 0
            for batch in begin_epoch(self._loader, sampler, self.epoch, seed):
                num_read += 1
                if num_read > num_skipped:
                    self.index = num_read
                    yield batch
            is_in_later_pass = 0 < num_read <= num_skipped
            self.epoch += 1
            self.index -= num_read


class StepWatch:
    """Compares the batches that a loop takes for its steps with the number that it has declared."""

    def __init__(self, batches_per_step: int) -> None:
        self._declared = batches_per_step
        self._num_batches = 0  # since the last step
        self._recent_counts: deque[int] = deque(maxlen=NUM_COMPARED_STEPS)

    def count_batch(self, *, has_stepped: bool) -> None:
        """Notes a batch, and whether the loop has made an optimizer step after it."""
        self._num_batches += 1
        if has_stepped:
            self._recent_counts.append(self._num_batches)
            self._num_batches = 0

    def check_progress(self) -> None:
        """Raises TrainingError if the loop makes no steps, so that it would never end."""
        if self._num_batches > self._declared + MAX_BATCHES_PER_STEP:
            raise TrainingError(
                f"{self._num_batches} batches led to no optimizer step. If gradients overflow in "
                "fp16, train in bf16 or fp32. Otherwise give Swarm the optimizer, or call "
                "swarm.step()"
            )

    def check_accumulation(self, *, has_skipped_batches: bool) -> None:
        """Warns of a wrong declaration, and raises ConfigError if batches were skipped by it."""
        counts = self._recent_counts
        is_steady = len(counts) == NUM_COMPARED_STEPS and len(set(counts)) == 1
        if not is_steady or counts[0] == self._declared:
            return
        message = (
            f"this loop takes {counts[0]} batches for a step. To find its rows after an "
            f"interruption it needs swarm.batches(..., batches_per_step={counts[0]})"
        )
        if has_skipped_batches:
            raise ConfigError(message)
        warnings.warn(message, stacklevel=3)
