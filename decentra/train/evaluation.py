"""Evaluates the shared model on a peer's held-out rows, and measures forgetting on general text.

The shared model is the run's global model, and the held-out rows are the peer's validation set.
Catastrophic forgetting is measured as the increase in loss on three fixed passages, relative to the
base model.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.nn.functional import cross_entropy
from trl import SFTTrainer

from decentra.config import Manifest
from decentra.devices.plan import DevicePlan
from decentra.swarm.callback import Evaluator

MAX_PASSAGE_TOKENS = 48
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


def make_evaluator(trainer: SFTTrainer, manifest: Manifest, plan: DevicePlan | None) -> Evaluator:
    """Returns an `Evaluator` for the held-out loss and, if the model is pretrained, forgetting.

    Args:
        trainer: The trainer, whose `eval_dataset` contains the held-out rows.
        manifest: The run's immutable configuration.
        plan: The device and precision settings used to load the model, if known.
    """
    held_out: Any = trainer.eval_dataset
    num_held_out_rows = len(held_out or ())

    def held_out_loss() -> float | None:
        return float(trainer.evaluate()["eval_loss"]) if num_held_out_rows else None

    return Evaluator(
        held_out_loss=held_out_loss,
        general_loss=GeneralTextLoss(trainer) if manifest.model.is_pretrained else lambda: None,
        num_held_out_rows=num_held_out_rows,
        has_base_weights=manifest.model.has_new_adapter or manifest.is_from_scratch,
        num_frozen_bits=plan.workload.bits if plan and manifest.is_sensitive_to_bits else None,
    )
