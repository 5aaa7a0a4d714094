"""Multiplies each row of a batch with the matrix of its expert, with a gradient for some experts.

The rows are sorted by expert. There are three ways, which give the same result and drop no row:

| | where | products | waits for the device |
|---|---|---|---|
| `Loop` | a CPU; large products on most GPUs | one for each expert | once in a layer |
| `Tiles` | small products on most GPUs | four batched ones, on at most twice the rows | never |
| `Grouped` | GPUs with a kernel for it | one | never |

Shapes: S rows, E experts, O outputs, I inputs, G tiles, g some of them, C rows of a tile,
N experts with exact matrices or with a gradient.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import ceil
from statistics import fmean
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.models.moe.frozen import PackedStack
from decentra.runtime import devices

NUM_SLICES = 4  # a GPU unpacks a quarter of the matrices at a time
MIN_LOOP_FLOPS = 1.6e8  # see `best_grouping`
# On a CPU, `Loop` unpacks small matrices together: a call costs as much as 50,000 values.
UNPACKED_VALUES = 1 << 18  # few enough to stay in a CPU's cache
GROUPED_ALIGNMENT = 8  # the grouped kernel takes rows of whole 16 bytes


@dataclass(frozen=True)
class Stack:
    """One matrix [O, I] for each expert of a layer.

    Attributes:
        num_experts: E.
        exact: The fp32 parameters of some experts, by their number.
        frozen: Returns the matrices of the others on a device. None if there are no others.
    """

    num_experts: int
    exact: Mapping[int, Tensor]
    frozen: Callable[[torch.device], PackedStack] | None = None


class _Matrices:
    """Reads a stack in the dtype and on the device of `like`. It lives for one product."""

    def __init__(self, stack: Stack, like: Tensor, *, is_transposed: bool) -> None:
        self._stack = stack
        self._packed = None if stack.frozen is None else stack.frozen(like.device)
        self._dtype = like.dtype
        self._is_on_cpu = like.is_cpu
        self._is_transposed = is_transposed

    def __getitem__(self, experts: slice | Tensor) -> Tensor:
        return self._orient(self._read(experts))

    def each(self, numbers: Iterable[int]) -> Iterator[Tensor]:
        """Yields the matrices of these experts, whose numbers ascend."""
        exact = self._stack.exact
        unpacked = range(0)
        for number in numbers:
            if number in exact:
                yield self._orient(exact[number].to(self._dtype))
                continue
            assert self._packed is not None
            if number not in unpacked:
                unpacked = range(number, number + self._num_unpacked_together(self._packed))
                frozen_gOI = self._packed.unpack(slice(number, unpacked.stop), self._dtype)
                oriented = self._orient(frozen_gOI)
            yield oriented[number - unpacked.start]

    def _num_unpacked_together(self, packed: PackedStack) -> int:
        if not self._is_on_cpu:
            return ceil(self._stack.num_experts / NUM_SLICES)
        return max(1, UNPACKED_VALUES // (packed.values_EOW.shape[1] * packed.num_inputs))

    def _orient(self, matrices: Tensor) -> Tensor:
        return matrices.mT if self._is_transposed else matrices

    def _read(self, experts: slice | Tensor) -> Tensor:
        exact = self._stack.exact
        if self._packed is None:
            return self._exact_NOI[experts]
        frozen_gOI = self._packed.unpack(experts, self._dtype)
        if not exact:
            return frozen_gOI
        positions_E = _positions(tuple(exact), self._stack.num_experts, frozen_gOI.device)
        positions_g = positions_E[experts]
        is_exact_g11 = positions_g[:, None, None] >= 0
        return torch.where(is_exact_g11, self._exact_NOI[positions_g], frozen_gOI)

    @cached_property
    def _exact_NOI(self) -> Tensor:
        return torch.stack(list(self._stack.exact.values())).to(self._dtype)


@lru_cache(maxsize=64)
def _positions(numbers: tuple[int, ...], num_experts: int, device: torch.device) -> Tensor:
    """Returns each expert's position in `numbers`, or -1. Copying it to a device is a wait."""
    positions = {number: position for position, number in enumerate(numbers)}
    return torch.tensor([positions.get(each, -1) for each in range(num_experts)], device=device)


