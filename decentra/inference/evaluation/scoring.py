"""Computes a model's loss and exact match on tokenized evaluation examples (rows).

Greedy decoding reproduces a reference answer if and only if every target token is the argmax under
teacher forcing, so a single forward pass yields both metrics.

Shapes: R rows, B batch size, T tokens, A target tokens per sequence, V vocabulary size.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence

from decentra.errors import TrainingError
from decentra.inference.evaluation.rows import EvalRow, EvalRows
from decentra.inference.evaluation.scores import Scores
from decentra.models.evaluate import check_tokens
from decentra.runtime import activity
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.rows.packing import make_batches
lazy from decentra.models.hf.types import Model

BATCH_TOKENS = 512  # includes padding; the logits use 0.5 GB with the largest vocabularies
SORTED_TOKENS = 1 << 16  # rows are sorted by length in groups of this many tokens to reduce padding

_Metrics = tuple[float, int, int, int]  # One value for each field of `Scores`.


def score_rows(model: Model, rows: EvalRows, label: str = "scoring") -> Scores:
    """Evaluates a model, and returns each row's loss and exact match in the original order.

    Args:
        model: A causal language model in evaluation mode.
        rows: The tokenized evaluation rows.
        label: The label shown in progress output.

    Raises:
        ConfigError: If a token ID is outside the model's vocabulary.
        TrainingError: If the loss is not finite.
    """
    metrics_R4 = np.zeros((rows.num_sources, 4))
    num_scored = 0
    with activity.step(label):
        for batch in _batches(rows, BATCH_TOKENS):
            activity.set_progress(f"{num_scored} of {rows.num_sequences} sequences")
            for source, metrics in _score_batch(model, batch):
                metrics_R4[source] += metrics
            num_scored += len(batch)
    scores_R4 = metrics_R4[metrics_R4[:, 1] > 0]
    return Scores(*scores_R4.T)


def _batches(rows: Iterable[EvalRow], max_tokens: int) -> Iterator[list[EvalRow]]:
    def get_length(row: EvalRow) -> int:
        return len(row.tokens)

    for group in make_batches(rows, get_length, SORTED_TOKENS):
        group.sort(key=get_length, reverse=True)
        while group:
            batch_size = max(1, max_tokens // get_length(group[0]))
            yield group[:batch_size]
            del group[:batch_size]


@torch.no_grad()
def _score_batch(model: Model, rows: Sequence[EvalRow]) -> Iterator[tuple[int, _Metrics]]:
    """Yields the metrics of each part of the sequences, with the number of its source row.

    Rows are padded on the right, so a causal model does not need an attention mask.
    """
    tokens_BT = pad_sequence([torch.tensor(row.tokens) for row in rows], batch_first=True)
    check_tokens(model, tokens_BT)
    tokens_BT = tokens_BT.to(model.device)
    logits_BTV = model(input_ids=tokens_BT, use_cache=False).logits

    for row, logits_TV in zip(rows, logits_BTV, strict=True):
        targets_T = torch.tensor(row.labels[1:], device=logits_TV.device)
        is_target_T = targets_T != IGNORED_LABEL
        targets_A = targets_T[is_target_T]
        logits_AV = logits_TV[: len(targets_T)][is_target_T].float()
        nats_A = F.cross_entropy(logits_AV, targets_A, reduction="none").cpu().double()
        if not math.isfinite(nats := float(nats_A.sum())):
            raise TrainingError(f"the model's loss is {nats}; its training may have diverged")

        if row.has_answer:
            is_right_A = (logits_AV.argmax(dim=-1) == targets_A).cpu()
            answers = is_right_A.split([len(span) for span in row.answer_spans])
            num_matches = sum(bool(answer.all()) for answer in answers)
            yield row.sources[0][0], (nats, len(nats_A), num_matches, len(answers))
            continue
        start = -1  # The first token is not predicted.
        for source, num_tokens in row.sources:
            part = nats_A[max(0, start) : start + num_tokens]
            yield source, (float(part.sum()), len(part), 0, 0)
            start += num_tokens
