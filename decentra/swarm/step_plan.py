"""Tracks a peer's position among the steps that it has declared, and waits for the next step."""

import math

from decentra.errors import ConfigError, ExitCode
from decentra.swarm.counting import StepCounter
from decentra.swarm.session import SidecarSession


class StepPlan:
    """The length of a training loop, and the loop's position in the run.

    Args:
        session: The session with the sidecar, which reports the run's position.
        counter: The counter of the loop's steps.
        total_steps: The `total_steps` argument of `Swarm`.

    Attributes:
        total_steps: The loop's number of steps, if the script or `Swarm.batches` has declared it.
        is_total_given: Whether the script passed `total_steps` to `Swarm`.
        steps_per_epoch: An alternative to `total_steps`. The run then sets the number of epochs.
        passes_per_epoch: How often an epoch repeats the rows.
        waits_for_others: Whether the peer waits for slower peers after its last step.
    """

    def __init__(
        self, session: SidecarSession, counter: StepCounter, total_steps: int | None
    ) -> None:
        self.total_steps = total_steps
        self.is_total_given = total_steps is not None
        self.steps_per_epoch: float | None = None
        self.passes_per_epoch = 1.0
        self.waits_for_others = True
        self._session = session
        self._counter = counter

    @property
    def next_step(self) -> int:
        """The zero-based index of this peer's next step in the run."""
        return self._session.schedule.step_offset + self._counter.num_steps

    @property
    def has_completed_steps(self) -> bool:
        """Whether the most recent step was the last planned step of a sync run."""
        total = self.sync_total_steps
        return bool(self._counter.num_steps) and total is not None and self.next_step % total == 0

    @property
    def sync_total_steps(self) -> int | None:
        """This peer's total number of steps in a sync run, or None if async or unknown."""
        epochs = self._session.schedule.budget_epochs
        if epochs is None:
            return None
        if self.steps_per_epoch is None:
            return None if self.total_steps is None else math.ceil(self.total_steps)
        return math.ceil(epochs * self.steps_per_epoch)

    @property
    def num_trained_steps(self) -> int:
        """The number of steps trained. In a sync run, this includes steps before a restart."""
        return self.next_step - self._session.schedule.num_missed_steps

    @property
    def is_total_missing(self) -> bool:
        """Whether the run is synchronous, and the loop has not declared its length yet."""
        return self._session.is_sync and self.sync_total_steps is None

    def wait_for_step(self) -> None:
        """Blocks until the sidecar allows the next step.

        Returns immediately if a sync run's total number of steps is still unknown, because the loop
        may yet declare it in `batches`.

        Raises:
            ConfigError: The sidecar has refused the loop, for example because it is too short.
        """
        if self._session.channel.is_open and not self.is_total_missing:
            self._session.wait_for_step(self._counter.num_steps)
            ending = self._session.ending
            if ending is not None and ending.exit_code == ExitCode.USAGE:
                raise ConfigError(ending.reason)

    def wait_for_slice(self) -> None:
        """Blocks until the next step is allowed, in a sync run only.

        The sidecar may have lowered the step limit, for example during an evaluation.
        """
        if self.sync_total_steps is not None:
            self.wait_for_step()
