"""A matrix that is not trained, in 32, 16, 8 or 4 bits. It has no gradient.

Shapes: T tokens, O outputs, I inputs, R rows that are written together.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.storage.mapped import mapped_zeros

NF4_BLOCK_SIZE = 64  # values that share one scale
INT8_MAX = 127
DTYPES_BY_BITS = {32: torch.float32, 16: torch.bfloat16, 8: torch.int8, 4: torch.uint8}


@dataclass(frozen=True)
class FrozenStorage:
    """How and where frozen matrices are kept.

    Attributes:
        bits: 32 (fp32), 16 (bf16), 8 (int8 with a scale for each row), or 4 (NF4 with a scale
            for each 64 values; arXiv 2305.14314, section 3).
        is_offloaded: They stay in host memory and go to the device for one product at a time.
        folder: They are mapped from files in this folder. That implies `is_offloaded`.
    """

    bits: int = 32
    is_offloaded: bool = False
    folder: Path | None = None

    @property
    def stays_on_host(self) -> bool:
        """Whether the matrices stay off the device between products."""
        return self.is_offloaded or self.folder is not None


class FrozenMatrix(nn.Module):
    """Computes `x @ W.T`. W is unpacked for one product, and again in the backward pass.

    Args:
        shape: (O, I). The matrix is zero until `write` fills it.
        storage: Its format and place.
        device: Where the model computes.
    """

    def __init__(
        self, shape: tuple[int, int], storage: FrozenStorage, device: torch.device
    ) -> None:
        super().__init__()
        self.shape = shape
        self.storage = storage
        num_rows, num_columns = shape
        num_columns, num_scales = packed_widths(num_columns, storage.bits)
        self.values = self._allocate((num_rows, num_columns), DTYPES_BY_BITS[storage.bits], device)
        self.scales: nn.Parameter | None = None
        if storage.bits <= 8:
            self.scales = self._allocate((num_rows, num_scales), torch.float32, device)

    def _allocate(
        self, shape: tuple[int, int], dtype: torch.dtype, device: torch.device
    ) -> nn.Parameter:
        if self.storage.folder is not None:
            zeros = mapped_zeros(self.storage.folder, shape, dtype)
        elif self.storage.is_offloaded:
            zeros = torch.zeros(shape, dtype=dtype, device="cpu")
        else:
            zeros = torch.zeros(shape, dtype=dtype, device=device)
        return nn.Parameter(zeros, requires_grad=False)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Keeps `model.to(device)` from moving a matrix that is to stay on the host."""
        if not self.storage.stays_on_host:
            super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        return self

    @torch.no_grad()
    def write(self, exact_RI: Tensor, rows: slice = slice(None)) -> None:
        """Replaces some rows by the nearest values that the format has."""
        if self.scales is None:
            self.values[rows] = exact_RI
            return
        values, scales = pack_rows(exact_RI, self.storage.bits)
        self.write_packed(values, scales, rows)

    @torch.no_grad()
    def write_packed(self, values: Tensor, scales: Tensor, rows: slice) -> None:
        """Replaces some rows by what `pack_rows` has returned for them."""
        assert self.scales is not None, "only 8 and 4 bits are packed"
        self.values[rows] = values
        self.scales[rows] = scales

    def unpack(self, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Returns the matrix, [O, I]. It may be the stored tensor itself: do not write to it."""
        values = self.values.detach().to(device)
        if self.scales is None:
            return values.to(dtype)
        scales = self.scales.detach().to(device)
        if self.storage.bits == 8:
            return values.to(dtype).mul_(scales)
        return _unpack_nf4(values, scales, dtype)[:, : self.shape[1]]

    def forward(self, x_TI: Tensor) -> Tensor:
        y_TO: Tensor = _FrozenProduct.apply(x_TI, self)  # type: ignore[no-untyped-call]
        return y_TO

    def extra_repr(self) -> str:
        return f"{self.shape[0]} x {self.shape[1]}, {self.storage.bits} bits"


class _FrozenProduct(torch.autograd.Function):
    """Saves neither the input nor the unpacked matrix for the backward pass."""

    @staticmethod
    def forward(ctx: Any, x_TI: Tensor, matrix: FrozenMatrix) -> Tensor:
        ctx.matrix = matrix
        return F.linear(x_TI, matrix.unpack(x_TI.dtype, x_TI.device))

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        (grad_TO,) = grads
        return grad_TO @ ctx.matrix.unpack(grad_TO.dtype, grad_TO.device), None


def packed_widths(num_columns: int, bits: int) -> tuple[int, int]:
    """Returns how many values and scales are stored for a row of this length."""
    if bits != 4:
        return num_columns, 1
    num_scales = math.ceil(num_columns / NF4_BLOCK_SIZE)
    return num_scales * NF4_BLOCK_SIZE // 2, num_scales  # two values in a byte


def pack_rows(exact_RI: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Returns the values and the scales of rows in 8 or 4 bits, with their `packed_widths`."""
    pack = _pack_nf4 if bits == 4 else _pack_int8
    return pack(exact_RI.float())


def _pack_int8(exact_RI: Tensor) -> tuple[Tensor, Tensor]:
    scales_R1 = exact_RI.abs().amax(dim=1, keepdim=True) / INT8_MAX
    divisors_R1 = scales_R1.clamp_min(torch.finfo(torch.float32).tiny)
    return (exact_RI / divisors_R1).round_().to(torch.int8), scales_R1


def _pack_nf4(exact_RI: Tensor) -> tuple[Tensor, Tensor]:
    """Pads rows to whole blocks, so that any rows can be written without their neighbours."""
    from bitsandbytes.functional import quantize_4bit

    num_rows, num_columns = exact_RI.shape
    padded = F.pad(exact_RI, (0, -num_columns % NF4_BLOCK_SIZE)).contiguous()
    packed, state = quantize_4bit(padded, blocksize=NF4_BLOCK_SIZE, quant_type="nf4")
    return packed.view(num_rows, -1), state.absmax.view(num_rows, -1)


def _unpack_nf4(values: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    from bitsandbytes.functional import QuantState, dequantize_4bit

    state = QuantState(  # type: ignore[no-untyped-call]
        absmax=scales.flatten().float(),
        shape=torch.Size((values.shape[0], 2 * values.shape[1])),
        blocksize=NF4_BLOCK_SIZE,
        quant_type="nf4",
        dtype=dtype,
    )
    return dequantize_4bit(values.view(-1, 1), state)
