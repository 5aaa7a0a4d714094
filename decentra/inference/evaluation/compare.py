"""Evaluates a model and its base model on the same tokens, loading one model at a time.

This module implements `decentra eval`. It computes the loss and exact match on each dataset row,
and can generate sample answers. The model may also be an adapter library, a folder of adapters with
a common base model. Each row is then evaluated with the adapter that the router selects for it.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import compress, count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.config import ColumnMap
from decentra.config.sft import ROW_ARGUMENTS
from decentra.data.normalize import DataRow
from decentra.data.report import RowReport
from decentra.data.rows import check_is_one_split, read_rows
from decentra.errors import ConfigError
from decentra.inference.evaluation.answers import answer_rows, compute_chrf, expected_answer
from decentra.inference.evaluation.rows import (
    EvalRow,
    EvalRows,
    check_has_rows,
    encode_eval_rows,
)
from decentra.inference.evaluation.scores import Scores
from decentra.inference.evaluation.scoring import score_rows
from decentra.inference.model_source import config_of, routed_folder, tokenizer_of
from decentra.inference.routing.library import BASE_NAME, is_library
from decentra.inference.routing.router import Router
from decentra.models.evaluate import evenly_spaced_indices, window_length
from decentra.models.hf.architecture import count_positions, limit_length
from decentra.models.hf.row_arguments import read_row_arguments
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE
from decentra.runs.loading import load_for_inference
from decentra.runtime import activity
from decentra.train.rows.encoding import RowEncoder, make_encoder

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class Example:
    """A prompt with its reference answer and the answers of the model and the base model."""

    question: str
    expected: str
    model: str
    base: str | None = None


@dataclass(frozen=True)
class Comparison:
    """The result of `compare`. `base` is None if there is no base model.

    For an adapter library, rows are grouped by the adapter that they were routed to, and
    `num_routed` holds the number of rows per adapter.
    """

    model: Scores
    base: Scores | None
    examples: list[Example]
    report: RowReport
    num_routed: Mapping[str, int] | None = None

    def chrf(self) -> dict[str, float]:
        """Returns the chrF score on the examples, keyed by "model" and, if present, "base"."""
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
    """Evaluates a model, and optionally a base model, on the target tokens of a dataset.

    Args:
        model: The folder of a model, an adapter or an adapter library.
        data: The data locations, in the same form as for `decentra join`.
        base: The folder of the model to compare against. It is evaluated with the chat template
            of `model`.
        columns: The column mapping for tabular data.
        arguments: Overrides for the `trl.SFTConfig` arguments listed in `ROW_ARGUMENTS`. The
            defaults are the values used in training.
        num_examples: The number of evenly spaced rows to generate answers for, or None for all.

    Raises:
        ConfigError: If a model cannot be loaded or the models have incompatible tokenizers.
        DataError: If the data cannot be read or has no usable rows.
        IntegrityError: If a model's files are corrupt.
    """
    if base is not None and is_library(base):
        raise ConfigError(f"--base {base} is a library; swap the MODEL and --base arguments")
    check_is_one_split(data)
    report = RowReport()
    parts: Mapping[Path, Iterator[DataRow]] = {model: read_rows(data, report, columns)}
    num_routed = None
    if is_library(model):
        parts, num_routed = _route_rows(Router(model), data, report, columns)

    with ExitStack() as stack:
        groups = []
        for folder, data_rows in parts.items():
            encoder, window_tokens = make_eval_encoder(folder, arguments)
            if base is not None:
                _check_same_tokens(encoder.tokenizer, base)
            rows = stack.enter_context(encode_eval_rows(data_rows, report, encoder, window_tokens))
            if rows.num_rows:
                groups.append((folder, encoder.tokenizer, rows))
        num_rows = sum(rows.num_rows for *_, rows in groups)
        check_has_rows(num_rows, report)
        activity.print_line(str(report))

        shown_numbers = set(evenly_spaced_indices(num_rows, num_examples).tolist())
        numbers = count()
        results = []
        for folder, tokenizer, rows in groups:
            shown = [row for row in rows if next(numbers) in shown_numbers and row.has_answer]
            results.append(_compare_on(folder, base, tokenizer, rows, shown))
    base_scores = [result.base for result in results if result.base is not None]
    return Comparison(
        model=Scores.concatenate([result.model for result in results]),
        base=Scores.concatenate(base_scores) if base_scores else None,
        examples=[example for result in results for example in result.examples],
        report=report,
        num_routed=num_routed,
    )


@activity.step("routing the rows")
def _route_rows(
    router: Router, data: Sequence[str | Path], report: RowReport, columns: ColumnMap | None
) -> tuple[dict[Path, Iterator[DataRow]], dict[str, int]]:
    """Routes each row to an adapter.

    Returns:
        An iterator over each adapter's rows, keyed by adapter folder, and the row counts, keyed by
        adapter name. Each iterator reads the data again.
    """
    choices = []
    for row in read_rows(data, report, columns):
        texts = [*row.questions, row.values.get("text", "")]
        choices.append(router.choose([{"role": "user", "content": text} for text in texts]))
        activity.set_progress(f"{len(choices)} so far")
    parts: dict[Path, Iterator[DataRow]] = {}
    for adapter in dict.fromkeys(choices):
        is_chosen = [choice == adapter for choice in choices]
        all_rows = read_rows(data, RowReport(), columns)
        parts[routed_folder(router.library, adapter)] = compress(all_rows, is_chosen)
    return parts, Counter(choice or BASE_NAME for choice in choices)


def _compare_on(
    model: Path,
    base: Path | None,
    tokenizer: PreTrainedTokenizerBase,
    rows: EvalRows,
    shown: Sequence[EvalRow],
) -> Comparison:
    def evaluate(folder: Path, label: str) -> tuple[Scores, list[str]]:
        gc.collect()  # free the previous model, which has reference cycles
        loaded = load_for_inference(folder)
        return score_rows(loaded, rows, label), answer_rows(loaded, tokenizer, shown)

    scores, answers = evaluate(model, "scoring the model")
    base_scores = None
    base_answers: Sequence[str | None] = [None] * len(shown)
    if base is not None:
        base_scores, base_answers = evaluate(base, "scoring the base model")
    examples = []
    for row, answer, base_answer in zip(shown, answers, base_answers, strict=True):
        examples.append(Example(row.question, expected_answer(tokenizer, row), answer, base_answer))
    return Comparison(scores, base_scores, examples, rows.report)


def _check_same_tokens(tokenizer: PreTrainedTokenizerBase, base: Path) -> None:
    """Raises ConfigError unless the base vocabulary is a subset of the tokenizer's vocabulary.

    The vocabularies do not have to be equal, because fine-tuning may have added tokens.
    """
    if not tokenizer_of(base).get_vocab().items() <= tokenizer.get_vocab().items():
        raise ConfigError(
            f"{base} has a different tokenizer, so the losses cannot be compared; "
            "evaluate each model separately with --no-base"
        )


def make_eval_encoder(model: Path, arguments: Mapping[str, Any]) -> tuple[RowEncoder, int]:
    """Returns a row encoder that matches the model's training, and the plain-text window length.

    Raises:
        ConfigError: If an argument is not in `ROW_ARGUMENTS`.
    """
    if unused := arguments.keys() - set(ROW_ARGUMENTS):
        raise ConfigError(f"--sft {min(unused)}: expected one of {', '.join(ROW_ARGUMENTS)}")
    arguments = read_row_arguments(model) | dict(arguments)
    config = config_of(model)
    max_length = arguments.get("max_length") or count_positions(config)
    limited = limit_length(config, arguments | {"max_length": max_length})
    window_tokens = limited["max_length"] if arguments.get("max_length") else window_length(config)
    tokenizer = tokenizer_of(model)
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE  # as in training
    return make_encoder(tokenizer, limited, model, len(tokenizer)), window_tokens
