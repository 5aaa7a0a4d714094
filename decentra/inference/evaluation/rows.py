"""Keeps the rows of an evaluation as tokens on disk. It reads them as `decentra join` does."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO

from decentra.config import ColumnMap
from decentra.data.normalize import DataRow
from decentra.data.report import RowReport
from decentra.data.rows import check_is_one_split, read_rows
from decentra.errors import DataError
from decentra.models.hf.tokenizer import decode
from decentra.train.rows.encoding import IGNORED_LABEL, EncodedRow, RowEncoder, TokenSequence
from decentra.train.rows.packing import pack
from decentra.train.rows.preparation import encode_rows, keep_usable


@dataclass(frozen=True)
class EvalRow:
    """One sequence as training has it: a chat, a completion, or a window of plain text.

    Attributes:
        tokens: What the model reads.
        labels: The same, with `IGNORED_LABEL` where nothing is learnt.
        question: The prompt or the message before its first answer. Empty for plain text.
    """

    tokens: list[int]
    labels: list[int]
    question: str

    @property
    def has_answer(self) -> bool:
        """Whether the learnt tokens follow a prompt."""
        return self.labels[0] == IGNORED_LABEL

    @property
    def answer_start(self) -> int:
        """The number of tokens before the first learnt one."""
        return _count_prompt_tokens(self.labels)


@dataclass(frozen=True)
class EvalRows:
    """Rows that can be read again and again, by one loop at a time."""

    file: IO[str]
    num_rows: int
    report: RowReport

    def __iter__(self) -> Iterator[EvalRow]:
        self.file.seek(0)
        for line in self.file:
            yield EvalRow(**json.loads(line))


@contextmanager
def open_eval_rows(
    data: Sequence[str | Path], columns: ColumnMap | None, encoder: RowEncoder, window_tokens: int
) -> Iterator[EvalRows]:
    """Encodes all rows into a temporary file. None are held out or packed.

    Args:
        data: As for `read_rows`.
        columns: As for `read_rows`.
        encoder: Has the model's tokenizer.
        window_tokens: Plain text is cut into windows of this length.

    Raises:
        DataError: The data cannot be read, or no row is usable.
        IntegrityError: The template or the tokenizer exceeds the limits.
    """
    check_is_one_split(data)
    report = RowReport()
    with encode_eval_rows(read_rows(data, report, columns), report, encoder, window_tokens) as rows:
        check_has_rows(rows.num_rows, report)
        yield rows


def check_has_rows(num_rows: int, report: RowReport) -> None:
    """Raises DataError if there is nothing to evaluate."""
    if num_rows == 0:
        raise DataError(f"no row can be evaluated; {report}")


@contextmanager
def encode_eval_rows(
    data_rows: Iterator[DataRow], report: RowReport, encoder: RowEncoder, window_tokens: int
) -> Iterator[EvalRows]:
    """Like `open_eval_rows`, for rows that are read already. None of them need be usable."""
    encoded = encode_rows(data_rows, encoder, Path(gettempdir()))
    usable = keep_usable(_with_questions(encoded, encoder), report)
    sequences = pack(usable, replace(encoder, max_length=window_tokens, is_packing=False))
    with store_eval_rows(sequences, report) as rows:
        yield rows


@contextmanager
def store_eval_rows(sequences: Iterable[TokenSequence], report: RowReport) -> Iterator[EvalRows]:
    """Writes encoded rows to a temporary file."""
    with TemporaryFile("w+") as file:
        num_rows = 0
        for sequence in sequences:
            for row in _unpack(sequence):
                print(json.dumps(vars(row)), file=file)
                num_rows += 1
        yield EvalRows(file, num_rows, report)


def _unpack(sequence: TokenSequence) -> Iterator[EvalRow]:
    """Packed rows must not attend to each other."""
    tokens, labels = sequence["input_ids"], sequence["labels"]
    lengths = sequence.get("seq_lengths") or [len(tokens)]
    for start, end in pairwise(accumulate(lengths, initial=0)):
        yield EvalRow(tokens[start:end], labels[start:end], sequence.get("question", ""))


def _with_questions(
    rows: Iterable[tuple[DataRow, EncodedRow]], encoder: RowEncoder
) -> Iterator[tuple[DataRow, EncodedRow]]:
    for row, encoded in rows:
        for sequence in encoded.sequences:
            sequence["question"] = _find_question(row, sequence, encoder)
        yield row, encoded


def _find_question(row: DataRow, sequence: TokenSequence, encoder: RowEncoder) -> str:
    """A chat may give a sequence for each answer. That answers the last question before it."""
    if len(row.questions) < 2:
        return row.question
    prompt_tokens = sequence["input_ids"][: _count_prompt_tokens(sequence["labels"])]
    prompt = decode(encoder.tokenizer, prompt_tokens)

    def end_and_length(question: str) -> tuple[int, int]:
        text = question.strip()
        return prompt.rfind(text) + len(text), len(text)

    asked = [question for question in row.questions if question.strip() in prompt]
    return max(filter(str.strip, asked), key=end_and_length, default=row.question)


def _count_prompt_tokens(labels: Sequence[int]) -> int:
    return next(index for index, label in enumerate(labels) if label != IGNORED_LABEL)
