"""Utilities for inspecting tokenized datasets, such as those returned by `Run.prepare_rows`."""

from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray
lazy from datasets import Dataset
lazy from transformers import PreTrainedTokenizerBase

from decentra.models.hf.tokenizer import decode
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.rows.rendering import common_prefix_length
from decentra.train.rows.token_files import releasing_pages


def is_prepared(rows: Dataset) -> bool:
    """Returns whether the dataset has `input_ids` and `labels` columns."""
    return rows is not None and {"input_ids", "labels"} <= set(rows.column_names)


def count_max_tokens(rows: Dataset) -> int:
    """Returns the token count of the longest prepared row, including held-out rows."""
    return int(count_tokens(rows).max())


def count_tokens(rows: Dataset) -> NDArray[np.int32]:
    """Returns the token count of each row in a dataset's table, ignoring any selection of rows."""
    chunks = releasing_pages(rows.data.column("input_ids").chunks)
    return np.concatenate([np.asarray(chunk.value_lengths()) for chunk in chunks])


@dataclass(frozen=True)
class RowPart:
    """A contiguous span of a prepared row that is either included in or masked from the loss."""

    text: str
    is_trained: bool


def decode_parts(
    tokenizer: PreTrainedTokenizerBase, row: dict[str, Any], max_tokens: int
) -> list[RowPart]:
    """Decodes a row's first `max_tokens` tokens into spans, including special tokens."""
    parts = []
    num_tokens = 0
    earlier_text = ""
    labels = row["labels"][:max_tokens]
    for is_trained, group in groupby(labels, key=lambda label: label != IGNORED_LABEL):
        num_tokens += len(list(group))
        # Decode the whole prefix, because some tokenizers drop the leading space of a lone span.
        text = decode(tokenizer, row["input_ids"][:num_tokens])
        parts.append(RowPart(text[common_prefix_length(earlier_text, text) :], is_trained))
        earlier_text = text
    return parts
