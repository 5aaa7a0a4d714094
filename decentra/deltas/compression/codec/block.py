"""The codecs int8, int4 and int2: block-wise absmax quantization (arXiv 2110.02861, section 2.1).

Each block of 128 values shares one scale, and a value is its level times that scale. Streaming
DiLoCo (arXiv 2501.18512, section 2.4) found that deltas need no more than 4 bits.

A section has ceil(n / 128) little-endian fp32 scales, and then the n levels:

    int8    one signed byte each
    int4    two in a byte, each stored as its level plus 8
    int2    four in a byte; 0 to 3 stand for the levels -1.5, -0.5, 0.5 and 1.5

The first level is in the lowest bits of a byte. Unused bits of the last byte are 0.

The code mixes numpy and torch on the same memory. A call of numpy costs a fraction of one of torch,
but torch is faster where a scale is broadcast over its block.

Shapes: N elements of a fragment, n of a section or of a piece of it, M blocks, B = 128.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, from_numpy

from decentra.deltas.fragments.vectors import (
    FLOAT_BYTES,
    PIECE_ELEMENTS,
    Floats,
    Spans,
    concatenate_spans,
    total_length,
)
from decentra.errors import RejectedPayload
from decentra.ids import Buffer

BLOCK_ELEMENTS = 128

# The inverse of this scale is finite, and it is not subnormal, which would be imprecise.
_MIN_SCALE = 2.0**-125
# By bits: what is added to a level to make it an unsigned number.
_ZERO_POINT = {4: 8.0, 2: 1.5}
# By bits: no level, however hostile, has a larger absolute value.
_MAX_LEVEL = {8: 128.0, 4: 8.0, 2: 1.5}
# By bits: the shifts that move the levels of one byte to a byte each, or back.
_SHIFTS = {4: (4,), 2: (6, 12)}


@dataclass(frozen=True)
class BlockCodec:
    """Quantizes each block symmetrically, with scale = absmax / `levels`.

    Attributes:
        name: Its name in the manifest.
        code: Its number in packets.
        bits: 8, 4 or 2 for each value.
        levels: The level of a block's largest value. With 2 bits it is 3, although the highest
            level is 1.5: that halves the largest value, but minimises the squared error of
            normally distributed values.
        is_coarse: See `Codec`.
    """

    name: str
    code: int
    bits: int
    levels: int
    is_coarse: bool = False

    is_sparse = False

    @property
    def max_scale(self) -> float:
        """An fp32 scale whose product with every level is still finite."""
        max_mantissa = 2**24 - 1  # the largest fp32 number is this times 2**104
        return float(max_mantissa // (self.levels + 1) * 2**104)

    def max_size(self, spans: Spans) -> int:
        """Returns the bytes of a section."""
        num_elements = total_length(spans)
        return FLOAT_BYTES * _num_blocks(num_elements) + (num_elements * self.bits + 7) // 8

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Returns the section for the values in these spans."""
        values_n = concatenate_spans(values_N, spans).numpy()
        num_blocks = _num_blocks(len(values_n))
        section = np.empty(self.max_size(spans), np.uint8)
        scales_M1 = section[: FLOAT_BYTES * num_blocks].view("<f4")[:, None]
        packed = section[FLOAT_BYTES * num_blocks :]
        # All pieces share one buffer, because new memory costs more than the arithmetic.
        buffer_MB = np.empty(
            (min(PIECE_ELEMENTS // BLOCK_ELEMENTS, num_blocks), BLOCK_ELEMENTS), np.float32
        )

        for start in range(0, len(values_n), PIECE_ELEMENTS):
            piece_n = values_n[start : start + PIECE_ELEMENTS]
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
        """Checks the scales, and returns the values without dequantizing them yet."""
        num_elements = total_length(spans)
        scales_M = np.frombuffer(data, "<f4", _num_blocks(num_elements)).astype(np.float32)
        if not scales_M.max(initial=0.0) <= self.max_scale:  # this also rejects NaN
            raise RejectedPayload(
                "not-finite", f"an {self.name} block holds infinite or NaN values"
            )
        if scales_M.min(initial=0.0) < 0:
            raise RejectedPayload("malformed", f"an {self.name} block's scale is negative")
        packed = memoryview(data).cast("B")[FLOAT_BYTES * len(scales_M) :]
        return QuantizedValues(scales_M, packed, self.bits, num_elements)

    def _normalise(self, values_MB: Floats, scales_M1: Floats, levels_MB: Floats) -> None:
        """Writes the scales into `scales_M1`, and the unrounded levels into `levels_MB`."""
        magnitudes_MB = np.abs(values_MB, out=levels_MB)
        # Non-negative floats have the same order as their bits, and integers compare faster.
        absmax_bits_M1 = from_numpy(magnitudes_MB.view(np.int32)).amax(1, keepdim=True)
        absmax_M1 = absmax_bits_M1.numpy().view(np.float32)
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
        """Overwrites `levels_n`, of which all after the first `num_values` are padding."""
        if self.bits == 8:
            np.rint(levels_n, out=levels_n)
            out.view(np.int8)[:] = levels_n[: len(out)]
            return
        # The conversion truncates, so adding a half rounds.
        np.add(levels_n, _ZERO_POINT[self.bits] + 0.5, out=levels_n)
        unsigned_n = levels_n.astype(np.uint8)
        unsigned_n[num_values:] = 0
        words = unsigned_n.view(_word_dtype(self.bits))
        for shift in _SHIFTS[self.bits]:
            words |= words >> shift
        out[:] = words[: len(out)]  # keeps the lowest byte of each word


@dataclass(frozen=True, eq=False)
class QuantizedValues:
    """A range of a section's values. They stay packed until `write_to`, which saves memory.

    Attributes:
        scales_M: The scales of the whole section.
        packed: The levels of the whole section.
        bits: The bits of each level.
        num_elements: The length of the range.
        first: The element of the section at which the range begins.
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
        """Returns a part of the range, like `Tensor.narrow`."""
        return replace(self, first=self.first + start, num_elements=length)

    def max_abs(self) -> float:
        """Returns an upper bound on the absolute values."""
        return float(self.scales_M.max()) * _MAX_LEVEL[self.bits]

    def write_to(self, out_n: Tensor) -> None:
        """Sets `out_n`, fp32 [n], to the values. The bits are the same on every machine."""
        for start in range(0, self.num_elements, PIECE_ELEMENTS):
            piece_n = out_n.numpy()[start : start + PIECE_ELEMENTS]
            scales_M1 = self._unpack(start, piece_n)
            from_numpy(piece_n.reshape(len(scales_M1), -1)).mul_(scales_M1)

    def add_to(self, total_n: Tensor, weight: float) -> None:
        """Adds `weight` times the values to `total_n`, fp32 [n]."""
        # All pieces share this buffer.
        buffer_n = np.empty(min(PIECE_ELEMENTS, self.num_elements), np.float32)
        for start in range(0, self.num_elements, PIECE_ELEMENTS):
            piece_n = total_n.numpy()[start : start + PIECE_ELEMENTS]
            levels_n = buffer_n[: len(piece_n)]
            scales_M1 = self._unpack(start, levels_n)
            piece_MB = from_numpy(piece_n.reshape(len(scales_M1), -1))
            levels_MB = from_numpy(levels_n.reshape(len(scales_M1), -1))
            piece_MB.addcmul_(levels_MB, scales_M1, value=weight)

    def _unpack(self, start: int, levels_n: Floats) -> Tensor:
        """Fills `levels_n` with the levels from `start` on, and returns their scales, [M, 1].

        If the levels are not whole blocks, each of them gets a scale of its own: M = n.
        """
        length = len(levels_n)
        first_block, num_skipped = divmod(self.first + start, BLOCK_ELEMENTS)
        end_block = first_block + _num_blocks(num_skipped + length)
        wanted = slice(num_skipped, num_skipped + length)

        floored_n = self._floored_levels(first_block, end_block)[wanted]
        from_numpy(levels_n).copy_(from_numpy(floored_n))  # numpy converts half as fast
        if self.bits == 2:
            levels_n += 0.5
        scales_M = self.scales_M[first_block:end_block]
        if num_skipped or length % BLOCK_ELEMENTS:
            scales_M = scales_M.repeat(BLOCK_ELEMENTS)[wanted]
        return from_numpy(scales_M[:, None])

    def _floored_levels(self, first_block: int, end_block: int) -> npt.NDArray[np.int8]:
        block_bytes = BLOCK_ELEMENTS * self.bits // 8
        packed = self.packed[first_block * block_bytes : end_block * block_bytes]
        words = np.frombuffer(packed, np.uint8).astype(_word_dtype(self.bits))
        levels_n = words.view(np.int8)
        if self.bits < 8:
            for shift in _SHIFTS[self.bits]:
                words |= words * (1 << shift)  # faster than a shift
            levels_n &= (1 << self.bits) - 1
            levels_n -= 1 << (self.bits - 1)
        return levels_n


def _word_dtype(bits: int) -> str:
    """Returns the unsigned type that has one byte for each level of a packed byte."""
    return f"<u{8 // bits}"


def _num_blocks(num_elements: int) -> int:
    return (num_elements + BLOCK_ELEMENTS - 1) // BLOCK_ELEMENTS


def _as_blocks(values_n: Floats) -> Floats:
    """Returns [M, B]: a view, or a copy with zeros at the end if the last block is not full."""
    num_missing = -len(values_n) % BLOCK_ELEMENTS
    if num_missing:
        values_n = np.concatenate((values_n, np.zeros(num_missing, np.float32)))
    return values_n.reshape(-1, BLOCK_ELEMENTS)
