"""Stores the weights of a layer's frozen experts in 32, 16, 8 or 4 bits.

A peer that trains only a subset of an MoE model's experts still needs the others for the forward
pass. It stores them frozen and packed, that is, converted to the chosen bit width. All frozen
weights of a layer share one byte buffer, so a layer that is offloaded to CPU memory can be
transferred to the device with a single copy.

Shapes: E experts, G selected experts, O outputs, I inputs, R rows per write, W stored values per
row, C scales per row, N bytes per layer.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy from bitsandbytes.functional import QuantState, dequantize_4bit, quantize_4bit

from decentra.models.moe.offloading import Prefetcher
from decentra.runtime import devices
from decentra.storage.mapped import mapped_zeros

NF4_BLOCK_SIZE = 64  # number of values per quantization scale
INT8_MAX = 127
DTYPES_BY_BITS = {32: torch.float32, 16: torch.bfloat16, 8: torch.int8, 4: torch.uint8}
# Values and scales are aligned to this many bytes, because kernels use vectorised loads.
ALIGNMENT_BYTES = 256

ExpertIndex = int | slice | Tensor  # an expert index, a slice, or an int64 [G] index tensor


@dataclass(frozen=True)
class FrozenStorage:
    """The storage format and location of frozen expert weights.

    Attributes:
        bits: 32 (fp32), 16 (bf16), 8 (int8 with one scale per row), or 4 (NF4 with one scale per
            64 values; arXiv 2305.14314, section 3).
        is_offloaded: Whether to offload the weights to CPU memory, with only two layers on the
            device at a time.
        folder: If set, the weights are memory-mapped from files in this folder, which implies
            offloading.
    """

    bits: int = 32
    is_offloaded: bool = False
    folder: Path | None = None

    @property
    def is_on_host(self) -> bool:
        """Whether the weights are offloaded to CPU memory or to memory-mapped files."""
        return self.is_offloaded or self.folder is not None


@dataclass(frozen=True)
class PackedStack:
    """The packed weights of one projection for all experts, as views into the layer's buffer.

    Attributes:
        values_EOW: The packed values, with the dtype given by `DTYPES_BY_BITS`.
        scales_EOC: The fp32 quantization scales. C is 0 for 32-bit and 16-bit storage.
        bits: The storage precision. See `FrozenStorage`.
        num_inputs: The number of input features, I.
    """

    values_EOW: Tensor
    scales_EOC: Tensor
    bits: int
    num_inputs: int

    def unpack(self, experts: ExpertIndex, dtype: torch.dtype) -> Tensor:
        """Returns the selected experts' dequantized weights, with shape [O, I] or [G, O, I].

        The result may be a view of the stored tensor, so treat it as read-only.
        """
        values = self.values_EOW[experts]
        if self.bits >= 16:
            return values.to(dtype)
        scales = self.scales_EOC[experts]
        if self.bits == 8:
            return values.to(dtype).mul_(scales)
        return _unpack_nf4(values, scales, dtype)[..., : self.num_inputs]


class FrozenExperts(nn.Module):
    """Holds the packed frozen weights of all experts in one layer.

    The buffer reserves space for every expert matrix. It is freed while no matrix is frozen.

    Args:
        shapes: The shape (E, O, I) of each projection, keyed by name. All matrices are initially
            frozen and zero.
        storage: The storage format and location.
        device: The compute device.
        prefetcher: The model's prefetcher, which copies offloaded layers to the device.

    Attributes:
        trained: The (projection name, expert index) pairs of the matrices that are not frozen.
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

        self._spans: dict[str, tuple[slice, slice]] = {}  # byte ranges of the values and scales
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
        """Returns a projection's packed weights, fetching them to `device` if one is given."""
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

    def get_writable_stack(self, name: str) -> PackedStack:
        """Returns a projection's packed weights for writing and invalidates the device copy."""
        self._prefetcher.forget(self._layer)
        return self.stack(name)

    def mark_frozen(self, place: tuple[str, int], device: torch.device) -> None:
        """Marks a (projection, expert) pair as frozen, reallocating the buffer if it was freed."""
        if self.packed_N is None:
            self._prefetcher.forget(self._layer)
            self.packed_N = self._allocate(device)
        self.trained.remove(place)

    def mark_trained(self, place: tuple[str, int]) -> None:
        """Marks a (projection, expert) pair as trained, and frees the buffer if none is frozen."""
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
        """Allocates the storage as a parameter. DDP would broadcast a buffer on every forward."""
        if self.storage.folder is not None:
            zeros_N = mapped_zeros(self.storage.folder, (self._num_bytes,), torch.uint8)
        else:
            target_device = "cpu" if self.storage.is_offloaded else device
            zeros_N = torch.zeros(self._num_bytes, dtype=torch.uint8, device=target_device)
        packed_N = nn.Parameter(zeros_N, requires_grad=False)
        if self.storage.is_offloaded and self.storage.folder is None:
            devices.pin(packed_N, device)
        return packed_N

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Applies `fn` unless the weights are offloaded, so `model.to` leaves them on the CPU."""
        if not self.storage.is_on_host:
            super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        return self


@dataclass(frozen=True)
class FrozenMatrix:
    """A handle to one expert's projection matrix within `FrozenExperts`."""

    layer: FrozenExperts
    name: str
    number: int

    @property
    def shape(self) -> tuple[int, int]:
        """The matrix shape, (O, I)."""
        return self.layer.shapes[self.name][1:]

    @property
    def place(self) -> tuple[str, int]:
        return self.name, self.number

    def read(self) -> Tensor:
        """Returns the dequantized matrix (fp32 [O, I]) on its storage device. Do not modify it."""
        return self.layer.stack(self.name).unpack(self.number, torch.float32)

    def write(self, exact_RI: Tensor, rows: slice = slice(None)) -> None:
        """Quantizes `exact_RI` to the storage format and writes it to the given rows."""
        values, scales = pack_rows(exact_RI.detach(), self.layer.storage.bits)
        self.write_packed(values, scales, rows)

    def write_packed(self, values: Tensor, scales: Tensor, rows: slice) -> None:
        """Overwrites the given rows with values and scales returned by `pack_rows`."""
        stack = self.layer.get_writable_stack(self.name)
        stack.values_EOW[self.number, rows] = values
        stack.scales_EOC[self.number, rows] = scales


