"""`decentra.SwarmCallback`: lets a `Trainer` of transformers or TRL take part in a run.

A `Trainer` misses validated rounds if it chooses its own best checkpoint, has several
`eval_dataset`s, or has one step in a round. It cannot resume inside a stream, nor load its own
checkpoints into an MoE from `fetch_run`; joining again brings the run's weights.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from decentra.errors import ConfigError
from decentra.runtime import activity
from decentra.swarm.batches import sampler_owner
from decentra.swarm.counting import length_of
from decentra.swarm.resuming import resume_rows, resume_schedule, steps_per_epoch
from decentra.swarm.swarm import DEFAULT_STOP_REASON
from decentra.swarm.trainer_swarm import TrainerSwarm

if TYPE_CHECKING:
    from transformers import Trainer

    from decentra.models.hf.types import Model

INITIAL_LOSS_SCALE = 2.0**16  # the default of `torch.amp.GradScaler`

# A run counts these itself. The learning rate comes from the optimizer, after every step.
_BOOKKEEPING = re.compile(
    r"epoch|learning_rate|total_flos|train_loss|(eval_|train_)?(num_tokens|runtime)"
    r"|.*_(samples|steps)_per_second|eval_model_preparation_time"
)


class _RunMoved(ConfigError):
    """The run needs another step of this peer than the one that its `Trainer` is about to make."""


@dataclass(frozen=True)
class Evaluator:
    """Measures the present weights of a language model. `train.evaluation` makes one.

    Attributes:
        held_out_loss: Returns the loss on the held-out rows, or None if there are none.
        general_loss: Returns the loss on a general text, or None if there is nothing to forget.
        num_held_out_rows: The number of held-out rows.
        has_base_weights: The model is the base model before it joins, as with a new adapter.
        num_frozen_bits: The precision of the frozen weights in these losses, if it is known.
    """

    held_out_loss: Callable[[], float | None]
    general_loss: Callable[[], float | None]
    num_held_out_rows: int
    has_base_weights: bool
    num_frozen_bits: int | None


class SwarmCallback(TrainerCallback):
    """Trains a `Trainer`'s model together with the other peers of a run.

    ```python
    Trainer(..., callbacks=[decentra.SwarmCallback(INVITE)]).train()
    ```

    In a sync run each round takes a slice of its steps, so all trainers end together.
    Training stops when the run is over. The last evaluation and the last checkpoint have the run's
    weights. With `load_best_model_at_end`, the trainer ends with its own best checkpoint instead.

    In a synchronous run, a restarted trainer goes on with the rows and the learning rate of the
    run's step, with or without a checkpoint. `train` also follows an excuse or a rollback.

    With `do_eval`, the trainer evaluates the run's weights now and then, and `decentra status`
    shows their progress. With its own `eval_strategy` it does so only in a sync run, and only
    without a `metric_for_best_model`. Peers draw their data in different orders, unless the script
    sets a seed.

    Args:
        invite: The invite that `decentra host` printed, or a file with it.
        **options: Keyword arguments of `Swarm`.

    Attributes:
        swarm: The `Swarm`, from the beginning of the training on. `swarm.reason` says why it ended.
    """

    def __init__(self, invite: str | Path, **options: Any) -> None:
        self.swarm: TrainerSwarm | None = None
        self.evaluator: Evaluator | None = None  # the recipe's, which also measures forgetting
        self._invite = invite
        self._options = options
        self._stop_reason = ""
        self._evaluation = ExitStack()  # while it is open, the model holds the run's weights
        self._evaluated_weights: Literal["first", "newest", "last"] | None = None
        self._has_tried_base = False
        self._first_step: int | None = None  # in the run, if this callback has placed the trainer

    def train(self, trainer: Trainer, **arguments: Any) -> Any:
        """Calls `trainer.train`, and again whenever the run moves this peer to another step.

        That happens in a synchronous run after an excuse, a rollback or the loss of the sidecar.

        Args:
            trainer: It has this callback.
            **arguments: Those of `trainer.train`. Only the first call resumes from a checkpoint.

        Returns:
            The result of the last call.
        """
        while True:
            try:
                return trainer.train(**arguments)
            except _RunMoved:
                arguments.pop("resume_from_checkpoint", None)

    def stop(self, reason: str = DEFAULT_STOP_REASON) -> None:
        """Ends the training as `Swarm.stop` does. It may be called before the training begins."""
        self._stop_reason = reason
        if self.swarm is not None:
            self.swarm.stop(reason)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if getattr(args, "sync_ref_model", False):
            warnings.warn(
                "with sync_ref_model each peer moves its own reference model, and one that joins "
                "late begins with another than the others have: leave it out in a run",
                stacklevel=2,
            )
        has_trained = self.swarm is not None or state.global_step > 0
        if self.swarm is not None:
            self.swarm.leave()  # Ctrl-C interrupted an earlier `train()`
        num_rows = length_of(getattr(kwargs["train_dataloader"], "dataset", None))
        options: dict[str, Any] = {"total_steps": state.max_steps, "num_rows": num_rows}
        options |= self._options
        self.swarm = TrainerSwarm(self._invite, kwargs["model"], kwargs["optimizer"], **options)
        if self._stop_reason:
            self.swarm.stop(self._stop_reason)
        if self.evaluator is None:
            self.swarm.join()
        else:
            _join_and_evaluate_base(self.swarm, self.evaluator, has_trained=has_trained)
            _validate_if_due(self.swarm, self.evaluator)
        loader = kwargs["train_dataloader"]
        begins_anew = not self.swarm.is_sync and args.save_strategy == "no"
        _vary_order(args, loader, self.swarm.seed + (self.swarm.num_rounds if begins_anew else 0))

        self._first_step = None
        if self.swarm.is_sync and options["total_steps"] and not self.swarm.is_over:
            self._first_step = self.swarm.next_step
            step = self._first_step % state.max_steps  # `decentra resume` adds a budget
            try:
                resume_rows(step, args, state, loader, self.swarm.seed)
            except ConfigError:
                self.swarm.leave()
                raise
            resume_schedule(step, state, kwargs["lr_scheduler"])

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
        if getattr(kwargs["optimizer"], "step_was_skipped", False):  # then no hook was called
            swarm.skip_step()
        scaler = getattr(kwargs["optimizer"], "scaler", None)
        if swarm.is_retrying and scaler is not None:
            scaler.update(INITIAL_LOSS_SCALE)  # Otherwise gradients would now underflow.
        self._check_step(swarm)  # a trainer at its last step would otherwise end
        control.should_training_stop |= swarm.is_over
        is_last_step = control.should_training_stop and not swarm.is_over
        if length_of(kwargs["train_dataloader"]) is not None:  # a stream has no epochs
            if self._first_step is None:
                swarm.figures.update(epochs=state.epoch)
            else:  # the Trainer does not know of the skipped rows
                epoch_steps = steps_per_epoch(args, kwargs["train_dataloader"])
                state.epoch = state.global_step / epoch_steps
                swarm.report_epochs(epoch_steps)
        if swarm.result and args.do_eval and state.global_step == state.max_steps:
            swarm.finish()  # the last round of slices has closed inside this step
            self._evaluated_weights = "last"
        elif _wants_evaluation(args, swarm, is_last_step=is_last_step):
            if args.do_eval:
                self._prepare_evaluation(swarm, kwargs["model"], args)
            elif self.evaluator is not None:
                self._evaluate_forgetting(swarm)
        if self._evaluated_weights is not None:
            control.should_evaluate = True  # `on_evaluate` finishes, if this step is the last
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
                self.swarm.evaluations.record(loss, self._measure_general_loss())
            self._evaluated_weights = None
        if control.should_training_stop:  # after the last step, or by early stopping
            self.swarm.finish()

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        # An `EarlyStoppingCallback` behind this callback sets the flag after `on_evaluate`.
        if self.swarm is not None and control.should_training_stop:
            self.swarm.finish()

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        metrics = {name: value for name, value in kwargs["logs"].items() if _is_metric(name, value)}
        is_own = args.eval_strategy != "no" and self._evaluated_weights is None
        if "eval_loss" in metrics and not is_own:
            if self._evaluated_weights not in ("newest", "last"):
                return  # it may be the base model's
            del metrics["eval_loss"]  # `on_evaluate` reports it as the held-out loss
        if self.swarm is not None:
            self.swarm.log(metrics)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        assert self.swarm is not None
        if args.load_best_model_at_end:  # the trainer has loaded it already
            self.swarm.leave()
        else:
            self.swarm.finish()

    def _check_step(self, swarm: TrainerSwarm) -> None:
        """A `Trainer` reads ahead and counts its epochs, so it can be moved only as it begins."""
        if self._first_step is None or swarm.is_over:
            return
        own_step = self._first_step + swarm.num_steps
        if swarm.next_step != own_step:
            swarm.leave()
            raise _RunMoved(
                f"the run now needs this peer's step {swarm.next_step}, and the Trainer is at step "
                f"{own_step}. Start the script again, and it goes on there. To have that done "
                "for you, write callback.train(trainer) instead of trainer.train()"
            )

    def _prepare_evaluation(
        self, swarm: TrainerSwarm, model: Model, args: TrainingArguments
    ) -> None:
        """Gives the model the weights to evaluate until `on_evaluate`, unless the run is over."""
        lacks_initial_loss = swarm.evaluations.initial_loss is None and not self._has_tried_base
        can_show_base = hasattr(model, "disable_adapter") and self.evaluator is None
        can_show_base &= args.eval_strategy == "no"  # else it would spoil the script's own curve
        if lacks_initial_loss and can_show_base and not swarm.is_over:
            # This is outside the schedule, so the run's weights follow after the next step.
            self._has_tried_base = True
            self._evaluation.enter_context(_without_adapter(model))
            self._evaluated_weights = "first"
        elif self._evaluation.enter_context(swarm.evaluations.run_weights()):
            self._evaluated_weights = "newest"
        else:
            self._evaluation.close()

    def _evaluate_forgetting(self, swarm: TrainerSwarm) -> None:
        with swarm.evaluations.run_weights() as has_run_weights:
            if has_run_weights:
                swarm.evaluations.record(None, self._measure_general_loss())

    def _measure_general_loss(self) -> float | None:
        return None if self.evaluator is None else self.evaluator.general_loss()


def _wants_evaluation(args: TrainingArguments, swarm: TrainerSwarm, *, is_last_step: bool) -> bool:
    """A script with evaluations of its own gets only those that choose a sync run's result."""
    if args.eval_strategy == "no":
        return is_last_step or swarm.evaluations.is_due
    compares_its_own = args.metric_for_best_model is not None  # as early stopping does
    return swarm.is_sync and not compares_its_own and swarm.evaluations.is_due


