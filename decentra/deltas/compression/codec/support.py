"""Encodes the support of a sparse section: which positions of each chunk are kept.

The gap before each position is one byte, and the bytes are Huffman-coded: deflate without its
search for repetitions. A gap of 255 or more begins with one escape byte for each 255.

On deltas of a model with 10.8 M parameters, this takes 1 to 2 % less than log2 binomial(4096, k)
bits, the cost of a uniformly random support, because some rows of a matrix move more than others.
A better model of the rows saved another 4 % of a packet, but took three hundred lines.

Shapes: M chunks, K kept positions of all chunks.
"""

from __future__ import annotations

import zlib

import numpy as np

from decentra.deltas.fragments.vectors import Ints
from decentra.errors import RejectedPayload

CHUNK_ELEMENTS = 4096
_ESCAPE = 255  # adds 255 to the gap, and says that another byte follows
_RAW_DEFLATE = -zlib.MAX_WBITS  # no header and no checksum


def encode_support(positions_K: Ints, kept_M: Ints) -> bytes:
    """Encodes the kept positions.

    Args:
        positions_K: Chunk after chunk, each chunk's in ascending order and in [0, 4096).
        kept_M: The number of positions in each chunk, at least 1.
    """
    gaps_K = np.diff(positions_K, prepend=-1) - 1
    first_M = np.cumsum(kept_M) - kept_M
    gaps_K[first_M] = positions_K[first_M]

    num_escapes_K = gaps_K // _ESCAPE
    gap_bytes = np.full(len(gaps_K) + int(num_escapes_K.sum()), _ESCAPE, np.uint8)
    last_byte_K = np.cumsum(num_escapes_K + 1) - 1
    gap_bytes[last_byte_K] = gaps_K % _ESCAPE

    compressor = zlib.compressobj(level=9, wbits=_RAW_DEFLATE, strategy=zlib.Z_HUFFMAN_ONLY)
    return compressor.compress(gap_bytes.tobytes()) + compressor.flush()


def decode_support(data: bytes | memoryview, kept_M: Ints) -> Ints:
    """Returns the positions that `encode_support` was given, [K]. The bytes are not trusted.

    Raises:
        RejectedPayload: The bytes are not a support with these numbers of positions.
    """
    gaps_K = _decode_gaps(data, kept_M)
    running_K = np.cumsum(gaps_K + 1) - 1  # the positions if each chunk continued the one before
    ends_M = np.cumsum(kept_M)
    origins_M = np.concatenate(([0], running_K[ends_M[:-1] - 1] + 1))
    positions_K: Ints = running_K - np.repeat(origins_M, kept_M)
    if (positions_K[ends_M - 1] >= CHUNK_ELEMENTS).any():
        raise RejectedPayload("malformed", "a kept position lies beyond the end of its chunk")
    return positions_K


def max_support_bytes(kept_M: Ints) -> int:
    """Returns an upper bound on the length of `encode_support`, for any positions."""
    num_bytes = _max_gap_bytes(kept_M)
    deflate_overhead = num_bytes // 1000 + 16  # at most five bytes for each of its blocks
    return num_bytes + deflate_overhead


def _decode_gaps(data: bytes | memoryview, kept_M: Ints) -> Ints:
    decompressor = zlib.decompressobj(_RAW_DEFLATE)
    try:
        inflated = decompressor.decompress(data, _max_gap_bytes(kept_M) + 1)
    except zlib.error as error:
        raise RejectedPayload("malformed", f"the kept positions do not decode: {error}") from None

    gap_bytes = np.frombuffer(inflated, np.uint8)
    last_byte_K = np.flatnonzero(gap_bytes != _ESCAPE)
    num_kept = int(kept_M.sum())
    if len(last_byte_K) != num_kept or last_byte_K[-1] + 1 != len(gap_bytes):
        raise RejectedPayload(
            "malformed", f"expected {num_kept} kept positions, got {len(last_byte_K)}"
        )
    num_escapes_K = np.diff(last_byte_K, prepend=-1) - 1
    gaps_K: Ints = num_escapes_K * _ESCAPE + gap_bytes[last_byte_K]
    return gaps_K


def _max_gap_bytes(kept_M: Ints) -> int:
    return int(kept_M.sum()) + len(kept_M) * (CHUNK_ELEMENTS // _ESCAPE)