class Grouping(ABC):
    """The rows of one forward pass of a layer.

    Args:
        expert_S: The expert of each row, int64, ascending.
        num_experts: E.

    Attributes:
        ends_E: The row after the last one of each expert.
        counts_E: The rows of each expert.
    """

    def __init__(self, expert_S: Tensor, num_experts: int) -> None:
        self.expert_S = expert_S
        self.num_experts = num_experts
        numbers_E = torch.arange(num_experts, device=expert_S.device)
        # Not `bincount`, which waits for the device to learn the length of its result.
        self.ends_E = torch.searchsorted(expert_S, numbers_E, right=True)
        self.counts_E = self.ends_E - torch.searchsorted(expert_S, numbers_E)

    def linear(self, x_SI: Tensor, stack: Stack) -> Tensor:
        """Returns `x @ W.T` with each row's own W, [S, O], in the dtype of x.

        Every exact matrix with `requires_grad` gets a gradient, also if its expert has no rows.
        Otherwise DistributedDataParallel would wait for the missing ones.
        """
        trained = {number: matrix for number, matrix in stack.exact.items() if matrix.requires_grad}
        y_SO: Tensor = _GroupedLinear.apply(  # type: ignore[no-untyped-call]
            x_SI, self, stack, tuple(trained), *trained.values()
        )
        return y_SO

    @abstractmethod
    def multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        """Returns the product of each row with its expert's matrix, [S, O]."""

    @abstractmethod
    def gradients(self, grad_SO: Tensor, x_SI: Tensor, numbers: tuple[int, ...]) -> list[Tensor]:
        """Returns `grad.T @ x` over the rows of each of these experts, fp32 [O, I]."""


class Loop(Grouping):
    """One product for each expert that has rows. Its matrix stays in a CPU's cache meanwhile."""

    def multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        busy = {number: count for number, count in enumerate(self._counts) if count}
        pairs = zip(torch.split(x_SI, list(busy.values())), matrices_EIO.each(busy), strict=True)
        return torch.cat([rows @ matrix_IO for rows, matrix_IO in pairs])

    def gradients(self, grad_SO: Tensor, x_SI: Tensor, numbers: tuple[int, ...]) -> list[Tensor]:
        grads = torch.split(grad_SO.T, self._counts, dim=1)
        inputs = torch.split(x_SI, self._counts)
        return [(grads[number] @ inputs[number]).float() for number in numbers]

    @cached_property
    def _counts(self) -> list[int]:
        return self.counts_E.tolist()


