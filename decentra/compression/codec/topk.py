"""The sparse codec: of every 4096 values the k largest by magnitude, as sign times one scale per
chunk. Stateless; the rest is the caller's (error feedback; top-k per chunk as in SparseLoCo, arXiv
2508.15706, one bit per value instead of two).

Section: two bytes per chunk (the upper half of its scale in fp32), one bit per kept value (1:
negative), the kept positions (``support``). A last, shorter chunk keeps its share of k, at least
one.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from torch import Tensor

from decentra.compression.codec.support import (
    CHUNK_ELEMENTS,
    decode_support,
    encode_support,
    max_support_bytes,
)
from decentra.errors import RejectedPayload
from decentra.fragments.raw import Floats, Ints, Spans, joined
from decentra.ids import Buffer

# M chunks, C elements of a chunk, k kept of a full chunk, K kept in all

_SCALE_BYTES = 2
_BLOCK_ROWS = 256


@dataclass(frozen=True)
class TopK:
    """k of 4096: about k / 4096 * (log2(4096 e / k) + 1) bits per value."""

    kept_per_chunk: int
    code: int

    @property
    def name(self) -> str:
        return f"topk{self.kept_per_chunk}"

    def max_size(self, spans: Spans) -> int:
        kept_M = _chunks(spans, self.kept_per_chunk)[:, 2]
        return _SCALE_BYTES * len(kept_M) + _sign_bytes(kept_M) + max_support_bytes(kept_M)

    def encode(self, values_N: Tensor, spans: Spans) -> bytes:
        chunks_M3, values = _chunks(spans, self.kept_per_chunk), values_N.numpy()
        start_M, length_M, kept_M = chunks_M3.T
        full = joined(
            tuple(
                (start, length - length % CHUNK_ELEMENTS)
                for start, length in spans
                if length >= CHUNK_ELEMENTS
            )
        )
        found = [
            top_rows(
                values[start : start + length].reshape(-1, CHUNK_ELEMENTS), self.kept_per_chunk
            )
            for start, length in full
        ]
        for start, length, kept in chunks_M3[length_M < CHUNK_ELEMENTS].tolist():
            found.append(top_rows(values[None, start : start + length], kept))
        positions_K = np.concatenate(found)
        kept_K = values[np.repeat(start_M, kept_M) + positions_K]
        mean_M = (
            np.add.reduceat(np.abs(kept_K, dtype=np.float64), np.cumsum(kept_M) - kept_M) / kept_M
        )
        scale_M = (mean_M.astype("<f4").view("<u4") >> 16).astype("<u2")
        return b"".join(
            (
                scale_M.tobytes(),
                np.packbits(kept_K < 0).tobytes(),
                encode_support(positions_K, kept_M),
            )
        )

    def decode(self, data: Buffer, spans: Spans) -> tuple[Ints, Floats]:
        """Positions in the fragment [K], each once and in no promised order, and the values there
        [K].
        """
        start_M, length_M, kept_M = _chunks(spans, self.kept_per_chunk).T
        signs_at, sign_bytes = _SCALE_BYTES * len(kept_M), _sign_bytes(kept_M)
        if len(data) < signs_at + sign_bytes:
            raise RejectedPayload(
                "malformed", f"{len(data)} bytes are no section of {len(kept_M)} {self.name} chunks"
            )
        scale_M = (np.frombuffer(data, "<u2", len(kept_M)).astype("<u4") << 16).view("<f4")
        if not np.isfinite(scale_M).all():
            raise RejectedPayload("not-finite", f"a {self.name} chunk holds infinite or NaN values")
        is_negative_K = np.unpackbits(
            np.frombuffer(data, np.uint8, sign_bytes, signs_at), count=int(kept_M.sum())
        ).view(bool)
        positions_K = decode_support(memoryview(data)[signs_at + sign_bytes :], kept_M)
        if length_M.min() < CHUNK_ELEMENTS and (positions_K >= np.repeat(length_M, kept_M)).any():
            raise RejectedPayload("malformed", "a kept position lies beyond the end of its tensor")
        scale_K = np.repeat(scale_M, kept_M)
        return positions_K + np.repeat(start_M, kept_M), np.where(is_negative_K, -scale_K, scale_K)


@lru_cache(maxsize=64)
def _chunks(spans: Spans, kept_per_chunk: int) -> Ints:
    """(start, length, number of kept values) of each chunk [M 3]: full ones first, then the
    tensors' shorter ends. None crosses a tensor's edge.
    """
    full, ends = list[tuple[int, int, int]](), list[tuple[int, int, int]]()
    for start, length in spans:
        rest = length % CHUNK_ELEMENTS
        full += [
            (at, CHUNK_ELEMENTS, kept_per_chunk)
            for at in range(start, start + length - rest, CHUNK_ELEMENTS)
        ]
        if rest:
            ends.append(
                (start + length - rest, rest, max(1, kept_per_chunk * rest // CHUNK_ELEMENTS))
            )
    return np.array(full + ends, np.int64)


def top_rows(x_MC: Floats, k: int) -> Ints:
    """Columns of the k largest magnitudes of every row [M k], ascending, row after row."""
    kept = []
    # indices of all elements would take more memory than these
    for start in range(0, len(x_MC), _BLOCK_ROWS):
        magnitude_MC = np.abs(x_MC[start : start + _BLOCK_ROWS])
        first = magnitude_MC.shape[1] - k
        kept.append(
            np.sort(np.argpartition(magnitude_MC, first, axis=1)[:, first:], axis=1).reshape(-1)
        )
    return np.concatenate(kept)


def _sign_bytes(kept_M: Ints) -> int:
    return (int(kept_M.sum()) + 7) // 8
