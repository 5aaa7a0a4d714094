"""The block codecs int8, int4 and int2: 128 values share one fp32 scale. Stateless; what rounding
loses is the caller's.

Section, little-endian: ceil(N / 128) scales fp32, then N numbers; value = number * scale. int8: one
byte each. int4: two in a byte, each as its number plus 8. int2: four in a byte; 0 to 3 stand for
-1.5, -0.5, 0.5 and 1.5. The earliest is lowest, and what is left of the last byte is 0.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, from_numpy

from decentra.errors import RejectedPayload
from decentra.fragments.raw import FLOAT_BYTES, PIECE, Floats, Spans, picked, total
from decentra.ids import Buffer

# N elements of all tensors of a section, M blocks, B elements of a block
# A call of numpy costs a fraction of one of torch; torch is faster where a block's values meet its
# scale

BLOCK_ELEMENTS = 128
_ZERO = {4: 8.0, 2: 1.5}  # by bits: what stands for zero
_SHIFTS = {4: (4,), 2: (6, 12)}  # by bits: these move the numbers of a byte to a byte each, or back
# its inverse is finite, and it is no subnormal number, which would be coarse
_MIN_SCALE = 2.0**-125


@dataclass(frozen=True)
class Block:
    """Symmetric numbers of ``bits`` (8, 4 or 2) bits, scale = absmax / ``levels`` per block, and
    never less than 2**-125.
    """

    name: str
    code: int
    bits: int
    # with 2 bits it is 3: the largest value comes back halved, but the squared error of normal
    # values is least
    levels: int

    @property
    def max_scale(self) -> float:
        """An fp32 scale whose product with every number is finite."""
        return float((2**24 - 1) // (self.levels + 1) * 2**104)

    def max_size(self, spans: Spans) -> int:
        n = total(spans)
        return FLOAT_BYTES * _num_blocks(n) + (n * self.bits + 7) // 8

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        values, encoded = picked(values_N, spans).numpy(), np.empty(self.max_size(spans), np.uint8)
        body = FLOAT_BYTES * _num_blocks(len(values))
        scales_M1 = encoded[:body].view("<f4")[:, None]
        # one buffer for all pieces: new memory costs more than the arithmetic
        work_MB = np.empty(
            (min(PIECE // BLOCK_ELEMENTS, len(scales_M1)), BLOCK_ELEMENTS), np.float32
        )
        for start in range(0, len(values), PIECE):
            x_MB = _in_blocks(values[start : start + PIECE])
            q_MB, scale_M1 = (
                np.abs(x_MB, out=work_MB[: len(x_MB)]),
                scales_M1[start // BLOCK_ELEMENTS :][: len(x_MB)],
            )
            # integers: same order, faster
            most_M1 = from_numpy(q_MB.view(np.int32)).amax(1, keepdim=True).numpy().view(np.float32)
            np.minimum(
                np.maximum(most_M1 * (1 / self.levels), _MIN_SCALE), self.max_scale, out=scale_M1
            )
            torch.mul(from_numpy(x_MB), from_numpy(1 / scale_M1), out=from_numpy(q_MB))
            q_n = q_MB.reshape(-1)
            if self.bits == 2 or scale_M1.max() >= self.max_scale:
                from_numpy(q_n).clamp_(-(most := 1.5 if self.bits == 2 else self.levels), most)
            numbers = encoded[body + start * self.bits // 8 :][: len(q_n) * self.bits // 8]
            if self.bits == 8:
                numbers.view(np.int8)[:] = np.rint(q_n, out=q_n)[: len(numbers)]
            else:
                # cuts off, which rounds there
                whole_n = np.add(q_n, _ZERO[self.bits] + 0.5, out=q_n).astype(np.uint8)
                whole_n[len(values) - start :] = 0
                words = whole_n.view(f"<u{8 // self.bits}")  # the numbers of one byte
                for shift in _SHIFTS[self.bits]:
                    words |= words >> shift
                numbers[:] = words[: len(numbers)]  # their lowest bytes
        return encoded.data

    def decode(self, data: Buffer, spans: Spans) -> Blocks:
        num_elements = total(spans)
        scale_M = np.frombuffer(data, "<f4", _num_blocks(num_elements)).astype(np.float32)
        if not scale_M.max(initial=0.0) <= self.max_scale:
            raise RejectedPayload(
                "not-finite", f"an {self.name} block holds infinite or NaN values"
            )
        if scale_M.min(initial=0.0) < 0:
            raise RejectedPayload("malformed", f"an {self.name} block's scale is negative")
        numbers = memoryview(data).cast("B")[FLOAT_BYTES * len(scale_M) :]
        return Blocks(scale_M, numbers, self.bits, num_elements)


@dataclass(frozen=True, eq=False)
class Blocks:
    """fp32 [N] as it travels. What is read of it is decoded then, so a packet takes no more memory
    than its bytes.
    """

    scale_M: Floats
    numbers: memoryview  # ``bits`` bits each, from the section's first element on
    bits: int
    num_elements: int
    first: int = 0  # element of the section with which this begins

    def numel(self) -> int:
        return self.num_elements

    def largest(self) -> float:
        """No value is larger than this."""
        return float(self.scale_M.max()) * (_ZERO[self.bits] if self.bits < 8 else 128)

    def narrow(self, _: int, start: int, length: int) -> Blocks:
        """``length`` elements from ``start`` on, as of a tensor."""
        return replace(self, first=self.first + start, num_elements=length)

    def write_to(self, out_N: Tensor, weight: float | None = None) -> None:
        """``out_N`` = the values, with the same bits on every machine; with a ``weight``, ``out_N``
        += weight * values.
        """
        values = out_N.numpy()
        # one buffer for all pieces
        work_n = None if weight is None else np.empty(min(PIECE, len(values)), np.float32)
        for start in range(0, len(values), PIECE):
            out, (block, skipped) = (
                values[start : start + PIECE],
                divmod(self.first + start, BLOCK_ELEMENTS),
            )
            end = block + _num_blocks(skipped + len(out))
            numbers, scale = out if work_n is None else work_n[: len(out)], self.scale_M[block:end]
            numbers[:] = self._numbers(block, end)[skipped : skipped + len(out)]
            if self.bits == 2:
                numbers += 0.5
            if skipped or len(out) % BLOCK_ELEMENTS:
                scale = scale.repeat(BLOCK_ELEMENTS)[skipped : skipped + len(out)]
            out_MB, numbers_MB, scale_M1 = (
                from_numpy(one.reshape(len(scale), -1)) for one in (out, numbers, scale)
            )
            out_MB.mul_(scale_M1) if weight is None else out_MB.addcmul_(
                numbers_MB, scale_M1, value=weight
            )

    def _numbers(self, first: int, end: int) -> npt.NDArray[np.int8]:
        """Those of these blocks, int8 [n], rounded down."""
        size = BLOCK_ELEMENTS * self.bits // 8
        words = np.frombuffer(self.numbers[first * size : end * size], np.uint8).astype(
            f"<u{8 // self.bits}"
        )
        whole_n = words.view(np.int8)
        if self.bits < 8:
            for shift in _SHIFTS[self.bits]:
                words |= words * (1 << shift)  # faster than a shift
            whole_n &= (1 << self.bits) - 1
            whole_n -= 1 << self.bits - 1
        return whole_n


def _num_blocks(num_elements: int) -> int:
    return -(-num_elements // BLOCK_ELEMENTS)


def _in_blocks(x_n: Floats) -> Floats:
    """[n] as [M, B]: a copy with zeros behind it where the last block is not full."""
    missing = -len(x_n) % BLOCK_ELEMENTS
    return (np.concatenate((x_n, np.zeros(missing, np.float32))) if missing else x_n).reshape(
        -1, BLOCK_ELEMENTS
    )
