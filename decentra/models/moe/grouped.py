"""Grouped matrix multiplication for MoE layers, with weight gradients for a subset of experts.

Each input row is multiplied by its expert's weight matrix. The rows must be sorted by expert. There
are three equivalent implementations, none of which drops tokens:

- `Loop` runs one matmul per expert. It computes only what is needed, but has many kernel launches
  and one device sync per layer. CPUs always use it.
- `Tiles` runs a batched matmul on a third more rows, and needs no device sync.
- `Grouped` runs torch's grouped matmul, which has a kernel only for data-centre GPUs.

Which one is fastest depends on the GPU and on the CPU that drives it, so `grouping_tuner.py` times
them. Compiled code calls them through the operators in `custom_ops.py`.

Shapes: S rows, E experts, O outputs, I inputs, G tiles, g tiles or experts per chunk, C rows per
tile, N experts that have fp32 weights.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, reduce
from itertools import compress
from math import ceil, prod
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.models.moe.frozen import PackedStack
from decentra.runtime import devices

# Weights are copied or dequantized in chunks of this many values, or of one matrix. A GPU needs
# large chunks to hide its kernel launches, and a CPU chunks that fit in its cache.
DEVICE_CHUNK_VALUES = 1 << 25
CPU_CHUNK_VALUES = 1 << 18
TILES_PER_EXPERT = 4  # an expert with the mean number of rows fills all but one of them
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

    def gather(
        self, device: torch.device, dtype: torch.dtype, *, accumulates_in_place: bool = False
    ) -> Tensor:
        """Returns a differentiable copy [N, O, I] of `exact`, for one forward and backward pass.

        Args:
            device: The compute device.
            dtype: The compute dtype.
            accumulates_in_place: Whether the backward pass adds to existing gradients with one
                kernel, where autograd launches one per matrix. This bypasses gradient hooks, such
                as those of DDP.
        """
        if not self.exact:
            return torch.empty(0, *self.shape, device=device, dtype=dtype)
        if torch.compiler.is_compiling():
            return torch.stack(list(self.exact.values())).to(dtype)
        exact_NOI: Tensor = _Gather.apply(dtype, accumulates_in_place, *self.exact.values())
        return exact_NOI


class _Gather(torch.autograd.Function):
    """Stacks and casts matrices in one pass over their memory."""

    @staticmethod
    def forward(ctx: Any, dtype: torch.dtype, accumulates: bool, *matrices: Tensor) -> Tensor:
        ctx.dtype = matrices[0].dtype
        ctx.accumulated = [each for each in matrices if each.requires_grad] if accumulates else []
        stacked_NOI = matrices[0].new_empty(len(matrices), *matrices[0].shape, dtype=dtype)
        torch._foreach_copy_(stacked_NOI.unbind(), matrices)
        return stacked_NOI

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (grad_NOI,) = grads
        needs_grad = ctx.needs_input_grad
        if not all(needs_grad[2:]):  # a view would keep the memory of all N gradients alive
            grad_NOI = torch.stack(list(compress(grad_NOI.unbind(), needs_grad[2:])))
        gradients = grad_NOI.to(ctx.dtype).unbind()
        sums = [matrix.grad for matrix in ctx.accumulated]
        if sums and all(each is not None for each in sums):
            torch._foreach_add_(sums, gradients)
            return (None,) * len(needs_grad)
        needed = iter(gradients)
        return tuple(next(needed) if is_needed else None for is_needed in needs_grad)


class _Matrices:
    """Provides a `Stack`'s matrices for one matmul, with the dtype and device of `exact_NOI`."""

    def __init__(self, stack: Stack, exact_NOI: Tensor, *, is_transposed: bool) -> None:
        self._num_experts = stack.num_experts
        self._numbers = tuple(stack.exact)
        self._exact_NOI = exact_NOI
        self._packed = None if stack.frozen is None else stack.frozen(exact_NOI.device)
        self._is_transposed = is_transposed
        self.num_columns = stack.shape[0 if is_transposed else 1]
        self.chunk_size = _chunk_size(stack, exact_NOI.device)

    @cached_property
    def all(self) -> Tensor:
        """The matrices of all experts."""
        if self._packed is None:
            return self._orient(self._exact_NOI)
        all_EOI = self._packed.unpack(slice(None), self._exact_NOI.dtype)
        if self._numbers:
            # This may write to the frozen storage, which reserves unused space for these experts.
            all_EOI.index_copy_(0, _to_device(self._numbers, all_EOI.device), self._exact_NOI)
        return self._orient(all_EOI)

    def select(self, experts_g: Tensor, *, is_sparse: bool) -> Tensor:
        """Returns a copy of the given experts' matrices. If `is_sparse`, unpacks no others."""
        if is_sparse and self._packed is not None and not self._numbers:
            return self._orient(self._packed.unpack(experts_g, self._exact_NOI.dtype))
        return self._orient(self._orient(self.all).index_select(0, experts_g))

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
                unpacked = range(number, number + self.chunk_size)
                experts = slice(number, unpacked.stop)
                frozen = self._orient(self._packed.unpack(experts, self._exact_NOI.dtype)).unbind()
            yield frozen[number - unpacked.start]

    def _orient(self, matrices: Tensor) -> Tensor:
        return matrices.mT if self._is_transposed else matrices


