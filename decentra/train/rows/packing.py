"""Packs tokenized rows (training examples) into sequences of the encoder's `window_tokens`.

`pack` packs a stream of rows in arrival order. Local data takes two steps, so that a restarted peer
can resume at nearly the same position even if the data was edited. First, `cut_into_pieces` splits
each row independently into *pieces*: a whole chat or completion, or one window of a document. Then
`pack_pieces` packs the pieces in the order of their `key`, a hash of the row's contents.

This module performs no I/O.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby

lazy from datasets import Dataset
lazy from trl import pack_dataset

from decentra.train.rows.encoding import EncodedRow, RowEncoder, TokenSequence

# Best-fit packing buffers enough tokens for this many full sequences. A larger buffer would pack
# more densely, but would read further ahead of training.
PACKED_ROWS_PER_BATCH = 16


def pack(rows: Iterable[EncodedRow], encoder: RowEncoder) -> Iterator[TokenSequence]:
    """Yields sequences of at most `max_length` tokens, using bounded memory.

    Plain text is split into windows. Chats and completions are never split. If `packing` is
    enabled, TRL packs several examples into one sequence, with no attention between the examples.
    """
    length = encoder.window_tokens
    if length is None:
        return (sequence for row in rows for sequence in row.sequences)
    sequences = _cut_text(rows, length, joins_documents=encoder.joins_documents)
    return _pack_best_fit(sequences, length) if encoder.is_packing else sequences


def cut_into_pieces(rows: Iterable[EncodedRow], encoder: RowEncoder) -> Iterator[TokenSequence]:
    """Yields chats and completions unsplit, and splits each document into separate windows.

    The `is_packed` flag marks the pieces to pass to `pack_pieces`. The `is_joined` flag marks the
    short text windows that `pack_pieces` may concatenate and split again.
    """
    length = encoder.window_tokens
    if length is None:
        yield from pack(rows, encoder)
        return
    for is_text, similar_rows in groupby(rows, lambda row: row.is_text):
        for piece in _cut_text(similar_rows, length, joins_documents=False):
            is_joined = is_text and encoder.joins_documents and len(piece["labels"]) < length
            yield piece | {"is_joined": is_joined, "is_packed": is_joined or encoder.is_packing}


def pack_pieces(pieces: Iterable[TokenSequence], encoder: RowEncoder) -> Iterator[TokenSequence]:
    """Packs pieces in order. Each resulting sequence inherits the `key` of one of its pieces."""
    length = encoder.window_tokens
    assert length is not None
    sequences = _join_pieces(pieces, length)
    if encoder.is_packing:
        sequences = _pack_next_fit(sequences, length)
    return (sequence | {"is_packed": True} for sequence in sequences)


def _join_pieces(pieces: Iterable[TokenSequence], length: int) -> Iterator[TokenSequence]:
    tokens: list[int] = []
    key = 0
    for piece in pieces:
        if not piece["is_joined"]:
            yield piece
            continue
        tokens += piece["input_ids"]
        key = piece["key"]
        if len(tokens) >= length:
            yield {"input_ids": tokens[:length], "labels": tokens[:length], "key": key}
            del tokens[:length]
    for window in _make_windows(tokens, length):
        yield window | {"key": key}


def _pack_next_fit(pieces: Iterable[TokenSequence], length: int) -> Iterator[TokenSequence]:
    """Packs pieces with the next-fit algorithm, which preserves their order, unlike best-fit.

    Unused space costs no compute, because TRL does not pad packed sequences. A piece that is
    longer than `length` forms a sequence by itself.
    """
    current: list[TokenSequence] = []
    num_tokens = 0
    for piece in pieces:
        if current and num_tokens + len(piece["labels"]) > length:
            yield _concatenate(current)
            current = []
            num_tokens = 0
        current.append(piece)
        num_tokens += len(piece["labels"])
    if current:
        yield _concatenate(current)


def _concatenate(pieces: list[TokenSequence]) -> TokenSequence:
    return {
        "input_ids": list(chain.from_iterable(piece["input_ids"] for piece in pieces)),
        "labels": list(chain.from_iterable(piece["labels"] for piece in pieces)),
        "seq_lengths": [len(piece["labels"]) for piece in pieces],
        "key": pieces[0]["key"],
    }


def _cut_text(
    rows: Iterable[EncodedRow], length: int, *, joins_documents: bool
) -> Iterator[TokenSequence]:
    """Splits plain text into windows of `length` tokens, and yields other rows unchanged.

    TRL's "wrapped" strategy is not used, because it leaves a short window after each batch.
    """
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
    for start in range(0, len(tokens) - 1, length):  # A one-token window has no prediction target.
        window = tokens[start : start + length]
        yield {"input_ids": window, "labels": window}


def _pack_best_fit(sequences: Iterable[TokenSequence], length: int) -> Iterator[TokenSequence]:
    max_tokens = PACKED_ROWS_PER_BATCH * length
    for batch in make_batches(sequences, lambda row: len(row["input_ids"]), max_tokens):
        rows = Dataset.from_list(batch).select_columns(["input_ids", "labels"])
        longest = max(len(row["input_ids"]) for row in batch)  # TRL would truncate it to `length`.
        # Use an iterable dataset to suppress the progress bar.
        yield from pack_dataset(rows.to_iterable_dataset(), max(length, longest), "bfd")


def make_batches[Item](
    items: Iterable[Item], typical_size: Callable[[Item], int], batch_size: int
) -> Iterator[list[Item]]:
    """Groups items into lists, yielding each list once its total size reaches `batch_size`."""
    batch = []
    total_size = 0
    for item in items:
        batch.append(item)
        total_size += typical_size(item)
        if total_size >= batch_size:
            yield batch
            batch = []
            total_size = 0
    if batch:
        yield batch
