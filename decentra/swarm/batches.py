"""Iterates over a user's data loader, starting at the step where a synchronous run resumes.

This module supports `Swarm.batches`. A synchronous run divides each peer's steps among its rounds.
After a restart or a rollback, the peer must therefore continue at a specific batch. A pass is one
iteration over a loader, usually an epoch. `order` makes each pass reproducible.
"""

import threading
import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from decentra.errors import ConfigError, TrainingError
from decentra.swarm.allowances import format_allow_argument
from decentra.swarm.counting import TokenCounter, get_length
from decentra.swarm.order import begin_epoch, find_sampler, without_progress_bars
from decentra.swarm.positions import OrderFile

# `StepChecker` reports a loop that consumes this many extra batches without a step. The value
# exceeds typical gradient accumulation, but a warm-up phase without steps may be longer.
MAX_BATCHES_PER_STEP = 2048
# A wrong `batches_per_step` is reported only if this many consecutive steps consume the same
# number of batches. A single step may consume extra batches because of an fp16 overflow.
NUM_COMPARED_STEPS = 4
# A loop that takes more batches than this before it first calls the model has a warm-up phase.
MAX_PREFETCHED_BATCHES = 64
NO_STEP_HINT = (
    "If gradients overflow in fp16, train in bf16 or fp32. Otherwise pass the optimizer to Swarm, "
    "or call swarm.step()"
)


