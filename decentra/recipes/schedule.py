"""Lets a `Trainer`'s learning rate decay towards the end of a fine-tuning run."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

from transformers import TrainerCallback

from decentra.config import Manifest
from decentra.ids import RunId
from decentra.recipes.plateau import PlateauSchedule
from decentra.recipes.saved_schedule import SavedSchedule, ScheduleFile, digest_of_setup
from decentra.runtime import activity
from decentra.swarm.callback import SwarmCallback
from decentra.swarm.swarm import Swarm

LOSS_INTERVAL_STEPS = 10  # the schedule gets a training loss at least this often
SAVE_INTERVAL_S = 5.0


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
            trainer.add_callback(
                _DecayOnPlateau(callback, manifest.run_id(), sets_rate, has_held_out)
            )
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
    """Feeds a `PlateauSchedule` with the trainer's losses, and applies what it says.

    The schedule outlasts the process. It begins anew with other rows, a resume or a rollback.
    """

    _file: ScheduleFile
    _saved: SavedSchedule

    def __init__(
        self, joined: SwarmCallback, run: RunId, sets_rate: bool, has_held_out: bool
    ) -> None:
        self._joined = joined
        self._run = run
        self._sets_rate = sets_rate
        self._has_held_out = has_held_out
        self._point_round = -1.0  # the round of the schedule's newest point
        self._saved_at = -math.inf

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        assert self._joined.swarm is not None
        loader = kwargs["train_dataloader"]
        epoch_steps = max(1, math.ceil(len(loader) / args.gradient_accumulation_steps))
        setup = digest_of_setup(loader.dataset, epoch_steps, args.learning_rate)
        fresh = SavedSchedule(PlateauSchedule(epoch_steps, self._has_held_out), setup)
        self._file = ScheduleFile(self._run, self._joined.swarm.seed)
        self._saved = self._file.load(setup) or fresh
        self._follow_phase(self._joined.swarm.metrics())
        if self._saved.schedule.decay_step is not None and self._sets_rate:
            activity.print_line("this peer goes on with the decayed learning rate that it had")

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        loss = kwargs.get("logs", {}).get("loss")
        if loss is not None:
            self._saved.schedule.add_training_loss(self._saved.num_steps, float(loss))

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        swarm = self._joined.swarm
        assert swarm is not None
        self._follow_phase(swarm.metrics())
        self._saved.num_steps += 1
        step = self._saved.num_steps
        control.should_log |= step % LOSS_INTERVAL_STEPS == 0

        point = self._newest_point(swarm, step)
        if point is not None and point[0] > self._point_round:
            self._point_round, loss = point
            self._saved.schedule.add_point(step, loss)
        factor = self._saved.schedule.advance(step)
        if self._sets_rate:
            _scale_rate(kwargs["lr_scheduler"], factor)
        self._report(swarm, state.global_step)
        if time.monotonic() >= self._saved_at + SAVE_INTERVAL_S:
            self._saved_at = time.monotonic()
            self._file.save(self._saved)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._file.save(self._saved)

    def _follow_phase(self, metrics: Mapping[str, float]) -> None:
        """Begins a new schedule if the run was resumed or rolled back since this one began."""
        if "swarm/rounds" not in metrics:  # the sidecar has sent none yet
            return
        phase = (metrics.get("swarm/resumed_at_round", 0), metrics.get("swarm/rollbacks", 0))
        if phase == self._saved.phase:
            return
        schedule = PlateauSchedule(self._saved.schedule.epoch_steps, self._has_held_out)
        self._saved = SavedSchedule(schedule, self._saved.setup, phase)
        self._point_round = metrics["swarm/rounds"]  # the curve so far is of other weights

    def _newest_point(self, swarm: Swarm, step: int) -> tuple[float, float] | None:
        """Returns a round and a loss. A round counts once, so no plateau is seen without rounds."""
        if self._has_held_out:
            return swarm.held_out_curve[-1] if swarm.held_out_curve else None
        training_loss = self._saved.schedule.training_loss
        if training_loss is None or step % LOSS_INTERVAL_STEPS:
            return None
        return swarm.metrics().get("swarm/rounds", 0), training_loss

    def _report(self, swarm: Swarm, trainer_step: int) -> None:
        schedule = self._saved.schedule
        step = self._saved.num_steps
        if schedule.decay_step == step and self._sets_rate:
            activity.print_line(
                f"step {trainer_step}: more training gains little, so the learning rate decays"
            )
        is_phase_known = "swarm/rounds" in swarm.metrics()
        has_converged = is_phase_known and schedule.has_converged(step)
        if has_converged and not swarm.has_converged:
            activity.print_line(
                f"step {trainer_step}: converged. This peer stays, so that the model keeps its "
                "rows; 'decentra status' shows what the run's end waits for"
            )
        swarm.has_converged = has_converged


def _scale_rate(scheduler: Any, factor: float) -> None:
    """Sets the peak rate of a constant schedule, so its warm-up and the trainer's logs hold."""
    groups = scheduler.optimizer.param_groups
    scheduler.base_lrs = [factor * group["initial_lr"] for group in groups]
