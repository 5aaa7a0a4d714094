"""The matrices of a layer's experts that are not trained, in 32, 16, 8 or 4 bits.

They lie in one tensor of bytes, so that an offloaded layer goes to the device in one copy.

Shapes: E experts, G some of them, O outputs, I inputs, R rows that are written together,
W stored values and C scales of a row, N bytes of a layer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.models.moe.offloading import Prefetcher
from decentra.runtime import devices
from decentra.storage.mapped import mapped_zeros

NF4_BLOCK_SIZE = 64  # values that share one scale
INT8_MAX = 127
DTYPES_BY_BITS = {32: torch.float32, 16: torch.bfloat16, 8: torch.int8, 4: torch.uint8}
# Kernels read several values at once, so values and scales start at a multiple of this.
ALIGNMENT_BYTES = 256

ExpertIndex = int | slice | Tensor  # one expert, a range, or the numbers of some as int64 [G]


@dataclass(frozen=True)
class FrozenStorage:
    """How and where frozen matrices are kept.

    Attributes:
        bits: 32 (fp32), 16 (bf16), 8 (int8 with a scale for each row), or 4 (NF4 with a scale
            for each 64 values; arXiv 2305.14314, section 3).
        is_offloaded: They stay in host memory, and the device has two layers at a time.
        folder: They are mapped from files in this folder. That implies `is_offloaded`.
    """

    bits: int = 32
    is_offloaded: bool = False
    folder: Path | None = None

    @property
    def stays_on_host(self) -> bool:
        """Whether the matrices are off the device while other layers compute."""
        return self.is_offloaded or self.folder is not None


@dataclass(frozen=True)
class PackedStack:
    """One projection of all experts of a layer, as views of the layer's bytes.

    Attributes:
        values_EOW: In the dtype of `DTYPES_BY_BITS`.
        scales_EOC: fp32. C is 0 for 32 and 16 bits.
        bits: As in `FrozenStorage`.
        num_inputs: I.
    """

    values_EOW: Tensor
    scales_EOC: Tensor
    bits: int
    num_inputs: int

    def unpack(self, experts: ExpertIndex, dtype: torch.dtype) -> Tensor:
        """Returns [O, I] or [G, O, I]. It may be the stored tensor itself: do not write to it."""
        values = self.values_EOW[experts]
        if self.bits >= 16:
            return values.to(dtype)
        scales = self.scales_EOC[experts]
        if self.bits == 8:
            return values.to(dtype).mul_(scales)
        return _unpack_nf4(values, scales, dtype)[..., : self.num_inputs]


class FrozenExperts(nn.Module):
    """Has a place for every matrix of a layer's experts, and frees its memory while none is used.

    Args:
        shapes: (E, O, I) of each projection, by its name. All matrices begin frozen and zero.
        storage: Their format and place.
        device: Where the model computes.
        prefetcher: Brings the model's offloaded layers to the device.

    Attributes:
        trained: The projection and the expert of each matrix that is trained.
    """

    packed_N: nn.Parameter | None

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, int, int]],
        storage: FrozenStorage,
        device: torch.device,
        prefetcher: Prefetcher,
    ) -> None:
        super().__init__()
        self.shapes = dict(shapes)
        self.storage = storage
        self._prefetcher = prefetcher
        self._layer = prefetcher.add_layer(self._bytes)
        self.trained: set[tuple[str, int]] = set()

        self._spans: dict[str, tuple[slice, slice]] = {}  # the bytes of the values and the scales
        self._num_bytes = 0
        value_bytes = DTYPES_BY_BITS[storage.bits].itemsize
        for name, (num_experts, num_outputs, num_inputs) in shapes.items():
            num_rows = num_experts * num_outputs
            row_values, row_scales = packed_widths(num_inputs, storage.bits)
            values_span = self._reserve(num_rows * row_values * value_bytes)
            scales_span = self._reserve(num_rows * row_scales * torch.float32.itemsize)
            self._spans[name] = (values_span, scales_span)
        self.packed_N = self._allocate(device)

    def stack(self, name: str, device: torch.device | None = None) -> PackedStack:
        """Returns a projection where it is kept, or on the model's device for one product."""
        packed_N = self._bytes()
        if device is not None and device != packed_N.device:
            packed_N = self._prefetcher.fetch(self._layer, device)
        num_experts, num_outputs, num_inputs = self.shapes[name]
        bits = self.storage.bits
        row_values, row_scales = packed_widths(num_inputs, bits)
        values_span, scales_span = self._spans[name]
        values = packed_N[values_span].view(DTYPES_BY_BITS[bits])
        scales = packed_N[scales_span].view(torch.float32)
        return PackedStack(
            values.view(num_experts, num_outputs, row_values),
            scales.view(num_experts, num_outputs, row_scales),
            bits,
            num_inputs,
        )

    def stack_to_write(self, name: str) -> PackedStack:
        """Returns a projection where it is kept. The device then has no outdated copy."""
        self._prefetcher.forget(self._layer)
        return self.stack(name)

    def mark_frozen(self, place: tuple[str, int], device: torch.device) -> None:
        """Begins to use the place of a projection and an expert. `device` is the model's."""
        if self.packed_N is None:
            self._prefetcher.forget(self._layer)
            self.packed_N = self._allocate(device)
        self.trained.remove(place)

    def mark_trained(self, place: tuple[str, int]) -> None:
        """Stops using a place."""
        self.trained.add(place)
        if len(self.trained) == sum(num_experts for num_experts, _, _ in self.shapes.values()):
            self._prefetcher.forget(self._layer)
            self.packed_N = None

    def extra_repr(self) -> str:
        return f"{self.storage.bits} bits"

    def _bytes(self) -> Tensor:
        return torch.empty(0, dtype=torch.uint8) if self.packed_N is None else self.packed_N.data

    def _reserve(self, num_bytes: int) -> slice:
        start = self._num_bytes
        self._num_bytes += math.ceil(num_bytes / ALIGNMENT_BYTES) * ALIGNMENT_BYTES
        return slice(start, start + num_bytes)

    def _allocate(self, device: torch.device) -> nn.Parameter:
        """Returns a parameter, because DDP would broadcast a buffer in each forward pass."""
        if self.storage.folder is not None:
            zeros_N = mapped_zeros(self.storage.folder, (self._num_bytes,), torch.uint8)
        else:
            place = "cpu" if self.storage.is_offloaded else device
            zeros_N = torch.zeros(self._num_bytes, dtype=torch.uint8, device=place)
        packed_N = nn.Parameter(zeros_N, requires_grad=False)
        if self.storage.is_offloaded and self.storage.folder is None:
            devices.pin(packed_N, device)
        return packed_N

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Keeps `model.to(device)` from moving matrices that are to stay on the host."""
        if not self.storage.stays_on_host:
            super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        return self


@dataclass(frozen=True)
class FrozenMatrix:
    """The place of one matrix in `FrozenExperts`: that of a projection and an expert."""

    layer: FrozenExperts
    name: str
    number: int

    @property
    def shape(self) -> tuple[int, int]:
        """(O, I)."""
        return self.layer.shapes[self.name][1:]

    @property
    def place(self) -> tuple[str, int]:
        return self.name, self.number

    def read(self) -> Tensor:
        """Returns the matrix where it is kept, fp32 [O, I]. Do not write to it."""
        return self.layer.stack(self.name).unpack(self.number, torch.float32)

    def write(self, exact_RI: Tensor, rows: slice = slice(None)) -> None:
        """Replaces some rows by the nearest values that the format has."""
        values, scales = pack_rows(exact_RI.detach(), self.layer.storage.bits)
        self.write_packed(values, scales, rows)

    def write_packed(self, values: Tensor, scales: Tensor, rows: slice) -> None:
        """Replaces some rows by what `pack_rows` has returned for them."""
        stack = self.layer.stack_to_write(self.name)
        stack.values_EOW[self.number, rows] = values
        stack.scales_EOC[self.number, rows] = scales


def packed_widths(num_columns: int, bits: int) -> tuple[int, int]:
    """Returns how many values and scales are stored for a row of this length."""
    if bits >= 16:
        return num_columns, 0
    if bits == 8:
        return num_columns, 1
    num_scales = math.ceil(num_columns / NF4_BLOCK_SIZE)
    return num_scales * NF4_BLOCK_SIZE // 2, num_scales  # two values in a byte


def pack_rows(exact_RI: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Returns the values and the scales of rows, with their `packed_widths`."""
    if bits >= 16:
        return exact_RI.to(DTYPES_BY_BITS[bits]), exact_RI[:, :0]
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

    *row_shape, row_bytes = values.shape
    state = QuantState(  # type: ignore[no-untyped-call]
        absmax=scales.flatten(),
        shape=torch.Size((math.prod(row_shape), 2 * row_bytes)),
        blocksize=NF4_BLOCK_SIZE,
        quant_type="nf4",
        dtype=dtype,
    )
    return dequantize_4bit(values.view(-1, 1), state).view(*row_shape, -1)