class BatchCursor:
    """A position in a loop's sequence of passes over the data. Each pass may use another loader.

    Args:
        first_epoch: The epoch number that the loader is given for the first pass.

    Attributes:
        data: The current loader, without its progress bar.
        epoch: The number of passes before the current one.
        num_earlier: The total number of batches in the earlier passes.
        index: The position in batches, relative to the start of the current pass. It may lie beyond
            the end of that pass.
        step_offset: The peer's step in the run minus its local step count, when the position was
            set. If the offset changes, for example in a rollback, the caller must seek again.
        orders: Records the order of each pass in a sync run, and restores it after a restart.
    """

    def __init__(self, first_epoch: int = 0) -> None:
        self.data: Iterable[Any] = ()
        self.epoch = 0
        self.num_earlier = 0
        self.index = 0
        self.step_offset = 0
        self.orders: OrderFile | None = None
        self._first_epoch = first_epoch
        self._loader: Iterable[Any] = ()
        self._num_loaders = 0
        self._num_read = 0  # batches read in the current pass
        self._was_repositioned = False  # by `seek`, since the last batch
        self._reordered: list[Any] | None = None  # the current pass, if `orders` has restored it

    @property
    def position(self) -> int:
        """The position in batches, relative to the start of the first pass."""
        return self.num_earlier + self.index

    @property
    def next_epoch(self) -> int:
        """The epoch number of the first pass that has not begun."""
        return self._first_epoch + self.epoch + bool(self._num_read)

    @property
    def pass_batches(self) -> int | None:
        """The batches per pass, or None if the loader has no length and no pass has ended yet."""
        return get_length(self._loader) or (self.num_earlier // self.epoch if self.epoch else None)

    @property
    def is_inside_pass(self) -> bool:
        """Whether the current pass has begun, and is not known to be complete."""
        return self._num_read not in (0, get_length(self._loader))

    def open(self, loader: Iterable[Any]) -> None:
        """Sets the loader. A new pass starts if the loader has changed or has been read fully."""
        data = without_progress_bars(loader)
        is_same = data is self.data
        if self._num_read and not (is_same and self.is_inside_pass):
            self._end_pass()
        self._num_loaders += not is_same
        self._loader = loader
        self.data = data

    def seek(self, num_batches: int) -> None:
        """Sets the position to `num_batches`, relative to the start of the first pass.

        Raises:
            ConfigError: The position has already been passed, and the loader cannot be rewound.
        """
        is_in_earlier_pass = num_batches < self.num_earlier
        is_read = num_batches < self.num_earlier + self._num_read
        is_consumed = is_read and isinstance(self.data, Iterator)
        if is_consumed or (is_in_earlier_pass and self._num_loaders > 1):
            raise ConfigError(
                f"the run was rolled back to this peer's batch {num_batches}, but a loop over "
                "several loaders or an iterator cannot rewind: restart the script to resume at "
                "that batch"
            )
        if is_in_earlier_pass:
            length = self.num_earlier // self.epoch
            self.epoch = num_batches // length
            self.num_earlier = self.epoch * length
        self.index = num_batches - self.num_earlier
        self._was_repositioned = True

    def skip_to(self, num_batches: int) -> None:
        """Treats the current loader as read up to a position, unless it is already past it."""
        num_read = num_batches - self.num_earlier
        if num_read <= self._num_read:
            return
        position = max(self.position, num_batches)
        if isinstance(self.data, Iterator):
            deque(islice(self.data, num_read - self._num_read), maxlen=0)
        elif length := get_length(self._loader):
            num_passes = (num_read - 1) // length
            self.epoch += num_passes
            self.num_earlier += num_passes * length
        self._num_read = num_batches - self.num_earlier
        self.index = position - self.num_earlier
        self._was_repositioned = True

    def iter_remaining_batches(self, seed: int | None) -> Iterator[Any]:
        """Yields the remaining batches of the current pass, advancing the position.

        `seed` makes the shuffled order reproducible. If it is None, the sampler is not seeded.
        """
        length = get_length(self._loader)
        batches: Iterable[Any] = ()
        if isinstance(self.data, Iterator):
            batches = self._loader
        elif length and self.index >= length:
            self._num_read = length
        else:
            epoch = self._first_epoch + self.epoch
            if self.orders is not None and (self._was_repositioned or not self.index):
                self._reordered = self.orders.restore(
                    self.data, self.num_earlier, self.index, epoch=epoch, seed=seed
                )
            self._was_repositioned = False
            loader = self._reordered or self._loader
            batches = begin_epoch(loader, find_sampler(self.data), epoch, seed)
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
        self._reordered = None


class PrefetchChecker:
    """Detects a loop that reads ahead of its first step, and would lose those batches in a restart.

    Args:
        hook: The model's forward hook, which shows when the loop first uses a batch.
    """

    def __init__(self, hook: TokenCounter) -> None:
        self._hook = hook
        self._num_taken = 0
        self._num_early = 0  # batches taken before the model was called
        self._thread = 0

    def record_batch(self) -> None:
        """Records that the calling thread has taken a batch."""
        if not self._num_taken:
            self._hook.was_called = False
        self._num_taken += 1
        self._num_early += not self._hook.was_called
        self._thread = threading.get_ident()

    def check_first_step(self, batches_per_step: int, *, is_exhausted: bool) -> None:
        """Raises ConfigError if the loop has taken batches that this step cannot have used.

        Args:
            batches_per_step: The declared number of batches per step.
            is_exhausted: Whether the loop has already taken all batches of its loader.
        """
        if not (self._num_taken and self._hook.was_called):
            return
        num_extra = self._num_taken - batches_per_step
        is_ahead = 0 < num_extra < self._num_early
        is_warm_up = num_extra > MAX_PREFETCHED_BATCHES and not is_exhausted
        if (is_ahead and not is_warm_up) or self._thread != threading.get_ident():
            raise ConfigError(
                "the loop takes batches from swarm.batches ahead of its steps, so a restart would "
                "skip them. Prefetch inside the loader, as with DataLoader(num_workers=2), and "
                "iterate over swarm.batches directly. If a step uses several batches, pass "
                "batches_per_step. If the loop discards its first batches on purpose, use "
                f"{format_allow_argument('any_order')}"
            )


class StepChecker:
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

    def end_step(self) -> None:
        """Resets `num_pending`, and warns if the step has consumed no batch."""
        self._recent_counts.append(self.num_pending)
        self.num_pending = 0
        if not self._recent_counts[-1]:
            warnings.warn(
                "the loop took a step without a new batch from swarm.batches. To count several "
                "optimizer updates as one step, use Swarm(invite, model, [optimizer]) and call "
                "swarm.step() after the last one. If a prefetcher wraps swarm.batches, remove it",
                stacklevel=2,
            )

    def check_count(self, *, is_position_computed: bool) -> None:
        """Warns if the recent steps have consumed another number of batches than declared.

        Raises:
            ConfigError: The declared number is wrong, and the position was computed from it.
        """
        counts = self._recent_counts
        is_steady = counts.count(counts[-1]) == NUM_COMPARED_STEPS
        if is_steady and counts[-1] not in (0, self.batches_per_step):
            message = (
                f"this loop consumes {counts[-1]} batches per step. To resume at the right batch "
                f"after missed rounds, use swarm.batches(..., batches_per_step={counts[-1]})"
            )
            if is_position_computed:
                raise ConfigError(message)
            warnings.warn(message, stacklevel=2)

    def check_progress(self, pass_batches: int | None) -> None:
        """Raises TrainingError if the loop keeps consuming batches without taking a step.

        The number of batches must exceed both one pass and `batches_per_step +
        MAX_BATCHES_PER_STEP`. If the length of a pass is unknown, this method warns instead.
        """
        limit = self.batches_per_step + MAX_BATCHES_PER_STEP
        if pass_batches is None and self.num_pending == limit:
            warnings.warn(
                f"no optimizer step was taken in {limit} batches. Ignore this warning if the "
                "loop skips these steps on purpose. " + NO_STEP_HINT,
                stacklevel=3,
            )
        if pass_batches and self.num_pending > max(pass_batches, limit):
            raise TrainingError(
                f"no optimizer step was taken in {self.num_pending} batches, more than an epoch. "
                f"If this is a warm-up phase, move it before the loop. {NO_STEP_HINT}"
            )
