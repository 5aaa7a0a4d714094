"""Evaluates several models on the same tokens of several datasets, loading one model at a time.

This module implements `decentra eval`. It computes the loss and exact match on each dataset row,
and can generate sample answers. One of the models may be an adapter library, a folder of adapters
with a common base model. Each row is then evaluated with the adapter that the router selects.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import compress, count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.config import ColumnMap
from decentra.config.sft import MAX_SEQUENCE_TOKENS, ROW_ARGUMENTS, SFT_MAX_LENGTH
from decentra.data.normalize import DataRow
from decentra.data.report import RowReport
from decentra.data.rows import check_is_one_split, read_rows
from decentra.errors import ConfigError, DataError
from decentra.inference.evaluation.answers import answer_rows, compute_chrf, expected_answer
from decentra.inference.evaluation.rows import EvalRow, EvalRows, encode_eval_rows
from decentra.inference.evaluation.scores import Scores
from decentra.inference.evaluation.scoring import score_rows
from decentra.inference.model_source import (
    load_config,
    load_model_tokenizer,
    names_base,
    routed_folder,
)
from decentra.inference.routing.library import BASE_NAME, is_library
from decentra.inference.routing.router import Router
from decentra.models.evaluate import evenly_spaced_indices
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
    """A prompt with its reference answer, and each model's answer."""

    question: str
    expected: str
    answers: Sequence[str]


@dataclass(frozen=True)
class Comparison:
    """The results of all models on the same rows.

    Attributes:
        scores: Each model's scores, in the order of the models.
        examples: The rows for which answers were generated.
        reports: The statistics on the rows of each dataset.
        num_rows: The number of evaluated chats, completions and windows of text.
        window_tokens: The length of the windows, or None if there is no plain text.
        num_routed: If one model is an adapter library, the number of rows per adapter.
    """

    scores: Sequence[Scores]
    examples: Sequence[Example]
    reports: Sequence[RowReport]
    num_rows: int
    window_tokens: int | None
    num_routed: Mapping[str, int] | None = None

    @staticmethod
    def concatenate(parts: Sequence[Comparison]) -> Comparison:
        """Pools the results of the same models on different rows."""
        by_model = zip(*(part.scores for part in parts), strict=True)
        num_routed = sum((Counter(part.num_routed) for part in parts), Counter[str]())
        return Comparison(
            scores=[Scores.concatenate(scores) for scores in by_model],
            examples=[example for part in parts for example in part.examples],
            reports=[report for part in parts for report in part.reports],
            num_rows=sum(part.num_rows for part in parts),
            window_tokens=max(filter(None, (part.window_tokens for part in parts)), default=None),
            num_routed=num_routed or None,
        )

    @property
    def num_samples(self) -> int:
        """The number of chats, completions and documents, over which errors are computed."""
        return len(self.scores[0].nats_R)

    def chrf(self, index: int) -> float | None:
        """Returns the chrF score of one model's answers, or None if there are no examples."""
        answers = [example.answers[index] for example in self.examples]
        expected = [example.expected for example in self.examples]
        return compute_chrf(answers, expected) if answers else None


@dataclass
class _Group:
    """The rows of one dataset that are tokenized alike, and the models' results on them.

    Attributes:
        folders: The folder that stands for each model. For a library, it is the rows' adapter.
        tokenizer: The tokenizer that has encoded the rows.
        rows: The tokenized rows.
        window_tokens: The length of their windows of text.
        shown: The answers to generate, each in a sequence of its own.
        scores: The scores so far, by folder.
        answers: The answers to `shown` so far, by folder.
    """

    folders: Sequence[Path]
    tokenizer: PreTrainedTokenizerBase
    rows: EvalRows
    window_tokens: int
    shown: Sequence[EvalRow] = ()
    scores: dict[Path, Scores] = field(default_factory=dict)
    answers: dict[Path, list[str]] = field(default_factory=dict)

    def result(self) -> Comparison:
        answers = zip(*(self.answers[folder] for folder in self.folders), strict=True)
        examples = [
            Example(row.question, expected_answer(self.tokenizer, row), texts)
            for row, texts in zip(self.shown, answers, strict=True)
        ]
        scores = [self.scores[folder] for folder in self.folders]
        window_tokens = self.window_tokens if self.rows.has_text else None
        return Comparison(scores, examples, [], self.rows.num_rows, window_tokens)


