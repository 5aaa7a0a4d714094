"""`decentra.SwarmCallback`, which connects a transformers or TRL `Trainer` to a run.

The callback wraps a `Swarm`, whose networking runs in a separate process, the sidecar. A
synchronous run validates the global model in a few rounds to select its final model.

Limitations:
- A `Trainer` may miss validation rounds if it selects its own best checkpoint, has several
  `eval_dataset`s, or makes only one step per round.
- A `Trainer` cannot resume in the middle of a streaming dataset, so a synchronous run accepts one
  only with `allow=["any_order"]`.
- A `Trainer` cannot load its own checkpoints into an MoE from `fetch_run`. Joining again loads the
  global model instead.
"""

import re
import warnings
from contextlib import ExitStack
from numbers import Real
from pathlib import Path
from typing import Any, Literal

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
lazy from transformers import Trainer

from decentra.errors import ConfigError
from decentra.models.building import check_savable
from decentra.swarm.counting import get_length
from decentra.swarm.order import sampler_owner
from decentra.swarm.resuming import resume_rows, resume_schedule, steps_per_epoch
from decentra.swarm.swarm import DEFAULT_STOP_REASON
from decentra.swarm.trainer_swarm import TrainerSwarm

# Log entries that are not forwarded, because the run tracks these quantities itself. The learning
# rate is read from the optimizer after every step.
_BOOKKEEPING = re.compile(
    r"epoch|learning_rate|total_flos|train_loss|(eval_|train_)?(num_tokens|runtime)"
    r"|.*_(samples|steps)_per_second|eval_model_preparation_time"
)


class _StepMismatch(ConfigError):
    """Raised when the run expects a different step from the one the `Trainer` is about to make."""


