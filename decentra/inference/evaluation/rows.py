"""Tokenizes evaluation data in the same way as training data, and caches the tokens on disk.

A row is one example of a dataset. A `RowReport` counts the rows that were used or skipped.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise, tee
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO

import msgpack

from decentra.config import ColumnMap
from decentra.data.normalize import DataRow
from decentra.data.report import RowReport
from decentra.data.rows import check_is_one_split, read_rows
from decentra.errors import DataError
from decentra.models.hf.tokenizer import decode
from decentra.train.rows.batches import encode_rows
from decentra.train.rows.encoding import IGNORED_LABEL, EncodedRow, RowEncoder, TokenSequence
from decentra.train.rows.packing import pack
from decentra.train.rows.preparation import filter_usable


@dataclass(frozen=True)
class EvalRow:
    """One tokenized sequence: a chat, a completion or a window of plain text.

    Attributes:
        tokens: The input token IDs.
        labels: A copy of `tokens`, with `IGNORED_LABEL` at positions excluded from the loss.
        questions: For each answer, the prompt or the message before it, if that is known.
        sources: For each consecutive part of `tokens`, the number of the chat, completion or
            document that it is from, and its length. Only windows of text have several parts.
    """

    tokens: list[int]
    labels: list[int]
    questions: Sequence[str]
    sources: Sequence[tuple[int, int]]

    @property
    def has_answer(self) -> bool:
        """Whether the sequence starts with a prompt that is excluded from the loss."""
        return self.labels[0] == IGNORED_LABEL

    @property
    def answer_spans(self) -> list[range]:
        """The positions of each answer's tokens. Plain text has no answers."""
        return _find_answer_spans(self.labels)

    @property
    def answer_start(self) -> int:
        """The index of the first answer's first token."""
        return self.answer_spans[0].start

    @property
    def question(self) -> str:
        """The first answer's question, or an empty string."""
        return next(iter(self.questions), "")

    def split_answers(self) -> Iterator[EvalRow]:
        """Yields a sequence for each answer, whose prompt has the expected earlier answers."""
        for index, span in enumerate(self.answer_spans):
            labels = [IGNORED_LABEL] * span.start + self.labels[span.start : span.stop]
            sources = [(self.sources[0][0], span.stop)]
            yield EvalRow(self.tokens[: span.stop], labels, self.questions[index:][:1], sources)


@dataclass(frozen=True)
class EvalRows:
    """A file-backed iterable of rows. It supports repeated but not concurrent iteration.

    Attributes:
        file: The serialized sequences.
        num_sequences: Their number. Some chat templates need a sequence for each answer.
        num_rows: The number of chats, completions and windows of text.
        num_sources: An upper bound for the numbers in `EvalRow.sources`.
        has_text: Whether a sequence is a window of plain text.
        report: The statistics on the rows that were read.
    """

    file: IO[bytes]
    num_sequences: int
    num_rows: int
    num_sources: int
    has_text: bool
    report: RowReport

    def __iter__(self) -> Iterator[EvalRow]:
        self.file.seek(0)
        for fields in msgpack.Unpacker(self.file, max_buffer_size=0):
            yield EvalRow(**fields)


@contextmanager
def open_eval_rows(
    data: Sequence[str | Path], columns: ColumnMap | None, encoder: RowEncoder, window_tokens: int
) -> Iterator[EvalRows]:
    """Tokenizes all rows into a temporary file, without a held-out split or packing.

    Args:
        data: The data locations, in the same form as for `decentra join`.
        columns: The column mapping for tabular data.
        encoder: The row encoder with the model's tokenizer.
        window_tokens: The length of the windows into which plain text is split.

    Raises:
        DataError: If the data cannot be read or has no usable rows.
        IntegrityError: If the chat template or the tokenizer exceeds the resource limits.
    """
    check_is_one_split(data)
    report = RowReport()
    with encode_eval_rows(read_rows(data, report, columns), report, encoder, window_tokens) as rows:
        check_has_rows(rows.num_rows, report)
        yield rows


def check_has_rows(num_rows: int, report: RowReport) -> None:
    """Raises DataError if there is nothing to evaluate."""
    if num_rows == 0:
        raise DataError(f"no usable rows to evaluate; {report}")


