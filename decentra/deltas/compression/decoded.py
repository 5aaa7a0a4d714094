"""A decoded packet, which can be added to a sum without becoming a dense vector first.

Shapes: N elements of a fragment, n of a segment, K sparse values.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from decentra.deltas.compression.codec.block import QuantizedValues
from decentra.deltas.compression.codec.topk import SparseValues

# The index of a first element, and the fp32 [n] values from there on.
Segment = tuple[int, Tensor | QuantizedValues]


def no_sparse_values() -> SparseValues:
    """Returns the sparse part of a packet that has only dense sections."""
    return SparseValues(np.empty(0, np.int64), np.empty(0, np.float32))


@dataclass(frozen=True, eq=False)
class DecodedPacket:
    """A delta or an update of one fragment. Elements that it does not mention are zero.

    Attributes:
        num_elements: N.
        codec: The name of the packet's codec.
        segments: The values from dense codecs. Segments do not overlap.
        sparse: The values from a sparse codec, which lie outside the segments.
    """

    num_elements: int
    codec: str = "fp32"
    segments: tuple[Segment, ...] = ()
    sparse: SparseValues = field(default_factory=no_sparse_values)

    def dense(self) -> Tensor:
        """Returns all values, fp32 [N]. The result may share its memory with this object.

        The arithmetic is elementwise fp32, so every machine gets the same bits.
        """
        is_covered = sum(values.numel() for _, values in self.segments) == self.num_elements
        if is_covered and len(self.segments) == 1:
            _, only_values = self.segments[0]
            if isinstance(only_values, Tensor):
                return only_values

        allocate = torch.empty if is_covered else torch.zeros
        dense_N = allocate(self.num_elements, dtype=torch.float32)
        for start, values in self.segments:
            out_n = dense_N[start : start + values.numel()]
            if isinstance(values, QuantizedValues):
                values.write_to(out_n)
            else:
                out_n.copy_(values)
        dense_N.numpy()[self.sparse.positions_K] = self.sparse.values_K
        return dense_N

    def max_abs(self) -> float:
        """Returns an upper bound on the absolute values."""
        largest = float(np.abs(self.sparse.values_K).max(initial=0.0))
        for _, values in self.segments:
            if not values.numel():
                continue
            if isinstance(values, QuantizedValues):
                largest = max(largest, values.max_abs())
            else:
                largest = max(largest, float(values.abs().max()))
        return largest

    def add_to(self, total_N: Tensor, weight: float) -> None:
        """Adds `weight` times the values to `total_N`, fp32 [N]."""
        for start, values in self.segments:
            total_n = total_N[start : start + values.numel()]
            if isinstance(values, QuantizedValues):
                values.add_to(total_n, weight)
            else:
                total_n.add_(values, alpha=weight)
        positions_K, values_K = self.sparse
        if len(positions_K):
            total_N.numpy()[positions_K] += values_K * np.float32(weight)

    def split(self, spans: Sequence[tuple[int, int]]) -> list[DecodedPacket]:
        """Returns the part in each span of (start, length), with indices from the span's start."""
        order_K = np.argsort(self.sparse.positions_K)
        sorted_K = self.sparse.positions_K[order_K]
        parts = []
        for start, length in spans:
            first, end = np.searchsorted(sorted_K, (start, start + length))
            sparse = SparseValues(
                positions_K=sorted_K[first:end] - start,
                values_K=self.sparse.values_K[order_K[first:end]],
            )
            parts.append(
                DecodedPacket(length, self.codec, self._segments_in(start, length), sparse)
            )
        return parts

    def _segments_in(self, start: int, length: int) -> tuple[Segment, ...]:
        """Returns views of the segments within a span."""
        segments = []
        for segment_start, values in self.segments:
            overlap_start = max(segment_start, start)
            overlap_end = min(segment_start + values.numel(), start + length)
            if overlap_start < overlap_end:
                view = values.narrow(0, overlap_start - segment_start, overlap_end - overlap_start)
                segments.append((overlap_start - start, view))
        return tuple(segments)
