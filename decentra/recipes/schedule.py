"""Lets a `Trainer`'s learning rate decay towards the end of a fine-tuning run."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from typing import Any

from transformers import TrainerCallback

from decentra.config import Manifest
from decentra.recipes.plateau import PlateauSchedule
from decentra.swarm.callback import SwarmCallback
from decentra.swarm.swarm import Swarm

LOSS_INTERVAL_STEPS = 10  # the schedule gets a training loss at least this often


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
        if manifest.ends_when_converged:
            has_held_out = trainer.eval_dataset is not None
            trainer.add_callback(_DecayOnPlateau(callback, sets_rate, has_held_out))
        elif sets_rate:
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


class _DecayOnPlateau(TrainerCallback):
    """Feeds a `PlateauSchedule` with the trainer's losses, and applies what it says."""

    def __init__(self, joined: SwarmCallback, sets_rate: bool, has_held_out: bool) -> None:
        self._joined = joined
        self._sets_rate = sets_rate
        self._schedule = PlateauSchedule(epoch_steps=1, has_held_out=has_held_out)
        self._point_round = -1.0  # the round of the schedule's newest point

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        epoch_steps = math.ceil(len(kwargs["train_dataloader"]) / args.gradient_accumulation_steps)
        self._schedule = PlateauSchedule(epoch_steps, has_held_out=self._schedule.has_held_out)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        loss = kwargs.get("logs", {}).get("loss")
        if loss is not None:
            self._schedule.add_training_loss(state.global_step, float(loss))

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        swarm = self._joined.swarm
        assert swarm is not None
        step = state.global_step
        control.should_log |= step % LOSS_INTERVAL_STEPS == 0

        point = self._newest_point(swarm, step)
        if point is not None and point[0] > self._point_round:
            self._point_round, loss = point
            self._schedule.add_point(step, loss)
        factor = self._schedule.advance(step)
        if self._sets_rate:
            _scale_rate(kwargs["lr_scheduler"], factor)
        self._report(swarm, step)

    def _newest_point(self, swarm: Swarm, step: int) -> tuple[float, float] | None:
        """Returns a round and a loss. A round counts once, so no plateau is seen without rounds."""
        if self._schedule.has_held_out:
            return swarm.held_out_curve[-1] if swarm.held_out_curve else None
        training_loss = self._schedule.training_loss
        if training_loss is None or step % LOSS_INTERVAL_STEPS:
            return None
        return swarm.metrics().get("swarm/rounds", 0), training_loss

    def _report(self, swarm: Swarm, step: int) -> None:
        if self._schedule.decay_step == step and self._sets_rate:
            _print(f"step {step}: more training gains little, so the learning rate decays")
        if self._schedule.has_converged(step) and not swarm.has_converged:
            swarm.has_converged = True
            _print(
                f"step {step}: converged. This peer stays, so that the model keeps its rows; "
                "'decentra status' shows what the run's end waits for"
            )


def _scale_rate(scheduler: Any, factor: float) -> None:
    """Sets the peak rate of a constant schedule, so its warm-up and the trainer's logs hold."""
    groups = scheduler.optimizer.param_groups
    scheduler.base_lrs = [factor * group["initial_lr"] for group in groups]


def _print(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
