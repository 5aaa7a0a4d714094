"""The task of the fine-tuning benchmarks. They are scored by the code of `decentra eval`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from decentra.inference.evaluation import compare as evaluation
from decentra.inference.evaluation import scores as product
from tests.support.chats import write_jsonl

BANKING = Path(__file__).with_name("banking77")
DESKS = ("desk-300", "desk-150", "desk-60")

Row = dict[str, Any]  # a prompt and its completion
Scores = dict[str, list[float]]  # the fields of the product's `Scores`, as JSON can hold them


@dataclass(frozen=True)
class Task:
    """The rows of three peers, largest first.

    Attributes:
        train: Each peer's rows.
        test: Rows that no peer has.
    """

    train: dict[str, list[Row]]
    test: list[Row]


def read_rows(name: str) -> list[Row]:
    lines = (BANKING / f"{name}.jsonl").read_text(encoding="utf-8").splitlines()
    return [json.loads(line) for line in lines]


def desks_by_topic(*, has_more_rows: bool = False) -> dict[str, list[Row]]:
    """Deals the desks' 510 rows, or else 3,000, so that each desk has intents of its own."""
    names = (*DESKS, "more") if has_more_rows else DESKS
    rows = [row for name in names for row in read_rows(name)]
    topics = json.loads((BANKING / "topics.json").read_text())
    return {desk: [row for row in rows if row["completion"] in own] for desk, own in topics.items()}


def banking(scale: float) -> Task:
    """Three help desks sort their customers' messages into the same 30 intents."""

    def read(name: str) -> list[Row]:
        rows = read_rows(name)
        return rows[: round(scale * len(rows))]

    train = {desk: read(desk) for desk in DESKS}
    return Task(train, read("test"))


# ---------------------------------------------------------------- scoring


def score(model: Path, rows: Sequence[Row]) -> Scores:
    """Returns the scores of a model or an adapter."""
    with TemporaryDirectory() as folder:
        data = write_jsonl(Path(folder) / "test.jsonl", rows)
        scores = evaluation.compare(model, [data]).model
    return {name: figures.tolist() for name, figures in vars(scores).items()}


def loss(scores: Scores) -> float:
    """Returns the loss in nats per answer token."""
    return _restore(scores).loss.value


def accuracy(scores: Scores) -> float:
    return _restore(scores).exact_match.value


def compare(scores: Scores, baseline: Scores) -> dict[str, float]:
    """Compares two models on the same rows. Each `_se` is a paired standard error over the rows."""
    ours = _restore(scores)
    theirs = _restore(baseline)
    ratio = product.estimate_ratio(ours.nats_R, theirs.nats_R)
    gain = ours.minus(theirs).exact_match
    return {
        "loss_ratio": ratio.value,
        "loss_ratio_se": ratio.standard_error,
        "accuracy_gain": gain.value,
        "accuracy_gain_se": gain.standard_error,
    }


def _restore(scores: Scores) -> product.Scores:
    return product.Scores(**{name: np.array(figures) for name, figures in scores.items()})
