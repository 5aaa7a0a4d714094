"""An internal subclass of `Swarm` with extra features for `SwarmCallback` and `decentra join`.

Terms:
- Row: one example of a dataset.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from decentra.config.prompt_format import PromptFormat
from decentra.errors import DecentraError
from decentra.ipc.messages import StepReport
from decentra.models.sharing.tokenizer_settings import get_tokenizer_settings
from decentra.monitoring.progress_bar import format_bar
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.shards import ShardCursor
from decentra.runtime import activity
from decentra.swarm.routed_tokens import RoutedTokens
from decentra.swarm.swarm import Swarm
from decentra.swarm.time_breakdown import TimeBreakdown


class TrainerSwarm(Swarm):
    """The `Swarm` that a transformers `Trainer` uses.

    Args:
        *args: Positional arguments for `Swarm`.
        steps_per_epoch: The number of steps per epoch, as an alternative to `total_steps`. The run
            then determines the number of epochs.
        passes_per_epoch: How often an epoch repeats the rows. `status` reports the real passes.
        num_rows: The number of rows in this peer's dataset.
        prompt_format: The format of those rows, which `decentra generate` uses for its prompts.
        wait_for_others: Whether to wait for slower peers at the end, so that all peers finish with
            the same model. If False, the peer leaves as soon as its last steps are delivered. In a
            sync run, it then uploads only completed rounds. If it stops before the first round, it
            uploads nothing, which is useful for testing a machine.
        max_held_experts: The maximum number of experts that this peer trains, including any that it
            takes over from other peers. Default: no limit.
        routed_tokens: Counts the tokens of each expert. Default: all tokens count for every expert.
        tokenizer: The trainer's tokenizer or processor, which has to match the run's tokenizer.
        **options: Keyword arguments for `Swarm`.

    Attributes:
        peer_metrics: The metrics that this peer reports.
        evaluations: This peer's held-out losses.
    """

    def __init__(
        self,
        *args: Any,
        steps_per_epoch: float | None = None,
        passes_per_epoch: float = 1.0,
        num_rows: int | None = None,
        prompt_format: PromptFormat | None = None,
        wait_for_others: bool = True,
        max_held_experts: int | None = None,
        routed_tokens: RoutedTokens | None = None,
        tokenizer: Any = None,
        **options: Any,
    ) -> None:
        super().__init__(*args, **options)
        self.peer_metrics = self._metrics
        self.evaluations = self._evaluations
        self.peer_metrics.stats = TrainingStats(prompt_format=prompt_format)
        self.peer_metrics.update(num_rows=num_rows)
        self._plan.steps_per_epoch = steps_per_epoch
        self._plan.passes_per_epoch = passes_per_epoch
        self._plan.waits_for_others = wait_for_others
        self._max_held_experts = max_held_experts
        self._routed_tokens = routed_tokens
        self._model.tokenizer_settings = get_tokenizer_settings(tokenizer)

    @property
    def has_last_weights(self) -> bool:
        """Whether training ended without a stop request, and the model holds the final weights."""
        return self._session.has_last_weights

    @property
    def is_inside_slice(self) -> bool:
        """Whether this peer is partway through a round. Leaving now would discard its steps."""
        return self._session.schedule.slice_start not in (None, self.next_step)

    @property
    def state_dir(self) -> Path:
        """This peer's state directory, on the machine of rank 0. Available after `join`."""
        return Path(self._session.state_dir)

    @property
    def time_breakdown(self) -> TimeBreakdown:
        """The breakdown of training time by activity."""
        return self._session.time_breakdown

    @property
    def needs_order(self) -> bool:
        """Whether a sync run must be able to resume at the right example."""
        return self._checks.needs_order

    def report_epochs(self, steps_per_epoch: float) -> None:
        """Reports the number of epochs that this peer has trained in a sync run."""
        self.peer_metrics.update(epochs=self._plan.num_trained_steps / steps_per_epoch)

    def finish_steps(self) -> None:
        """Sends an async run the last steps, and waits until the last weights can be evaluated."""
        self._checks.check_last_writes()
        with self._waiting_for_last_round() as waits_for_others:
            self._session.finish_steps(waits_for_others)

    def make_error(self) -> DecentraError:
        """Returns the error to raise if training has ended without a `result`."""
        return self._session.make_error()

    def describe_progress(self) -> str:
        """Returns a progress bar with the remaining time, or "" if the run is unlimited."""
        progress = self._session.schedule.clock
        return format_bar(progress.progress, progress.time_left_s)

    @property
    def stage_plans(self) -> tuple[bytes, ...] | None:
        """The encoded settings of later stages, or None until received. Needs a public dataset."""
        return self._session.stage_plans

    @property
    def stage_lr_factor(self) -> float | None:
        """The learning rate relative to the run's original setting, or None in the first stage."""
        return self._session.schedule.stage_lr_factor

    def wait_for_shard(
        self, cursor: ShardCursor, is_outdated: Callable[[], bool]
    ) -> dict[int, range]:
        """Blocks until `cursor` has unread rows in a shard of the run's public dataset.

        From this call on, newly assigned shards are added to `cursor`. Call it on every rank before
        reading each row.

        Args:
            cursor: The position in the dataset.
            is_outdated: A function that returns whether the run has switched to another dataset.

        Returns:
            The unread rows of each assigned shard, keyed by shard number. The result is empty only
            if training is over or the run has switched datasets.
        """
        self._session.cursor = cursor
        if unread := cursor.unread():
            return unread
        with activity.step("waiting for the host to assign a shard of the dataset"):
            self.wait_until(lambda: bool(cursor.unread()) or is_outdated())
        return cursor.unread()

    def wait_until(self, condition: Callable[[], bool]) -> bool:
        """Blocks between two steps until a condition holds, for example until data is available.

        Weight exchanges continue during the wait, and `stop` interrupts it.

        Args:
            condition: Polled several times per second. It must return the same value on all ranks.

        Returns:
            True once the condition holds, or False if training ends first.
        """
        is_met = self._session.serve_until(condition)
        self._plan.wait_for_slice()
        return is_met

    def begin_step(self) -> None:
        """Marks the start of a `Trainer`'s step, which causes no warning if the run has ended.

        A `Trainer` cannot be stopped between two steps, so one extra step is expected. Its
        callback follows the run's position, so `Swarm` need not check that.
        """
        self._checks.applied_offset = None
        self._checks.has_warned_of_end |= self.is_over

    def _make_report(self, is_periodic: bool) -> StepReport:
        if self._routed_tokens is not None:
            self._routed_tokens.report(self.peer_metrics, self.num_steps, may_lag=is_periodic)
        return super()._make_report(is_periodic)