def packed_widths(num_columns: int, bits: int) -> tuple[int, int]:
    """Returns the number of stored values and scales per row for a matrix with `num_columns`."""
    if bits >= 16:
        return num_columns, 0
    if bits == 8:
        return num_columns, 1
    num_scales = math.ceil(num_columns / NF4_BLOCK_SIZE)
    return num_scales * NF4_BLOCK_SIZE // 2, num_scales  # two 4-bit values per byte


def pack_rows(exact_RI: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Quantizes rows and returns (values, scales), with the widths given by `packed_widths`."""
    if bits >= 16:
        return exact_RI.to(DTYPES_BY_BITS[bits]), exact_RI[:, :0]
    pack = _pack_nf4 if bits == 4 else _pack_int8
    return pack(exact_RI.float())


def _pack_int8(exact_RI: Tensor) -> tuple[Tensor, Tensor]:
    scales_R1 = exact_RI.abs().amax(dim=1, keepdim=True) / INT8_MAX
    divisors_R1 = scales_R1.clamp_min(torch.finfo(torch.float32).tiny)
    return (exact_RI / divisors_R1).round_().to(torch.int8), scales_R1


def _pack_nf4(exact_RI: Tensor) -> tuple[Tensor, Tensor]:
    """Quantizes rows to NF4. Each row is padded so that no quantization block spans two rows."""
    num_rows, num_columns = exact_RI.shape
    padded = F.pad(exact_RI, (0, -num_columns % NF4_BLOCK_SIZE)).contiguous()
    packed, state = quantize_4bit(padded, blocksize=NF4_BLOCK_SIZE, quant_type="nf4")
    return packed.view(num_rows, -1), state.absmax.view(num_rows, -1)


def _unpack_nf4(values: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    *row_shape, row_bytes = values.shape
    state = QuantState(  # type: ignore[no-untyped-call]
        absmax=scales.flatten(),
        shape=torch.Size((math.prod(row_shape), 2 * row_bytes)),
        blocksize=NF4_BLOCK_SIZE,
        quant_type="nf4",
        dtype=dtype,
    )
    return dequantize_4bit(values.view(-1, 1), state).view(*row_shape, -1)
