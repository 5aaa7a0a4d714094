"""Lets a `Trainer`'s learning rate decay towards the end of a fine-tuning run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from transformers import TrainerCallback

from decentra.config import Manifest
from decentra.swarm.callback import SwarmCallback


def add_schedule(trainer: Any, manifest: Manifest, own: Mapping[str, Any]) -> None:
    """Makes a trainer lower its learning rate, and report to the run when it has converged.

    A peer that has its own `max_steps` or `num_train_epochs` is left as it is. With an
    `lr_scheduler_type` of the peer or the run, the rate is left as it is.

    Args:
        trainer: A `Trainer` with a `decentra.SwarmCallback`.
        manifest: The run's rules.
        own: The arguments of `SFTConfig` that this peer chose itself.
    """
    if "max_steps" in own or "num_train_epochs" in own:
        return
    sets_rate = "lr_scheduler_type" not in {**(manifest.sft or {}), **own}
    for callback in list(trainer.callback_handler.callbacks):
        if not isinstance(callback, SwarmCallback):
            continue
        if sets_rate:
            trainer.add_callback(_DecayWithRun(callback, manifest))


class _DecayWithRun(TrainerCallback):
    """Lowers the rate towards `stop.rounds` or `stop.tokens`, if the run has one of them."""

    def __init__(self, joined: SwarmCallback, manifest: Manifest) -> None:
        self._joined = joined
        self._manifest = manifest

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        assert self._joined.swarm is not None
        progress = self._joined.swarm.metrics().get("swarm/progress", 0.0)
        _scale_rate(kwargs["lr_scheduler"], self._manifest.train.lr_factor(progress))


def _scale_rate(scheduler: Any, factor: float) -> None:
    """Sets the peak rate of a constant schedule, so its warm-up and the trainer's logs hold."""
    groups = scheduler.optimizer.param_groups
    scheduler.base_lrs = [factor * group["initial_lr"] for group in groups]
