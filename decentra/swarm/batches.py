"""Iterates over a user's data loader, starting at the step where a synchronous run resumes.

This module supports `Swarm.batches`. A synchronous run divides each peer's steps among its rounds.
After a restart or a rollback, the peer must therefore continue at a specific batch. A pass is one
iteration over a loader, usually an epoch.

Resuming requires a reproducible data order, so the sampler is seeded. The loop's other random
number generators are never seeded or restored. With differential privacy, reseeding them would
repeat the same noise, and an attacker could cancel it by subtracting two deltas.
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

NUM_SEEDS = 1 << 64  # the number of seeds that torch accepts
# `StepWatch` reports a loop that consumes this many extra batches without a step. The value
# exceeds typical gradient accumulation, but a warm-up phase without steps may be longer.
MAX_BATCHES_PER_STEP = 2048
# A wrong `batches_per_step` is reported only if this many consecutive steps consume the same
# number of batches. A single step may consume extra batches because of an fp16 overflow.
NUM_COMPARED_STEPS = 4
NO_STEP_ADVICE = (
    "If gradients overflow in fp16, train in bf16 or fp32. Otherwise pass the optimizer to Swarm, "
    "or call swarm.step()"
)


def sampler_owner(loader: object) -> Any:
    """Returns the innermost batch sampler of a `DataLoader`, or the loader if it has none.

    The `sampler` attribute of the returned object determines the order of the examples.
    """
    owner: Any = loader
    while getattr(owner, "batch_sampler", None) is not None:  # accelerate nests them
        owner = owner.batch_sampler
    return owner


def takes_generator(sampler: object) -> bool:
    """Returns whether a sampler shuffles with a `generator` attribute, like torch's samplers."""
    return isinstance(getattr(sampler, "generator", False), torch.Generator | None)


def begin_epoch(
    items: Iterable[Item], sampler: Any, epoch: int, seed: int | None
) -> Iterator[Item]:
    """Returns an iterator over a loader or sampler, in an order determined by the epoch and seed.

    Args:
        items: The loader, or the sampler itself.
        sampler: The sampler. If it shuffles and has no `set_epoch`, its generator is temporarily
            replaced with a seeded one.
        epoch: The zero-based epoch.
        seed: The base seed of the temporary generator. If None, the generator is not replaced.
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
        first_items = list(islice(iterator, 1))  # samplers shuffle lazily, on the first item
    finally:
        sampler.generator = own_generator
    return chain(first_items, iterator)


def shuffling_seed(loader: object, peer_seed: int, rank: int) -> int:
    """Returns the shuffling seed: the loader's own generator seed, or one based on `peer_seed`."""
    owner = sampler_owner(loader)
    is_split_among_ranks = hasattr(getattr(loader, "batch_sampler", None), "batch_sampler")
    if is_split_among_ranks:
        return peer_seed
    generator = getattr(getattr(owner, "sampler", None), "generator", None)
    if isinstance(generator, torch.Generator):
        return generator.initial_seed()
    return hash((peer_seed, rank))


