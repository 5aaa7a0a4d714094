"""Chooses what a fine-tuning peer evaluates on: some of its own rows, and a general text.

The sizes follow from the time that evaluation may take. An evaluated row costs about 0.4 of a
trained one, and the general text about as much as three short rows. With 14 held-out rows, one
evaluation therefore costs 1.7 steps of 4 rows, and a tenth of 150 such steps pays for nine.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import torch
from torch.nn.functional import cross_entropy

from decentra.ids import Digest, digest_of
from decentra.recipes.finetuning_run import Run

USUAL_HELD_OUT_ROWS = 14
MIN_HELD_OUT_ROWS = 8  # the loss on fewer rows is mostly noise
MAX_HELD_OUT_ROWS = 64
MIN_ROWS_PER_HELD_OUT_ROW = 10
ROWS_PER_HELD_OUT_ROW = 100  # in large data sets, whose long runs have time for more rows
NUM_CANDIDATE_ROWS = 2000  # the held-out rows are chosen among the first ones

MAX_PASSAGE_TOKENS = 48
# Written for decentra, so no model has been trained on them: a story, an explanation, an argument.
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


def hold_out(rows: Any) -> tuple[Any, Any]:
    """Sets aside a few rows on which the shared model is evaluated.

    A hash of their contents chooses them, so a peer holds out the same rows after a restart. Copies
    of a held-out row are not trained on either.

    Returns:
        The rows to train on, and the held-out rows. The latter are None for fewer than 80 different
        rows, such as a few facts, of which the model should learn every one.
    """
    digests = _digests_of(rows)
    first_index: dict[Digest, int] = {}
    for index, digest in enumerate(digests):
        first_index.setdefault(digest, index)

    num_held_out = _num_held_out_rows(len(first_index))
    if num_held_out == 0:
        return rows, None
    candidates = list(first_index)[:NUM_CANDIDATE_ROWS]
    held_out = set(sorted(candidates)[:num_held_out])
    training_indices = [index for index, digest in enumerate(digests) if digest not in held_out]
    held_out_indices = sorted(first_index[digest] for digest in held_out)
    return rows.select(training_indices), rows.select(held_out_indices)


def _digests_of(rows: Any) -> list[Digest]:
    """Prepared rows bring a digest that does not depend on the chat template."""
    if "digest" in rows.column_names:
        return list(rows["digest"])
    return [digest_of(json.dumps(row, sort_keys=True, default=str).encode()) for row in rows]


def _num_held_out_rows(num_rows: int) -> int:
    wanted = max(USUAL_HELD_OUT_ROWS, num_rows // ROWS_PER_HELD_OUT_ROW)
    affordable = min(wanted, MAX_HELD_OUT_ROWS, num_rows // MIN_ROWS_PER_HELD_OUT_ROW)
    return affordable if affordable >= MIN_HELD_OUT_ROWS else 0


class GeneralTextLoss:
    """Computes the loss of a trainer's model on `GENERAL_PASSAGES`, in nats per token.

    Shapes: B passages, T tokens, V entries of the vocabulary.
    """

    def __init__(self, trainer: Any) -> None:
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


def add_evaluation(trainer: Any, run: Run) -> None:
    """Makes a trainer evaluate the base model first, and measure forgetting from then on.

    Args:
        trainer: A `trl.SFTTrainer` that has not trained yet, with a `decentra.SwarmCallback`.
        run: The run that its model comes from.
    """
    # Importing the Trainer's callbacks is slow, and pretraining does not need them.
    from decentra.swarm.callback import Evaluator, SwarmCallback

    num_held_out_rows = 0
    if trainer.eval_dataset is None:
        print("too few rows to hold any out, so only forgetting is measured", file=sys.stderr)
    else:
        _limit_packed_windows(trainer)
        num_held_out_rows = len(trainer.eval_dataset)
        print(f"{num_held_out_rows} rows are held out to evaluate the model", file=sys.stderr)

    def held_out_loss() -> float | None:
        return float(trainer.evaluate()["eval_loss"]) if num_held_out_rows else None

    evaluator = Evaluator(
        held_out_loss=held_out_loss,
        general_loss=GeneralTextLoss(trainer),
        num_held_out_rows=num_held_out_rows,
        has_base_weights=run.manifest.is_adapter,
    )
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, SwarmCallback):
            callback.evaluator = evaluator


def _limit_packed_windows(trainer: Any) -> None:
    """A few long texts are packed into many windows, whose evaluation would leave few points."""
    num_windows = len(trainer.eval_dataset)
    limit = max(USUAL_HELD_OUT_ROWS, _num_held_out_rows(len(trainer.train_dataset)))
    if trainer.args.packing and num_windows > limit:
        spread = [index * num_windows // limit for index in range(limit)]
        trainer.eval_dataset = trainer.eval_dataset.select(spread)
