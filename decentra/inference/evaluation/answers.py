"""Generates answers for evaluation examples (rows) and compares them with the references."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path

lazy from sacrebleu.metrics.chrf import CHRF
lazy from transformers import PreTrainedTokenizerBase

from decentra.errors import ConfigError
from decentra.inference.evaluation.rows import EvalRow
from decentra.models.generate import generate_batch
from decentra.models.hf.architecture import count_positions
from decentra.models.hf.tokenizer import decode
from decentra.runtime import activity
from decentra.train.rows.encoding import IGNORED_LABEL
lazy from decentra.models.hf.types import Model

BATCH_TOKENS = 8192  # includes prompts, answers and padding
# Generation stops at this multiple of the reference length, but allows at least MIN_ANSWER_TOKENS.
MAX_LENGTH_RATIO = 2
MIN_ANSWER_TOKENS = 64


@activity.step("answering")
def answer_rows(
    model: Model, tokenizer: PreTrainedTokenizerBase, rows: Sequence[EvalRow]
) -> list[str]:
    """Returns the model's greedy answer for each row. Every row must have a reference answer."""
    answers: dict[int, str] = {}
    for batch in _batches(model, rows, BATCH_TOKENS):
        activity.set_progress(f"{len(answers)} of {len(rows)} rows")
        prompts = [rows[index].tokens[: rows[index].answer_start] for index in batch]
        num_tokens = max(_max_answer_tokens(rows[index]) for index in batch)
        texts = generate_batch(model, prompts, num_tokens, is_greedy=True)
        for index, text in zip(batch, texts, strict=True):
            answers[index] = _decode(tokenizer, text[: _max_answer_tokens(rows[index])])
    return [answers[index] for index in range(len(rows))]


def _batches(model: Model, rows: Sequence[EvalRow], max_tokens: int) -> Iterator[list[int]]:
    """Yields batches of row indices, limited by `max_tokens` and by the context length."""
    if not rows:
        return
    max_width = count_positions(model.config) or max_tokens
    batch: list[int] = []
    for index in sorted(range(len(rows)), key=lambda index: _width([rows[index]])):
        width = _width([rows[row_index] for row_index in (*batch, index)])
        if batch and (width > max_width or width * (len(batch) + 1) > max_tokens):
            yield batch
            batch = []
        batch.append(index)
    yield batch


def _width(rows: Sequence[EvalRow]) -> int:
    return max(row.answer_start for row in rows) + max(map(_max_answer_tokens, rows))


def expected_answer(tokenizer: PreTrainedTokenizerBase, row: EvalRow) -> str:
    """Returns the first reference answer in a row as text."""
    return _decode(tokenizer, _expected_tokens(row))


def compute_chrf(answers: Sequence[str], expected: Sequence[str]) -> float:
    """Returns the corpus-level chrF score (Popovic, WMT 2015), from 0 to 100, using sacreBLEU."""
    return float(CHRF().corpus_score(answers, [expected]).score)


def check_answers_file(path: Path) -> None:
    """Raises ConfigError if the path already exists or its parent folder does not."""
    if path.exists() or path.is_symlink():
        raise ConfigError(f"--answers {path}: the file exists; choose a new file name")
    if not path.absolute().parent.is_dir():
        raise ConfigError(f"--answers {path}: the folder {path.parent} does not exist")


def write_answers(path: Path, records: Iterable[Mapping[str, object]]) -> None:
    """Writes the records to a new JSON Lines file."""
    with path.open("x", encoding="utf-8") as file:
        for record in records:
            print(json.dumps(record, ensure_ascii=False), file=file)


def _expected_tokens(row: EvalRow) -> list[int]:
    return list(takewhile(lambda label: label != IGNORED_LABEL, row.labels[row.answer_start :]))


def _max_answer_tokens(row: EvalRow) -> int:
    return max(MIN_ANSWER_TOKENS, MAX_LENGTH_RATIO * len(_expected_tokens(row)))


def _decode(tokenizer: PreTrainedTokenizerBase, tokens: list[int]) -> str:
    return decode(tokenizer, tokens, skip_special_tokens=True).strip()