def _chunk_size(stack: Stack, device: torch.device) -> int:
    """Returns the number of matrices that may be copied at once."""
    max_values = CPU_CHUNK_VALUES if device.type == "cpu" else DEVICE_CHUNK_VALUES
    return max(1, max_values // prod(stack.shape))


@lru_cache(maxsize=64)
def _to_device(numbers: tuple[int, ...], device: torch.device) -> Tensor:
    """Returns the numbers as a tensor. Cached to avoid a blocking device copy."""
    return torch.tensor(numbers, device=device)


@lru_cache(maxsize=4)
def _multiples(count: int, step: int, device: torch.device) -> Tensor:
    """Returns 0, step, 2 * step and so on. Cached, because all layers of a pass need the same."""
    return torch.arange(0, count * step, step, device=device)


def count_rows(expert_S: Tensor, num_experts: int) -> Tensor:
    """Returns the number of rows per expert. `bincount` would synchronise with the device."""
    numbers = torch.arange(num_experts + 1, device=expert_S.device, dtype=expert_S.dtype)
    return torch.searchsorted(expert_S, numbers).diff()


class RowLayout(NamedTuple):
    """What a `Grouping` computes once per layer. Each fills only the tensors that it uses.

    The shapes do not depend on the grouping, so that all groupings can share a compiled graph.

    Attributes:
        host_counts_E: The number of rows per expert, on the CPU.
        padded_row_S: The index of each row after padding.
        expert_G: The expert of each tile, for `TILES_PER_EXPERT * E` tiles.
    """

    host_counts_E: Tensor
    padded_row_S: Tensor
    expert_G: Tensor

    @classmethod
    def empty(cls, expert_S: Tensor, counts_E: Tensor) -> RowLayout:
        return cls(
            torch.empty_like(counts_E, device="cpu"),
            torch.empty_like(expert_S),
            counts_E.new_empty(TILES_PER_EXPERT * counts_E.shape[0]),
        )


class Grouping(ABC):
    """Base class that groups input rows by expert for one forward pass of an MoE layer.

    Args:
        expert_S: The expert index of each row (int64), in ascending order.
        counts_E: The number of rows per expert, from `count_rows`.
        layout: The `layout` of an earlier instance for the same rows.
    """

    def __init__(self, expert_S: Tensor, counts_E: Tensor, layout: RowLayout | None = None) -> None:
        self.expert_S = expert_S
        self.counts_E = counts_E
        self.layout = layout or self._arrange(RowLayout.empty(expert_S, counts_E))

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

    def _arrange(self, empty: RowLayout) -> RowLayout:
        return empty


class Loop(Grouping):
    """Runs one matmul per expert, skipping experts without rows. This is cache-friendly on CPUs."""

    def _arrange(self, empty: RowLayout) -> RowLayout:
        empty.host_counts_E.copy_(self.counts_E)
        return empty

    @cached_property
    def _counts(self) -> list[int]:
        return self.layout.host_counts_E.tolist()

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

    A tile has a third of the mean number of rows per expert. Each expert uses as many tiles as it
    needs, and its last tile is padded. 4 * E tiles therefore suffice, and the tensor shapes do not
    depend on the routing. Weight gradients are computed for all tiles, so the three products run
    on 4/3 of the rows. At least two products are necessary, so this at most doubles the work.
    """

    def weight_gradient(self, grad_SO: Tensor, x_SI: Tensor, stack: Stack) -> Tensor:
        numbers_N1 = _to_device(tuple(stack.exact), x_SI.device)[:, None]
        is_match_NG = x_SI.new_empty(len(numbers_N1), len(self._expert_G))
        torch.eq(numbers_N1, self._expert_G, out=is_match_NG)
        by_tile = (is_match_NG.T, *self._pad(grad_SO, x_SI))
        # A matmul sums each expert's tiles, because `index_add` is nondeterministic on GPUs.
        sums = (
            is_match_gN.T @ torch.bmm(grad_gCO.mT, x_gCI).flatten(1)
            for is_match_gN, grad_gCO, x_gCI in _split(by_tile, _chunk_size(stack, x_SI.device))
        )
        return reduce(Tensor.add_, sums).view(-1, *stack.shape)

    def _multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        is_sparse = len(self._expert_G) < len(self.counts_E)  # as in generation
        (x_GCI,) = self._pad(x_SI, is_zeroed=False)  # the results of the padding are never read
        y_GCO = x_SI.new_empty(*x_GCI.shape[:2], matrices_EIO.num_columns)
        by_tile = (self._expert_G, x_GCI, y_GCO)
        for expert_g, x_gCI, y_gCO in _split(by_tile, matrices_EIO.chunk_size):
            torch.bmm(x_gCI, matrices_EIO.select(expert_g, is_sparse=is_sparse), out=y_gCO)
        return y_GCO.flatten(0, 1).index_select(0, self.layout.padded_row_S)

    def _arrange(self, empty: RowLayout) -> RowLayout:
        size, device = self._tile_size, self.expert_S.device
        padding_E = self.counts_E.neg() % size
        ends_E, padding_ends_E = torch.stack([self.counts_E + padding_E, padding_E]).cumsum(dim=1)
        starts_G = _multiples(len(empty.expert_G), size, device)
        rows_S = _multiples(len(self.expert_S), 1, device)
        return empty._replace(
            padded_row_S=rows_S + (padding_ends_E - padding_E)[self.expert_S],
            # Unused tiles are assigned to the last expert.
            expert_G=torch.searchsorted(ends_E[:-1], starts_G, right=True),
        )

    @property
    def _tile_size(self) -> int:
        return ceil(len(self.expert_S) / ((TILES_PER_EXPERT - 1) * len(self.counts_E)))

    @cached_property
    def _expert_G(self) -> Tensor:
        """The experts of the tiles that some routing would use."""
        num_rows = len(self.expert_S)
        max_padding = min(len(self.counts_E), num_rows) * (self._tile_size - 1)
        return self.layout.expert_G[: (num_rows + max_padding) // self._tile_size]

    def _pad(self, *by_row: Tensor, is_zeroed: bool = True) -> Sequence[Tensor]:
        """Returns each [S, I] as [G, C, I]. The results share one allocation."""
        widths = [x_SI.shape[1] for x_SI in by_row]
        allocate = by_row[0].new_zeros if is_zeroed else by_row[0].new_empty
        padded = torch.split(allocate(len(self._expert_G), self._tile_size, sum(widths)), widths, 2)
        for x_SI, x_GCI in zip(by_row, padded, strict=True):
            x_GCI.flatten(0, 1).index_copy_(0, self.layout.padded_row_S, x_SI)
        return padded


def _split(by_tile: Sequence[Tensor], chunk_size: int) -> Iterator[tuple[Tensor, ...]]:
    return zip(*(torch.split(tensor, chunk_size) for tensor in by_tile), strict=True)


class Grouped(Grouping):
    """Uses `F.grouped_mm`, which falls back to a loop with a device sync if there is no kernel."""

    def weight_gradient(self, grad_SO: Tensor, x_SI: Tensor, stack: Stack) -> Tensor:
        all_EOI = F.grouped_mm(grad_SO.contiguous().T, x_SI.contiguous(), offs=self._ends_E)
        # The kernel leaves the output uninitialised for groups with no rows (pytorch#172439).
        all_EOI.masked_fill_(self.counts_E[:, None, None] == 0, 0)
        if stack.frozen is None:
            return all_EOI
        return all_EOI[_to_device(tuple(stack.exact), x_SI.device)]

    def _multiply(self, x_SI: Tensor, matrices_EIO: _Matrices) -> Tensor:
        return F.grouped_mm(x_SI.contiguous(), matrices_EIO.all, offs=self._ends_E)

    @cached_property
    def _ends_E(self) -> Tensor:
        return self.counts_E.cumsum(dim=0, dtype=torch.int32)


def usable_groupings(
    device: torch.device, dtype: torch.dtype, widths: Iterable[int]
) -> tuple[type[Grouping], ...]:
    """Returns the groupings that are worth timing, starting with the default.

    Args:
        device: The compute device.
        dtype: The compute dtype.
        widths: The dimensions of all matrices, including the adapter rank.
    """
    if device.type == "cpu":
        return (Loop,)
    is_aligned = all(width % GROUPED_ALIGNMENT == 0 for width in widths)
    if is_aligned and dtype == torch.bfloat16 and devices.has_grouped_kernel(device):
        return Grouped, Tiles, Loop
    return Tiles, Loop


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
