"""Which k of each chunk's positions are kept: the gaps between them, a byte each, in Huffman codes
(deflate without its search for repetitions).

In deltas of a model with 10.8 M parameters that takes 1 to 2 % less than log2 binomial(4096, k),
what naming one of all supports costs: rows of a matrix move unequally. A better model of them saved
4 % more of a packet, for three hundred lines.
"""

from __future__ import annotations

import zlib

import numpy as np

from decentra.errors import RejectedPayload
from decentra.fragments.raw import Ints

# M chunks, K kept positions of all chunks together

CHUNK_ELEMENTS = 4096
_MORE = 255  # a byte that stands for this number, and says that more follow


def encode_support(positions_K: Ints, kept_M: Ints) -> bytes:
    """``positions_K``: ascending in each chunk, each in [0, 4096), chunk after chunk; ``kept_M``:
    how many of each chunk, at least 1.
    """
    gaps_K = np.diff(positions_K, prepend=-1) - 1
    first_M = np.cumsum(kept_M) - kept_M
    gaps_K[first_M] = positions_K[first_M]
    num_more_K = gaps_K // _MORE
    data = np.full(len(gaps_K) + int(num_more_K.sum()), _MORE, np.uint8)
    data[np.cumsum(num_more_K + 1) - 1] = gaps_K % _MORE
    deflating = zlib.compressobj(
        9, zlib.DEFLATED, -zlib.MAX_WBITS, zlib.DEF_MEM_LEVEL, zlib.Z_HUFFMAN_ONLY
    )
    return deflating.compress(data.tobytes()) + deflating.flush()


def decode_support(data: bytes | memoryview, kept_M: Ints) -> Ints:
    """Positions [K] as they were encoded, ascending in each chunk. Raises RejectedPayload
    (``malformed``).
    """
    inflating, num_kept = zlib.decompressobj(-zlib.MAX_WBITS), int(kept_M.sum())
    try:
        found = np.frombuffer(inflating.decompress(data, _max_gap_bytes(kept_M) + 1), np.uint8)
    except zlib.error as error:
        raise RejectedPayload("malformed", f"the kept positions do not decode: {error}") from None
    ends_K = np.flatnonzero(found != _MORE)
    if len(ends_K) != num_kept or ends_K[-1] + 1 != len(found):
        raise RejectedPayload("malformed", f"expected {num_kept} kept positions, got {len(ends_K)}")
    gaps_K = (np.diff(ends_K, prepend=-1) - 1) * _MORE + found[ends_K]
    ends_M = np.cumsum(kept_M)
    place_K = np.cumsum(gaps_K + 1) - 1  # as if all chunks were one
    begin_M = np.concatenate(([0], place_K[ends_M[:-1] - 1] + 1))
    positions_K: Ints = place_K - np.repeat(begin_M, kept_M)
    if (positions_K[ends_M - 1] >= CHUNK_ELEMENTS).any():
        raise RejectedPayload("malformed", "a kept position lies beyond the end of its chunk")
    return positions_K


def max_support_bytes(kept_M: Ints) -> int:
    """Bound on ``encode_support`` for any positions: deflate adds five bytes at most to each of its
    blocks.
    """
    num_bytes = _max_gap_bytes(kept_M)
    return num_bytes + num_bytes // 1000 + 16


def _max_gap_bytes(kept_M: Ints) -> int:
    return int(kept_M.sum()) + len(kept_M) * (CHUNK_ELEMENTS // _MORE)
