"""Prepares and inspects the rows of a peer's `datasets.Dataset`."""

from __future__ import annotations

import json
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from decentra.ids import digest_of
from decentra.recipes.encoding import IGNORED_LABEL
from decentra.recipes.rendering import common_prefix_length

MIN_ROWS_TO_HOLD_OUT = 200
MAX_HELD_OUT_ROWS = 50
ROWS_PER_HELD_OUT_ROW = 20
NUM_CANDIDATE_ROWS = 2000  # the held-out rows are chosen among the first ones


def is_plain_text(rows: Any) -> bool:
    """Returns whether the rows are texts, which are packed into windows, rather than chats."""
    return "text" in rows.column_names


def hold_out(rows: Any) -> tuple[Any, Any]:
    """Sets aside a few rows on which the shared model is evaluated.

    A hash of their contents chooses them, so a peer holds out the same rows after a restart.

    Returns:
        The rows to train on, and the held-out rows. The latter are None for fewer than 200 rows.
    """
    if len(rows) < MIN_ROWS_TO_HOLD_OUT:
        return rows, None
    candidates = rows.select(range(min(len(rows), NUM_CANDIDATE_ROWS)))
    digests = [_digest_of_row(row) for row in candidates]
    by_digest = sorted(range(len(digests)), key=digests.__getitem__)

    num_held_out = min(MAX_HELD_OUT_ROWS, len(rows) // ROWS_PER_HELD_OUT_ROW)
    held_out = set(by_digest[:num_held_out])
    training = [index for index in range(len(rows)) if index not in held_out]
    return rows.select(training), rows.select(sorted(held_out))


def _digest_of_row(row: dict[str, Any]) -> str:
    """Prepared rows bring a digest that does not depend on the chat template."""
    return row.get("digest") or digest_of(json.dumps(row, sort_keys=True, default=str).encode())


def is_prepared(rows: Any) -> bool:
    """Returns whether the rows have tokens and labels, as those of `Run.prepare_rows` do."""
    return rows is not None and {"input_ids", "labels"} <= set(rows.column_names)


def count_max_tokens(rows: Any) -> int:
    """Returns the length of the longest prepared row. Held-out rows count as well."""
    chunks = rows.data.column("input_ids").chunks
    return max(max(chunk.value_lengths().to_pylist(), default=0) for chunk in chunks)


@dataclass(frozen=True)
class RowPart:
    """A stretch of a prepared row, which the loss either counts or skips."""

    text: str
    is_trained: bool


def decode_parts(tokenizer: Any, row: dict[str, Any], max_tokens: int) -> list[RowPart]:
    """Returns the text of a prepared row's first `max_tokens`, with its special tokens."""
    parts = []
    num_tokens = 0
    earlier_text = ""
    labels = row["labels"][:max_tokens]
    for is_trained, group in groupby(labels, key=lambda label: label != IGNORED_LABEL):
        num_tokens += len(list(group))
        # Decoded on its own, a part would lose its first space with some tokenizers.
        text = tokenizer.decode(row["input_ids"][:num_tokens], clean_up_tokenization_spaces=False)
        parts.append(RowPart(text[common_prefix_length(earlier_text, text) :], is_trained))
        earlier_text = text
    return parts
