"""Evaluates the global model on a peer's held-out rows, and measures forgetting on general text.

Catastrophic forgetting is measured as the increase in loss on three fixed passages, relative to the
base model. A peer can also measure it on the validation sets of earlier versions of the model.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch.nn.functional import cross_entropy
from transformers import TrainingArguments
from trl import SFTTrainer

from decentra.config.formats import Feature
from decentra.devices.plan import DevicePlan
from decentra.ids import compute_digest
from decentra.runtime import activity
from decentra.swarm.callback import SwarmCallback
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train.run import Run

MAX_PASSAGE_TOKENS = 48
ROWS_ID_CHARS = 16
# A story, an explanation and an argument, written for decentra so that no model has seen them.
GENERAL_PASSAGES = (
    "The last ferry had already left when Marta reached the harbour, so she bought a cup of tea "
    "and asked the man behind the counter whether he knew of a room for the night. He thought for "
    "a moment, and then he called his sister.",
    "Water expands when it freezes, which is why ice floats and why pipes can burst in winter. "
    "A lake therefore freezes from the top down, and the fish survive in the liquid water below, "
    "where the temperature stays near four degrees Celsius.",
    "If a shop sells twelve eggs for three dollars, each egg costs twenty-five cents. A larger box "
    "is not always cheaper, however, so it is worth dividing the price by the number of items "
    "before you decide which one to buy.",
)


class GeneralTextLoss:
    """Computes the loss of a trainer's model on `GENERAL_PASSAGES`, in nats per token.

    Shapes: B passages, T tokens, V vocabulary size.
    """

    def __init__(self, trainer: Any) -> None:
        """Tokenizes the passages.

        `trainer` is an `SFTTrainer`. It is typed as `Any` because TRL annotates its attributes as
        optional.
        """
        self._trainer = trainer
        passages = trainer.processing_class(list(GENERAL_PASSAGES))["input_ids"]
        max_length = trainer.args.max_length or MAX_PASSAGE_TOKENS
        length = min(MAX_PASSAGE_TOKENS, max_length, *map(len, passages))
        self._tokens_BT = torch.tensor([tokens[:length] for tokens in passages])

    def __call__(self) -> float:
        model = self._trainer.model
        tokens_BT = self._tokens_BT.to(self._trainer.args.device)
        was_training = model.training
        model.eval()
        try:
            with torch.no_grad(), self._trainer.accelerator.autocast():
                logits_BTV = model(input_ids=tokens_BT, use_cache=False).logits
        finally:
            model.train(was_training)
        predictions = logits_BTV[:, :-1].flatten(0, 1).float()
        return float(cross_entropy(predictions, tokens_BT[:, 1:].flatten()))


class RecipeSwarmCallback(SwarmCallback):
    """A `SwarmCallback` that also evaluates the base model and measures forgetting.

    Args:
        trainer: The trainer, whose `eval_dataset` contains the held-out rows.
        run: The run to join.
        plan: The device and precision settings used to load the model, if known.
        earlier_sets: The validation datasets of earlier versions, by name.
        **options: Keyword arguments for `TrainerSwarm`.
    """

    def __init__(
        self,
        trainer: SFTTrainer,
        run: Run,
        plan: DevicePlan | None,
        earlier_sets: Mapping[str, Any],
        **options: Any,
    ) -> None:
        super().__init__(run.invite, tokenizer=None, **options)  # the rows have the run's tokens
        manifest = run.manifest
        held_out: Any = trainer.eval_dataset
        self._trainer = trainer
        self._num_held_out_rows = len(held_out or ())
        self._earlier_sets = earlier_sets
        self._is_measuring = False
        self._general_loss = GeneralTextLoss(trainer) if manifest.model.is_pretrained else None
        self._starts_as_base = manifest.model.has_new_adapter or manifest.is_from_scratch
        is_sensitive = manifest.is_sensitive_to_bits
        self._num_frozen_bits = plan.workload.bits if plan and is_sensitive else None
        has_id = self._num_held_out_rows and manifest.has(Feature.FINAL_LOSSES)
        self._held_out_id = _identify_rows(held_out, manifest.run_id()) if has_id else ""

    def measure_earlier_losses(self) -> dict[str, float]:
        """Returns the loss of the model's current weights on each earlier set."""
        losses = {}
        with self._measuring():
            for name, rows in self._earlier_sets.items():
                metrics = self._trainer.evaluate(rows, metric_key_prefix=f"earlier_{name}")
                losses[name] = float(metrics[f"earlier_{name}_loss"])
        return losses

    @contextmanager
    def _measuring(self) -> Iterator[None]:
        """Keeps the callback's handlers from reacting to the evaluations in the block."""
        was_measuring, self._is_measuring = self._is_measuring, True
        try:
            yield
        finally:
            self._is_measuring = was_measuring

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        assert self.swarm is not None
        if self.swarm.evaluations.is_required:  # the run ended while the trainer waited for rows
            with self._measuring():
                self._evaluate_run_weights(self.swarm)
        super().on_train_end(*args, **kwargs)

    def on_evaluate(self, *args: Any, **kwargs: Any) -> None:
        if not self._is_measuring:  # the global weights stay swapped in for the next set
            super().on_evaluate(*args, **kwargs)

    def on_log(self, *args: Any, **kwargs: Any) -> None:
        if not self._is_measuring:
            super().on_log(*args, **kwargs)

    def _join(self, swarm: TrainerSwarm, *, has_trained: bool) -> None:
        """Joins the run, and evaluates its initial weights if they are available."""
        swarm.peer_metrics.update(
            num_held_out_rows=self._num_held_out_rows,
            num_frozen_bits=self._num_frozen_bits,
        )
        swarm.peer_metrics.stats = replace(swarm.peer_metrics.stats, held_out_id=self._held_out_id)
        if self._starts_as_base and not has_trained:
            self._evaluate_base(swarm)
            swarm.evaluations.has_tried_initial = True
            swarm.join()
        else:
            swarm.join()
            with swarm.evaluations.initial_weights() as has_initial_weights:
                if has_initial_weights:
                    self._evaluate_base(swarm)

        # A sync run may be validating the current round, which this peer's first step may complete.
        if swarm.is_sync and swarm.evaluations.is_due:
            self._evaluate_run_weights(swarm)

    def _reports_losses(self, args: TrainingArguments) -> bool:
        return not args.do_eval or super()._reports_losses(args)  # there is the general text too

    def _prepare_evaluation(self, swarm: TrainerSwarm, args: TrainingArguments) -> None:
        if args.do_eval:
            super()._prepare_evaluation(swarm, args)
            return
        with swarm.evaluations.run_weights() as has_run_weights:
            if has_run_weights:
                self._record_losses(swarm, None)

    def _record_losses(self, swarm: TrainerSwarm, held_out_loss: float | None) -> None:
        earlier_losses = self.measure_earlier_losses()
        swarm.evaluations.record(held_out_loss, self._measure_general_loss(), earlier_losses)

    def _evaluate_base(self, swarm: TrainerSwarm) -> None:
        with activity.step("evaluating the base model"):
            earlier_losses = self.measure_earlier_losses()
            swarm.evaluations.initial_loss = self._measure_held_out_loss()
            swarm.peer_metrics.update_earlier_sets(earlier_losses, are_initial=True)
            swarm.peer_metrics.update(initial_general_loss=self._measure_general_loss())

    def _evaluate_run_weights(self, swarm: TrainerSwarm) -> None:
        with swarm.evaluations.run_weights() as has_run_weights:
            if has_run_weights:
                self._record_losses(swarm, self._measure_held_out_loss())

    def _measure_held_out_loss(self) -> float | None:
        return float(self._trainer.evaluate()["eval_loss"]) if self._num_held_out_rows else None

    def _measure_general_loss(self) -> float | None:
        return None if self._general_loss is None else self._general_loss()


def _identify_rows(rows: Any, run_id: str) -> str:
    """Returns a digest of a tokenized dataset, whatever its order. It differs between runs."""
    digests = sorted(compute_digest(str(tokens).encode()) for tokens in rows["input_ids"])
    return compute_digest("".join([run_id, *digests]).encode())[:ROWS_ID_CHARS]