def _is_metric(name: str, value: object) -> bool:
    return isinstance(value, Real) and not _BOOKKEEPING.fullmatch(name)


def _join_and_evaluate_base(
    swarm: TrainerSwarm, evaluator: Evaluator, *, has_trained: bool
) -> None:
    """A peer that joins late to train all weights never has the base model, and skips it."""

    def evaluate_base() -> None:
        with activity.step("evaluating the base model"):
            swarm.evaluations.initial_loss = evaluator.held_out_loss()
            swarm.figures.update(initial_general_loss=evaluator.general_loss())

    swarm.figures.update(
        num_held_out_rows=evaluator.num_held_out_rows, num_frozen_bits=evaluator.num_frozen_bits
    )
    if evaluator.has_base_weights and not has_trained:
        evaluate_base()
        swarm.join()
        return
    swarm.join()
    with swarm.evaluations.initial_weights() as has_initial_weights:
        if has_initial_weights:
            evaluate_base()


def _validate_if_due(swarm: TrainerSwarm, evaluator: Evaluator) -> None:
    """A peer may join at a validated round, which its first step can already end."""
    if swarm.is_sync and swarm.evaluations.is_due:
        with swarm.evaluations.run_weights() as has_run_weights:
            if has_run_weights:
                swarm.evaluations.record(evaluator.held_out_loss(), evaluator.general_loss())


def _vary_order(args: TrainingArguments, loader: Any, peer_seed: int) -> None:
    """Gives this peer its own order of the data, unless the script has a seed.

    It changes only the sampler that the `Trainer` has made. torch's generator is the script's own.
    """
    default_seed = next(field.default for field in fields(args) if field.name == "seed")
    if args.seed != default_seed or args.data_seed is not None:
        return
    sampler: Any = getattr(sampler_owner(loader), "sampler", None)
    generator = getattr(sampler, "generator", None)
    if hasattr(sampler, "initial_seed"):
        sampler.initial_seed += peer_seed
    elif generator is not None and getattr(sampler, "seed", None) == args.seed:  # GRPOTrainer's
        sampler.seed += peer_seed
        generator.manual_seed(sampler.seed)


@contextmanager
def _without_adapter(model: Model) -> Iterator[None]:
    """Disables the PEFT adapter, which leaves the weights that the run began with."""
    trained = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    with model.disable_adapter():  # type: ignore[operator]
        yield
    # PEFT has now unfrozen the whole adapter, including the parts that the run keeps frozen.
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.requires_grad_(id(parameter) in trained)
