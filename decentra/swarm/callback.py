"""`decentra.SwarmCallback`: lets a `Trainer` of transformers or TRL take part in a run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any, Literal

from transformers import TrainerCallback

from decentra.swarm.swarm import DEFAULT_STOP_REASON, Swarm


class SwarmCallback(TrainerCallback):
    """Trains a `Trainer`'s model together with the other peers of a run.

    ```python
    Trainer(..., callbacks=[decentra.SwarmCallback(INVITE)]).train()
    ```

    Training stops when the run is over. The last evaluation and the last checkpoint have the run's
    weights. With `load_best_model_at_end`, the trainer ends with its own best checkpoint instead.

    With `do_eval` and no `eval_strategy`, the trainer evaluates the run's weights now and then, and
    `decentra status` shows their progress. Peers draw their data in different orders, unless the
    script sets a seed.

    Args:
        invite: The invite that `decentra host` printed, or a file with it.
        **options: Keyword arguments of `Swarm`.

    Attributes:
        swarm: Set when the training begins. `swarm.reason` says why it ended.
    """

    def __init__(self, invite: str | Path, **options: Any) -> None:
        self.swarm: Swarm | None = None
        self._invite = invite
        self._options = options
        self._stop_reason = ""
        self._evaluation = ExitStack()  # while it is open, the model holds the run's weights
        self._evaluated_weights: Literal["first", "newest"] | None = None

    def stop(self, reason: str = DEFAULT_STOP_REASON) -> None:
        """Ends the training as `Swarm.stop` does. It may be called before the training begins."""
        self._stop_reason = reason
        if self.swarm is not None:
            self.swarm.stop(reason)

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.swarm is not None:
            self.swarm.leave()  # Ctrl-C interrupted an earlier `train()`
        self.swarm = Swarm(self._invite, kwargs["model"], kwargs["optimizer"], **self._options)
        if self._stop_reason:
            self.swarm.stop(self._stop_reason)
        self.swarm.join()
        _vary_data_order(args, kwargs["train_dataloader"], self.swarm.seed)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        swarm = self.swarm
        assert swarm is not None
        control.should_training_stop |= swarm.is_over
        is_last_step = control.should_training_stop and not swarm.is_over
        schedules_evaluations = args.do_eval and args.eval_strategy == "no"
        if schedules_evaluations and (is_last_step or swarm.is_evaluation_due):
            self._prepare_evaluation(swarm, kwargs["model"])
        if self._evaluated_weights is not None:
            control.should_evaluate = True  # `on_evaluate` finishes, if this step is the last
        elif control.should_training_stop:
            swarm.finish()

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._evaluation.close()
        if self.swarm is None:
            return
        if self._evaluated_weights is not None:
            loss = kwargs["metrics"].get("eval_loss")
            if self._evaluated_weights == "newest" and loss is not None:
                self.swarm.record_evaluation(loss)
            self.swarm.initial_held_out_loss = self.swarm.initial_held_out_loss or loss
            self._evaluated_weights = None
        if control.should_training_stop:  # after the last step, or by early stopping
            self.swarm.finish()

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        # An `EarlyStoppingCallback` behind this callback sets the flag after `on_evaluate`.
        if self.swarm is not None and control.should_training_stop:
            self.swarm.finish()

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.swarm is not None:
            self.swarm.loss = kwargs.get("logs", {}).get("loss", self.swarm.loss)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        assert self.swarm is not None
        if args.load_best_model_at_end:  # the trainer has loaded it already
            self.swarm.leave()
        else:
            self.swarm.finish()

    def _prepare_evaluation(self, swarm: Swarm, model: Any) -> None:
        """Gives the model the run's weights until `on_evaluate`, unless the run is over."""
        has_run_weights = self._evaluation.enter_context(swarm.run_weights())
        if not has_run_weights:
            self._evaluation.close()
        elif swarm.initial_held_out_loss is None and hasattr(model, "disable_adapter"):
            self._evaluation.enter_context(_without_adapter(model))
            self._evaluated_weights = "first"
        else:
            self._evaluated_weights = "newest"


def _vary_data_order(args: Any, loader: Any, peer_seed: int) -> None:
    """Gives this peer its own order of the data, unless the script has chosen a seed."""
    default_seed = next(field.default for field in fields(args) if field.name == "seed")
    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler: Any = getattr(batch_sampler, "sampler", None)
    if hasattr(sampler, "initial_seed") and args.data_seed is None and args.seed == default_seed:
        sampler.initial_seed += peer_seed


@contextmanager
def _without_adapter(model: Any) -> Iterator[None]:
    """Disables the PEFT adapter, which leaves the weights that the run began with."""
    trained = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    with model.disable_adapter():
        yield
    # PEFT has now unfrozen the whole adapter, including the parts that the run keeps frozen.
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.requires_grad_(id(parameter) in trained)
