"""A decoded packet that supports norms, inner products and accumulation without densifying.

A packet is the serialised, compressed delta or update of one fragment. Decoded values stay
quantized or sparse, which saves memory when many deltas are aggregated.

Shapes: N elements per fragment, n elements per segment, K sparse values, T tensors.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from operator import itemgetter

import numpy as np
import torch
from torch import Tensor, from_numpy

from decentra.deltas.compression.codec.block import QuantizedValues
from decentra.deltas.compression.codec.sparse import SparseValues
from decentra.deltas.fragments.vectors import Doubles, Floats

# A contiguous range of values: its start index and its fp32 or quantized values, [n].
Segment = tuple[int, Tensor | QuantizedValues]

# Sparse values are scattered into tiles of this size, which stay in the CPU cache meanwhile.
TILE_ELEMENTS = 1 << 19


@dataclass(frozen=True, eq=False)
class DecodedPacket:
    """A delta or an update of one fragment. Elements that are not stored are zero.

    Attributes:
        num_elements: The number of elements N in the fragment.
        codec: The name of the packet's codec.
        segments: The ascending, non-overlapping ranges of values that dense codecs decoded.
        sparse: The values that were decoded by a sparse codec, if any. They lie outside the
            segments.
    """

    num_elements: int
    codec: str = "fp32"
    segments: tuple[Segment, ...] = ()
    sparse: SparseValues | None = None
    # The bounds and the outer optimizer ask for the same norms, which cost a pass over the levels.
    _norms: dict[tuple[int, ...], Doubles] = field(default_factory=dict, init=False, repr=False)

    def dense(self) -> Tensor:
        """Returns all values as a dense fp32 [N] tensor, which may share memory with this object.

        Only elementwise fp32 operations are used, so the result is bitwise identical on every
        machine.
        """
        is_covered = sum(values.numel() for _, values in self.segments) == self.num_elements
        if is_covered and len(self.segments) == 1 and self.codec == "fp32":
            _, only_values = self.segments[0]
            if isinstance(only_values, Tensor):
                return only_values

        dense_N = torch.empty(self.num_elements, dtype=torch.float32)
        array_N = dense_N.numpy()
        for start in range(0, 0 if is_covered else self.num_elements, TILE_ELEMENTS):
            end = min(start + TILE_ELEMENTS, self.num_elements)
            array_N[start:end] = 0
            if self.sparse is not None:
                self.sparse.write_to(dense_N, start, end)
        for start, values in self.segments:
            out_n = array_N[start : start + values.numel()]
            if isinstance(values, QuantizedValues):
                values.write_to(out_n)
            else:
                out_n[:] = values.numpy()
        return dense_N

    def max_abs(self) -> float:
        """Returns an upper bound on the absolute values."""
        largest = 0.0 if self.sparse is None else self.sparse.max_abs()
        for _, values in self.segments:
            if not values.numel():
                continue
            if isinstance(values, QuantizedValues):
                largest = max(largest, values.max_abs())
            else:
                values_n = values.numpy()
                largest = max(largest, float(values_n.max()), -float(values_n.min()))
        return largest

    def norms(self, sizes: Sequence[int]) -> Tensor:
        """Returns the L2 norms of consecutive tensors with these sizes, float64 [T]."""
        key = tuple(sizes)
        norms_T = self._norms.get(key)
        if norms_T is None:
            edges = list(accumulate(sizes, initial=0))
            squares_T = self._dense_products(None, edges)
            if self.sparse is not None:
                squares_T += self.sparse.sums_of_squares(edges)
            norms_T = np.sqrt(squares_T)
            if self.codec != "fp32":  # whose values `dense` shares with the caller
                self._norms[key] = norms_T
        return from_numpy(norms_T.copy())

    def inner_products(self, other_N: Tensor, edges: Sequence[int]) -> Doubles:
        """Returns the inner product with `other_N` in each interval between `edges`, [T]."""
        products_T = self._dense_products(other_N.numpy(), edges)
        if self.sparse is not None:
            products_T += self.sparse.inner_products(other_N, edges)
        return products_T

    def add_to(
        self, total_N: Tensor, weight: float, start: int = 0, end: int | None = None
    ) -> None:
        """Adds `weight` times the values to `total_N`, fp32 [N], or to `total_N[start:end]` only.

        Rounding may differ between machines, so use `dense` to update the global model.
        """
        end = self.num_elements if end is None else end
        array_N = total_N.numpy()
        for first, values, offset, count in self._overlaps(start, end):
            total_n = array_N[first : first + count]
            if isinstance(values, QuantizedValues):
                values.narrow(0, offset, count).add_to(total_n, weight)
            else:
                values_n = values.numpy()[offset : offset + count]
                from_numpy(total_n).add_(from_numpy(values_n), alpha=weight)
        if self.sparse is not None:
            self.sparse.add_to(total_N, weight, start, end)

    def split(self, spans: Sequence[tuple[int, int]]) -> list[DecodedPacket]:
        """Returns a view of each (start, length) span, with indices relative to the span start."""
        return [self._narrow(start, length) for start, length in spans]

    def _narrow(self, start: int, length: int) -> DecodedPacket:
        if (start, length) == (0, self.num_elements):
            return self
        segments = tuple(
            (first - start, values.narrow(0, offset, count))
            for first, values, offset, count in self._overlaps(start, start + length)
        )
        sparse = None if self.sparse is None else self.sparse.narrow(start, length)
        return DecodedPacket(length, self.codec, segments, sparse)

    def _dense_products(self, other_N: Floats | None, edges: Sequence[int]) -> Doubles:
        """Returns the segments' inner products with `other_N`, or else with themselves, [T]."""
        products = [0.0] * (len(edges) - 1)
        for first, values_n in self._dense_pieces(edges[0], edges[-1]):
            other_n = values_n if other_N is None else other_N[first : first + len(values_n)]
            low = 0
            while low < len(values_n):
                index = bisect_right(edges, first + low)
                high = edges[index] - first
                products[index - 1] += float(np.vdot(values_n[low:high], other_n[low:high]))
                low = high
        return np.array(products)

    def _dense_pieces(self, start: int, end: int) -> Iterator[tuple[int, Floats]]:
        """Yields the dense values in a range as (start, values), each valid until the next."""
        for first, values, offset, count in self._overlaps(start, end):
            if isinstance(values, QuantizedValues):
                for piece_start, piece_n in values.narrow(0, offset, count).pieces():
                    yield first + piece_start, piece_n
            else:
                yield first, values.numpy()[offset : offset + count]

    def _overlaps(
        self, start: int, end: int
    ) -> Iterator[tuple[int, Tensor | QuantizedValues, int, int]]:
        """Yields each overlap with a segment: its start, the segment, its offset and its length."""
        first_index = max(0, bisect_right(self.segments, start, key=itemgetter(0)) - 1)
        for segment_start, values in self.segments[first_index:]:
            if segment_start >= end:
                break
            first = max(segment_start, start)
            count = min(segment_start + values.numel(), end) - first
            if count > 0:
                yield first, values, first - segment_start, count
