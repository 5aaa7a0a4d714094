"""Runs the recipe as `decentra join` does.

It prints the progress to stderr, and turns the first Ctrl-C into an orderly end.
"""

from __future__ import annotations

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
from decentra.runs.loading import mapping_out_of_memory
from decentra.runtime import activity, interrupts
from decentra.runtime.ranks import Ranks, is_failed_collective, lost_rank_error
from decentra.runtime.units import format_bytes
from decentra.swarm.callback import SwarmCallback
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train.recipe import make_trainer
from decentra.train.run import fetch_run
from decentra.train.trainer import SwarmTrainer

MAX_SCORED_OWN_ROWS = 100
PROGRESS_INTERVAL_S = 5.0  # below `activity.MAX_SILENCE_S`, with time for one more step


@dataclass(frozen=True)
class TrainingOutcome:
    """The result of the recipe.

    Attributes:
        swarm: The swarm, which is over. It has the peer's result and held-out losses.
        num_steps: The optimizer steps of this process.
        losses: The finite training losses from all over the training, oldest first.
        signal_name: The signal that ended the training, such as "Ctrl-C"; empty without one.
        own_rows_loss: Without held-out rows, the final model's loss on this peer's training rows.
    """

    swarm: TrainerSwarm
    num_steps: int
    losses: list[float]
    signal_name: str
    own_rows_loss: float | None


class _SignalHandler:
    """Leaves after a last exchange at the first signal, and at once at a later Ctrl-C."""

    def __init__(self) -> None:
        self.training: SwarmCallback | None = None
        self.signal_name = ""
        for number in interrupts.handled_signals():
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: object) -> None:
        if self.signal_name and number == signal.SIGTERM:
            return  # a rank gets it from systemd, and again from its launcher
        if self.signal_name or self.training is None:  # without a swarm there is nothing to save
            interrupts.end()
        self.signal_name = interrupts.SIGNAL_NAMES[signal.Signals(number)]
        self.training.stop(self.signal_name)
        activity.print_line("leaving after this step; Ctrl-C leaves at once")


class _ProgressPrinter(TrainerCallback):
    """Prints a line every few seconds, however long a step takes."""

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
    """Runs a trainer, and prints its step, its loss and what `describe` returns to stderr.

    Raises:
        OutOfMemory: A step did not fit the device.
    """
    trainer.remove_callback(PrinterCallback)  # it prints dictionaries to stdout
    trainer.add_callback(_ProgressPrinter(describe, trainer.first_step))
    assert trainer.plan is not None
    with mapping_out_of_memory(trainer.plan):
        trainer.train()


def _describe_swarm(swarm: TrainerSwarm | None) -> Iterator[str]:
    assert swarm is not None, "it has joined before its first step"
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
    """Trains until the run is over, the peer has made its steps, or a signal arrives.

    Args:
        invite: The invite or its file, as `fork_sidecar` got it.
        config: This peer's settings.
        sidecar: From `fork_sidecar`; None on other ranks than the first.
        restart_options: For a new sidecar, in case this one is killed.

    Raises:
        OutOfMemory: The model or a step did not fit the device.
        DecentraError: The peer cannot train, or its sidecar has failed.
    """
    signals = _SignalHandler()
    try:
        with wrapping_libraries():
            trainer = _make_trainer(invite, config, restart_options)
            signals.training = trainer.swarm_callback
            swarm = _train(trainer)
            own_rows_loss = _evaluate_own_rows(trainer, swarm)
    except DecentraError:
        if not signals.signal_name:
            raise
        if sidecar is not None:
            sidecar.close(ABORT_TIMEOUT_S)  # the signal came while the swarm was joining
        interrupts.end()
    if not swarm.result and not signals.signal_name:
        raise swarm.make_error()
    logged = [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]
    losses = list(filter(math.isfinite, logged))
    return TrainingOutcome(
        swarm, trainer.state.global_step, losses, signals.signal_name, own_rows_loss
    )


def _make_trainer(invite: str, config: PeerConfig, restart_options: SidecarOptions) -> SwarmTrainer:
    arguments: dict[str, Any] = {}
    if config.max_steps:
        arguments["max_steps"] = config.max_steps
    trusts_tokenizer = config.trust_tokenizer or ask_about_tokenizer(invite)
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
    if trainer.eval_dataset is not None and not swarm.is_sync:  # that validates before its end
        swarm.evaluate(lambda: float(trainer.evaluate()["eval_loss"]))
    return swarm


def _evaluate_own_rows(trainer: SwarmTrainer, swarm: TrainerSwarm) -> float | None:
    """A peer that is too small to hold rows out is the likeliest to be served badly."""
    if trainer.eval_dataset is not None or not swarm.has_last_weights:
        return None
    rows = trainer.train_dataset  # there may be many copies of each
    sample = rows.select(evenly_spaced_indices(len(rows), MAX_SCORED_OWN_ROWS).tolist())
    with activity.step("evaluating the shared model"):
        return float(trainer.evaluate(sample)["eval_loss"])


@contextmanager
def wrapping_libraries() -> Iterator[None]:
    """Hides the progress bars of the libraries, and turns their errors into ours."""
    datasets.disable_progress_bars()
    logging.disable_progress_bar()
    try:
        yield
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        if is_raised_by_decentra(error):
            raise  # a bug of ours, not arguments or rows that TRL cannot use
        reason = f"{type(error).__name__}: {str(error)[:1000]}"
        raise ConfigError(f"TRL cannot train this: {reason}") from error
    except RuntimeError as error:
        if is_failed_collective(error):
            raise lost_rank_error(error) from error
        raise


def ask_about_tokenizer(invite: str) -> bool:
    """Returns whether the user accepts a tokenizer that is not the Hub's. It needs a terminal."""
    if not activity.can_ask():
        return False
    warning = fetch_run(invite).tokenizer_warning()
    return bool(warning) and activity.confirm(f"{warning}.\nTrain with them?")
