"""The decoded values of a sparse codec, and the arithmetic on them.

Shapes: n elements per range, K stored values, M chunks, T tensors.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import numpy.typing as npt
from torch import Tensor, from_numpy

from decentra.deltas.fragments.vectors import Doubles, Floats, Ints

Positions = npt.NDArray[np.signedinteger]


@dataclass(frozen=True, eq=False, slots=True)
class SparseValues:
    """The stored values of a range of a fragment, in coordinate format.

    Attributes:
        positions_K: Indices into the fragment's vector, in strictly ascending order. They are int32
            unless the fragment is too large for that.
        values_K: The values at these indices.
        firsts_M: The index of each chunk's first value, ascending from 0. All values of a chunk
            have the same magnitude.
        start: The start of the range within the fragment.
    """

    positions_K: Positions
    values_K: Floats
    firsts_M: Ints
    start: int = 0

    def narrow(self, start: int, length: int) -> SparseValues | None:
        """Returns a view of a subrange, or None if it holds no values."""
        first, end = self._count_before((start, start + length))
        if first == end:
            return None
        first_chunk, end_chunk = self.firsts_M.searchsorted((first + 1, end))
        firsts_M = self.firsts_M[first_chunk - 1 : end_chunk] - first
        firsts_M[0] = 0
        stored = slice(first, end)
        return SparseValues(
            self.positions_K[stored], self.values_K[stored], firsts_M, self.start + start
        )

    def max_abs(self) -> float:
        """Returns the largest absolute value."""
        return float(np.abs(self.values_K[self.firsts_M]).max())

    def sums_of_squares(self, edges: Sequence[int]) -> Doubles:
        """Returns the sum of squares in each of the T intervals between `edges`, [T]."""
        stored_edges = np.array(self._count_before(edges))
        # Between two of these cuts, all values share a chunk and an interval.
        cuts = np.sort(np.concatenate((self.firsts_M, stored_edges)))
        magnitudes = self.values_K.take(cuts[:-1], mode="clip").astype(np.float64)
        squares = magnitudes * magnitudes * (cuts[1:] - cuts[:-1])
        intervals = stored_edges.searchsorted(cuts[:-1], "right")
        sums = np.bincount(intervals, squares, minlength=len(edges))
        return sums[1 : len(edges)].astype(np.float64, copy=False)

    def inner_products(self, other_n: Tensor, edges: Sequence[int]) -> list[float]:
        """Returns the inner product with `other_n` in each interval between `edges`."""
        stored_edges = self._count_before(edges)
        first, end = stored_edges[0], stored_edges[-1]
        gathered_K = other_n.index_select(0, self._indices(first, end)).numpy()
        return [
            float(np.vdot(self.values_K[low:high], gathered_K[low - first : high - first]))
            for low, high in pairwise(stored_edges)
        ]

    def write_to(self, out_n: Tensor, start: int, end: int) -> None:
        """Writes the stored values between `start` and `end` into `out_n`, fp32 [n]."""
        first, stop = self._count_before((start, end))
        out_n.scatter_(0, self._indices(first, stop).long(), from_numpy(self.values_K[first:stop]))

    def add_to(self, total_n: Tensor, weight: float, start: int, end: int) -> None:
        """Adds `weight` times the values between `start` and `end` to `total_n`, fp32 [n]."""
        first, stop = self._count_before((start, end))
        if first < stop:
            # With `alpha`, some CPUs would fuse the product and the sum, and round differently.
            values_K = from_numpy(self.values_K[first:stop] * np.float32(weight))
            total_n.index_add_(0, self._indices(first, stop), values_K)

    def _indices(self, first: int, end: int) -> Tensor:
        """Returns the positions of some stored values, relative to the range."""
        positions_K = self.positions_K[first:end]
        return from_numpy(positions_K - self.start if self.start else positions_K)

    def _count_before(self, positions: Sequence[int]) -> list[int]:
        """Returns the number of stored values before each of these positions in the range."""
        # If the types differed, numpy would convert all of `positions_K`.
        wanted = np.array(positions, self.positions_K.dtype) + self.start
        counts: list[int] = self.positions_K.searchsorted(wanted).tolist()
        return counts
