"""Evaluates a model and its base model on the same tokens. Only one is in memory at a time."""

from __future__ import annotations

import gc
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.config import ColumnMap
from decentra.config.sft import ROW_ARGUMENTS, SFT_MAX_LENGTH
from decentra.data.report import RowReport
from decentra.errors import ConfigError
from decentra.models.evaluate import evenly_spaced_indices, window_length
from decentra.models.hf.architecture import count_positions, limit_length
from decentra.models.hf.row_arguments import read_row_arguments
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE, decode
from decentra.runs.loading import load_for_inference
from decentra.runtime import activity
from decentra.tools.adapter_routing import RoutedAdapterModel, has_routed_adapters
from decentra.tools.evaluation.answers import answer_rows, compute_chrf, expected_answer
from decentra.tools.evaluation.rows import EvalRow, EvalRows, open_eval_rows
from decentra.tools.evaluation.scores import Scores
from decentra.tools.evaluation.scoring import ModelChoice, score_rows
from decentra.tools.model_source import config_of, tokenizer_of
from decentra.train.rows.encoding import make_encoder

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from decentra.models.hf.types import Model


@dataclass(frozen=True)
class Example:
    """A row's question, its answer, and what the two models wrote instead."""

    question: str
    expected: str
    model: str
    base: str | None = None


@dataclass(frozen=True)
class Comparison:
    """The result of `compare`. `base` is None if there is no base model."""

    model: Scores
    base: Scores | None
    examples: list[Example]
    report: RowReport

    def chrf(self) -> dict[str, float]:
        """Returns chrF of the examples' answers, for the "model" and perhaps for the "base"."""
        expected = [example.expected for example in self.examples]
        answers = {"model": [example.model for example in self.examples]}
        if self.base is not None:
            answers["base"] = [example.base or "" for example in self.examples]
        return {name: compute_chrf(texts, expected) for name, texts in answers.items() if texts}


def compare(
    model: Path,
    data: Sequence[str | Path],
    *,
    base: Path | None = None,
    columns: ColumnMap | None = None,
    arguments: Mapping[str, Any] = {},
    num_examples: int | None = 0,
) -> Comparison:
    """Scores a model, and perhaps another one, on the tokens that training would learn.

    Args:
        model: The folder of a model, of an adapter, or of routed adapters.
        data: As for `decentra join`.
        base: The folder of the model to compare with. It gets the chat template of `model`.
        columns: What the columns of a table mean.
        arguments: Those of `trl.SFTConfig` that are in `ROW_ARGUMENTS`; default: the run's.
        num_examples: How many rows, from all over the data, the models answer by themselves.
            With None they answer all.

    Raises:
        ConfigError: A model cannot be loaded, or the two have different tokens.
        DataError: The data cannot be read, or no row is usable.
        IntegrityError: A model's files are damaged.
    """
    tokenizer = tokenizer_of(model)
    if base is not None:
        _check_same_tokens(tokenizer, base)
    with _open_rows(model, tokenizer, data, columns, arguments) as rows:
        activity.print_line(str(rows.report))
        numbers = set(evenly_spaced_indices(rows.num_rows, num_examples).tolist())
        shown = [row for number, row in enumerate(rows) if number in numbers and row.has_answer]

        scores, answers = _evaluate(model, "model", tokenizer, rows, shown)
        base_scores = None
        base_answers: Sequence[str | None] = [None] * len(shown)
        if base is not None:
            gc.collect()  # a model has cycles of references
            base_scores, base_answers = _evaluate(base, "base", tokenizer, rows, shown)

    examples = []
    for row, answer, base_answer in zip(shown, answers, base_answers, strict=True):
        examples.append(Example(row.question, expected_answer(tokenizer, row), answer, base_answer))
    return Comparison(scores, base_scores, examples, rows.report)


def _check_same_tokens(tokenizer: PreTrainedTokenizerBase, base: Path) -> None:
    """Fine-tuning may have added tokens."""
    if not tokenizer_of(base).get_vocab().items() <= tokenizer.get_vocab().items():
        raise ConfigError(
            f"{base} has another tokenizer, so the losses cannot be compared; "
            "evaluate each model by itself, with --no-base"
        )


def _open_rows(
    model: Path,
    tokenizer: PreTrainedTokenizerBase,
    data: Sequence[str | Path],
    columns: ColumnMap | None,
    arguments: Mapping[str, Any],
) -> AbstractContextManager[EvalRows]:
    if unused := arguments.keys() - set(ROW_ARGUMENTS):
        raise ConfigError(f"--sft {min(unused)}: expected one of {', '.join(ROW_ARGUMENTS)}")
    arguments = read_row_arguments(model) | dict(arguments)
    config = config_of(model)
    max_length = min(SFT_MAX_LENGTH, count_positions(config) or SFT_MAX_LENGTH)
    limited = limit_length(config, {"max_length": max_length, **arguments}, max_length)
    window_tokens = limited["max_length"] if arguments.get("max_length") else window_length(config)
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE  # as in a run
    encoder = make_encoder(tokenizer, limited, model, len(tokenizer))
    return open_eval_rows(data, columns, encoder, window_tokens)


def _evaluate(
    folder: Path,
    label: str,
    tokenizer: PreTrainedTokenizerBase,
    rows: EvalRows,
    shown: Sequence[EvalRow],
) -> tuple[Scores, list[str]]:
    """Returns a model's scores, and its answers to the shown rows."""
    model_for = _load(folder, tokenizer)
    batching = {"batch_tokens": 1} if has_routed_adapters(folder) else {}
    scores = score_rows(model_for, rows, label, **batching)
    return scores, answer_rows(model_for, tokenizer, shown, **batching)


@activity.step("loading the model")
def _load(folder: Path, tokenizer: PreTrainedTokenizerBase) -> ModelChoice:
    if not has_routed_adapters(folder):
        model = load_for_inference(folder)
        return lambda _row: model
    routed = RoutedAdapterModel(folder, load_for_inference)

    def choose(row: EvalRow) -> Model:
        question = row.question or decode(tokenizer, row.tokens, skip_special_tokens=True)
        return routed.activate(routed.choose_owner(question))

    return choose
