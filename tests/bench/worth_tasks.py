"""The task of the fine-tuning benchmarks, and how a model is scored on it.

Shapes: B batch, T tokens, V vocabulary, A answer tokens of a batch.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import mean, stdev
from typing import Any, TypedDict

import peft
import torch
import transformers
from torch import Tensor
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

from decentra.data.domains import read_embedded_domain
from decentra.models.evaluate import evaluate

BANKING = Path(__file__).with_name("banking77")
DESKS = ("desk-300", "desk-150", "desk-60")
GENERAL_WINDOW_TOKENS = 128
NUM_GENERAL_WINDOWS = 8
EVAL_BATCH_SIZE = 12

Row = dict[str, Any]  # a prompt and its completion


class RowScore(TypedDict):
    """How a model answers one row. It is right if greedy decoding gives exactly the answer."""

    nats: float
    num_tokens: int
    is_right: bool


Scores = list[RowScore]


@dataclass(frozen=True)
class Task:
    """The rows of three peers, largest first.

    Attributes:
        train: Each peer's rows.
        test: Rows that no peer has.
    """

    train: dict[str, list[Row]]
    test: list[Row]


def banking(scale: float) -> Task:
    """Three help desks sort their customers' messages into the same 30 intents."""

    def read(name: str) -> list[Row]:
        lines = (BANKING / f"{name}.jsonl").read_text(encoding="utf-8").splitlines()
        return [json.loads(line) for line in lines[: round(scale * len(lines))]]

    train = {desk: read(desk) for desk in DESKS}
    return Task(train, read("test"))


# ---------------------------------------------------------------- scoring


@cache
def tokenizer_of(base: Path) -> Any:
    return transformers.AutoTokenizer.from_pretrained(base)


def load_model(base: Path, adapter: Path | None = None) -> Any:
    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    if adapter is None:
        return model
    return peft.PeftModel.from_pretrained(model, adapter).merge_and_unload()


@torch.no_grad()
def score(base: Path, adapter: Path | None, rows: Sequence[Row]) -> Scores:
    """Returns the score of each row, in their order."""
    model = load_model(base, adapter)
    examples = [_tokenize(tokenizer_of(base), row) for row in rows]
    by_length = sorted(range(len(rows)), key=lambda index: len(examples[index][0]))
    scores = {}
    for start in range(0, len(rows), EVAL_BATCH_SIZE):
        indices = by_length[start : start + EVAL_BATCH_SIZE]
        batch = [examples[index] for index in indices]
        scores.update(zip(indices, _score_batch(model, batch), strict=True))
    return [scores[index] for index in range(len(rows))]


def _tokenize(tokenizer: Any, row: Row) -> tuple[Tensor, Tensor]:
    """Returns the tokens of a row, and which of them are the answer with its EOS token."""
    whole = row["prompt"] + row["completion"]
    if isinstance(whole, str):
        prompt = tokenizer(row["prompt"])
        ids = tokenizer(whole + tokenizer.eos_token)["input_ids"]
    else:
        prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)
        ids = tokenizer.apply_chat_template(whole)["input_ids"]
        if ids[-2] == tokenizer.eos_token_id:
            ids.pop()  # the template's line break after the answer is never generated
    return torch.tensor(ids), torch.arange(len(ids)) >= len(prompt["input_ids"])


def _score_batch(model: Any, examples: Sequence[tuple[Tensor, Tensor]]) -> Scores:
    ids, masks = zip(*examples, strict=True)
    ids_BT = pad_sequence(list(ids), batch_first=True)
    is_answer_BT = pad_sequence(list(masks), batch_first=True)[:, 1:]
    logits_AV = model(ids_BT[:, :-1], use_cache=False).logits[is_answer_BT]
    targets_A = ids_BT[:, 1:][is_answer_BT]
    lengths = is_answer_BT.sum(dim=1).tolist()
    scores = []
    for logits, targets in zip(logits_AV.split(lengths), targets_A.split(lengths), strict=True):
        nats = F.cross_entropy(logits, targets, reduction="sum").item()
        is_right = torch.equal(logits.argmax(dim=-1), targets)
        scores.append(RowScore(nats=nats, num_tokens=len(targets), is_right=is_right))
    return scores


def forgetting(base: Path, adapter: Path) -> float:
    """Returns how much an adapter raises the loss on English prose, in nats per token."""
    return _general_loss(base, adapter) - _general_loss(base, None)


@cache
def _general_loss(base: Path, adapter: Path | None) -> float:
    text = read_embedded_domain("prose").held_out.decode(errors="ignore")
    tokens_T = torch.tensor(tokenizer_of(base)(text, verbose=False).input_ids)
    model = load_model(base, adapter)
    return evaluate(model, tokens_T, GENERAL_WINDOW_TOKENS, max_windows=NUM_GENERAL_WINDOWS)


def loss(scores: Scores) -> float:
    """Returns the loss in nats per answer token."""
    return sum(row["nats"] for row in scores) / sum(row["num_tokens"] for row in scores)


def accuracy(scores: Scores) -> float:
    return float(mean(row["is_right"] for row in scores))


def compare(scores: Scores, baseline: Scores) -> dict[str, float]:
    """Compares two models on the same rows. Each `_se` is a paired standard error over the rows."""
    pairs = list(zip(scores, baseline, strict=True))
    ratio = loss(scores) / loss(baseline)
    residuals = [row["nats"] - ratio * other["nats"] for row, other in pairs]
    gains = [float(row["is_right"] - other["is_right"]) for row, other in pairs]
    mean_nats = mean(row["nats"] for row in baseline)
    return {
        "loss_ratio": ratio,
        "loss_ratio_se": stdev(residuals) / math.sqrt(len(pairs)) / mean_nats,
        "accuracy_gain": mean(gains),
        "accuracy_gain_se": stdev(gains) / math.sqrt(len(pairs)),
    }