class SwarmCallback(TrainerCallback):
    """Trains a `Trainer`'s model together with the other peers of a run.

    ```python
    Trainer(..., callbacks=[decentra.SwarmCallback(INVITE)]).train()
    ```

    A synchronous run divides each trainer's steps evenly among its rounds, so all trainers finish
    together. Training stops when the run ends. The final evaluation and the final checkpoint use
    the global model. With `load_best_model_at_end`, the trainer ends with its own best checkpoint
    instead.

    In a synchronous run, a restarted trainer resumes at the run's current step, with the matching
    data position and learning rate. It does not need a checkpoint for this. Use the `train` method
    to also resume automatically after `decentra excuse` or `decentra rollback`.

    With `do_eval`, the trainer periodically evaluates the global model, and `decentra status`
    shows the losses. If you set an `eval_strategy`, it adds only the evaluations of the initial
    weights, the final weights and a synchronous run's candidates for the result. It adds none if
    `metric_for_best_model` is set too.

    The trainer's `processing_class` must have the vocabulary and the chat template of the run's
    tokenizer, if the run has one.

    Each peer shuffles its data differently, because `Swarm.seed` is added to the sampler's seed. To
    keep the order that the trainer has outside a run, set the training argument `data_seed`.

    Args:
        invite: The invite printed by `decentra host`, or the path of a file that contains it.
        **options: Keyword arguments for `Swarm`.

    Attributes:
        swarm: The `Swarm`, or None before training begins. `swarm.reason` explains why it ended.
    """

    def __init__(self, invite: str | Path, **options: Any) -> None:
        self.swarm: TrainerSwarm | None = None
        self._invite = invite
        self._options = options
        self._stop_reason = ""
        self._evaluation = ExitStack()  # open while the model holds the global weights
        self._evaluated_weights: Literal["first", "newest", "last"] | None = None
        self._first_step: int | None = None  # the step that the trainer was fast-forwarded to

    def train(self, trainer: Trainer, **arguments: Any) -> Any:
        """Calls `trainer.train`, and calls it again whenever this peer must resume at another step.

        This happens in a synchronous run after a rollback, after a restart of the sidecar, or when
        the run has continued without this peer (`decentra excuse`).

        Args:
            trainer: A `Trainer` that has this callback.
            **arguments: Keyword arguments for `trainer.train`. `resume_from_checkpoint` applies
                only to the first call.

        Returns:
            The result of the last `trainer.train` call.
        """
        while True:
            try:
                return trainer.train(**arguments)
            except _StepMismatch:
                arguments.pop("resume_from_checkpoint", None)

    def stop(self, reason: str = DEFAULT_STOP_REASON) -> None:
        """Ends training like `Swarm.stop`. It can be called before training begins."""
        self._stop_reason = reason
        if self.swarm is not None:
            self.swarm.stop(reason)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if getattr(args, "sync_ref_model", False):
            warnings.warn(
                "with sync_ref_model, each peer updates its own reference model, so a peer that "
                "joins late has a different reference from the others: disable sync_ref_model",
                stacklevel=2,
            )
        has_trained = self.swarm is not None or state.global_step > 0
        if self.swarm is not None:
            self.swarm.leave()  # Ctrl-C interrupted an earlier `train()`
        num_rows = get_length(getattr(kwargs["train_dataloader"], "dataset", None))
        options: dict[str, Any] = {"total_steps": state.max_steps, "num_rows": num_rows}
        options |= {"tokenizer": kwargs.get("processing_class"), **self._options}
        self.swarm = TrainerSwarm(self._invite, kwargs["model"], kwargs["optimizer"], **options)
        if self._stop_reason:
            self.swarm.stop(self._stop_reason)
        self._join(self.swarm, has_trained=has_trained)
        if self._reports_losses(args):
            self.swarm.evaluations.expect_last()
        loader = kwargs["train_dataloader"]
        restarts_from_zero = not self.swarm.is_sync and args.save_strategy == "no"
        _reseed_data_order(
            args, loader, self.swarm.seed + (self.swarm.num_rounds if restarts_from_zero else 0)
        )

        self._first_step = None
        try:
            if args.save_strategy != "no":  # the first checkpoint may be hours away
                check_savable(kwargs["model"], "Set save_strategy to 'no'. ")
            if self.swarm.is_sync and options["total_steps"] and not self.swarm.is_over:
                self._first_step = self.swarm.next_step
                step = self._first_step % state.max_steps  # `decentra resume` repeats the schedule
                seed, needs_order = self.swarm.seed, self.swarm.needs_order
                resume_rows(step, args, state, loader, seed, needs_order=needs_order)
                resume_schedule(step, state, kwargs["lr_scheduler"])
        except ConfigError:
            self.swarm.leave()
            raise

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self.swarm is not None:
            self._check_step(self.swarm)
            self.swarm.begin_step()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        swarm = self.swarm
        assert swarm is not None
        if getattr(kwargs["optimizer"], "step_was_skipped", False):  # the step hook did not run
            swarm.skip_step()
        self._check_step(swarm)  # `on_step_begin` is not called again after the last step
        control.should_training_stop |= swarm.is_over
        is_last_step = control.should_training_stop and not swarm.is_over
        if get_length(kwargs["train_dataloader"]) is not None:  # a stream has no epochs
            if self._first_step is None:
                swarm.peer_metrics.update(epochs=state.epoch)
            else:  # the Trainer's epoch count does not include the skipped rows
                epoch_steps = steps_per_epoch(args, kwargs["train_dataloader"])
                state.epoch = state.global_step / epoch_steps
                swarm.report_epochs(epoch_steps)
        reports_losses = self._reports_losses(args)
        if is_last_step and reports_losses and not swarm.is_sync:
            swarm.finish_steps()
            is_last_step = False  # the evaluation is now due, unless the peer has left the run
        if swarm.result and args.do_eval and state.global_step == state.max_steps:
            swarm.finish()  # the run's last round completed during this step
            self._evaluated_weights = "last"
        elif reports_losses and _wants_evaluation(args, swarm, is_last_step=is_last_step):
            self._prepare_evaluation(swarm, args)
        if self._evaluated_weights is not None:
            control.should_evaluate = True  # after the last step, `on_evaluate` calls `finish`
        elif control.should_training_stop:
            swarm.finish()

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self.swarm is None:
            return
        with self._evaluation:
            loss = kwargs["metrics"].get("eval_loss")
            if self._evaluated_weights == "first":
                self.swarm.evaluations.initial_loss = loss
            elif self._evaluated_weights == "last":
                self.swarm.evaluations.loss = loss
            elif self._evaluated_weights == "newest":
                self._record_losses(self.swarm, loss)
            self._evaluated_weights = None
        if control.should_training_stop:  # after the last step, or by early stopping
            self.swarm.finish()

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        # An `EarlyStoppingCallback` later in the list sets the flag after our `on_evaluate`.
        if self.swarm is not None and control.should_training_stop:
            self.swarm.finish()

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        metrics = {name: value for name, value in kwargs["logs"].items() if _is_metric(name, value)}
        is_local_evaluation = args.eval_strategy != "no" and self._evaluated_weights is None
        if "eval_loss" in metrics and not is_local_evaluation:
            if self._evaluated_weights not in ("newest", "last"):
                return  # the loss may be from the initial weights instead of the global model
            del metrics["eval_loss"]  # `on_evaluate` reports it as the held-out loss
        if self.swarm is not None:
            self.swarm.log(metrics)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        assert self.swarm is not None
        if args.load_best_model_at_end:  # keep the best checkpoint, which is already loaded
            self.swarm.leave()
        else:
            self.swarm.finish()

    def _join(self, swarm: TrainerSwarm, *, has_trained: bool) -> None:
        """Joins the run. `has_trained` is whether this trainer has already changed the model."""
        swarm.join()

    def _check_step(self, swarm: TrainerSwarm) -> None:
        """Leaves the run and raises `_StepMismatch` if the trainer is not at the run's next step.

        A `Trainer` prefetches batches and counts epochs itself, so its position can be changed only
        at the start of `train`.
        """
        if self._first_step is None or swarm.is_over:
            return
        loop_step = self._first_step + swarm.num_steps
        if swarm.next_step != loop_step:
            swarm.leave()
            raise _StepMismatch(
                f"the run expects this peer's step {swarm.next_step}, but the Trainer is at step "
                f"{loop_step}. Restart the script to resume at the expected step. To resume "
                "automatically, use callback.train(trainer) instead of trainer.train()"
            )

    def _reports_losses(self, args: TrainingArguments) -> bool:
        """Returns whether the callback may add evaluations. They would mislead early stopping."""
        tracks_best_model = args.eval_strategy != "no" and args.metric_for_best_model is not None
        return args.do_eval and not tracks_best_model

    def _prepare_evaluation(self, swarm: TrainerSwarm, args: TrainingArguments) -> None:
        """Swaps in the weights to evaluate, unless the run is over. `on_evaluate` undoes this."""
        evaluations = swarm.evaluations
        if evaluations.is_initial_due and not evaluations.is_required:
            if self._evaluation.enter_context(evaluations.initial_weights()):
                self._evaluated_weights = "first"
        elif self._evaluation.enter_context(evaluations.run_weights()):
            self._evaluated_weights = "newest"
        if self._evaluated_weights is None:
            self._evaluation.close()

    def _record_losses(self, swarm: TrainerSwarm, held_out_loss: float | None) -> None:
        """Records an evaluation of the global model, whose weights are still swapped in."""
        swarm.evaluations.record(held_out_loss)


