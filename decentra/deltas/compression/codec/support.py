"""Compresses the positions of the values that top-k sparsification keeps.

The top-k codec (`topk`) splits a delta into chunks of 4096 values and keeps k values per chunk. The
positions of the kept values are called the support.

The gap before each position is stored as one byte, and the bytes are Huffman-coded as a raw deflate
stream. A gap of 255 or more is prefixed with one escape byte per multiple of 255. ISA-L reads such
a stream over twice as fast as zlib, and writes it five times as fast.

A uniformly random support needs log2 binomial(4096, k) bits per chunk. Real positions cluster in
the matrix rows that change most, so this encoding is 1 to 2% smaller than that (measured on a
10.8M-parameter model).

Shapes: M chunks, K selected positions across all chunks.
"""

import zlib

import numpy as np
import numpy.typing as npt
from isal import igzip_lib

from decentra.deltas.compression.codec.sparse import Positions
from decentra.deltas.fragments.vectors import Ints
from decentra.errors import RejectedPayload
from decentra.ids import Buffer

CHUNK_ELEMENTS = 4096
_ESCAPE = 255  # adds 255 to the gap and indicates that another byte follows
_RAW_DEFLATE = -zlib.MAX_WBITS  # no header and no checksum
# Gaps repeat only by chance, and a match costs more bits than its literals. ISA-L cannot turn
# matching off, but the smallest window comes close.
_WINDOW_BITS = 1
# For shorter inputs, zlib is as fast, and chooses among more types of blocks.
_MIN_ISAL_BYTES = 4096


def encode_support(offsets_K: Positions, kept_M: Ints) -> bytes:
    """Encodes the selected positions.

    Args:
        offsets_K: The concatenated positions of all chunks. Within a chunk, positions are
            ascending and in [0, 4096).
        kept_M: The number of positions in each chunk, at least 1.
    """
    gaps_K = offsets_K - 1
    gaps_K[1:] -= offsets_K[:-1]
    firsts_M = kept_M.cumsum() - kept_M
    gaps_K[firsts_M] = offsets_K[firsts_M]

    gap_bytes = gaps_K.astype(np.uint8)
    (long_gaps,) = (gaps_K >= _ESCAPE).nonzero()
    if len(long_gaps):
        num_escapes, gap_bytes[long_gaps] = np.divmod(gaps_K[long_gaps], _ESCAPE)
        gap_bytes = np.insert(gap_bytes, long_gaps.repeat(num_escapes), _ESCAPE)

    if len(gap_bytes) >= _MIN_ISAL_BYTES:
        data = igzip_lib.compress(gap_bytes.data, level=1, hist_bits=_WINDOW_BITS)
        if len(data) <= len(gap_bytes):  # only zlib guarantees `max_support_bytes`
            return data
    compressor = zlib.compressobj(level=9, wbits=_RAW_DEFLATE, strategy=zlib.Z_HUFFMAN_ONLY)
    return compressor.compress(gap_bytes.data) + compressor.flush()


def decode_steps(data: Buffer, kept_M: Ints, dtype: npt.DTypeLike) -> Positions:
    """Decodes untrusted `encode_support` output into the steps between positions, [K].

    A step is a gap plus 1, and a chunk's first step starts from position -1. The caller must check
    that the steps stay within their chunks. Those of one chunk add up to at most `max_step_sum`.

    Raises:
        RejectedPayload: If the data is malformed or does not match the counts in `kept_M`.
    """
    num_kept = int(kept_M.sum())
    decompressor = igzip_lib.IgzipDecompressor(igzip_lib.DECOMP_DEFLATE)
    try:
        inflated = decompressor.decompress(data, _max_gap_bytes(kept_M) + 1)
    except igzip_lib.IsalError as error:  # type: ignore[misc]
        raise RejectedPayload("malformed", f"cannot decode the top-k indices: {error}") from None
    if not decompressor.eof:
        raise RejectedPayload("malformed", f"expected the top-k indices to end after {num_kept}")

    gap_bytes = np.frombuffer(inflated, np.uint8)
    is_escape = gap_bytes == _ESCAPE
    num_gaps = len(gap_bytes) - np.count_nonzero(is_escape)
    if num_gaps != num_kept or is_escape[-1]:
        raise RejectedPayload("malformed", f"expected {num_kept} top-k indices, got {num_gaps}")
    if num_gaps == len(gap_bytes):
        steps_K: Positions = (gap_bytes + 1).astype(dtype)
        return steps_K
    (escapes,) = is_escape.nonzero()
    steps_K = (gap_bytes[~is_escape] + 1).astype(dtype)
    np.add.at(steps_K, escapes - np.arange(len(escapes)), steps_K.dtype.type(_ESCAPE))
    return steps_K


def max_step_sum(kept_M: Ints) -> int:
    """Returns an upper bound on the sum of one chunk's steps, even in a malicious packet."""
    return _ESCAPE * (int(kept_M.max()) + _max_escapes(kept_M) + 1)


def max_support_bytes(kept_M: Ints) -> int:
    """Returns an upper bound on the output size of `encode_support` in bytes."""
    num_bytes = _max_gap_bytes(kept_M)
    deflate_overhead = num_bytes // 1000 + 16  # at most five bytes per deflate block
    return num_bytes + deflate_overhead


def _max_gap_bytes(kept_M: Ints) -> int:
    return int(kept_M.sum()) + _max_escapes(kept_M)


def _max_escapes(kept_M: Ints) -> int:
    return len(kept_M) * (CHUNK_ELEMENTS // _ESCAPE)