@contextmanager
def encode_eval_rows(
    data_rows: Iterator[DataRow], report: RowReport, encoder: RowEncoder, window_tokens: int
) -> Iterator[EvalRows]:
    """Tokenizes an iterator of rows like `open_eval_rows`, but allows an empty result."""
    encoded = encode_rows(data_rows, encoder, Path(gettempdir()))
    usable = filter_usable(_with_questions(encoded, encoder), report)
    sequences = _cut_windows(usable, replace(encoder, max_length=window_tokens, is_packing=False))
    with store_eval_rows(sequences, report) as rows:
        yield rows


@contextmanager
def store_eval_rows(sequences: Iterable[TokenSequence], report: RowReport) -> Iterator[EvalRows]:
    """Writes encoded rows to a temporary file. Without `sources`, each is a source of its own."""
    with TemporaryFile() as file:
        num_sequences = num_rows = num_sources = 0
        has_text = False
        for sequence in sequences:
            for tokens, labels in _unpack(sequence):
                sources = sequence.get("sources") or [(num_sources, len(tokens))]
                row = EvalRow(tokens, labels, sequence.get("questions", ()), sources)
                file.write(msgpack.packb(vars(row)))
                num_sequences += 1
                num_rows += not sequence.get("continues_row")
                has_text |= sequence.get("is_text", False)
                num_sources = max(num_sources, sources[-1][0] + 1)
        yield EvalRows(file, num_sequences, num_rows, num_sources, has_text, report)


def _cut_windows(rows: Iterable[EncodedRow], encoder: RowEncoder) -> Iterator[TokenSequence]:
    """Like `pack`, but adds `sources`. They are cut like the tokens, as a number for each token."""

    def replace_tokens(rows: Iterable[EncodedRow]) -> Iterator[EncodedRow]:
        number = 0
        for row in rows:
            numbered = [{"input_ids": [number] * len(each["labels"])} for each in row.sequences]
            yield replace(row, sequences=numbered)
            number += row.ends_document

    rows, copies = tee(rows)
    numbers = pack(replace_tokens(copies), encoder)
    for sequence, numbered in zip(pack(rows, encoder), numbers, strict=True):
        sources = [(number, len(list(run))) for number, run in groupby(numbered["input_ids"])]
        yield sequence | {"sources": sources, "is_text": "questions" not in sequence}


def _unpack(sequence: TokenSequence) -> Iterator[tuple[list[int], list[int]]]:
    """Yields the tokens and labels of each packed row, so that they cannot attend to each other."""
    tokens, labels = sequence["input_ids"], sequence["labels"]
    lengths = sequence.get("seq_lengths") or [len(tokens)]
    for start, end in pairwise(accumulate(lengths, initial=0)):
        yield tokens[start:end], labels[start:end]


def _with_questions(
    rows: Iterable[tuple[DataRow, EncodedRow]], encoder: RowEncoder
) -> Iterator[tuple[DataRow, EncodedRow]]:
    for row, encoded in rows:
        for index, sequence in enumerate(encoded.sequences):
            sequence["continues_row"] = index > 0
            sequence["questions"] = [
                _find_question(row, sequence["input_ids"][: span.start], encoder)
                for span in _find_answer_spans(sequence["labels"])
            ]
        yield row, encoded


def _find_question(row: DataRow, prompt_tokens: list[int], encoder: RowEncoder) -> str:
    """Returns the row's last user message that is in the prompt."""
    questions = row.questions
    if len(questions) < 2:
        return row.question
    prompt = decode(encoder.tokenizer, prompt_tokens)

    def end_and_length(question: str) -> tuple[int, int]:
        text = question.strip()
        return prompt.rfind(text) + len(text), len(text)

    prompt_questions = [question for question in questions if question.strip() in prompt]
    return max(filter(str.strip, prompt_questions), key=end_and_length, default=row.question)


def _find_answer_spans(labels: Sequence[int]) -> list[range]:
    if labels[0] != IGNORED_LABEL:
        return []
    lengths = (len(list(run)) for _, run in groupby(labels, IGNORED_LABEL.__eq__))
    return [range(*bounds) for bounds in pairwise(accumulate(lengths, initial=0))][1::2]
