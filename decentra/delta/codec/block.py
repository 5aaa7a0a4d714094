"""The block codecs int8, int4 and int2: 128 values share one fp32 scale. Stateless; what rounding loses is the caller's.

Section, little-endian: ceil(N / 128) scales fp32, then N numbers; value = number * scale. int8: one byte each. int4: two in a byte, each as its number plus 8.
int2: four in a byte; 0 to 3 stand for -1.5, -0.5, 0.5 and 1.5. The earliest is lowest, and what is left of the last byte is 0.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from decentra.delta.raw import FLOAT_BYTES, PIECE, Spans, floats_at, picked, total
from decentra.errors import RejectedPayload
from decentra.ids import Buffer

# N elements of all tensors of a section, M blocks, B elements of a block

BLOCK_ELEMENTS = 128
_ZERO = {4: 8.0, 2: 1.5}  # by bits: what stands for zero
_SHIFTS = {4: (4,), 2: (6, 12)}  # by bits: these move the numbers of a byte to a byte each, or back
_MIN_SCALE = 2.0**-125  # its inverse is finite, and it is no subnormal number, which would be coarse


@dataclass(frozen=True)
class Block:
    """Symmetric numbers of ``bits`` (8, 4 or 2) bits, scale = absmax / ``levels`` per block, and never less than 2**-125."""

    name: str
    code: int
    bits: int
    levels: int  # with 2 bits it is 3: the largest value comes back halved, but the squared error of normal values is least

    @property
    def max_scale(self) -> float:
        """An fp32 scale whose product with every number is finite."""
        return float((2**24 - 1) // (self.levels + 1) * 2**104)

    def max_size(self, spans: Spans) -> int:
        n = total(spans)
        return FLOAT_BYTES * _num_blocks(n) + (n * self.bits + 7) // 8

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        values_N, encoded = picked(values_N, spans), np.empty(self.max_size(spans), np.uint8)
        num_elements = values_N.numel()
        body = FLOAT_BYTES * _num_blocks(num_elements)
        scales_M = encoded[:body].view("<f4")
        # one buffer for all pieces: new memory costs more than the arithmetic
        work_MB = torch.empty(min(PIECE // BLOCK_ELEMENTS, _num_blocks(num_elements)), BLOCK_ELEMENTS)
        for start in range(0, num_elements, PIECE):
            x_MB = _in_blocks(values_N[start : start + PIECE])
            q_MB = work_MB[: len(x_MB)]
            scale_M1 = torch.abs(x_MB, out=q_MB).amax(dim=1, keepdim=True).mul_(1 / self.levels).clamp_(_MIN_SCALE, self.max_scale)
            scales_M[start // BLOCK_ELEMENTS :][: len(x_MB)] = scale_M1.view(-1)
            may_overflow = self.bits == 2 or float(scale_M1.max()) >= self.max_scale
            q_n = torch.mul(x_MB, scale_M1.reciprocal_(), out=q_MB).view(-1)
            if may_overflow:
                q_n.clamp_(-(most := 1.5 if self.bits == 2 else self.levels), most)
            numbers = encoded[body + start * self.bits // 8 :][: len(q_n) * self.bits // 8]
            if self.bits == 8:
                torch.from_numpy(numbers.view(np.int8)).copy_(q_n[: len(numbers)].round_())
            else:
                whole_n = q_n.add_(_ZERO[self.bits] + 0.5).numpy().astype(np.uint8)  # cuts off, which rounds there; faster than torch
                whole_n[num_elements - start :] = 0
                words = whole_n.view(f"<u{8 // self.bits}")  # the numbers of one byte
                for shift in _SHIFTS[self.bits]:
                    words |= words >> shift
                numbers[:] = words[: len(numbers)]  # their lowest bytes
        return encoded.data

    def decode(self, data: Buffer, spans: Spans) -> Blocks:
        num_elements = total(spans)
        scale_M = floats_at(data, 0, _num_blocks(num_elements))
        if not bool((scale_M <= self.max_scale).all()):
            raise RejectedPayload("not-finite", f"an {self.name} block holds infinite or NaN values")
        if bool((scale_M < 0).any()):
            raise RejectedPayload("malformed", f"an {self.name} block's scale is negative")
        numbers = memoryview(data).cast("B")[FLOAT_BYTES * len(scale_M) :]
        return Blocks(scale_M, numbers, self.bits, num_elements)


@dataclass(frozen=True, eq=False)
class Blocks:
    """fp32 [N] as it travels. What is read of it is decoded then, so a packet takes no more memory than its bytes."""

    scale_M: Tensor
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
        """``out_N`` = the values, with the same bits on every machine; with a ``weight``, ``out_N`` += weight * values."""
        work_n = torch.empty(min(PIECE, self.num_elements))  # one buffer for all pieces
        for start in range(0, self.num_elements, PIECE):
            out, (block, skipped) = out_N[start : start + PIECE], divmod(self.first + start, BLOCK_ELEMENTS)
            end = block + _num_blocks(skipped + len(out))
            numbers, scale = work_n[: len(out)].copy_(self._numbers(block, end)[skipped : skipped + len(out)]), self.scale_M[block:end]
            if self.bits == 2:
                numbers.add_(0.5)
            if skipped or len(out) % BLOCK_ELEMENTS:
                scale = scale.repeat_interleave(BLOCK_ELEMENTS)[skipped : skipped + len(out)]
            else:
                out, numbers, scale = out.view(-1, BLOCK_ELEMENTS), numbers.view(-1, BLOCK_ELEMENTS), scale[:, None]
            torch.mul(numbers, scale, out=out) if weight is None else out.addcmul_(numbers, scale, value=weight)

    def _numbers(self, first: int, end: int) -> Tensor:
        """Those of these blocks, int8 [n], rounded down."""
        size = BLOCK_ELEMENTS * self.bits // 8
        words = np.frombuffer(self.numbers[first * size : end * size], np.uint8).astype(f"<u{8 // self.bits}")
        whole_n = words.view(np.int8)
        if self.bits < 8:
            for shift in _SHIFTS[self.bits]:
                words |= words << shift
            whole_n &= (1 << self.bits) - 1
            whole_n -= 1 << self.bits - 1
        return torch.from_numpy(whole_n)


def _num_blocks(num_elements: int) -> int:
    return -(-num_elements // BLOCK_ELEMENTS)


def _in_blocks(x_n: Tensor) -> Tensor:
    """[n] as [M, B]: a copy with zeros behind it where the last block is not full."""
    missing = -x_n.numel() % BLOCK_ELEMENTS
    return (torch.nn.functional.pad(x_n, (0, missing)) if missing else x_n).view(-1, BLOCK_ELEMENTS)