class Tiles(Grouping):
    """Batched products on tiles of equal size, as in MegaBlocks (arXiv 2211.15841, section 5).

    A tile has the mean number of rows of an expert. An expert fills as many tiles as it needs, and
    pads its last one with zeros. So no routing needs more than 2 E tiles, and the shapes do not
    depend on it.
    """

    def __init__(self, expert_S: Tensor, num_experts: int) -> None:
        super().__init__(expert_S, num_experts)
        num_rows = len(expert_S)
        self._tile_size = ceil(num_rows / num_experts)
        max_padding = min(num_experts, num_rows) * (self._tile_size - 1)
        num_tiles = (num_rows + max_padding) // self._tile_size

        num_tiles_E = (self.counts_E + (self._tile_size - 1)) // self._tile_size
        tile_ends_E = num_tiles_E.cumsum(dim=0)
        tiles_G = torch.arange(num_tiles, device=expert_S.device)
        # The tiles that are left over go to the last expert.
        self._expert_G = torch.searchsorted(tile_ends_E[:-1], tiles_G, right=True)

        padding_E = num_tiles_E * self._tile_size - self.counts_E
        padding_before_E = padding_E.cumsum(dim=0) - padding_E
        rows_S = torch.arange(num_rows, device=expert_S.device)
        self._padded_row_S = rows_S + padding_before_E[expert_S]

    def multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        slices = self._slices(self._pad(x_SI))
        y_GCO = torch.cat([x_gCI @ matrices_EIO[expert_g] for expert_g, x_gCI in slices])
        return y_GCO.flatten(0, 1).index_select(0, self._padded_row_S)

    def gradients(self, grad_SO: Tensor, x_SI: Tensor, numbers: tuple[int, ...]) -> list[Tensor]:
        positions_E = _positions(numbers, self.num_experts, x_SI.device)
        positions_N1 = torch.arange(len(numbers), device=x_SI.device)[:, None]
        shape = (len(numbers), grad_SO.shape[1], x_SI.shape[1])
        sums_NOI = x_SI.new_zeros(shape, dtype=torch.float32)
        for expert_g, grad_gCO, x_gCI in self._slices(self._pad(grad_SO), self._pad(x_SI)):
            by_tile_gOI = grad_gCO.mT @ x_gCI
            # A product sums an expert's tiles in a fixed order; `index_add` would not on a GPU.
            is_own_Ng = (positions_E[expert_g] == positions_N1).to(x_SI.dtype)
            sums_NOI += torch.tensordot(is_own_Ng, by_tile_gOI, dims=1)
        return list(sums_NOI.unbind())

    def _pad(self, x_SI: Tensor) -> Tensor:
        x_GCI = x_SI.new_zeros(len(self._expert_G), self._tile_size, x_SI.shape[1])
        x_GCI.flatten(0, 1).index_copy_(0, self._padded_row_S, x_SI)
        return x_GCI

    def _slices(self, *by_tile: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yields the experts of some tiles, and those tiles of each argument."""
        return zip(*(each.chunk(NUM_SLICES) for each in (self._expert_G, *by_tile)), strict=True)


class Grouped(Grouping):
    """torch's grouped product. Where it is not one kernel, it loops and waits for the device."""

    def multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        return F.grouped_mm(x_SI.contiguous(), matrices_EIO[:], offs=self._offsets_E)

    def gradients(self, grad_SO: Tensor, x_SI: Tensor, numbers: tuple[int, ...]) -> list[Tensor]:
        all_EOI = F.grouped_mm(grad_SO.contiguous().T, x_SI.contiguous(), offs=self._offsets_E)
        # The kernel does not write the result of an expert without rows (pytorch issue 172439).
        all_EOI.masked_fill_(self.counts_E[:, None, None] == 0, 0)
        return list(torch.stack([all_EOI[number] for number in numbers]).float().unbind())

    @cached_property
    def _offsets_E(self) -> Tensor:
        return self.ends_E.int()


def best_grouping(
    x_SI: Tensor, num_experts: int, widths: Sequence[tuple[int, ...]]
) -> type[Grouping]:
    """Returns the way that should be fastest for these rows, and for matrices of these widths.

    Without the grouped kernel, `Tiles` computes about twice the needed products, and `Loop` pays a
    call for each. A call takes about 8 us, in which a gaming GPU of 20 TFLOP/s makes 1.6e8
    operations. So `Loop` is chosen if an expert's mean product, of 2 (S / E) O I operations, has at
    least so many: the GPU then computes one product while the next is being launched. Both figures
    are assumed; `decentra doctor --train` measures them.

    Args:
        x_SI: The rows, on their device.
        num_experts: E.
        widths: Of each projection: O, I, and the rank of its adapter if it has one.
    """
    if x_SI.is_cpu:
        return Loop
    if len(x_SI) < num_experts:  # as in generation: only the chosen experts are then unpacked
        return Tiles
    is_aligned = all(width % GROUPED_ALIGNMENT == 0 for each in widths for width in each)
    if is_aligned and x_SI.dtype == torch.bfloat16 and devices.has_grouped_kernel(x_SI.device):
        return Grouped
    product_flops = 2 * len(x_SI) / num_experts * fmean(each[0] * each[1] for each in widths)
    return Loop if product_flops >= MIN_LOOP_FLOPS else Tiles


class _GroupedLinear(torch.autograd.Function):
    """Unpacks the matrices again in the backward pass, and keeps x only for trained ones."""

    @staticmethod
    def forward(
        ctx: Any,
        x_SI: Tensor,
        grouping: Grouping,
        stack: Stack,
        trained_numbers: tuple[int, ...],
        *_trained: Tensor,
    ) -> Tensor:
        ctx.grouping = grouping
        ctx.stack = stack
        ctx.trained_numbers = trained_numbers
        if trained_numbers:
            ctx.save_for_backward(x_SI)
        return grouping.multiply(x_SI, _Matrices(stack, x_SI, is_transposed=True))

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (grad_SO,) = grads
        matrix_grads = []
        if ctx.trained_numbers:
            (x_SI,) = ctx.saved_tensors
            matrix_grads = ctx.grouping.gradients(grad_SO, x_SI, ctx.trained_numbers)
        grad_SI = None
        if ctx.needs_input_grad[0]:
            matrices_EOI = _Matrices(ctx.stack, grad_SO, is_transposed=False)
            grad_SI = ctx.grouping.multiply(grad_SO, matrices_EOI)
        return grad_SI, None, None, None, *matrix_grads
