"""Computes the shuffled order of a peer's rows for each epoch.

A row is one training example. Its position is derived from its *key*, which is a hash of its
contents, and not from its position in the file. If rows are added, removed or reordered before a
peer restarts, the remaining rows therefore stay at nearly the same positions.

The order also depends on the peer's seed, which changes if the peer switches between an invite
issued for its name and a general invite. In that case, some rows are repeated and other rows are
skipped in the current epoch.

Shapes: R rows.
"""

import json
from collections.abc import Iterator
from itertools import count
from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray
lazy import pyarrow.compute
lazy from datasets import Dataset

from decentra.ids import compute_digest
from decentra.train.rows.token_files import releasing_pages

BATCH_ROWS = 256  # Reading a selection of rows takes about 1 kB per row of a batch.

Keys = NDArray[np.uint64]


def hash_value(contents: Any) -> int:
    """Returns a hash of a JSON-serializable value, as an integer in [0, 2**63)."""
    digest = compute_digest(json.dumps(contents, sort_keys=True).encode())
    return int(digest[:16], base=16) >> 1


def read_column(rows: Dataset, name: str) -> NDArray[Any]:
    """Returns a numeric or boolean column as an array, without reading the token columns."""
    batches = rows.select_columns(name).with_format("arrow").iter(BATCH_ROWS)
    return np.concatenate([np.array(batch.column(name)) for batch in releasing_pages(batches)])


def hash_rows(rows: Dataset) -> str:
    """Returns a hash of all columns of a prepared dataset, in the order of its rows."""
    digest = blake3()
    for batch in releasing_pages(rows.with_format("arrow").iter(BATCH_ROWS)):
        for column in batch.combine_chunks().columns:
            if pyarrow.types.is_list(column.type):
                digest.update(pyarrow.compute.list_value_length(column).to_numpy().tobytes())
                column = pyarrow.compute.list_flatten(column)
            digest.update(column.to_numpy().tobytes())
    return digest.hexdigest()


def spread_copies(keys_R: NDArray[Any]) -> Keys:
    """Returns keys that are distinct for duplicate rows, so that shuffling separates duplicates."""
    order_R = np.argsort(keys_R, kind="stable")
    sorted_R = keys_R[order_R]
    copy_numbers_R = np.empty(len(keys_R), dtype=np.uint64)
    copy_numbers_R[order_R] = np.arange(len(keys_R)) - np.searchsorted(sorted_R, sorted_R)
    return _mix(keys_R.astype(np.uint64) + copy_numbers_R) >> np.uint64(1)


def shuffled_rows(
    rows: Dataset, seed: int, first_row: int, rows_per_epoch: int | None = None
) -> Iterator[dict[str, Any]]:
    """Yields the rows of a dataset indefinitely, in a different order on each pass.

    Packed sequences are rotated instead of shuffled, so each pass starts at a different sequence.
    The reason is that adding a row pushes some text from each packed sequence into the next.
    Rotation keeps neighbouring sequences adjacent, so that text barely moves within the epoch.

    Args:
        rows: A dataset from `prepare_rows`, or any dataset with an `input_ids` column.
        seed: The shuffle seed.
        first_row: The number of rows to skip at the start of the stream.
        rows_per_epoch: The number of rows consumed per epoch. Defaults to the dataset size. If the
            dataset is smaller, the epoch is filled with additional passes, so every epoch contains
            every row.
    """
    rows_per_epoch = rows_per_epoch or len(rows)
    keys_R, is_packed_R = _read_keys(rows)
    spread_keys_R = spread_copies(keys_R)

    def get_epoch_order(epoch: int, start: int) -> NDArray[np.intp]:
        salt = np.uint64(2 * hash_value([seed, epoch, start // len(rows)]))
        rotated_R = keys_R * np.uint64(2) + salt  # Wraps around modulo 2**64.
        places_R = np.where(is_packed_R, rotated_R, _mix(spread_keys_R + salt))
        return np.argsort(places_R, kind="stable")

    first_epoch, num_skipped = divmod(first_row, rows_per_epoch)
    for epoch in count(first_epoch):
        passes = [get_epoch_order(epoch, start) for start in range(0, rows_per_epoch, len(rows))]
        for index in releasing_pages(np.concatenate(passes)[num_skipped:rows_per_epoch]):
            yield rows[int(index)]
        num_skipped = 0


def _read_keys(rows: Dataset) -> tuple[Keys, NDArray[np.bool_]]:
    """Returns each row's key, and whether it is packed."""
    if {"key", "is_packed"} <= set(rows.column_names):
        return read_column(rows, "key").astype(np.uint64), read_column(rows, "is_packed")
    keys = [hash_value(tokens) for tokens in rows.with_format(None)["input_ids"]]
    return np.array(keys, dtype=np.uint64), np.zeros(len(rows), dtype=np.bool_)


def _mix(values_R: Keys) -> Keys:
    """Hashes each value with the finaliser of SplitMix64 (Steele, Lea and Flood, 2014)."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        values_R = (values_R ^ (values_R >> np.uint64(shift))) * np.uint64(factor)
    return values_R ^ (values_R >> np.uint64(31))
