"""Finds the pieces of a peer's data that are validation pieces, and must not be trained on.

A piece matches by its key, or by its tokens if the same row is saved in another format or with
other metadata. `preparation` defines these terms.

Shapes: P pieces.
"""

from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from decentra.train.rows.inspection import count_tokens
from decentra.train.rows.order import read_column
from decentra.train.rows.token_files import releasing_pages


class ValidationPieces:
    """A set of pieces from the tables that `store_sequences` returns."""

    def __init__(self) -> None:
        self._keys: set[int] = set()
        self._lengths: set[int] = set()
        self._digests: set[bytes] = set()

    def add(self, table: Any, indices: NDArray[np.intp] | None = None) -> None:
        """Adds the pieces with these indices, or all pieces of a table."""
        if indices is None:
            indices = np.arange(len(table))
        self._keys.update(read_column(table, "key")[indices].tolist())
        self._lengths.update(count_tokens(table)[indices].tolist())
        self._digests.update(_hash_tokens(table, indices))

    def find(self, table: Any) -> NDArray[np.bool_]:
        """Returns whether each piece of a table is in the set."""
        is_found_P = np.isin(read_column(table, "key"), list(self._keys))
        candidates = np.flatnonzero(np.isin(count_tokens(table), list(self._lengths)))
        is_found_P[candidates] |= np.array(
            [digest in self._digests for digest in _hash_tokens(table, candidates)], np.bool_
        )
        return is_found_P


def _hash_tokens(table: Any, indices: NDArray[np.intp]) -> list[bytes]:
    """Returns the digests of the pieces with these indices, in the order of the table."""
    is_wanted_P = np.zeros(len(table), np.bool_)
    is_wanted_P[indices] = True
    digests = []
    first = 0
    for chunk in releasing_pages(table.data.column("input_ids").chunks):
        tokens, offsets = chunk.values.to_numpy(), chunk.offsets.to_numpy()
        for index in np.flatnonzero(is_wanted_P[first : first + len(chunk)]):
            digests.append(blake3(tokens[offsets[index] : offsets[index + 1]].tobytes()).digest())
        first += len(chunk)
    return digests
