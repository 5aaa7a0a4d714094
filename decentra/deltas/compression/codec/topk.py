"""Sparse codecs that keep the k largest-magnitude values in each chunk of 4096.

This is the chunk-wise top-k of SparseLoCo (arXiv 2508.15706), with one bit per value instead of
two. Each value is decoded as its sign times the chunk's scale, which is the mean magnitude of the
kept values. The caller is responsible for error feedback.

A codec encodes one section of a packet (a serialised delta or update). Its input is the flat vector
of a fragment and the (start, length) spans of the tensors to encode. A section has the following
layout:

    2 bytes per chunk       the upper 16 bits of the fp32 scale, little-endian
    1 bit per kept value    1 if the value is negative
    the kept positions      Huffman-coded gaps (see the `support` module)

Chunks never cross tensor boundaries. If a tensor's last chunk is shorter, k is reduced in
proportion, to a minimum of 1.

Shapes: N elements per fragment, M chunks, C elements per chunk, K kept values across all chunks,
k kept values per chunk.
"""

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt
from torch import Tensor, from_numpy

from decentra.deltas.compression.codec.sparse import Positions, SparseValues
from decentra.deltas.compression.codec.support import (
    CHUNK_ELEMENTS,
    decode_steps,
    encode_support,
    max_step_sum,
    max_support_bytes,
)
from decentra.deltas.fragments.vectors import Floats, Ints, Spans, merge_adjacent, require_finite
from decentra.errors import RejectedPayload
from decentra.ids import Buffer

_SCALE_BYTES = 2
_BATCH_ELEMENTS = 1 << 17  # the temporaries of a batch of chunks stay in the CPU cache
# The fp32 sign bits of the eight values that each byte of signs stands for.
_SIGN_BITS = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1).astype(np.uint32) << 31


class _Chunks:
    """Consecutive chunks in an array of kept values.

    Attributes:
        starts_M: The start of each chunk in the fragment.
        lengths_M: The number of elements in each chunk.
        kept_M: The number of kept values in each chunk.
        firsts_M: The index of each chunk's first kept value.
        num_kept: The number of kept values K.
    """

    def __init__(self, chunks: list[tuple[int, int, int]]) -> None:
        self.starts_M, self.lengths_M, self.kept_M = np.array(chunks, np.int64).T.copy()
        self.firsts_M = self.kept_M.cumsum() - self.kept_M
        self.num_kept = int(self.kept_M.sum())