class BatchCursor:
    """A position in a loop's sequence of passes over the data. Each pass may use another loader.

    Attributes:
        epoch: The number of passes before the current one.
        num_earlier: The total number of batches in the earlier passes.
        index: The position in batches, relative to the start of the current pass. It may lie beyond
            the end of that pass.
        step_offset: The peer's step in the run minus its local step count, when the position was
            set. If the offset changes, for example in a rollback, the caller must seek again.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.num_earlier = 0
        self.index = 0
        self.step_offset = 0
        self._loader: Iterable[Any] = ()
        self._num_loaders = 0
        self._num_read = 0  # batches read in the current pass

    @property
    def position(self) -> int:
        """The position in batches, relative to the start of the first pass."""
        return self.num_earlier + self.index

    @property
    def pass_batches(self) -> int | None:
        """The batches per pass, or None if the loader has no length and no pass has ended yet."""
        return length_of(self._loader) or (self.num_earlier // self.epoch if self.epoch else None)

    def open(self, loader: Iterable[Any]) -> None:
        """Sets the loader. A new pass starts if the loader has changed or has been read fully."""
        is_same = loader is self._loader
        is_complete = self._num_read == length_of(self._loader)
        if self._num_read and not (is_same or is_complete):
            warnings.warn(
                f"the previous loader was interrupted after {self._num_read} batches, so a "
                "restart would resume at the wrong batch. Instead of ending an epoch early, pass "
                "swarm.batches a loader with only the batches that the loop uses",
                stacklevel=4,
            )
        if self._num_read and (not is_same or is_complete):
            self._end_pass()
        self._num_loaders += not is_same
        self._loader = loader

    def seek(self, num_batches: int) -> None:
        """Sets the position to `num_batches`, relative to the start of the first pass.

        Raises:
            ConfigError: The position has already been passed, and the loader cannot be rewound.
        """
        is_in_earlier_pass = num_batches < self.num_earlier
        is_read = num_batches < self.num_earlier + self._num_read
        is_consumed = is_read and isinstance(self._loader, Iterator)
        if is_consumed or (is_in_earlier_pass and self._num_loaders > 1):
            raise ConfigError(
                f"the run was rolled back to this peer's batch {num_batches}, but a loop over "
                "several loaders or an iterator cannot rewind: restart the script to resume at "
                "that batch"
            )
        if not isinstance(self._loader, DataLoader | Sequence):
            warnings.warn(
                f"this peer resumes at batch {num_batches} of a {type(self._loader).__name__}. If "
                "its order differs after a restart, some examples are never trained on. Pass the "
                "DataLoader itself to swarm.batches, and wrap the returned iterator instead",
                stacklevel=6,
            )
        if is_in_earlier_pass:
            length = self.num_earlier // self.epoch
            self.epoch = num_batches // length
            self.num_earlier = self.epoch * length
        self.index = num_batches - self.num_earlier

    def rest_of_pass(self, seed: int | None) -> Iterator[Any]:
        """Yields the remaining batches of the current pass, advancing the position.

        `seed` makes the shuffled order reproducible. If it is None, the sampler is not seeded.
        """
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
    """Checks that a loop consumes the declared number of batches per step.

    Args:
        batches_per_step: The declared number of batches per step.
        num_pending: The number of batches that an earlier `Swarm.batches` call has yielded since
            the last step.
    """

    def __init__(self, batches_per_step: int, num_pending: int) -> None:
        self.batches_per_step = batches_per_step
        self.num_pending = num_pending
        self._recent_counts: deque[int] = deque(maxlen=NUM_COMPARED_STEPS)

    def end_step(self, *, is_sync: bool) -> None:
        """Resets `num_pending`, and warns if the step did not consume the declared batches."""
        counts = self._recent_counts
        counts.append(self.num_pending)
        self.num_pending = 0
        is_steady = counts.count(counts[-1]) == NUM_COMPARED_STEPS
        if not counts[-1]:
            warnings.warn(
                "the loop took a step without a new batch from swarm.batches. To count several "
                "optimizer updates as one step, use Swarm(invite, model, [optimizer]) and call "
                "swarm.step() after the last one. If a prefetcher wraps swarm.batches, remove it",
                stacklevel=2,
            )
        elif is_sync and is_steady and counts[-1] != self.batches_per_step:
            warnings.warn(
                f"this loop consumes {counts[-1]} batches per step. To resume at the right batch "
                f"after missed rounds, use swarm.batches(..., batches_per_step={counts[-1]})",
                stacklevel=2,
            )

    def check_progress(self, pass_batches: int | None) -> None:
        """Raises TrainingError if the loop keeps consuming batches without taking a step.

        The number of batches must exceed both one pass and `batches_per_step +
        MAX_BATCHES_PER_STEP`. If the length of a pass is unknown, this method warns instead.
        """
        limit = self.batches_per_step + MAX_BATCHES_PER_STEP
        if pass_batches is None and self.num_pending == limit:
            warnings.warn(
                f"no optimizer step was taken in {limit} batches. Ignore this warning if the "
                "loop skips these steps on purpose. " + NO_STEP_ADVICE,
                stacklevel=3,
            )
        if pass_batches and self.num_pending > max(pass_batches, limit):
            raise TrainingError(
                f"no optimizer step was taken in {self.num_pending} batches, more than an epoch. "
                f"If this is a warm-up phase, move it before the loop. {NO_STEP_ADVICE}"
            )
