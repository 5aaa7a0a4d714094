"""What `BatchFeeder` does differently in the two modes.

A synchronous run trains each row once per epoch, so a restart must find the loop's place in its
data again. An asynchronous run needs no such place.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass

from decentra.errors import ConfigError
from decentra.swarm.allowances import format_allow_argument
from decentra.swarm.batches import BatchCursor, PrefetchChecker, StepChecker
from decentra.swarm.loop_checks import MISSING_TOTAL, LoopChecks
from decentra.swarm.order import check_reproducible, shuffling_seed, without_progress_bars
from decentra.swarm.session import SidecarSession
from decentra.swarm.step_plan import StepPlan


class DataMode(ABC):
    """Decides in which order a loop reads its data, and what the loop must keep to."""

    @abstractmethod
    def check_loader(self, loader: Iterable[object], cursor: BatchCursor, *, is_open: bool) -> None:
        """Raises ConfigError if the run cannot use this loader.

        Args:
            loader: The argument of `Swarm.batches`.
            cursor: The cursor of the previous call.
            is_open: Whether the loop broke out of that call.
        """

    @abstractmethod
    def next_cursor(self, previous: BatchCursor) -> BatchCursor:
        """Returns the cursor for a new call of `Swarm.batches`."""

    @abstractmethod
    def get_seed(self, cursor: BatchCursor) -> int | None:
        """Returns the seed for shuffling, or None to leave that to the loader."""

    @abstractmethod
    def count_epochs(self, cursor: BatchCursor, num_batches: int, batches_per_step: int) -> float:
        """Returns the epochs trained, including the batch that the loop is about to get."""

    @abstractmethod
    def check_first_step(
        self, prefetching: PrefetchChecker, batches_per_step: int, *, is_exhausted: bool
    ) -> None:
        """Raises ConfigError if the loop has taken batches that the run cannot account for."""

    @abstractmethod
    def check_step(self, checker: StepChecker, *, is_position_computed: bool) -> None:
        """Checks the number of batches that the last step has consumed."""


@dataclass(frozen=True)
class SyncDataMode(DataMode):
    """Continues one reproducible order across calls, restarts and rollbacks.

    Attributes:
        session: The session with the sidecar.
        plan: The loop's length and position.
        checks: The checks of the loop.
        is_private: Whether the loop uses Opacus, whose samples must stay secret.
    """

    session: SidecarSession
    plan: StepPlan
    checks: LoopChecks
    is_private: bool

    def check_loader(self, loader: Iterable[object], cursor: BatchCursor, *, is_open: bool) -> None:
        if self.session.is_over:
            return
        if self.plan.is_total_missing:
            raise ConfigError(MISSING_TOTAL)
        data = without_progress_bars(loader)
        if not self.checks.needs_order or data is cursor.data:
            return
        check_reproducible(data)
        if is_open and cursor.is_inside_pass:
            raise ConfigError(
                f"the loop left its previous loader after {cursor.index} batches, so "
                "a restart would resume at the wrong batch. Instead of breaking out of the loop, "
                "use swarm.batches(loader, num_steps=N). If the order of the batches does not "
                f"matter, use {format_allow_argument('any_order')}"
            )

    def next_cursor(self, previous: BatchCursor) -> BatchCursor:
        return previous

    def get_seed(self, cursor: BatchCursor) -> int | None:
        if self.is_private:
            return None
        return shuffling_seed(cursor.data, self.session.seed, self.session.channel.ranks.rank)

    def count_epochs(self, cursor: BatchCursor, num_batches: int, batches_per_step: int) -> float:
        return (self.plan.num_trained_steps + 1) * batches_per_step / num_batches

    def check_first_step(
        self, prefetching: PrefetchChecker, batches_per_step: int, *, is_exhausted: bool
    ) -> None:
        if self.checks.needs_order:
            prefetching.check_first_step(batches_per_step, is_exhausted=is_exhausted)

    def check_step(self, checker: StepChecker, *, is_position_computed: bool) -> None:
        checker.check_count(is_position_computed=is_position_computed and self.checks.needs_order)


class AsyncDataMode(DataMode):
    """Begins a new pass with each call, in the loader's own order, and checks nothing."""

    def check_loader(self, loader: Iterable[object], cursor: BatchCursor, *, is_open: bool) -> None:
        pass

    def next_cursor(self, previous: BatchCursor) -> BatchCursor:
        return BatchCursor(previous.next_epoch)

    def get_seed(self, cursor: BatchCursor) -> None:
        return None

    def count_epochs(self, cursor: BatchCursor, num_batches: int, batches_per_step: int) -> float:
        return cursor.epoch + cursor.index / num_batches

    def check_first_step(
        self, prefetching: PrefetchChecker, batches_per_step: int, *, is_exhausted: bool
    ) -> None:
        pass

    def check_step(self, checker: StepChecker, *, is_position_computed: bool) -> None:
        pass
