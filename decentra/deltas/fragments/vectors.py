"""Utilities for slicing, serializing and validating flat fp32 vectors.

Each vector holds the weights, delta or update of one fragment. These functions do not know the file
or message format, so callers must validate lengths.

Shapes: N elements per vector.
"""

import math
from collections.abc import Iterator
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from decentra.deltas.fragments.layout import Fragment
from decentra.ids import Buffer, compute_digest

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]
Spans = tuple[tuple[int, int], ...]  # one (start, length) pair per tensor in a vector

FLOAT_BYTES = 4
FINGERPRINT_BYTES = 8
# The number of elements to process at a time. Larger chunks do not fit in the CPU cache, and
# smaller chunks are dominated by per-call overhead.
PIECE_ELEMENTS = 1 << 18


@lru_cache(maxsize=1024)
def fingerprint(fragment: Fragment) -> bytes:
    """Returns a short digest of a fragment's id, parameter names and shapes."""
    slots = [(slot.name, slot.shape, *(slot.rows or ())) for slot in fragment.slots]
    description = repr((fragment.id, slots))
    return bytes.fromhex(compute_digest(description.encode()))[:FINGERPRINT_BYTES]


def total_length(spans: Spans) -> int:
    """Returns the number of elements in all spans."""
    return sum(length for _, length in spans)


@lru_cache(maxsize=1024)
def merge_adjacent(spans: Spans) -> Spans:
    """Merges consecutive spans that have no gap between them."""
    merged: list[tuple[int, int]] = []
    for start, length in spans:
        if merged:
            last_start, last_length = merged[-1]
            if last_start + last_length == start:
                merged[-1] = (last_start, last_length + length)
                continue
        merged.append((start, length))
    return tuple(merged)


def concatenate_spans(values_N: Tensor, spans: Spans) -> Tensor:
    """Concatenates the values in the spans. Returns a view if the spans are adjacent."""
    parts = [values_N[start : start + length] for start, length in merge_adjacent(spans)]
    if not parts:
        return values_N[:0]
    if len(parts) == 1:
        return parts[0].contiguous()
    return torch.cat(parts)


def iterate_pieces(values_N: Floats, spans: Spans) -> Iterator[Floats]:
    """Yields the concatenated spans in pieces of `PIECE_ELEMENTS`, as views where possible."""
    parts = []
    num_missing = PIECE_ELEMENTS
    for start, length in merge_adjacent(spans):
        rest = values_N[start : start + length]
        while len(rest) >= num_missing:
            parts.append(rest[:num_missing])
            yield np.concatenate(parts) if len(parts) > 1 else parts[0]
            parts, rest, num_missing = [], rest[num_missing:], PIECE_ELEMENTS
        if len(rest):
            parts.append(rest)
            num_missing -= len(rest)
    if parts:
        yield np.concatenate(parts) if len(parts) > 1 else parts[0]


def as_bytes(values_N: Tensor) -> memoryview:
    """Returns the little-endian bytes of an fp32 vector.

    On a little-endian machine, the result shares memory with a contiguous input tensor.
    """
    array = values_N.contiguous().numpy().astype("<f4", copy=False)
    return array.data.cast("B")


def read_floats(data: Buffer, offset_bytes: int, num_elements: int) -> Tensor:
    """Copies little-endian fp32 values into a new tensor. The caller must validate the length."""
    array = np.frombuffer(data, "<f4", count=num_elements, offset=offset_bytes)
    return torch.from_numpy(array.astype(np.float32))


def assert_fits(values_N: Tensor, fragment: Fragment) -> None:
    """Asserts that a tensor is an fp32 vector of the fragment's length."""
    actual = (values_N.dtype, *values_N.shape)
    expected = (torch.float32, fragment.num_elements)
    assert actual == expected, f"expected {expected} for fragment {fragment.id}, got {actual}"


def require_finite(values_N: Tensor) -> None:
    """Raises `FloatingPointError` unless all elements are finite."""
    if not is_finite(values_N):
        raise FloatingPointError


def is_finite(values_N: Tensor) -> bool:
    """Returns whether all elements are finite."""
    values_N = values_N.detach()
    if math.isfinite(values_N.sum().item()):  # fast path: a sum is the cheapest reduction
        return True
    # The sum of finite values may have overflowed.
    smallest, largest = torch.aminmax(values_N)
    return math.isfinite(smallest.item()) and math.isfinite(largest.item())
