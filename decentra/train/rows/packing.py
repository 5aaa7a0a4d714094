"""Packs a stream of encoded rows into the sequences that a model trains on. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from decentra.train.rows.encoding import EncodedRow, RowEncoder, TokenSequence

_Item = TypeVar("_Item")

PACKED_ROWS_PER_BATCH = 16  # more would fill them better, but read further ahead in a shard


def pack(rows: Iterable[EncodedRow], encoder: RowEncoder) -> Iterator[TokenSequence]:
    """Yields sequences of at most `max_length` tokens, with bounded memory.

    Plain text is cut into windows. Chats and completions stay whole; with `packing`, TRL puts
    several into one sequence, in which they do not attend to each other.
    """
    if encoder.max_length is None:
        return (sequence for row in rows for sequence in row.sequences)
    sequences = _cut_text(rows, encoder.max_length, joins_documents=encoder.joins_documents)
    return _pack_best_fit(sequences, encoder.max_length) if encoder.is_packing else sequences


def _cut_text(
    rows: Iterable[EncodedRow], length: int, *, joins_documents: bool
) -> Iterator[TokenSequence]:
    """TRL's strategy "wrapped" would leave a short window after each batch of a stream."""
    tokens: list[int] = []
    for row in rows:
        if not row.is_text:
            yield from row.sequences
            continue
        tokens += row.sequences[0]["input_ids"]
        num_ready = len(tokens)
        if joins_documents or not row.ends_document:
            num_ready -= len(tokens) % length
        yield from _make_windows(tokens[:num_ready], length)
        del tokens[:num_ready]
    yield from _make_windows(tokens, length)


def _make_windows(tokens: list[int], length: int) -> Iterator[TokenSequence]:
    for start in range(0, len(tokens) - 1, length):  # a single token has nothing to predict
        window = tokens[start : start + length]
        yield {"input_ids": window, "labels": window}


def _pack_best_fit(sequences: Iterable[TokenSequence], length: int) -> Iterator[TokenSequence]:
    from datasets import Dataset
    from trl import pack_dataset

    max_tokens = PACKED_ROWS_PER_BATCH * length
    for batch in make_batches(sequences, lambda row: len(row["input_ids"]), max_tokens):
        rows = Dataset.from_list(batch).select_columns(["input_ids", "labels"])
        # An iterable dataset shows no progress bar.
        yield from pack_dataset(rows.to_iterable_dataset(), length, "bfd")


def make_batches(
    items: Iterable[_Item], size_of: Callable[[_Item], int], batch_size: int
) -> Iterator[list[_Item]]:
    """Yields lists of items, each as soon as its sizes add up to `batch_size`."""
    batch = []
    total_size = 0
    for item in items:
        batch.append(item)
        total_size += size_of(item)
        if total_size >= batch_size:
            yield batch
            batch = []
            total_size = 0
    if batch:
        yield batch
