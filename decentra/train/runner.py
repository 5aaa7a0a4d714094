"""Runs the built-in training script (the recipe) for `decentra join`.

This module prints progress to stderr, and shuts down gracefully on the first Ctrl-C. A "swarm" is
the `Swarm` object that connects the trainer to the run. Its networking runs in a separate process,
the sidecar. Held-out rows are the peer's validation examples.
"""

import math
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import datasets
from transformers import (
    PrinterCallback,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)
from transformers.utils import logging

from decentra.config import PeerConfig
from decentra.config.peer import SidecarOptions
from decentra.errors import ConfigError, DecentraError, is_raised_by_decentra
from decentra.ipc.sidecar import ABORT_TIMEOUT_S, DEFAULT_NAME, SidecarProcess
from decentra.models.evaluate import evenly_spaced_indices
from decentra.protocol.log import combined_digest
from decentra.runs.loading import map_out_of_memory
from decentra.runtime import activity, interrupts
from decentra.runtime.ranks import Ranks, is_failed_collective, lost_rank_error
from decentra.runtime.units import format_bytes
from decentra.swarm.callback import SwarmCallback
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train.recipe import make_trainer
from decentra.train.run import fetch_run
from decentra.train.trainer import SwarmTrainer

MAX_SCORED_TRAINING_ROWS = 100
PROGRESS_INTERVAL_S = 5.0  # leaves time for one more step within `activity.MAX_SILENCE_S`
NO_ROWS_TO_COMPARE = (
    "--compare-alone needs rows that are not trained on, and this peer holds out none. Pass some "
    "with --test-data FILE"
)


@dataclass(frozen=True)
class TrainingOutcome:
    """The result of running the recipe.

    Attributes:
        swarm: The finished swarm, with the peer's result and held-out losses.
        num_steps: The number of optimizer steps in this process.
        losses: The finite training losses that were logged, oldest first.
        signal_name: The signal that ended training, such as "Ctrl-C", or an empty string.
        training_rows_loss: The final model's loss on this peer's training rows. It is measured only
            if the peer has no held-out rows.
        earlier_losses: The final model's loss on each earlier set. It is empty in a sync run, whose
            result has these losses.
    """

    swarm: TrainerSwarm
    num_steps: int
    losses: list[float]
    signal_name: str
    training_rows_loss: float | None
    earlier_losses: dict[str, float]


class _SignalHandler:
    """Stops training gracefully on the first signal, and exits immediately on a later Ctrl-C."""

    def __init__(self) -> None:
        self.training: SwarmCallback | None = None
        self.signal_name = ""
        for number in interrupts.handled_signals():
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: object) -> None:
        if self.signal_name and number == signal.SIGTERM:
            return  # a rank receives SIGTERM from systemd, and again from its launcher
        interrupts.note_signal(number)
        if self.signal_name or self.training is None:  # no progress to save before joining
            interrupts.end()
        self.signal_name = interrupts.SIGNAL_NAMES[signal.Signals(number)]
        self.training.stop(self.signal_name)
        activity.print_line("leaving after this step; press Ctrl-C to exit immediately")


class _ProgressPrinter(TrainerCallback):
    """Prints a progress line at intervals measured in seconds rather than in steps."""

    def __init__(self, describe: Callable[[], Iterable[str]], first_step: int) -> None:
        self._describe = describe
        self._first_step = first_step
        self._ranks = Ranks.connect()
        self._due_at = -math.inf

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        is_due = time.monotonic() > self._due_at or control.should_training_stop
        control.should_log |= self._ranks.is_true_on_any(is_due)  # logging is a collective call

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        loss = kwargs["logs"].get("loss")
        if loss is None or time.monotonic() <= self._due_at:
            return
        self._due_at = time.monotonic() + PROGRESS_INTERVAL_S
        step = self._first_step + state.global_step
        parts = [f"step {step}: loss {loss:.3f}", *self._describe()]
        activity.print_line("; ".join(filter(None, parts)))


def train_with_progress(trainer: SwarmTrainer, describe: Callable[[], Iterable[str]]) -> None:
    """Runs a trainer, and prints the step, the loss and the output of `describe` to stderr.

    Raises:
        PlanFailed: The device ran out of memory, or the plan failed in another way.
    """
    trainer.remove_callback(PrinterCallback)  # it prints dictionaries to stdout
    trainer.add_callback(_ProgressPrinter(describe, trainer.first_step))
    assert trainer.plan is not None
    if not trainer.plan.fits_uncompiled:
        trainer.compiler.is_required = True
    with map_out_of_memory(trainer.plan):
        trainer.train()


def _describe_swarm(swarm: TrainerSwarm | None) -> Iterator[str]:
    assert swarm is not None, "the trainer must join the run before its first step"
    metrics = swarm.metrics()
    if "swarm/rounds" in metrics:
        counts = f"rounds {metrics['swarm/rounds']:.0f}, peers {metrics['swarm/peers']:.0f}"
        yield f"{counts}, {format_bytes(metrics['swarm/sent_bytes'])} sent"
    if "swarm/held_out_loss" in metrics:
        yield f"held-out loss {metrics['swarm/held_out_loss']:.3f}"
    yield swarm.describe_progress()


