"""Trains with the recipe that a run's manifest names, as `decentra join` does.

It prints the progress to stderr, and turns the first Ctrl-C into an orderly end.
"""

from __future__ import annotations

import math
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from decentra.config import Manifest, PeerConfig
from decentra.errors import ConfigError, DecentraError, is_raised_by_decentra
from decentra.ipc.sidecar import ABORT_TIMEOUT_S, DEFAULT_NAME, SidecarProcess
from decentra.monitoring.terminal import format_bytes
from decentra.recipes.finetuning_run import fetch_run
from decentra.runs.peer_state import expected_share_size
from decentra.runtime import activity, interrupts
from decentra.runtime.ranks import Ranks, is_failed_collective, lost_rank_error
from decentra.swarm.swarm import Swarm

if TYPE_CHECKING:
    from decentra.swarm.callback import SwarmCallback

PROGRESS_INTERVAL_S = 5.0  # below `activity.MAX_SILENCE_S`, with time for one more step


@dataclass(frozen=True)
class TrainingOutcome:
    """The result of a recipe.

    Attributes:
        swarm: The swarm, which is over. It has the peer's result and held-out losses.
        num_steps: The optimizer steps of this process.
        losses: Training losses from all over the training, oldest first.
        signal_name: The signal that ended the training, such as "Ctrl-C"; empty without one.
    """

    swarm: Swarm
    num_steps: int
    losses: list[float]
    signal_name: str


class _SignalHandler:
    """Ends the training after a last exchange at the first signal, and at once at the second."""

    def __init__(self) -> None:
        self.training: Swarm | SwarmCallback | None = None
        self.signal_name = ""
        for number in interrupts.handled_signals():
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: object) -> None:
        if self.signal_name or self.training is None:  # without a swarm there is nothing to save
            interrupts.end()
        self.signal_name = interrupts.SIGNAL_NAMES[signal.Signals(number)]
        self.training.stop(self.signal_name)
        activity.print_line("leaving after this step and a last exchange; Ctrl-C leaves at once")


class _ProgressPrinter:
    def __init__(self) -> None:
        self._printed_at = -math.inf

    @property
    def is_due(self) -> bool:
        return time.monotonic() > self._printed_at + PROGRESS_INTERVAL_S

    def print(self, step: int, loss: float, swarm: Swarm | None) -> None:
        self._printed_at = time.monotonic()
        line = f"step {step}: loss {loss:.3f}"
        metrics = {} if swarm is None else swarm.metrics()
        if "swarm/rounds" in metrics:
            line += f"; rounds {metrics['swarm/rounds']:.0f}, peers {metrics['swarm/peers']:.0f}"
            line += f", {format_bytes(metrics['swarm/sent_bytes'])} sent"
        if "swarm/held_out_loss" in metrics:
            line += f"; held-out loss {metrics['swarm/held_out_loss']:.3f}"
        if metrics.get("swarm/is_overfitting"):
            line += ", which has risen: the model seems to overfit"
        activity.print_line(line)


@activity.announce("taking part in the run")
def run_recipe(
    invite: str,
    manifest: Manifest,
    config: PeerConfig,
    *,
    sidecar: SidecarProcess | None,
    restart_options: Sequence[str],
) -> TrainingOutcome:
    """Trains until the run is over, the peer has made its steps, or a signal arrives.

    Args:
        invite: The invite or its file, as `fork_sidecar` got it.
        manifest: The run, whose files the sidecar has fetched.
        config: This peer's settings.
        sidecar: From `fork_sidecar`; None on other ranks than the first.
        restart_options: Options of `decentra join` for a new sidecar, in case this one is killed.

    Raises:
        DecentraError: The peer cannot train, or its sidecar has failed.
    """
    signals = _SignalHandler()
    swarm_options = {
        "name": config.name or DEFAULT_NAME,
        "min_peers": config.min_peers or 1,
        "options": restart_options,
    }
    recipe = _finetune if manifest.model.is_pretrained else _pretrain
    try:
        outcome = recipe(invite, manifest, config, swarm_options, signals)
    except DecentraError:
        if not signals.signal_name:
            raise
        if sidecar is not None:
            sidecar.close(ABORT_TIMEOUT_S)  # the signal came while the swarm was joining
        interrupts.end()
    except RuntimeError as failure:
        if is_failed_collective(failure):
            raise lost_rank_error(failure) from failure
        raise
    if not outcome.swarm.result and not outcome.signal_name:
        error = DecentraError(outcome.swarm.reason)
        error.exit_code = outcome.swarm.exit_code
        raise error
    return outcome


