"""The learning rate as a function of a run's progress. The curves are those of transformers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR
from transformers import get_scheduler

from decentra.config.sections import InnerSpec
from decentra.config.stages import DEFAULT_SCHEDULER, MIN_LR_FACTOR
from decentra.errors import ConfigError

CURVE_STEPS = 10_000  # a whole run, for the curves and for steps in `lr_scheduler_kwargs`
DEFAULT_INNER = InnerSpec()


class Schedule:
    """Computes the factor on the peak learning rate.

    Args:
        arguments: Of `SFTConfig`. `warmup_steps` below 1 is a fraction of the run, and otherwise
            a number of the peer's steps.
        inner: The run's settings, with the length and the floor of the default decay.

    Raises:
        ConfigError: `lr_scheduler_type` is not a function of the progress, or lacks an argument.
    """

    def __init__(self, arguments: Mapping[str, Any], inner: InnerSpec = DEFAULT_INNER) -> None:
        name = arguments.get("lr_scheduler_type", DEFAULT_SCHEDULER)
        warmup = 0 if name == "constant" else arguments.get("warmup_steps", 0)
        warmup_fraction = warmup if warmup < 1 else 0
        options = arguments.get("lr_scheduler_kwargs") or {}
        if name == DEFAULT_SCHEDULER:
            decay = {
                "num_decay_steps": round(inner.decay_fraction * CURVE_STEPS),
                "decay_type": "linear",
                "min_lr_ratio": inner.floor_fraction,
            }
            options = decay | options

        peak_lr = arguments.get("learning_rate") or 1.0  # `min_lr` is relative to it
        stand_in = torch.optim.SGD([torch.zeros(())], lr=peak_lr)
        num_warmup_steps = round(warmup_fraction * CURVE_STEPS)
        try:
            scheduler = get_scheduler(name, stand_in, num_warmup_steps, CURVE_STEPS, options)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"lr_scheduler_type={name}: {error}") from None
        if not isinstance(scheduler, LambdaLR):
            raise ConfigError(
                f"lr_scheduler_type={name} does not follow the run's progress; "
                f"take one that does, such as {DEFAULT_SCHEDULER}, linear or cosine"
            )
        self._curve = scheduler.lr_lambdas[0]
        self._warmup_steps: float = max(1, warmup)

    def curve(self, progress: float) -> float:
        """Returns the factor after the warm-up, at a progress of the first stage from 0 to 1."""
        on_curve: float = self._curve(round(min(1.0, progress) * CURVE_STEPS))
        return max(MIN_LR_FACTOR, on_curve)

    def factor(
        self,
        num_steps: int,
        progress: float,
        lr_factor: float = 1.0,
        stage_lr_factor: float | None = None,
    ) -> float:
        """Returns the factor for a peer's next step. It is never zero.

        Args:
            num_steps: The steps that the peer has made in the run.
            progress: The run's progress, from 0 to 1.
            lr_factor: See `Swarm.lr_factor`.
            stage_lr_factor: In a later stage of the run, this replaces the curve.
        """
        warmup = min(1.0, (num_steps + 1) / self._warmup_steps)
        return lr_factor * warmup * (stage_lr_factor or self.curve(progress))


class ProgressScheduler(LambdaLR):
    """Applies a `Schedule` to an optimizer.

    Args:
        optimizer: Its groups have the peak rate.
        schedule: Computes the factor on that rate.
        position: Takes the steps of this scheduler, and returns the arguments of `Schedule.factor`.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        schedule: Schedule,
        position: Callable[[int], tuple[int, float, float, float | None]],
    ) -> None:
        super().__init__(optimizer, lambda num_steps: schedule.factor(*position(num_steps)))

    def refresh(self) -> None:
        """Sets the rate anew without counting a step, for when the position has changed."""
        factor = self.lr_lambdas[0](self.last_epoch)
        for group in self.optimizer.param_groups:
            group["lr"] = factor * group["initial_lr"]

    def get_last_lr(self) -> list[Any]:
        """Returns the present rate of each group, which the `Trainer` logs."""
        return [group["lr"] for group in self.optimizer.param_groups]