def _wants_evaluation(args: TrainingArguments, swarm: TrainerSwarm, *, is_last_step: bool) -> bool:
    """Returns whether the callback should trigger an evaluation after this step.

    If the script has its own `eval_strategy`, the callback adds only those that the run needs.
    """
    evaluations = swarm.evaluations
    if evaluations.is_initial_due or evaluations.is_required:
        return True
    return args.eval_strategy == "no" and (is_last_step or evaluations.is_due)


def _is_metric(name: str, value: object) -> bool:
    return isinstance(value, Real) and not _BOOKKEEPING.fullmatch(name)


def _reseed_data_order(args: TrainingArguments, loader: Any, peer_seed: int) -> None:
    """Makes the data order specific to this peer, unless the script sets `data_seed`.

    Only the `Trainer`'s sampler is modified. torch's global generator is left to the script.
    """
    if args.data_seed is not None:
        return
    sampler: Any = getattr(sampler_owner(loader), "sampler", None)
    generator = getattr(sampler, "generator", None)
    if hasattr(sampler, "initial_seed"):
        sampler.initial_seed += peer_seed
    elif generator is not None and getattr(sampler, "seed", None) == args.seed:  # GRPOTrainer
        sampler.seed += peer_seed
        generator.manual_seed(sampler.seed)