class _Layout:
    """The chunks of a section.

    Attributes:
        sent: The chunks as they are sent: full ones first, followed by each tensor's partial chunk.
        ordered: The same chunks in the order of the fragment.
        order_M: The index in `sent` of each chunk in `ordered`.
        runs: The spans of kept values that, concatenated, turn the first order into the second.
        batches: Indices of sent chunks that have the same length, and are encoded together.
        position_dtype: The narrowest type in which positions cannot overflow.
        signs_at: The offset of the signs in bytes.
        support_at: The offset of the positions in bytes.
    """

    def __init__(self, spans: Spans, kept_per_chunk: int) -> None:
        chunks = []
        for start, length in spans:
            for offset in range(0, length, CHUNK_ELEMENTS):
                chunk_length = min(CHUNK_ELEMENTS, length - offset)
                num_kept = max(1, kept_per_chunk * chunk_length // CHUNK_ELEMENTS)
                chunks.append((start + offset, chunk_length, num_kept))
        self.sent = sent = _Chunks(sorted(chunks, key=lambda chunk: chunk[1] < CHUNK_ELEMENTS))
        self.ordered = _Chunks(sorted(chunks))
        self.order_M = sent.starts_M.argsort()
        firsts, counts = sent.firsts_M[self.order_M].tolist(), self.ordered.kept_M.tolist()
        self.runs = merge_adjacent(tuple(zip(firsts, counts, strict=True)))

        self.batches: list[Ints] = []
        for length in sorted(set(sent.lengths_M.tolist())):
            indices = np.flatnonzero(sent.lengths_M == length)
            batch_size = _BATCH_ELEMENTS // length
            self.batches += np.split(indices, range(batch_size, len(indices), batch_size))

        largest = max(int(sent.starts_M.max()) + CHUNK_ELEMENTS, max_step_sum(sent.kept_M))
        self.position_dtype = np.int32 if largest < 2**31 else np.int64
        self.signs_at = _SCALE_BYTES * len(chunks)
        self.support_at = self.signs_at + (sent.num_kept + 7) // 8

    def reorder[T: np.generic](self, sent_K: npt.NDArray[T]) -> npt.NDArray[T]:
        """Returns the items in the order of the fragment, without a copy if possible."""
        if len(self.runs) == 1:
            return sent_K
        return np.concatenate([sent_K[first : first + count] for first, count in self.runs])


_get_layout = lru_cache(maxsize=256)(_Layout)


@dataclass(frozen=True)
class TopK:
    """Keeps k of every 4096 values, using about k / 4096 * (log2(4096 e / k) + 1) bits per element.

    Attributes:
        kept_per_chunk: The number of values k to keep per chunk.
        code: The codec's identifier in packet headers.
    """

    kept_per_chunk: int
    code: int

    is_sparse = True
    is_coarse = True

    @property
    def name(self) -> str:
        """The codec's name in the run's configuration."""
        return f"topk{self.kept_per_chunk}"

    def max_size(self, spans: Spans) -> int:
        """Returns an upper bound on the size of an encoded section in bytes."""
        layout = _get_layout(spans, self.kept_per_chunk)
        return layout.support_at + max_support_bytes(layout.sent.kept_M)

    @np.errstate(invalid="ignore")
    def encode(self, values_N: Tensor, spans: Spans) -> bytes:
        """Encodes the values in `spans` as a section."""
        layout = _get_layout(spans, self.kept_per_chunk)
        chunks = layout.sent
        means_M = np.empty(len(chunks.kept_M), "<f4")
        offsets_K = np.empty(chunks.num_kept, np.int16)
        is_negative_K = np.empty(chunks.num_kept, bool)
        for batch in layout.batches:
            length, k = int(chunks.lengths_M[batch[0]]), int(chunks.kept_M[batch[0]])
            values_MC = _windows(values_N.numpy(), length)[chunks.starts_M[batch]]
            indices_Mk = top_k_indices(values_MC, k)
            kept_Mk = values_MC.take(indices_Mk, mode="wrap")  # the fastest mode
            firsts_M = chunks.firsts_M[batch]
            _windows(is_negative_K, k)[firsts_M] = kept_Mk < 0
            _windows(offsets_K, k)[firsts_M] = indices_Mk - length * np.arange(len(batch))[:, None]
            means_M[batch] = np.abs(kept_Mk).sum(axis=1, dtype=np.float64) / k

        require_finite(from_numpy(means_M))  # infinite and NaN values are always kept
        scales_M = (means_M.view("<u4") >> 16).astype("<u2")
        support = encode_support(offsets_K, chunks.kept_M)
        return b"".join((scales_M.tobytes(), np.packbits(is_negative_K).tobytes(), support))

    def decode(self, data: Buffer, spans: Spans) -> SparseValues:
        """Returns the kept values and their positions in the fragment."""
        layout = _get_layout(spans, self.kept_per_chunk)
        num_chunks = len(layout.order_M)
        if len(data) < layout.support_at:
            raise RejectedPayload(
                "malformed", f"{len(data)} bytes are too few for {num_chunks} {self.name} chunks"
            )
        scale_bits_M = np.frombuffer(data, "<u2", num_chunks).astype(np.uint32) << 16
        if not np.isfinite(scale_bits_M.view(np.float32)).all():
            raise RejectedPayload(
                "not-finite", f"a {self.name} chunk contains infinite or NaN values"
            )
        positions_K = _decode_positions(memoryview(data)[layout.support_at :], layout)

        signs = np.frombuffer(data, np.uint8)[layout.signs_at : layout.support_at]
        bits_K = _SIGN_BITS.take(signs, axis=0, mode="wrap").reshape(-1)[: len(positions_K)]
        bits_K ^= scale_bits_M.repeat(layout.sent.kept_M)
        values_K = layout.reorder(bits_K).view(np.float32)
        return SparseValues(positions_K, values_K, layout.ordered.firsts_M)


def top_k_indices(values_MC: Floats, k: int) -> Ints:
    """Returns the flat indices of each row's k largest magnitudes, [M, k], in ascending order.

    Among equal magnitudes, the first ones are kept.
    """
    # Non-negative floats sort like their bit patterns, and integers are partitioned faster.
    magnitudes_MC = np.abs(values_MC).view(np.int32)
    # Reverse the order, because a sum of sparse deltas is mostly zero, and `partition` is slow on
    # some processors when the smallest values are tied.
    reversed_MC = ~magnitudes_MC
    reversed_MC.partition(k - 1, axis=1)
    thresholds_M1 = ~reversed_MC[:, k - 1 : k]
    is_kept_MC = magnitudes_MC >= thresholds_M1
    if np.count_nonzero(is_kept_MC) > len(values_MC) * k:
        # Drop the last values at the threshold, in the rows that have too many.
        (ties,) = (magnitudes_MC == thresholds_M1).reshape(-1).nonzero()
        ends_M = ties.searchsorted(values_MC.shape[1] * np.arange(len(values_MC) + 1))
        num_wanted_M = (reversed_MC[:, :k] == ~thresholds_M1).sum(axis=1)
        limits = (ends_M[:-1] + num_wanted_M).repeat(ends_M[1:] - ends_M[:-1])
        is_kept_MC.reshape(-1)[ties] = np.arange(len(ties)) < limits
    return np.flatnonzero(is_kept_MC).reshape(-1, k)


def _decode_positions(support: Buffer, layout: _Layout) -> Positions:
    """Returns the positions of the kept values in the fragment, [K], in ascending order."""
    steps_K = layout.reorder(decode_steps(support, layout.sent.kept_M, layout.position_dtype))
    chunks = layout.ordered
    reaches_M = np.add.reduceat(steps_K, chunks.firsts_M, dtype=steps_K.dtype)
    if (reaches_M > chunks.lengths_M).any():
        raise RejectedPayload("malformed", "a top-k index is out of range for its chunk")
    # Let each chunk's first step start from the previous chunk's last position.
    jumps_M = chunks.starts_M - 1
    jumps_M[1:] -= jumps_M[:-1] + reaches_M[:-1]
    steps_K[chunks.firsts_M] += jumps_M
    positions_K: Positions = steps_K.cumsum(dtype=steps_K.dtype)
    return positions_K


def _windows[T: np.generic](values: npt.NDArray[T], length: int) -> npt.NDArray[T]:
    """Returns a writable view whose row i is `values[i : i + length]`."""
    return from_numpy(values).unfold(0, length, 1).numpy()
