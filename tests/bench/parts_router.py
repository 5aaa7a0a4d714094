"""The parts of `tests.bench.parts` that need questions, and no adapter."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch.nn.functional import normalize

from decentra.data.questions import GENERAL_QUESTIONS, SMALL_TALK
from decentra.inference.routing.encoder import DEFAULT_ENCODER, SentenceEncoder
from decentra.inference.routing.neighbours import ExampleIndex
from tests.bench import banking
from tests.bench.measure import median_duration_s
from tests.bench.results_trial import TRADES, read_trades

WRITTEN = json.loads(Path(__file__).with_name("parts_questions.json").read_text("utf-8"))
ENCODERS = (
    DEFAULT_ENCODER,
    "ibm-granite/granite-embedding-97m-multilingual-r2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
    "sentence-transformers/all-MiniLM-L6-v2",
)
INSTRUCTIONS = ("Summarise this text:", "Translate this text into German:")
PASSAGES_PER_TEXT = 2
NUM_OWNERS = 50
NUM_EXAMPLES = 1000

Questions = Mapping[Any, Sequence[str]]  # by their owner


def trade_turns(split: str, turn: int) -> Questions:
    rows = read_trades(TRADES if split == "train" else TRADES / split)
    return {name: [row["messages"][turn]["content"] for row in rows[name]] for name in rows}


def trades(split: str) -> Questions:
    return trade_turns(split, 0)


def desks(split: str) -> Questions:
    files = {"train": banking.DESKS, "validation": ["validation"], "test": ["test-all"]}[split]
    rows = [row for name in files for row in banking.read_rows(name)]
    topics = json.loads((banking.BANKING / "topics.json").read_text())
    return {
        desk: [row["prompt"] for row in rows if row["completion"] in own]
        for desk, own in topics.items()
    }


def german(split: str) -> Questions:
    return WRITTEN["german"][split]


def general(split: str) -> Sequence[str]:
    return WRITTEN["general"][split]


def instructions(split: str) -> Questions:
    """Two owners have different medical texts, each after her own instruction."""
    passages = trade_turns(split, 1)["clinic"]
    starts = range(0, len(passages), PASSAGES_PER_TEXT)
    texts = [" ".join(passages[start : start + PASSAGES_PER_TEXT]) for start in starts]
    return {
        instruction: [f"{instruction}\n{text}" for text in texts[number :: len(INSTRUCTIONS)]]
        for number, instruction in enumerate(INSTRUCTIONS)
    }


@cache
def embed_general(encoder: SentenceEncoder) -> torch.Tensor:
    return encoder.embed([*GENERAL_QUESTIONS, *SMALL_TALK])


def route(encoder: SentenceEncoder, task: Any, split: str) -> dict[str, float]:
    examples = {owner: encoder.embed(sorted(set(texts))) for owner, texts in task("train").items()}
    index = ExampleIndex(embed_general(encoder), examples)

    def reach(questions: Questions) -> float:
        hits = []
        for owner, texts in questions.items():
            hits += [index.match(each).owner == owner for each in encoder.embed(texts)]
        return fmean(hits)

    return {"reach": reach(task(split)), "general_to_base": reach({None: general(split)})}


def compare_encoders() -> dict[str, Any]:
    figures = {}
    for name in ENCODERS:
        encoder = SentenceEncoder(name)
        tasks = (trades, desks, german)
        figures[name] = {task.__name__: route(encoder, task, "validation") for task in tasks}
    return {"encoders": figures}


def time_many_owners(encoder: SentenceEncoder) -> dict[str, float]:
    """The time does not depend on the examples' values, so they are random."""
    general_GD = embed_general(encoder)
    examples_OND = normalize(torch.randn(NUM_OWNERS, NUM_EXAMPLES, general_GD.shape[1]), dim=2)
    index = ExampleIndex(general_GD, {str(owner): each for owner, each in enumerate(examples_OND)})
    texts = general("test")[:20]
    embed_s = median_duration_s(lambda: [encoder.embed([text]) for text in texts])
    choose_s = median_duration_s(lambda: [index.match(encoder.embed([text])[0]) for text in texts])
    return {"choice_s": choose_s / len(texts), "over_encoder": choose_s / embed_s}


def measure_router() -> dict[str, Any]:
    encoder = SentenceEncoder()
    return {
        "german": route(encoder, german, "test"),
        "instructions": route(encoder, instructions, "test"),
        "many_owners": time_many_owners(encoder),
    }