def compare(
    models: Sequence[Path],
    data: Sequence[str | Path],
    *,
    base: Path | None = None,
    columns: ColumnMap | None = None,
    arguments: Mapping[str, Any] = {},
    num_examples: int | None = 0,
    bits: int | None = None,
) -> dict[str, Comparison]:
    """Evaluates models on the target tokens of each dataset. Each model is loaded once.

    All models are scored on the same tokens, so their differences can be paired by row. The rows
    are formatted as in the training of the library or else of the first fine-tuned model.

    Args:
        models: The folders of models or adapters. One of them may be an adapter library.
        data: The data locations, in the same form as for `decentra join`.
        base: The folder of a further model, whose results come last. Unlike `models`, it may have
            been trained with another chat template.
        columns: The column mapping for tabular data.
        arguments: Overrides for the `trl.SFTConfig` arguments listed in `ROW_ARGUMENTS`. The
            defaults are the values used in training.
        num_examples: The number of evenly spaced answers to generate, or None for all.
        bits: The bit width of all models' weights. Default: not quantized.

    Returns:
        The results by data location.

    Raises:
        ConfigError: If a model cannot be loaded or the models tokenize the rows differently.
        DataError: If a dataset cannot be read or has no usable rows.
        IntegrityError: If a model's files are corrupt.
    """
    if base is not None and is_library(base):
        raise ConfigError(f"--base {base} is a library; swap the MODEL and --base arguments")
    check_is_one_split(data)
    formatter = _choose_formatter(models)
    router = Router(formatter) if is_library(formatter) else None
    all_models = [*models] if base is None else [*models, base]
    get_encoder = cache(partial(_make_shared_encoder, formatter, models, base, arguments))

    with ExitStack() as stack:
        datasets = {}
        for location in dict.fromkeys(map(str, data)):
            report = RowReport()
            parts = {formatter: read_rows([location], report, columns)}
            num_routed = None
            if router is not None:
                parts, num_routed = _route_rows(router, [location], report, columns)
            groups = []
            for folder, data_rows in parts.items():
                encoder, window_tokens = get_encoder(folder)
                encoded = encode_eval_rows(data_rows, report, encoder, window_tokens)
                rows = stack.enter_context(encoded)
                folders = [
                    (folder if model == formatter else model).resolve() for model in all_models
                ]
                if rows.num_rows:
                    groups.append(_Group(folders, encoder.tokenizer, rows, window_tokens))
            if not groups:
                raise DataError(f"{location}: no usable rows to evaluate; {report}")
            activity.print_line(f"{location}: {report}" if len(data) > 1 else str(report))
            datasets[location] = (groups, report, num_routed)

        all_groups = [group for groups, *_ in datasets.values() for group in groups]
        _choose_examples(all_groups, num_examples)
        to_load = dict.fromkeys(folder for group in all_groups for folder in group.folders)
        for number, folder in enumerate(to_load, start=1):
            gc.collect()  # free the previous model, which has reference cycles
            _evaluate(folder, all_groups, f"scoring model {number} of {len(to_load)}", bits)

    results = {}
    for location, (groups, report, num_routed) in datasets.items():
        pooled = Comparison.concatenate([group.result() for group in groups])
        results[location] = replace(pooled, reports=[report], num_routed=num_routed)
    return results


def _choose_formatter(models: Sequence[Path]) -> Path:
    """Returns the model whose tokenizer, chat template and preprocessing apply to all models."""
    libraries = list(dict.fromkeys(filter(is_library, models)))
    if len(libraries) > 1:
        raise ConfigError(
            f"expected at most one adapter library, got {len(libraries)}; evaluate them separately"
        )
    return [*libraries, *filter(names_base, models), *models][0]


def _make_shared_encoder(
    formatter: Path,
    models: Sequence[Path],
    base: Path | None,
    arguments: Mapping[str, Any],
    folder: Path,
) -> tuple[RowEncoder, int]:
    """Returns `make_eval_encoder` of the formatter or its adapter, if that suits all models."""
    encoder, window_tokens = make_eval_encoder(folder, arguments)
    if base is not None:
        _check_same_tokens(encoder.tokenizer, base)
    for model in models:
        if model != formatter:
            _check_same_tokens(encoder.tokenizer, model)
            _check_same_template(encoder.tokenizer, model)
    return encoder, window_tokens


def _choose_examples(groups: Sequence[_Group], num_examples: int | None) -> None:
    num_answers = sum(len(row.answer_spans) for group in groups for row in group.rows)
    shown_numbers = set(evenly_spaced_indices(num_answers, num_examples).tolist())
    numbers = count()
    for group in groups:
        answers = (answer for row in group.rows for answer in row.split_answers())
        group.shown = [answer for answer in answers if next(numbers) in shown_numbers]


def _evaluate(folder: Path, groups: Sequence[_Group], label: str, bits: int | None) -> None:
    model = load_for_inference(folder, bits=bits)
    for group in groups:
        if folder in group.folders:
            group.scores[folder] = score_rows(model, group.rows, label)
            group.answers[folder] = answer_rows(model, group.tokenizer, group.shown)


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


def _check_same_tokens(tokenizer: PreTrainedTokenizerBase, model: Path) -> None:
    """Raises ConfigError unless a model's vocabulary is a subset of the tokenizer's vocabulary.

    The vocabularies do not have to be equal, because fine-tuning may have added tokens.
    """
    if not load_model_tokenizer(model).get_vocab().items() <= tokenizer.get_vocab().items():
        raise ConfigError(
            f"{model} has a different tokenizer, so the losses cannot be compared; "
            "evaluate each model separately with --no-base"
        )


def _check_same_template(tokenizer: PreTrainedTokenizerBase, model: Path) -> None:
    """Raises ConfigError if a model was fine-tuned with another chat template."""
    template = load_model_tokenizer(model).chat_template or PLAIN_TEMPLATE
    if names_base(model) and template != tokenizer.chat_template:
        raise ConfigError(
            f"{model} was trained with a different chat template, so scoring it on the same "
            "tokens as the other models would be unfair; evaluate it separately"
        )


def make_eval_encoder(model: Path, arguments: Mapping[str, Any]) -> tuple[RowEncoder, int]:
    """Returns a row encoder that matches the model's training, and the plain-text window length.

    Raises:
        ConfigError: If an argument is not in `ROW_ARGUMENTS`.
    """
    if unused := arguments.keys() - set(ROW_ARGUMENTS):
        raise ConfigError(f"--sft {min(unused)}: expected one of {', '.join(ROW_ARGUMENTS)}")
    arguments = read_row_arguments(model) | dict(arguments)
    config = load_config(model)
    max_length = arguments.get("max_length") or count_positions(config)
    capped_arguments = limit_length(config, arguments | {"max_length": max_length})
    window_tokens = min(
        arguments.get("max_length") or SFT_MAX_LENGTH,
        count_positions(config) or MAX_SEQUENCE_TOKENS,
    )
    tokenizer = load_model_tokenizer(model)
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE  # as in training
    return make_encoder(tokenizer, capped_arguments, model, len(tokenizer)), window_tokens
