"""Inspects prepared rows."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING, Any

from decentra.models.hf.tokenizer import decode
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.rows.rendering import common_prefix_length

if TYPE_CHECKING:
    from datasets import Dataset
    from transformers import PreTrainedTokenizerBase


def is_prepared(rows: Dataset) -> bool:
    """Returns whether the rows have tokens and labels, as those of `Run.prepare_rows` do."""
    return rows is not None and {"input_ids", "labels"} <= set(rows.column_names)


def count_max_tokens(rows: Dataset) -> int:
    """Returns the length of the longest prepared row. Held-out rows count as well."""
    chunks = rows.data.column("input_ids").chunks
    return max(max(chunk.value_lengths().to_pylist(), default=0) for chunk in chunks)


@dataclass(frozen=True)
class RowPart:
    """A stretch of a prepared row, which the loss either counts or skips."""

    text: str
    is_trained: bool


def decode_parts(
    tokenizer: PreTrainedTokenizerBase, row: dict[str, Any], max_tokens: int
) -> list[RowPart]:
    """Returns the text of a prepared row's first `max_tokens`, with its special tokens."""
    parts = []
    num_tokens = 0
    earlier_text = ""
    labels = row["labels"][:max_tokens]
    for is_trained, group in groupby(labels, key=lambda label: label != IGNORED_LABEL):
        num_tokens += len(list(group))
        # Decoded on its own, a part would lose its first space with some tokenizers.
        text = decode(tokenizer, row["input_ids"][:num_tokens])
        parts.append(RowPart(text[common_prefix_length(earlier_text, text) :], is_trained))
        earlier_text = text
    return parts
