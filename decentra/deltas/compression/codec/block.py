"""The int8, int4 and int2 codecs: block-wise absmax quantization (arXiv 2110.02861, section 2.1).

A codec encodes one section of a packet (a serialised delta or update). Its input is the flat vector
of a fragment and the (start, length) spans of the tensors to encode.

Each block of 128 values shares one scale, and a value is decoded as its quantization level times
that scale. Streaming DiLoCo (arXiv 2501.18512, section 2.4) found 4 bits sufficient for deltas.

A section contains ceil(n / 128) little-endian fp32 scales, followed by the n levels:

    int8    one signed byte per level
    int4    two levels per byte, each stored with an offset of 8
    int2    four levels per byte; 0 to 3 represent the levels -1.5, -0.5, 0.5 and 1.5

Levels are packed starting from the least significant bits. Unused bits of the last byte are 0.

The code mixes numpy and torch operations on shared memory, because numpy has much lower per-call
overhead while torch is faster at broadcasting a scale over a block.

Shapes: N elements per fragment, n elements per section or processing chunk, M blocks, B = 128.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, from_numpy

from decentra.deltas.fragments.vectors import (
    FLOAT_BYTES,
    PIECE_ELEMENTS,
    Floats,
    Spans,
    iterate_pieces,
    total_length,
)
from decentra.errors import RejectedPayload
from decentra.ids import Buffer

BLOCK_ELEMENTS = 128

# Smaller scales could be subnormal, which loses precision, or have an infinite reciprocal.
_MIN_SCALE = 2.0**-125
# The offset that makes a level unsigned, per bit width.
_ZERO_POINT = {4: 8.0, 2: 1.5}
# The largest absolute level that any packet can encode, even a malicious one, per bit width.
_MAX_LEVEL = {8: 128.0, 4: 8.0, 2: 1.5}
# The shifts that pack one-byte levels into a single byte, per bit width.
_SHIFTS = {4: (4,), 2: (6, 12)}
# The four levels that each byte of int2 stands for.
_INT2_LEVELS = ((np.arange(256)[:, None] >> np.arange(0, 8, 2) & 3) - 1.5).astype(np.float32)


@dataclass(frozen=True)
class BlockCodec:
    """Quantizes each block symmetrically, with scale = absmax / `levels`.

    Attributes:
        name: The codec's name in the run's configuration.
        code: The codec's identifier in packet headers.
        bits: The number of bits per value: 8, 4 or 2.
        levels: The divisor in scale = absmax / `levels`. int2 uses 3, although its highest level is
            1.5, so values above absmax / 2 are clipped. This minimises the squared error for
            normally distributed values.
        is_coarse: Whether the quantization error is large enough to require error feedback.
    """

    name: str
    code: int
    bits: int
    levels: int
    is_coarse: bool = False

    is_sparse = False

    @property
    def max_scale(self) -> float:
        """The maximum scale, chosen so that dequantizing any level cannot overflow fp32."""
        max_mantissa = 2**24 - 1  # the largest fp32 number is this times 2**104
        return float(max_mantissa // (self.levels + 1) * 2**104)

    def max_size(self, spans: Spans) -> int:
        """Returns the size of an encoded section in bytes."""
        num_elements = total_length(spans)
        return FLOAT_BYTES * _num_blocks(num_elements) + (num_elements * self.bits + 7) // 8

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Encodes the values in `spans` as a section."""
        num_blocks = _num_blocks(total_length(spans))
        section = np.empty(self.max_size(spans), np.uint8)
        scales_M1 = section[: FLOAT_BYTES * num_blocks].view("<f4")[:, None]
        packed = section[FLOAT_BYTES * num_blocks :]
        # Reuse one buffer for all chunks, because allocation is slower than the arithmetic.
        buffer_MB = np.empty(
            (min(PIECE_ELEMENTS // BLOCK_ELEMENTS, num_blocks), BLOCK_ELEMENTS), np.float32
        )

        for index, piece_n in enumerate(iterate_pieces(values_N.numpy(), spans)):
            start = index * PIECE_ELEMENTS
            piece_MB = _as_blocks(piece_n)
            first_block = start // BLOCK_ELEMENTS
            piece_scales_M1 = scales_M1[first_block : first_block + len(piece_MB)]
            levels_MB = buffer_MB[: len(piece_MB)]
            self._normalise(piece_MB, piece_scales_M1, levels_MB)
            first_byte = start * self.bits // 8
            piece_bytes = packed[first_byte : first_byte + levels_MB.size * self.bits // 8]
            self._round_and_pack(levels_MB.reshape(-1), len(piece_n), piece_bytes)
        return section.data

    def decode(self, data: Buffer, spans: Spans) -> QuantizedValues:
        """Validates the scales and returns the values, still in quantized form."""
        num_elements = total_length(spans)
        scales_M = np.frombuffer(data, "<f4", _num_blocks(num_elements)).astype(np.float32)
        if not scales_M.max(initial=0.0) <= self.max_scale:  # this also rejects NaN
            raise RejectedPayload(
                "not-finite", f"an {self.name} block contains infinite or NaN values"
            )
        if scales_M.min(initial=0.0) < 0:
            raise RejectedPayload("malformed", f"an {self.name} block's scale is negative")
        packed = memoryview(data).cast("B")[FLOAT_BYTES * len(scales_M) :]
        return QuantizedValues(scales_M, packed, self.bits, num_elements)

    def _normalise(self, values_MB: Floats, scales_M1: Floats, levels_MB: Floats) -> None:
        """Writes the scales into `scales_M1`, and the unrounded levels into `levels_MB`."""
        magnitudes_MB = np.abs(values_MB, out=levels_MB)
        # Non-negative floats sort like their bit patterns, and integer comparison is faster.
        absmax_bits_M1 = from_numpy(magnitudes_MB.view(np.int32)).amax(1, keepdim=True)
        absmax_M1 = absmax_bits_M1.numpy().view(np.float32)
        if not np.isfinite(absmax_M1).all():
            raise FloatingPointError
        unbounded_M1 = absmax_M1 * (1 / self.levels)
        np.minimum(np.maximum(unbounded_M1, _MIN_SCALE), self.max_scale, out=scales_M1)

        torch.mul(from_numpy(values_MB), from_numpy(1 / scales_M1), out=from_numpy(levels_MB))
        if self.bits == 2:
            from_numpy(levels_MB).clamp_(-_MAX_LEVEL[2], _MAX_LEVEL[2])
        elif scales_M1.max() >= self.max_scale:
            from_numpy(levels_MB).clamp_(-self.levels, self.levels)

    def _round_and_pack(
        self, levels_n: Floats, num_values: int, out: npt.NDArray[np.uint8]
    ) -> None:
        """Rounds `levels_n` and packs it into `out`.

        `levels_n` is overwritten. Its elements after the first `num_values` are padding.
        """
        if self.bits == 8:
            np.rint(levels_n, out=levels_n)
            out.view(np.int8)[:] = levels_n[: len(out)]
            return
        # The integer cast truncates, so add 0.5 to round to the nearest level.
        np.add(levels_n, _ZERO_POINT[self.bits] + 0.5, out=levels_n)
        unsigned_n = levels_n.astype(np.uint8)
        unsigned_n[num_values:] = 0
        words = unsigned_n.view(_word_dtype(self.bits))
        for shift in _SHIFTS[self.bits]:
            words |= words >> shift
        out[:] = words[: len(out)]  # keeps the lowest byte of each word


@dataclass(frozen=True, eq=False)
class QuantizedValues:
    """A view of a range of quantized values, which are dequantized lazily to save memory.

    Attributes:
        scales_M: The scales of the whole section.
        packed: The packed levels of the whole section.
        bits: The number of bits per level.
        num_elements: The number of elements in the range.
        first: The start index of the range within the section.
    """

    scales_M: Floats
    packed: memoryview
    bits: int
    num_elements: int
    first: int = 0

    def numel(self) -> int:
        """Returns the number of values, like `Tensor.numel`."""
        return self.num_elements

    def narrow(self, _dim: int, start: int, length: int) -> QuantizedValues:
        """Returns a view of a subrange, like `Tensor.narrow`."""
        return QuantizedValues(self.scales_M, self.packed, self.bits, length, self.first + start)

    def max_abs(self) -> float:
        """Returns an upper bound on the absolute values."""
        return float(self.scales_M.max()) * _MAX_LEVEL[self.bits]

    def write_to(self, out_n: Floats) -> None:
        """Dequantizes into `out_n`. The result is bitwise identical on every machine."""
        for start, levels_MB, scales_M1, wanted in self._unpack():
            piece_n = out_n[start : start + PIECE_ELEMENTS]
            if len(piece_n) == levels_MB.numel():
                torch.mul(levels_MB, scales_M1, out=from_numpy(_as_blocks(piece_n)))
            else:
                piece_n[:] = levels_MB.mul_(scales_M1).numpy().reshape(-1)[wanted]

    def add_to(self, total_n: Floats, weight: float) -> None:
        """Adds `weight` times the values to `total_n`."""
        for start, levels_MB, scales_M1, wanted in self._unpack():
            piece_n = total_n[start : start + PIECE_ELEMENTS]
            if len(piece_n) == levels_MB.numel():
                from_numpy(_as_blocks(piece_n)).addcmul_(levels_MB, scales_M1, value=weight)
            else:
                scales_n = scales_M1.expand_as(levels_MB).flatten()[wanted]
                from_numpy(piece_n).addcmul_(levels_MB.view(-1)[wanted], scales_n, value=weight)

    def pieces(self) -> Iterator[tuple[int, Floats]]:
        """Yields the (start, values) of consecutive pieces, each overwriting the previous one."""
        for start, levels_MB, scales_M1, wanted in self._unpack():
            yield start, levels_MB.mul_(scales_M1).numpy().reshape(-1)[wanted]

    def _unpack(self) -> Iterator[tuple[int, Tensor, Tensor, slice]]:
        """Unpacks consecutive pieces into one buffer, which stays in the CPU cache.

        Yields:
            The start of a piece, the fp32 levels [M, B] and the scales [M, 1] of the blocks that it
            overlaps, and its place among those levels.
        """
        packed = np.frombuffer(self.packed, np.uint8)
        block_bytes = BLOCK_ELEMENTS * self.bits // 8
        max_blocks = _num_blocks(min(PIECE_ELEMENTS, self.num_elements)) + 1
        buffer_MB = np.empty((max_blocks, BLOCK_ELEMENTS), np.float32)
        for start in range(0, self.num_elements, PIECE_ELEMENTS):
            first_block, num_skipped = divmod(self.first + start, BLOCK_ELEMENTS)
            wanted = slice(
                num_skipped, num_skipped + min(PIECE_ELEMENTS, self.num_elements - start)
            )
            end_block = first_block + _num_blocks(wanted.stop)
            levels_MB = buffer_MB[: end_block - first_block]
            piece_bytes = packed[first_block * block_bytes : end_block * block_bytes]
            _unpack_levels(piece_bytes, self.bits, levels_MB.reshape(-1))
            scales_M1 = self.scales_M[first_block:end_block, None]
            yield start, from_numpy(levels_MB), from_numpy(scales_M1), wanted


def _unpack_levels(packed: npt.NDArray[np.uint8], bits: int, out_n: Floats) -> None:
    """Writes the levels in `packed` to the start of `out_n`."""
    levels_n = out_n[: len(packed) * 8 // bits]
    if bits == 2:
        _INT2_LEVELS.take(packed, axis=0, out=levels_n.reshape(-1, 4), mode="wrap")
    elif bits == 4:
        words = packed.astype("<u2")
        words |= words * 16  # faster than a shift
        words &= 0x0F0F
        signed_n = words.view(np.int8)
        signed_n -= 8
        from_numpy(levels_n).copy_(from_numpy(signed_n))  # torch casts faster than numpy
    else:
        levels_n[:] = packed.view(np.int8)


def _word_dtype(bits: int) -> str:
    """Returns the unsigned dtype of one packed byte after unpacking to one byte per level."""
    return f"<u{8 // bits}"


def _num_blocks(num_elements: int) -> int:
    return (num_elements + BLOCK_ELEMENTS - 1) // BLOCK_ELEMENTS


def _as_blocks(values_n: Floats) -> Floats:
    """Reshapes the values to [M, B]. Returns a view, or a zero-padded copy if padding is needed."""
    num_missing = -len(values_n) % BLOCK_ELEMENTS
    if num_missing:
        values_n = np.concatenate((values_n, np.zeros(num_missing, np.float32)))
    return values_n.reshape(-1, BLOCK_ELEMENTS)
