"""Recognises in-memory data that a restarted script has shuffled differently.

A script may shuffle a list, a tensor or a `Subset` before it calls `Swarm.batches`. Nothing shows
that until the script is restarted, so short hashes of the data are recorded at the start of each
pass. This module computes and compares them. It performs no I/O, and never loads an example from a
dataset, because that may be slow or random.
"""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from math import ceil
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from decentra.models.sharing.changes import take_sample
from decentra.models.sharing.roles import has_plain_values

FINGERPRINT_BYTES = 8
RECORD_BYTES = 2 * FINGERPRINT_BYTES  # of a group of examples, and of its first example
NUM_SAMPLED_VALUES = 1024  # of a tensor
NUM_SAMPLED_ITEMS = 64  # of a container
MAX_DEPTH = 4  # of nested containers
NUM_DATASET_GROUPS = 8

IN_MEMORY_TYPES = (list, tuple, Tensor, np.ndarray)


def fingerprint(value: object) -> bytes:
    """Returns a hash of a sample of the value's contents, which is the same in every process."""
    hasher = hashlib.blake2b(digest_size=FINGERPRINT_BYTES)
    for part in _contents(value, MAX_DEPTH):
        hasher.update(part)
    return hasher.digest()


def groups_in_memory(loader: object) -> Sequence[Any]:
    """Returns a loader's examples in groups, or nothing if they are not in memory.

    The groups are the batches of a list or tensor. A `DataLoader` makes its batches only when it is
    iterated, so its groups are a few slices of its dataset, or of the indices that select from it.
    """
    if isinstance(loader, IN_MEMORY_TYPES):
        return list(loader)
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return ()
    dataset = loader.dataset
    candidates = (
        loader.batch_sampler,
        getattr(loader.sampler, "indices", loader.sampler),
        dataset.indices if isinstance(dataset, Subset) else None,
        dataset.tensors[0] if isinstance(dataset, TensorDataset) else dataset,
    )
    rows = next((each for each in candidates if isinstance(each, IN_MEMORY_TYPES)), ())
    num_groups = min(NUM_DATASET_GROUPS, len(rows), len(loader) - 1)  # one record is the sampler's
    return [_Rows(rows[start::num_groups]) for start in range(num_groups)]


def make_records(groups: Sequence[Any]) -> list[bytes]:
    """Returns `RECORD_BYTES` for each group of examples."""
    return [fingerprint(each) + fingerprint(next(_rows_of(each), None)) for each in groups]


def find_order(records: Sequence[bytes], earlier: Sequence[bytes]) -> list[int] | None:
    """Returns an order of `records` that begins with `earlier`, or None if there is none."""
    indices = defaultdict(list)
    for index in reversed(range(len(records))):
        indices[records[index]].append(index)
    try:
        first = [indices[record].pop() for record in earlier]
    except IndexError:
        return None
    return first + sorted(chain.from_iterable(indices.values()))


def has_earlier_rows(groups: Sequence[Any], earlier: Sequence[bytes]) -> bool:
    """Returns whether any example that began an earlier group is in one of these groups."""
    first_rows = {record[FINGERPRINT_BYTES:] for record in earlier}
    return not first_rows.isdisjoint(map(fingerprint, chain.from_iterable(map(_rows_of, groups))))


class _Rows:
    """Marks a group as a sequence of examples, unlike a batch, which may be a tuple of columns."""

    def __init__(self, rows: Any) -> None:
        self.rows = rows


def _rows_of(group: Any) -> Iterator[Any]:
    """Iterates over the examples of a group. Of a batch with several columns, it uses the first."""
    if isinstance(group, _Rows):
        yield from group.rows
    elif isinstance(group, Mapping) and group:
        yield from _rows_of(next(iter(group.values())))
    elif isinstance(group, list | tuple):
        yield from group[0] if group and _has_rows(group[0]) else group
    else:
        yield from group if _has_rows(group) else [group]


def _has_rows(value: object) -> bool:
    return isinstance(value, Tensor | np.ndarray) and value.ndim > 0


def _contents(value: object, depth: int) -> Iterator[bytes]:
    if isinstance(value, Tensor):
        if has_plain_values(value) and not value.is_nested:
            sample = take_sample(value.detach(), NUM_SAMPLED_VALUES)
            sample = sample.float() if sample.is_floating_point() else sample  # numpy lacks bf16
            yield sample.numpy(force=True).tobytes()
    elif isinstance(value, np.ndarray | np.generic):
        flat = value.flat[:: ceil(value.size / NUM_SAMPLED_VALUES) or 1]
        yield from _contents(flat.tolist(), depth) if flat.dtype.hasobject else [flat.tobytes()]
    elif isinstance(value, str | bytes | int | float | os.PathLike):
        yield repr(value).encode()
    elif depth:
        for item in _sample_items(value):
            yield from _contents(item, depth - 1)
    yield b","


def _sample_items(value: object) -> Sequence[object]:
    if isinstance(value, list | tuple):
        return value[:: ceil(len(value) / NUM_SAMPLED_ITEMS) or 1]
    fields = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    return list(islice(fields.values(), NUM_SAMPLED_ITEMS))
