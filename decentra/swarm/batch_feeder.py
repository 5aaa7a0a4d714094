"""Implements `Swarm.batches`, which keeps a loop's data in step with the run.

After a restart or a rollback of a synchronous run, the loop must continue at the batch of the run's
next step. This module finds that batch, and `batches.BatchCursor` moves the loader to it.
"""

import math
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path

from decentra.errors import ConfigError
from decentra.swarm.batches import BatchCursor, PrefetchChecker, StepChecker
from decentra.swarm.counting import StepCounter, get_length
from decentra.swarm.data_modes import AsyncDataMode, DataMode
from decentra.swarm.loop_checks import (
    ENDLESS_HINT,
    EPOCHS_HINT,
    NO_BATCHES_HINT,
    TOTAL_HINT,
    LoopChecks,
)
from decentra.swarm.metrics import PeerMetrics
from decentra.swarm.order import without_progress_bars
from decentra.swarm.positions import (
    OrderFile,
    PositionFile,
    declared_position,
    inferred_position,
    predates_positions,
)
from decentra.swarm.session import SidecarSession
from decentra.swarm.step_plan import StepPlan


class BatchFeeder:
    """Yields a loop's batches, and records the position in the data after each step.

    Args:
        session: The session with the sidecar.
        counter: The counter of the loop's steps.
        plan: The loop's length and position. The first call of `batches` may set the length.
        checks: The checks of the loop.
        metrics: Receives the dataset's size and the number of epochs.
        is_private: Whether the loop uses Opacus, whose samples must stay secret.

    Attributes:
        mode: What depends on the run's mode. `Swarm` sets it once the sidecar has told it the mode.
    """

    def __init__(
        self,
        session: SidecarSession,
        counter: StepCounter,
        plan: StepPlan,
        checks: LoopChecks,
        metrics: PeerMetrics,
        *,
        is_private: bool,
    ) -> None:
        self.mode: DataMode = AsyncDataMode()
        self._session = session
        self._counter = counter
        self._plan = plan
        self._checks = checks
        self._metrics = metrics
        self._is_private = is_private
        self._batch_cursor = BatchCursor()
        self._step_checker: StepChecker | None = None  # set by `batches`
        self._positions: PositionFile | None = None  # set by `batches` in a sync run
        self._is_position_computed = False  # because the resumed step had no record
        self._prefetch_checker = PrefetchChecker(self._counter.hook)
        self._is_in_batches = False  # stays True if the loop breaks out of `batches`
        # The step that the script has reached in the run minus `num_steps`. After a restart, it
        # catches up with the run's step offset as `batches` skips the completed calls.
        self._script_offset: int | None = None
        self.epoch_steps: int | None = None  # set if the loop calls `batches` once per epoch

    def batches[Batch](
        self,
        loader: Iterable[Batch],
        num_steps: int | None,
        batches_per_step: int,
        steps_per_epoch: int | None,
    ) -> Iterator[Batch]:
        """Yields the batches of one call of `Swarm.batches`, which documents the arguments."""
        self._check_loader(loader, num_steps, batches_per_step)
        self._declare_loader(loader, num_steps, batches_per_step)
        self.mode.check_loader(loader, self._batch_cursor, is_open=self._is_in_batches)
        self._plan.wait_for_step()

        max_steps, end_step = self._find_end_of_call(num_steps)
        repeats = min(max_steps, end_step) < math.inf
        self._checks.applied_offset = None  # from here on, this method tracks the step offset
        num_batches = get_length(loader) or 0
        self.epoch_steps = None if repeats else num_batches // batches_per_step

        num_pending = self._step_checker.num_pending if self._step_checker else 0
        watch = self._step_checker = StepChecker(batches_per_step, num_pending)
        cursor = self._open_cursor(loader, batches_per_step)
        batches = self._iterate_batches(cursor, loader, watch, steps_per_epoch, repeats=repeats)
        self._is_in_batches = True
        is_completed = self._plan.next_step >= end_step  # before a restart
        for batch in () if is_completed else self._session.time_breakdown.measure_batches(batches):
            watch.num_pending += 1
            self._script_offset = self._session.schedule.step_offset
            if not self._counter.num_steps:
                self._prefetch_checker.record_batch()
            yield batch
            if self._counter.num_steps >= max_steps or self._plan.next_step >= end_step:
                break
            if watch.num_pending >= batches_per_step and not self._session.is_over:
                self._checks.check_uncounted_writes()
            if repeats:
                watch.check_progress(cursor.pass_batches)
        epoch_steps = steps_per_epoch or math.ceil(num_batches / batches_per_step)
        self._end_call(end_step, batches_per_step, epoch_steps)

    def check_first_step(self) -> None:
        """Raises ConfigError if the loop has prefetched batches that a restart would skip."""
        if self._step_checker is not None:
            self.mode.check_first_step(
                self._prefetch_checker,
                self._step_checker.batches_per_step,
                is_exhausted=not self._is_in_batches,
            )

    def end_step(self) -> None:
        """Records the position after a counted step, and checks its number of batches."""
        session = self._session
        cursor = self._batch_cursor
        if self._positions is not None and cursor.step_offset == session.schedule.step_offset:
            # Record the position before this step's changes can be sent in a delta.
            self._positions.write(self._plan.next_step, cursor.position)
        if self._step_checker is not None:
            self._step_checker.end_step()
            self.mode.check_step(
                self._step_checker, is_position_computed=self._is_position_computed
            )

    def _check_loader(self, loader: object, num_steps: int | None, batches_per_step: int) -> None:
        if batches_per_step < 1:
            raise ConfigError(f"batches_per_step must be at least 1, got {batches_per_step}")
        if get_length(loader) == 0:
            raise ConfigError(f"the data loader is empty. {NO_BATCHES_HINT}")
        if num_steps is not None and num_steps < 1:
            raise ConfigError(f"num_steps must be at least 1, got {num_steps}")
        if not self._session.is_over or not self._counter.num_steps:
            return
        total = self._plan.sync_total_steps
        has_used_budget = total is not None and self._plan.next_step >= total
        if has_used_budget and not self._plan.is_total_given:
            raise ConfigError(
                f"all rounds of the run are complete after the {total} steps of the "
                "first swarm.batches call. If the loop calls it once per epoch, use "
                "Swarm(..., total_steps=epochs * len(loader)), and create the run again. "
                f"{ENDLESS_HINT}"
            )
        if not self._checks.has_warned_of_end:
            warnings.warn(
                f"swarm.batches yields no more batches: {self._session.reason}", stacklevel=3
            )

    def _declare_loader(
        self, loader: Iterable[object], num_steps: int | None, batches_per_step: int
    ) -> None:
        self._plan.total_steps = self._plan.total_steps or num_steps or None
        num_batches = get_length(loader)
        if self._plan.total_steps is None and num_batches and self._plan.steps_per_epoch is None:
            self._plan.steps_per_epoch = num_batches / batches_per_step
            total = self._plan.sync_total_steps
            if total is not None and not self._session.is_over:
                self._checks.tell(
                    f"this swarm.batches call is the whole run: {total} steps. If the "
                    "loop calls it once per epoch, use Swarm(..., total_steps=epochs * len(loader))"
                )
        num_rows = get_length(getattr(without_progress_bars(loader), "dataset", None))
        self._metrics.update(num_rows=self._metrics.stats.num_rows or num_rows)

    def _open_cursor(self, loader: Iterable[object], batches_per_step: int) -> BatchCursor:
        cursor = self._batch_cursor = self.mode.next_cursor(self._batch_cursor)
        cursor.open(loader)
        if self._plan.sync_total_steps is not None and not self._session.is_over:
            # The file name includes the step counts, so changing them invalidates the records.
            name = f"{self._plan.sync_total_steps}-steps-of-{batches_per_step}"
            state_dir = Path(self._session.state_dir)
            ranks = self._session.channel.ranks
            self._positions = PositionFile(state_dir, name, ranks)
            if not self._is_private:
                is_allowed = not self._checks.needs_order
                cursor.orders = OrderFile(state_dir, name, ranks.rank, allows_any_order=is_allowed)
        return cursor

    def _find_end_of_call(self, num_steps: int | None) -> tuple[float, float]:
        """Returns the values of `num_steps` and `next_step` that end a `batches` call."""
        total = self._plan.sync_total_steps
        if total is None:
            return math.inf if num_steps is None else self._counter.num_steps + num_steps, math.inf
        budget_start = self._plan.next_step // total * total
        if self._script_offset is None:
            self._script_offset = budget_start
        if num_steps is None:
            return math.inf, budget_start + total if self._plan.total_steps is None else math.inf
        # With Opacus, a repeated step consumes privacy budget like any other.
        max_steps = self._counter.num_steps + num_steps if self._is_private else math.inf
        return max_steps, self._script_offset + self._counter.num_steps + num_steps

    def _end_call(self, end_step: float, batches_per_step: int, steps_per_epoch: int) -> None:
        """Moves the script and the cursor past a `batches` call, which the run may have skipped."""
        self._is_in_batches = False
        if self._positions is None or self._script_offset is None or self._session.is_over:
            return
        if self._plan.next_step >= end_step:
            step = int(end_step)
            self._script_offset = step - self._counter.num_steps
            self._batch_cursor.skip_to(self._positions.read(step) or step * batches_per_step)
        else:
            step_offset = self._session.schedule.step_offset
            self._script_offset = min(step_offset, self._script_offset + steps_per_epoch)

    def _iterate_batches[Batch](
        self,
        cursor: BatchCursor,
        loader: Iterable[Batch],
        watch: StepChecker,
        steps_per_epoch: int | None,
        *,
        repeats: bool,
    ) -> Iterator[Batch]:
        """Yields batches from `next_step` for one epoch, or until training ends if `repeats`."""
        seed = self.mode.get_seed(cursor)
        num_batches = get_length(loader)
        num_used = num_batches or 0
        if steps_per_epoch is not None:  # the loop may drop an incomplete last accumulation
            num_used = min(num_used, steps_per_epoch * watch.batches_per_step)

        while not self._session.is_over:
            if cursor.step_offset != self._session.schedule.step_offset:
                cursor.step_offset = self._session.schedule.step_offset
                self._seek(loader, watch, steps_per_epoch, repeats=repeats)
            self._warn_extra_epoch(cursor)
            epoch = cursor.epoch
            for batch in cursor.iter_remaining_batches(seed):
                if num_batches:
                    epochs = self.mode.count_epochs(cursor, num_batches, watch.batches_per_step)
                    self._metrics.update(epochs=epochs)
                yield batch
                num_left = num_used - cursor.index
                if (
                    self._session.is_over
                    and self._plan.has_completed_steps
                    and num_left > 0
                    and not repeats
                ):
                    self._checks.warn_run_ended(
                        f"the last {num_left} batches of this epoch are skipped, because "
                        f"total_steps={self._plan.sync_total_steps} was reached. {TOTAL_HINT}. "
                        "To stop here on purpose, pass num_steps to swarm.batches. If the loop "
                        "drops the incomplete last accumulation, pass steps_per_epoch"
                    )
                if (
                    self._session.is_over
                    or cursor.step_offset != self._session.schedule.step_offset
                ):
                    break
            else:
                is_empty = cursor.epoch == epoch
                if is_empty and not cursor.num_earlier and not self._counter.num_steps:
                    raise ConfigError(f"the data loader is empty. {NO_BATCHES_HINT}")
                if is_empty or not repeats:
                    return

    def _seek(
        self, loader: object, watch: StepChecker, steps_per_epoch: int | None, *, repeats: bool
    ) -> None:
        """Moves the cursor to the position of `next_step`, computing it if there is no record."""
        step = self._plan.next_step
        notice = ""
        if (
            self._plan.sync_total_steps and not repeats
        ):  # the epoch count restarts after `decentra resume`
            step %= self._plan.sync_total_steps
            notice = f". {EPOCHS_HINT}"
        position = self._positions.read(self._plan.next_step) if self._positions and step else None
        declared = step * watch.batches_per_step
        self._is_position_computed = position is None and step > 0
        if position is None and not repeats:
            position = self._compute_position(step, loader, watch.batches_per_step, steps_per_epoch)
            if step and (watch.batches_per_step > 1 or steps_per_epoch):
                notice += ". The position assumes that all epochs have the same number of batches"
        elif position is None:
            position = declared
        elif position > declared:
            notice += (
                f". {position - declared} of the skipped batches had no optimizer step. This is "
                "expected if the loop skips steps or drops incomplete accumulations. Otherwise, "
                "do not wrap swarm.batches in a prefetcher"
            )
        self._batch_cursor.seek(position)
        watch.num_pending = 0
        self._checks.tell(
            f"the run resumes at this peer's step {self._plan.next_step}, "
            f"so the loop skips to batch {position}{notice}"
        )

    def _compute_position(
        self, step: int, loader: object, batches_per_step: int, steps_per_epoch: int | None
    ) -> int:
        """Returns the position of a step without a record, if `batches` is called per epoch."""
        epoch_batches = get_length(loader)
        total = self._plan.sync_total_steps
        is_undeclared = steps_per_epoch is None and batches_per_step > 1
        state_dir = Path(self._session.state_dir)
        ranks = self._session.channel.ranks
        if is_undeclared and epoch_batches and total and predates_positions(state_dir, ranks):
            return inferred_position(step, epoch_batches, batches_per_step, total)
        return declared_position(step, epoch_batches, batches_per_step, steps_per_epoch)

    def _warn_extra_epoch(self, cursor: BatchCursor) -> None:
        epochs = self._session.schedule.budget_epochs
        if (
            epochs is None
            or self._plan.total_steps is not None
            or self._plan.sync_total_steps is None
        ):
            return
        if cursor.epoch >= math.ceil(epochs) and self._plan.next_step < self._plan.sync_total_steps:
            self._checks.tell(
                "the optimizer step was skipped for some batches, so swarm.batches starts an "
                "extra epoch. To prevent this, set num_steps to the number of optimizer steps"
            )
