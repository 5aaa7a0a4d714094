"""Grouped matrix multiplication for MoE layers, with weight gradients for a subset of experts.

Each input row is multiplied by its expert's weight matrix. The rows must be sorted by expert. There
are three equivalent implementations, none of which drops tokens:

- `Loop` runs one matmul per expert and needs one device sync per layer. It is used on CPUs and for
  large matmuls on most GPUs.
- `Tiles` runs four batched matmuls on at most twice as many rows and needs no device sync. It is
  used for small matmuls on most GPUs.
- `Grouped` runs a single grouped matmul, and needs a device sync only to skip large gradients of
  frozen experts. It is used on GPUs that have a grouped matmul kernel.

Compiled code calls them through the operators in `custom_ops.py`.

Shapes: S rows, E experts, O outputs, I inputs, G tiles, g tiles or experts per chunk, C rows per
tile, N experts that have fp32 weights.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import compress, groupby
from math import ceil
from statistics import fmean
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.models.moe.frozen import PackedStack
from decentra.runtime import devices

NUM_SLICES = 4  # on a GPU, a quarter of the matrices are dequantized at a time
MIN_LOOP_FLOPS = 1.6e8  # the smallest per-expert matmul that hides a GPU kernel launch
# On a CPU, `Loop` dequantizes small matrices in batches of this many values. Batching amortises the
# per-call overhead, which costs as much as dequantizing 50,000 values.
UNPACKED_VALUES = 1 << 18  # small enough to fit in the CPU cache
SYNC_FLOPS = 3e10  # what a GPU with a grouped kernel could compute during one device sync (50 us)
GROUPED_ALIGNMENT = 8  # the grouped kernel requires row sizes that are multiples of 16 bytes


@dataclass(frozen=True)
class Stack:
    """The weight matrices [O, I] of one projection for all experts in a layer.

    Attributes:
        num_experts: The number of experts, E.
        shape: The shape of each matrix, (O, I).
        exact: The unquantized fp32 weights, keyed by ascending expert index. May cover only some
            experts.
        frozen: A function that returns the remaining experts' packed weights on a given device, or
            None if `exact` covers all experts.
    """

    num_experts: int
    shape: tuple[int, int]
    exact: Mapping[int, Tensor]
    frozen: Callable[[torch.device], PackedStack] | None = None

    @property
    def trained(self) -> list[int]:
        """The experts whose matrices require a gradient."""
        return [number for number, matrix in self.exact.items() if matrix.requires_grad]

    def gather(self, device: torch.device, dtype: torch.dtype) -> Tensor:
        """Returns a differentiable copy [N, O, I] of `exact`, for one forward and backward pass."""
        if not self.exact:
            return torch.empty(0, *self.shape, device=device, dtype=dtype)
        if torch.compiler.is_compiling():
            return torch.stack(list(self.exact.values())).to(dtype)
        exact_NOI: Tensor = _Gather.apply(dtype, *self.exact.values())
        return exact_NOI


class _Gather(torch.autograd.Function):
    """Stacks and casts matrices in one pass over their memory."""

    @staticmethod
    def forward(ctx: Any, dtype: torch.dtype, *matrices: Tensor) -> Tensor:
        ctx.dtype = matrices[0].dtype
        stacked_NOI = matrices[0].new_empty(len(matrices), *matrices[0].shape, dtype=dtype)
        torch._foreach_copy_(stacked_NOI.unbind(), matrices)
        return stacked_NOI

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (grad_NOI,) = grads
        needs_grad = ctx.needs_input_grad[1:]
        if not all(needs_grad):  # a view would keep the memory of all N gradients alive
            grad_NOI = torch.stack(list(compress(grad_NOI.unbind(), needs_grad)))
        needed = iter(grad_NOI.to(ctx.dtype).unbind())
        return None, *(next(needed) if is_needed else None for is_needed in needs_grad)


class _Matrices:
    """Provides a `Stack`'s matrices for one matmul, with the dtype and device of `exact_NOI`."""

    def __init__(self, stack: Stack, exact_NOI: Tensor, *, is_transposed: bool) -> None:
        self._num_experts = stack.num_experts
        self._numbers = tuple(stack.exact)
        self._exact_NOI = exact_NOI
        self._packed = None if stack.frozen is None else stack.frozen(exact_NOI.device)
        self._is_transposed = is_transposed
        self.num_columns = stack.shape[0 if is_transposed else 1]

    def all(self) -> Tensor:
        """Returns the matrices of all experts."""
        if self._packed is None:
            return self._orient(self._exact_NOI)
        all_EOI = self._packed.unpack(slice(None), self._exact_NOI.dtype)
        if self._numbers:
            # This may write to the frozen storage, which reserves unused space for these experts.
            all_EOI.index_copy_(0, _to_device(self._numbers, all_EOI.device), self._exact_NOI)
        return self._orient(all_EOI)

    def select(self, experts_g: Tensor) -> Tensor:
        """Returns a copy of the given experts' matrices."""
        if self._packed is None:
            return self._orient(self._exact_NOI[experts_g])
        matrices_gOI = self._packed.unpack(experts_g, self._exact_NOI.dtype)
        if self._numbers:
            positions_g = _positions(self._numbers, self._num_experts, experts_g.device)[experts_g]
            is_exact_g11 = positions_g[:, None, None] >= 0
            matrices_gOI = torch.where(is_exact_g11, self._exact_NOI[positions_g], matrices_gOI)
        return self._orient(matrices_gOI)

    def each(self, numbers: Iterable[int]) -> Iterator[Tensor]:
        """Yields the matrices of the given experts. The indices must be in ascending order."""
        exact = dict(zip(self._numbers, self._orient(self._exact_NOI).unbind(), strict=True))
        unpacked = range(0)
        for number in numbers:
            if number in exact:
                yield exact[number]
                continue
            assert self._packed is not None
            if number not in unpacked:
                unpacked = range(number, number + self._unpack_batch_size(self._packed))
                experts = slice(number, unpacked.stop)
                frozen = self._orient(self._packed.unpack(experts, self._exact_NOI.dtype)).unbind()
            yield frozen[number - unpacked.start]

    def _unpack_batch_size(self, packed: PackedStack) -> int:
        if not self._exact_NOI.is_cpu:
            return ceil(self._num_experts / NUM_SLICES)
        return max(1, UNPACKED_VALUES // (packed.values_EOW.shape[1] * packed.num_inputs))

    def _orient(self, matrices: Tensor) -> Tensor:
        return matrices.mT if self._is_transposed else matrices


@lru_cache(maxsize=64)
def _to_device(numbers: tuple[int, ...], device: torch.device) -> Tensor:
    """Returns the numbers as a tensor. Cached to avoid a blocking device copy."""
    return torch.tensor(numbers, device=device)


@lru_cache(maxsize=64)
def _positions(numbers: tuple[int, ...], num_experts: int, device: torch.device) -> Tensor:
    """Returns each expert's index in `numbers`, or -1. Cached to avoid a blocking device copy."""
    positions = {number: position for position, number in enumerate(numbers)}
    return torch.tensor([positions.get(expert, -1) for expert in range(num_experts)], device=device)


def count_rows(expert_S: Tensor, num_experts: int) -> Tensor:
    """Returns the number of rows per expert. `bincount` would synchronise with the device."""
    numbers = torch.arange(num_experts + 1, device=expert_S.device, dtype=expert_S.dtype)
    return torch.searchsorted(expert_S, numbers).diff()


class Grouping(ABC):
    """Base class that groups input rows by expert for one forward pass of an MoE layer.

    Args:
        expert_S: The expert index of each row (int64), in ascending order.
        counts_E: The number of rows per expert, from `count_rows`.
        host_counts_E: A copy of `counts_E` on the CPU, if there is one. It saves a device sync.
    """

    def __init__(
        self, expert_S: Tensor, counts_E: Tensor, host_counts_E: Tensor | None = None
    ) -> None:
        self.expert_S = expert_S
        self.counts_E = counts_E
        self._readable_counts_E = counts_E if host_counts_E is None else host_counts_E

    def linear(self, x_SI: Tensor, stack: Stack, exact_NOI: Tensor) -> Tensor:
        """Returns `x @ W.T` with shape [S, O] and the dtype of x, using each row's expert weight W.

        `exact_NOI` is the result of `stack.gather`. Every trained matrix receives a gradient, even
        if its expert has no rows. Otherwise DistributedDataParallel would wait for it.
        """
        y_SO: Tensor = _GroupedLinear.apply(x_SI, exact_NOI, self, stack)
        return y_SO

    def output(self, x_SI: Tensor, stack: Stack, exact_NOI: Tensor) -> Tensor:
        """Computes `linear` without autograd."""
        return self._multiply(x_SI, _Matrices(stack, exact_NOI, is_transposed=True))

    def input_gradient(self, grad_SO: Tensor, stack: Stack, exact_NOI: Tensor) -> Tensor:
        """Returns `grad @ W` with shape [S, I]."""
        return self._multiply(grad_SO, _Matrices(stack, exact_NOI, is_transposed=False))

    @abstractmethod
    def weight_gradient(self, grad_SO: Tensor, x_SI: Tensor, stack: Stack) -> Tensor:
        """Returns `grad.T @ x` with shape [N, O, I]. It is valid only for the trained experts."""

    @abstractmethod
    def _multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        """Multiplies each row by its expert's matrix and returns the result, with shape [S, O]."""

    @cached_property
    def _counts(self) -> list[int]:
        return self._readable_counts_E.tolist()


class Loop(Grouping):
    """Runs one matmul per expert, skipping experts without rows. This is cache-friendly on CPUs."""

    def weight_gradient(self, grad_SO: Tensor, x_SI: Tensor, stack: Stack) -> Tensor:
        grads = grad_SO.T.split_with_sizes(self._counts, dim=1)
        inputs = x_SI.split_with_sizes(self._counts)
        result_NOI = x_SI.new_zeros(len(stack.exact), *stack.shape)
        for (number, matrix), result_OI in zip(stack.exact.items(), result_NOI, strict=True):
            if matrix.requires_grad and self._counts[number]:
                torch.mm(grads[number], inputs[number], out=result_OI)
        return result_NOI

    def _multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        nonzero_counts = {number: count for number, count in enumerate(self._counts) if count}
        sizes = list(nonzero_counts.values())
        y_SO = x_SI.new_empty(len(x_SI), matrices_EIO.num_columns)
        for rows, matrix_IO, results in zip(
            x_SI.split_with_sizes(sizes),
            matrices_EIO.each(nonzero_counts),
            y_SO.split_with_sizes(sizes),
            strict=True,
        ):
            torch.mm(rows, matrix_IO, out=results)
        return y_SO


class Tiles(Grouping):
    """Runs batched matmuls on equally sized tiles, as in MegaBlocks (arXiv 2211.15841, section 5).

    The tile size is the mean number of rows per expert. Each expert uses as many tiles as needed,
    and its last tile is zero-padded. At most 2 * E tiles are therefore required, and the tensor
    shapes do not depend on the routing.
    """

    def __init__(
        self, expert_S: Tensor, counts_E: Tensor, host_counts_E: Tensor | None = None
    ) -> None:
        super().__init__(expert_S, counts_E, host_counts_E)
        num_rows, num_experts = len(expert_S), len(counts_E)
        self._tile_size = ceil(num_rows / num_experts)
        max_padding = min(num_experts, num_rows) * (self._tile_size - 1)
        num_tiles = (num_rows + max_padding) // self._tile_size

        num_tiles_E = (self.counts_E + (self._tile_size - 1)) // self._tile_size
        tile_ends_E = num_tiles_E.cumsum(dim=0)
        tiles_G = torch.arange(num_tiles, device=expert_S.device)
        # Unused tiles are assigned to the last expert.
        self._expert_G = torch.searchsorted(tile_ends_E[:-1], tiles_G, right=True)

        padding_E = num_tiles_E * self._tile_size - self.counts_E
        padding_before_E = padding_E.cumsum(dim=0) - padding_E
        rows_S = torch.arange(num_rows, device=expert_S.device)
        self._padded_row_S = rows_S + padding_before_E[expert_S]

    def weight_gradient(self, grad_SO: Tensor, x_SI: Tensor, stack: Stack) -> Tensor:
        numbers_N1 = _to_device(tuple(stack.exact), x_SI.device)[:, None]
        sums_NOI = x_SI.new_zeros(len(stack.exact), *stack.shape, dtype=torch.float32)
        for expert_g, grad_gCO, x_gCI in self._slices(self._pad(grad_SO), self._pad(x_SI)):
            by_tile_gOI = grad_gCO.mT @ x_gCI
            # Sum each expert's tiles with a matmul, because GPU `index_add` is nondeterministic.
            is_match_Ng = (expert_g == numbers_N1).to(x_SI.dtype)
            sums_NOI += torch.tensordot(is_match_Ng, by_tile_gOI, dims=1)
        return sums_NOI.to(x_SI.dtype)

    def _multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        slices = self._slices(self._pad(x_SI))
        y_GCO = torch.cat([x_gCI @ matrices_EIO.select(expert_g) for expert_g, x_gCI in slices])
        return y_GCO.flatten(0, 1).index_select(0, self._padded_row_S)

    def _pad(self, x_SI: Tensor) -> Tensor:
        x_GCI = x_SI.new_zeros(len(self._expert_G), self._tile_size, x_SI.shape[1])
        x_GCI.flatten(0, 1).index_copy_(0, self._padded_row_S, x_SI)
        return x_GCI

    def _slices(self, *by_tile: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Splits the tiles into chunks and yields each chunk's expert indices and tensors."""
        return zip(
            *(tensor.chunk(NUM_SLICES) for tensor in (self._expert_G, *by_tile)), strict=True
        )


class Grouped(Grouping):
    """Uses `F.grouped_mm`, which falls back to a loop with a device sync if there is no kernel."""

    def weight_gradient(self, grad_SO: Tensor, x_SI: Tensor, stack: Stack) -> Tensor:
        grad_SO, x_SI = grad_SO.contiguous(), x_SI.contiguous()
        trained = stack.trained
        frozen_flops = 2 * grad_SO.numel() * x_SI.shape[1] * (1 - len(trained) / stack.num_experts)
        if frozen_flops < SYNC_FLOPS:
            all_EOI = _sum_outer_products(grad_SO, x_SI, self.counts_E)
            if stack.frozen is None:
                return all_EOI
            return all_EOI[_to_device(tuple(stack.exact), x_SI.device)]

        result_NOI = x_SI.new_zeros(len(stack.exact), *stack.shape)
        for experts in _consecutive_runs(trained):
            rows = slice(sum(self._counts[: experts.start]), sum(self._counts[: experts.stop]))
            if rows.start < rows.stop:
                first = list(stack.exact).index(experts.start)
                counts_g = self.counts_E[experts.start : experts.stop]
                results_gOI = _sum_outer_products(grad_SO[rows], x_SI[rows], counts_g)
                result_NOI[first : first + len(experts)] = results_gOI
        return result_NOI

    def _multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        ends_E = self.counts_E.cumsum(dim=0, dtype=torch.int32)
        return F.grouped_mm(x_SI.contiguous(), matrices_EIO.all(), offs=ends_E)


def _sum_outer_products(grad_SO: Tensor, x_SI: Tensor, counts_g: Tensor) -> Tensor:
    """Returns `grad.T @ x` for each group of consecutive rows, with shape [g, O, I]."""
    results_gOI = F.grouped_mm(grad_SO.T, x_SI, offs=counts_g.cumsum(dim=0, dtype=torch.int32))
    # The kernel leaves the output uninitialised for groups with no rows (pytorch#172439).
    return results_gOI.masked_fill_(counts_g[:, None, None] == 0, 0)


def _consecutive_runs(numbers: Sequence[int]) -> Iterator[range]:
    """Splits ascending numbers into ranges."""
    for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        members = [number for _, number in run]
        yield range(members[0], members[-1] + 1)


def best_grouping(
    x_SI: Tensor, num_experts: int, widths: Sequence[tuple[int, ...]]
) -> type[Grouping]:
    """Returns the `Grouping` class that is expected to be fastest for the given problem size.

    On GPUs without a grouped kernel, `Tiles` performs about twice the necessary computation,
    whereas `Loop` incurs one kernel launch per expert. A launch takes about 8 us, which equals
    1.6e8 FLOPs on a 20 TFLOP/s consumer GPU. `Loop` is selected if the average per-expert matmul,
    2 * (S / E) * O * I FLOPs, is at least that large, because computation then hides the launch
    overhead. The launch time and throughput are assumptions; `decentra doctor --train` measures
    the actual values.

    Args:
        x_SI: The input rows, on the compute device.
        num_experts: The number of experts, E.
        widths: The dimensions of each projection: (O, I), followed by the adapter rank if any.
    """
    if x_SI.is_cpu:
        return Loop
    if len(x_SI) < num_experts:  # e.g. in generation; `Tiles` unpacks only the selected experts
        return Tiles
    is_aligned = all(width % GROUPED_ALIGNMENT == 0 for shape in widths for width in shape)
    if is_aligned and x_SI.dtype == torch.bfloat16 and devices.has_grouped_kernel(x_SI.device):
        return Grouped
    product_flops = 2 * len(x_SI) / num_experts * fmean(shape[0] * shape[1] for shape in widths)
    return Loop if product_flops >= MIN_LOOP_FLOPS else Tiles


class _GroupedLinear(torch.autograd.Function):
    """Autograd function for the grouped linear layer.

    To save memory, frozen weights are dequantized again in the backward pass, and the input is
    saved only if at least one weight requires a gradient.
    """

    @staticmethod
    def forward(
        ctx: Any, x_SI: Tensor, exact_NOI: Tensor, grouping: Grouping, stack: Stack
    ) -> Tensor:
        ctx.grouping = grouping
        ctx.stack = stack
        ctx.save_for_backward(x_SI if exact_NOI.requires_grad else None, exact_NOI)
        return grouping.output(x_SI, stack, exact_NOI)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (grad_SO,) = grads
        x_SI, exact_NOI = ctx.saved_tensors
        grad_SI = grad_NOI = None
        if ctx.needs_input_grad[0]:
            grad_SI = ctx.grouping.input_gradient(grad_SO, ctx.stack, exact_NOI)
        if ctx.needs_input_grad[1]:
            grad_NOI = ctx.grouping.weight_gradient(grad_SO, x_SI, ctx.stack)
        return grad_SI, grad_NOI, None, None