@activity.announce("taking part in the run")
def run_recipe(
    invite: str,
    config: PeerConfig,
    *,
    sidecar: SidecarProcess | None,
    restart_options: SidecarOptions,
) -> TrainingOutcome:
    """Trains until the run ends, the peer has completed its steps, or a signal arrives.

    Args:
        invite: The invite or the path of its file, as passed to `fork_sidecar`.
        config: This peer's settings.
        sidecar: The process from `fork_sidecar`, or None on ranks other than 0.
        restart_options: The options for starting a new sidecar if this one is killed.

    Raises:
        PlanFailed: The device ran out of memory, or the plan failed in another way.
        DecentraError: The peer cannot train, or its sidecar has failed.
    """
    signals = _SignalHandler()
    try:
        with wrap_libraries():
            trainer = _make_trainer(invite, config, restart_options)
            if config.compare_alone and not config.test_data and trainer.eval_dataset is None:
                raise ConfigError(NO_ROWS_TO_COMPARE)
            signals.training = trainer.swarm_callback
            swarm = _train(trainer)
            training_rows_loss = _evaluate_training_rows(trainer, swarm)
            earlier_losses = _evaluate_earlier_sets(trainer, swarm)
    except DecentraError:
        if not signals.signal_name:
            raise
        if sidecar is not None:
            sidecar.close(ABORT_TIMEOUT_S)  # the signal arrived while the swarm was joining
        interrupts.end()
    if not swarm.result and not signals.signal_name:
        raise swarm.make_error()
    logged = [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]
    losses = list(filter(math.isfinite, logged))
    return TrainingOutcome(
        swarm,
        trainer.state.global_step,
        losses,
        signals.signal_name,
        training_rows_loss,
        earlier_losses,
    )


def _make_trainer(invite: str, config: PeerConfig, restart_options: SidecarOptions) -> SwarmTrainer:
    arguments: dict[str, Any] = {}
    if config.max_steps:
        arguments["max_steps"] = config.max_steps
    trusts_tokenizer = config.trust_tokenizer or confirm_tokenizer(invite)
    swarm_options = {
        "name": config.name or DEFAULT_NAME,
        "wait_for_others": not config.has_own_end,
        "num_experts": config.num_experts,
        "sidecar": restart_options,
    }
    run = fetch_run(invite, trust_tokenizer=Ranks.connect().is_true_on_any(trusts_tokenizer))
    peer = config.model_copy(update={"sft": arguments | config.sft})
    return make_trainer(run, peer, swarm_options)


def _train(trainer: SwarmTrainer) -> TrainerSwarm:
    train_with_progress(trainer, lambda: _describe_swarm(trainer.swarm))
    swarm = trainer.swarm
    assert swarm is not None
    # A sync run has already validated its final weights. So has an async one, unless its host is
    # offline or of an earlier release, or other peers trained on during the evaluation.
    is_evaluated = swarm.evaluations.weights == combined_digest(swarm.result.get("weights", {}))
    if trainer.eval_dataset is not None and not (swarm.is_sync or is_evaluated):
        swarm.evaluate(lambda: float(trainer.evaluate()["eval_loss"]))
    return swarm


def _evaluate_training_rows(trainer: SwarmTrainer, swarm: TrainerSwarm) -> float | None:
    """Returns the final model's loss on a sample of the training rows, if none are held out.

    A peer with too few rows for a validation split has little weight in the average, so the model
    may underfit its data. This loss lets the user check for that.
    """
    if trainer.eval_dataset is not None or not swarm.has_last_weights:
        return None
    rows = trainer.train_dataset  # may contain many copies of each row
    sample = rows.select(evenly_spaced_indices(len(rows), MAX_SCORED_TRAINING_ROWS).tolist())
    with activity.step("evaluating the global model"):
        return float(trainer.evaluate(sample)["eval_loss"])


def _evaluate_earlier_sets(trainer: SwarmTrainer, swarm: TrainerSwarm) -> dict[str, float]:
    if swarm.is_sync or not swarm.has_last_weights:
        return {}
    assert trainer.swarm_callback is not None
    return trainer.swarm_callback.measure_earlier_losses()


@contextmanager
def wrap_libraries() -> Iterator[None]:
    """Disables the libraries' progress bars, and converts their errors to decentra's errors."""
    datasets.disable_progress_bars()
    logging.disable_progress_bar()
    try:
        yield
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        if is_raised_by_decentra(error):
            raise  # this is a bug in decentra, not an invalid argument or row
        reason = f"{type(error).__name__}: {str(error)[:1000]}"
        raise ConfigError(f"TRL rejected the training arguments or data: {reason}") from error
    except RuntimeError as error:
        if is_failed_collective(error):
            raise lost_rank_error(error) from error
        raise


def confirm_tokenizer(invite: str) -> bool:
    """Asks the user whether to trust the run's tokenizer, if it differs from the one on the Hub.

    Returns False without asking if the tokenizers match or there is no terminal.
    """
    if not activity.can_ask():
        return False
    warning = fetch_run(invite).tokenizer_warning()
    return bool(warning) and activity.confirm(f"{warning}.\nTrain with them?")
