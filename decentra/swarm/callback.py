"""``decentra.SwarmCallback``: the ``Trainer`` of transformers, or TRL's, takes part in a run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import fields
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from decentra.swarm.swarm import Swarm


class SwarmCallback(TrainerCallback):
    """``Trainer(..., callbacks=[decentra.SwarmCallback(INVITE)])``; more options are those of
    ``Swarm``.

    With ``do_eval`` and no ``eval_strategy`` the trainer now and then evaluates the run's weights,
    and ``decentra status`` shows whether they get better.

    Training stops when the run is over. The last evaluation and the last checkpoint hold the run's
    weights. With ``load_best_model_at_end`` the trainer ends with its own best checkpoint. Peers
    draw their data in different orders, unless the script chose a seed.
    """

    def __init__(self, invite: str | Path, **options: Any) -> None:
        self._invite, self._options = invite, options
        self._stop_why = ""
        self._measuring = ExitStack()  # the model has the run's weights meanwhile
        self._measured = ""  # as which attribute of the swarm this counts
        # from the beginning of the training; ``swarm.why`` says why it ended
        self.swarm: Swarm | None = None

    def stop(self, reason: str = "it was asked to stop") -> None:
        """End the training after the current step, with a last exchange and without waiting for
        others. For signal handlers and other threads.
        """
        self._stop_why = reason
        if self.swarm is not None:
            self.swarm.stop(reason)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self.swarm is not None:
            self.swarm.leave()  # Ctrl-C ended the training before
        self.swarm = Swarm(self._invite, given["model"], given["optimizer"], **self._options)
        if self._stop_why:
            self.swarm.stop(self._stop_why)
        self.swarm.join()
        sampler: Any = getattr(
            getattr(given["train_dataloader"], "batch_sampler", None), "sampler", None
        )
        default = next(field.default for field in fields(args) if field.name == "seed")
        if hasattr(sampler, "initial_seed") and args.data_seed is None and args.seed == default:
            sampler.initial_seed += self.swarm.seed

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        assert self.swarm is not None
        control.should_training_stop |= self.swarm.is_over
        is_last = control.should_training_stop and not self.swarm.is_over
        if args.do_eval and args.eval_strategy == "no" and (is_last or self.swarm.is_to_measure):
            is_first = self.swarm.first_loss is None and hasattr(given["model"], "disable_adapter")
            if self._measuring.enter_context(self.swarm.shared_weights()):
                self._measuring.enter_context(
                    _without_adapter(given["model"]) if is_first else nullcontext()
                )
                self._measured, control.should_evaluate = (
                    "first_loss" if is_first else "shared_loss",
                    True,
                )
                return
            self._measuring.close()  # the run is over
        if control.should_training_stop:
            self.swarm.finish()

    def on_evaluate(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._measuring.close()
        if self._measured and self.swarm is not None:
            setattr(self.swarm, self._measured, loss := given["metrics"].get("eval_loss"))
            self.swarm.first_loss, self._measured = self.swarm.first_loss or loss, ""
        if self.swarm is not None and control.should_training_stop:  # or early stopping
            self.swarm.finish()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # where early stopping is the later callback
        if self.swarm is not None and control.should_training_stop:
            self.swarm.finish()

    def on_log(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self.swarm is not None:
            self.swarm.loss = given.get("logs", {}).get("loss", self.swarm.loss)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        assert self.swarm is not None
        if args.load_best_model_at_end:  # it is loaded already, and stays
            self.swarm.leave()
        else:
            self.swarm.finish()


@contextmanager
def _without_adapter(model: Any) -> Iterator[None]:
    """A run's first weights. PEFT afterwards trains all that an adapter has."""
    trained = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    with model.disable_adapter():
        yield
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.requires_grad_(id(parameter) in trained)
