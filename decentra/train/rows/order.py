"""The order of a peer's rows in each epoch. No I/O.

A row's place follows from its *key*, a hash of its contents, and not from its place in the file. So
a peer that adds, removes or reorders rows between two starts finds the others nearly where they
were.

A peer that changes between an invite with a name and one without gets another order. In the open
epoch, some rows then come twice and others never.

Shapes: R rows.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from decentra.ids import digest_of

if TYPE_CHECKING:
    from datasets import Dataset

Keys = NDArray[np.uint64]


def key_of(contents: Any) -> int:
    """Returns a hash of values that JSON can hold, from 0 to 2**63."""
    digest = digest_of(json.dumps(contents, sort_keys=True).encode())
    return int(digest[:16], base=16) >> 1


def read_column(rows: Dataset, name: str) -> NDArray[Any]:
    """Returns a column of numbers or booleans, without reading the tokens."""
    return np.asarray(rows.select_columns(name).with_format("arrow")[:].column(name))


def spread_copies(keys_R: NDArray[Any]) -> Keys:
    """Returns new keys that differ among the copies of a row, so that these do not share a step."""
    order_R = np.argsort(keys_R, kind="stable")
    sorted_R = keys_R[order_R]
    copy_numbers_R = np.empty(len(keys_R), dtype=np.uint64)
    copy_numbers_R[order_R] = np.arange(len(keys_R)) - np.searchsorted(sorted_R, sorted_R)
    return _mix(keys_R.astype(np.uint64) + copy_numbers_R) >> np.uint64(1)


def shuffled_rows(
    rows: Dataset, seed: int, first_row: int, rows_per_epoch: int | None = None
) -> Iterator[dict[str, Any]]:
    """Yields the rows of a dataset without end, in a new order in each pass.

    Packed sequences keep their neighbours, and each pass begins at another one. One more row moves
    text from each of them to the next, and that text has to keep its place.

    Args:
        rows: A dataset from `prepare_rows`, or any other with `input_ids`.
        seed: Decides the orders.
        first_row: How many rows of the endless sequence to skip.
        rows_per_epoch: The rows that the steps of an epoch take. Where the dataset has fewer,
            further passes fill the epoch, so each epoch has every row. Default: one pass.
    """
    rows_per_epoch = rows_per_epoch or len(rows)
    keys_R, is_packed_R = _read_keys(rows)
    spread_keys_R = spread_copies(keys_R)

    def order_of_pass(epoch: int, start: int) -> NDArray[np.intp]:
        salt = np.uint64(2 * key_of([seed, epoch, start // len(rows)]))
        rotated_R = keys_R * np.uint64(2) + salt  # it wraps around at 2**64
        places_R = np.where(is_packed_R, rotated_R, _mix(spread_keys_R + salt))
        return np.argsort(places_R, kind="stable")

    first_epoch, num_skipped = divmod(first_row, rows_per_epoch)
    for epoch in count(first_epoch):
        passes = [order_of_pass(epoch, start) for start in range(0, rows_per_epoch, len(rows))]
        for index in np.concatenate(passes)[num_skipped:rows_per_epoch]:
            yield rows[int(index)]
        num_skipped = 0


def _read_keys(rows: Dataset) -> tuple[Keys, NDArray[np.bool_]]:
    """Returns each row's key, and whether it is packed."""
    if {"key", "is_packed"} <= set(rows.column_names):
        return read_column(rows, "key").astype(np.uint64), read_column(rows, "is_packed")
    keys = [key_of(tokens) for tokens in rows.with_format(None)["input_ids"]]
    return np.array(keys, dtype=np.uint64), np.zeros(len(rows), dtype=np.bool_)


def _mix(values_R: Keys) -> Keys:
    """Hashes each value with the finaliser of SplitMix64 (Steele, Lea and Flood, 2014)."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        values_R = (values_R ^ (values_R >> np.uint64(shift))) * np.uint64(factor)
    return values_R ^ (values_R >> np.uint64(31))