def _pretrain(
    invite: str,
    manifest: Manifest,
    config: PeerConfig,
    swarm_options: dict[str, Any],
    signals: _SignalHandler,
) -> TrainingOutcome:
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.recipes.pretrain import train

    printer = _ProgressPrinter()
    swarm: Swarm | None = None
    num_steps = 0
    printed_losses = []
    last_loss = math.nan

    def make_swarm(model: Any, optimizer: Any) -> Swarm:
        nonlocal swarm
        wait_for_others = config.max_steps is None
        swarm = Swarm(invite, model, optimizer, wait_for_others=wait_for_others, **swarm_options)
        signals.training = swarm
        return swarm

    def on_step(step: int, loss: float) -> None:
        nonlocal num_steps, last_loss
        num_steps = step
        last_loss = loss
        if printer.is_due:
            printed_losses.append(loss)
            printer.print(step, loss, swarm)

    swarm = train(manifest, config, make_swarm, on_step)
    losses = [*printed_losses, last_loss] if num_steps else []
    return TrainingOutcome(swarm, num_steps, losses, signals.signal_name)


def _finetune(
    invite: str,
    manifest: Manifest,
    config: PeerConfig,
    swarm_options: dict[str, Any],
    signals: _SignalHandler,
) -> TrainingOutcome:
    with activity.step(activity.LOADING_LIBRARIES):
        import datasets
        from transformers.utils import logging

        from decentra.recipes.finetune import train

    datasets.disable_progress_bars()
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    ranks = Ranks.connect()
    trust_tokenizer = ranks.is_true_on_any(config.trust_tokenizer or ask_about_tokenizer(invite))
    callback = _printing_callback(invite, swarm_options, ranks)
    signals.training = callback
    try:
        # The Trainer prints its logs to stdout, as Python dictionaries.
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
            trainer = train(
                invite,
                data=list(config.data),
                dataset=config.dataset,
                callbacks=[callback],
                device=config.device,
                strategy=config.strategy,
                bits=config.bits,
                num_experts=expected_share_size(manifest, config),
                trust_tokenizer=trust_tokenizer,
                **_trainer_arguments(config),
            )
            swarm = callback.swarm
            assert swarm is not None
            if trainer.eval_dataset is not None:
                swarm.evaluate(lambda: float(trainer.evaluate()["eval_loss"]))
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        if is_raised_by_decentra(error):
            raise  # a bug of ours, not arguments or rows that TRL cannot use
        reason = f"{type(error).__name__}: {str(error)[:1000]}"
        raise ConfigError(f"TRL cannot train this: {reason}") from error
    losses = [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]
    return TrainingOutcome(swarm, trainer.state.global_step, losses, signals.signal_name)


def _printing_callback(invite: str, swarm_options: dict[str, Any], ranks: Ranks) -> SwarmCallback:
    # Importing the Trainer's callbacks is slow, and pretraining does not need them.
    from decentra.swarm.callback import SwarmCallback

    printer = _ProgressPrinter()

    class PrintingCallback(SwarmCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            super().on_step_end(args, state, control, **kwargs)
            # A single step may take a minute. Logging is a collective call.
            control.should_log |= ranks.is_true_on_any(printer.is_due)

        def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            super().on_log(args, state, control, **kwargs)
            loss = kwargs.get("logs", {}).get("loss")
            if loss is not None:
                printer.print(state.global_step, float(loss), self.swarm)

    return PrintingCallback(invite, **swarm_options)


def _trainer_arguments(config: PeerConfig) -> dict[str, Any]:
    arguments: dict[str, Any] = {"disable_tqdm": True}
    if config.max_steps:
        arguments["max_steps"] = config.max_steps
    return arguments | config.sft


def ask_about_tokenizer(invite: str) -> bool:
    """Returns whether the user accepts a tokenizer that is not the Hub's. It needs a terminal."""
    has_terminal = sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()
    if not has_terminal:
        return False
    warning = fetch_run(invite).tokenizer_warning()
    if not warning:
        return False
    print(f"{warning}.\nTrain with them? [y/N] ", end="", file=sys.stderr, flush=True)
    with activity.pause():
        return sys.stdin.readline().strip().lower() in ("y", "yes")
