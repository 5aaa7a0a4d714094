"""Streams the shards of a run's public data set that the service deals to this peer.

In a distributed job the first rank downloads. All ranks then go through the same rows in step, and
each trains on its part of a batch. Shapes: B batch, T1 the sequence length plus one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from decentra.config import DatasetSpec
from decentra.data.public import DOWNLOADING, DatasetReader, locate
from decentra.data.report import RowReport
from decentra.data.rows import StoredRow
from decentra.data.tokens import Tokenizer, Tokens, tokens_to_array
from decentra.errors import DataError
from decentra.protocol.shards import ShardCursor
from decentra.recipes.encoding import EncodedRow
from decentra.recipes.preparation import add_to_report
from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.swarm.swarm import Swarm

MAX_UNUSABLE_ROWS = 10_000  # in a row
MAX_HELD_OUT_CHARS = 1 << 16  # the limit for one row
END_OF_TEXT = b"<|endoftext|>"

TokenSequence = dict[str, list[int]]  # `input_ids`, and for fine-tuning `labels`
RowsEncoder = Callable[[list[StoredRow]], Iterable[EncodedRow]]


def open_reader(dataset: DatasetSpec, own_choice: str | None, ranks: Ranks) -> DatasetReader:
    """Returns the reader of one rank. `data.public.locate` describes `own_choice` and errors."""
    location = locate(dataset, own_choice) if ranks.is_first else None
    return DatasetReader(dataset, location, ranks.broadcast_bytes)


def stream_sequences(
    reader: DatasetReader, swarm: Swarm, encode: RowsEncoder
) -> Iterator[TokenSequence]:
    """Yields the tokens of this peer's rows until the training is over.

    A row counts as read when its first sequence is yielded. Rows that are left out or cut are
    reported on stderr, less and less often.

    Args:
        reader: From `open_reader`.
        swarm: It has joined the run.
        encode: Returns one result for each row.

    Raises:
        DataError: The rows cannot be fetched, or none of them can be used.
    """
    report = RowReport()
    next_report_at = 1
    num_unusable = 0
    for origin, row in _stream_rows(reader, swarm, encode):
        add_to_report(report, origin, row)
        if report.num_left_out + report.num_cut >= next_report_at:
            activity.print_line(str(report))
            next_report_at *= 10
        num_unusable = 0 if row.sequences else num_unusable + 1
        if num_unusable >= min(MAX_UNUSABLE_ROWS, reader.dataset.num_training_rows):
            raise DataError(f"the run's data set has nothing to learn from; {report}")
        yield from row.sequences


def _stream_rows(
    reader: DatasetReader, swarm: Swarm, encode: RowsEncoder
) -> Iterator[tuple[str, EncodedRow]]:
    cursor = ShardCursor(reader.dataset)
    block: Iterator[tuple[StoredRow, EncodedRow]] = iter(())
    block_rows = range(0)  # those that are left in `block`
    while swarm.wait_for_shard(cursor):
        current, *later = cursor.unread()
        if not block_rows or block_rows.start != current.start:
            with activity.step(DOWNLOADING):
                if not swarm.wait_until(partial(reader.is_ready, current)):
                    return
            if cursor.unread()[:1] != [current]:  # the shard went to another peer meanwhile
                continue
            rows = reader.read(current)
            block = zip(rows, encode(rows), strict=True)
            block_rows = current[: len(rows)]
        if len(block_rows) < len(current):
            reader.prefetch(current[len(block_rows) :])
        elif later:
            reader.prefetch(later[0])

        row, encoded = next(block)
        block_rows = block_rows[1:]
        cursor.advance()
        yield row.origin, encoded


def pack(sequences: Iterable[TokenSequence], length: int, overlap: int = 0) -> Iterator[list[int]]:
    """Joins sequences, and cuts them into windows that share `overlap` tokens with the next."""
    tokens: list[int] = []
    for sequence in sequences:
        tokens += sequence["input_ids"]
        start = 0
        while start + length <= len(tokens):
            yield tokens[start : start + length]
            start += length - overlap
        del tokens[:start]


class PublicText:
    """The run's public data set as windows for pretraining.

    Args:
        dataset: The run's data set.
        own_choice: See `data.public.locate`.
        tokenizer: The run's tokenizer.
        seq_len: The tokens that the model reads at a time.

    Attributes:
        held_out: The held-out rows as one text, unless that is shorter than a window.

    Raises:
        ConfigError: The data set is not allowed, or cannot be read.
    """

    def __init__(
        self, dataset: DatasetSpec, own_choice: str | None, tokenizer: Tokenizer, seq_len: int
    ) -> None:
        self._seq_len = seq_len
        self._ranks = Ranks.connect()
        self._reader = open_reader(dataset, own_choice, self._ranks)
        self._tokenizer = tokenizer
        self._separator = END_OF_TEXT if len(tokenizer.encode(END_OF_TEXT)) == 1 else b"\n"

        tokens = []
        for row in self._reader.read_all(dataset.held_out_rows):
            tokens += self._tokenize(row.values.get("text", "")[:MAX_HELD_OUT_CHARS])
        self.held_out: list[Tokens] = [np.array(tokens)] if len(tokens) > seq_len else []

    def batches(self, swarm: Swarm, batch_size: int) -> Iterator[Tensor]:
        """Yields this rank's batches, int64 [B, T1], until the training is over."""
        sequences = stream_sequences(self._reader, swarm, lambda rows: map(self._encode, rows))
        windows = pack(sequences, self._seq_len + 1, overlap=1)
        num_windows = batch_size * self._ranks.num_ranks
        while not swarm.is_over:
            batch = list(islice(windows, num_windows))
            if len(batch) == num_windows:
                yield torch.tensor(batch[self._ranks.rank :: self._ranks.num_ranks])
        self._reader.close()

    def _encode(self, row: StoredRow) -> EncodedRow:
        if "text" not in row.values:
            return EncodedRow(skip_reason=row.skip_reason or "no text")
        return EncodedRow([{"input_ids": self._tokenize(row.values["text"])}])

    def _tokenize(self, text: str) -> list[int]:
        tokens = self._tokenizer.encode(text.encode() + self._separator)
        return list(tokens_to_array(tokens).tolist())
