"""A `Swarm` with what only `SwarmCallback` and the recipe need. It is not public."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from decentra.config.prompt_format import PromptFormat
from decentra.errors import DecentraError
from decentra.monitoring.progress_bar import format_bar
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.shards import ShardCursor
from decentra.runtime import activity
from decentra.swarm.swarm import Swarm
from decentra.swarm.time_sheet import TimeSheet


class TrainerSwarm(Swarm):
    """The `Swarm` of a `Trainer`.

    Args:
        *args: Those of `Swarm`.
        steps_per_epoch: Instead of `total_steps`: the steps of one pass over this peer's rows.
            The run's budget then says how many passes it makes.
        num_rows: The rows of this peer's data.
        prompt_format: Their format, in which `decentra generate` then asks.
        wait_for_others: Wait for slower peers at the end, so that all have the same model. If
            False, leave as soon as the others have this peer's last steps. In a sync run
            they get only whole slices then, and none before the first round: that is a trial.
        max_held_experts: It adopts experts only up to this total. Default: any number.
        **options: Those of `Swarm`.

    Attributes:
        figures: What this peer reports about itself.
        evaluations: Its held-out losses.
    """

    def __init__(
        self,
        *args: Any,
        steps_per_epoch: float | None = None,
        num_rows: int | None = None,
        prompt_format: PromptFormat | None = None,
        wait_for_others: bool = True,
        max_held_experts: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(*args, **options)
        self.figures = self._figures
        self.evaluations = self._evaluations
        self.figures.stats = TrainingStats(prompt_format=prompt_format)
        self.figures.update(num_rows=num_rows)
        self._steps_per_epoch = steps_per_epoch
        self._waits_for_others = wait_for_others
        self._max_held_experts = max_held_experts

    @property
    def has_last_weights(self) -> bool:
        """Whether the training has ended by itself, and the model holds the run's weights."""
        return self._session.has_last_weights

    @property
    def is_inside_slice(self) -> bool:
        """Whether this peer has begun a slice, which it would train again if it left now."""
        return self._session.pace.slice_start not in (None, self.next_step)

    @property
    def is_retrying(self) -> bool:
        """Whether the peer has just resumed after a pause for persistent overflows."""
        return self._counter.has_exhausted_loss_scale

    @property
    def state_dir(self) -> Path:
        """This peer's state directory, on the machine of its first rank. Known after `join`."""
        return Path(self._session.state_dir)

    @property
    def time_sheet(self) -> TimeSheet:
        """Splits the time of the training by its purpose."""
        return self._session.time_sheet

    def report_epochs(self, steps_per_epoch: float) -> None:
        """Reports the epochs that this peer has trained in a sync run."""
        self.figures.update(epochs=self._num_trained_steps / steps_per_epoch)

    def make_error(self) -> DecentraError:
        """Returns the error that has ended the training, if there is no `result`."""
        return self._session.make_error()

    def describe_progress(self) -> str:
        """Returns a bar with the run's progress and time left; "" if the run has no budget."""
        clock = self._session.pace.clock
        return format_bar(clock.progress, clock.time_left_s)

    @property
    def stage_plans(self) -> tuple[bytes, ...] | None:
        """The encoded plans of the later stages of a run with a public dataset; None at first."""
        return self._session.stage_plans

    @property
    def stage_lr_factor(self) -> float | None:
        """After the first stage, the present learning rate over the manifest's; else None."""
        return self._session.pace.stage_lr_factor

    def wait_for_shard(
        self, cursor: ShardCursor, is_outdated: Callable[[], bool]
    ) -> dict[int, range]:
        """Keeps a cursor supplied with shards of the run's public dataset, from this call on.

        Call it before each row, on every rank.

        Args:
            cursor: The place in the dataset.
            is_outdated: Returns whether the run has switched to another dataset.

        Returns:
            `ShardCursor.unread`. It is empty only if the training is over, or after such a switch.
        """
        self._session.cursor = cursor
        if unread := cursor.unread():
            return unread
        with activity.step("waiting for the host to assign a shard of the dataset"):
            self.wait_until(lambda: bool(cursor.unread()) or is_outdated())
        return cursor.unread()

    def wait_until(self, condition: Callable[[], bool]) -> bool:
        """Waits between two steps, as for data. Exchanges go on, and `stop` is noticed.

        Args:
            condition: It is asked several times a second, and has to agree on all ranks.

        Returns:
            True once the condition holds; False if the training is over before that.
        """
        has_held = self._session.serve_until(condition)
        self._wait_for_slice()
        return has_held

    def begin_step(self) -> None:
        """A `Trainer` cannot be stopped between two steps, so it may lose one without a warning."""
        self._has_warned_of_end |= self.is_over
