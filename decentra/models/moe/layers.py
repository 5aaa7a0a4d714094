"""The modules that compute an MoE layer's experts, each of which is either trained or frozen.

`experts.separate_experts` puts them into a transformers model. Under `torch.compile`, a layer is
traced without a graph break. Inside `ExpertStacks.hoisted`, its graph also does not depend on which
experts are trained.

Shapes: T tokens, D hidden, E experts, K experts per token, S = T * K token-expert pairs sorted by
expert, O outputs, I inputs, F inputs of the down projection, R adapter rank.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.models.hf import transformers_internals
from decentra.models.moe.custom_ops import Handle, TracedGrouping
from decentra.models.moe.frozen import FrozenExperts, FrozenMatrix
from decentra.models.moe.grouped import Grouping, Stack, Tiles, count_rows, usable_groupings


class Projection(nn.Module):
    """One projection of one expert, stored either as trainable fp32 weights or as a frozen copy.

    While the projection is frozen, `weight` is an empty tensor. Unfreezing reuses the same
    Parameter object, so an optimizer that was created earlier still updates it. The projection may
    also have a LoRA B matrix.

    Args:
        copy: The storage for the frozen copy. The projection is initially frozen.
        has_bias: Whether to add a bias. The bias is small, so it is always stored in fp32.
        device: The compute device.
    """

    lora: Any  # holds the parameter B once an adapter is added

    def __init__(self, copy: FrozenMatrix, has_bias: bool, device: torch.device) -> None:
        super().__init__()
        self.copy = copy
        self.shape = copy.shape
        self.frozen_bits = copy.layer.storage.bits
        num_outputs, num_inputs = copy.shape
        self.weight = nn.Parameter(torch.empty(0, num_inputs, device=device))
        self.bias = nn.Parameter(torch.zeros(num_outputs, device=device)) if has_bias else None

    @property
    def is_frozen(self) -> bool:
        return self.copy.place not in self.copy.layer.trained

    def read(self) -> Tensor:
        """Returns the base weight (fp32 [O, I]) without the adapter. Treat it as read-only."""
        if self.is_frozen:
            return self.copy.read().to(self.weight.device)
        return self.weight.detach()

    @torch.no_grad()
    def write(self, values: Tensor, rows: slice = slice(None)) -> None:
        """Overwrites the given rows of the weight, whether it is frozen or trainable."""
        values = values.to(self.weight.device)
        if self.is_frozen:
            self.copy.write(values, rows)
        else:
            self.weight[rows] = values

    def freeze(self) -> None:
        """Converts the weight to its frozen storage format and frees the fp32 data and gradient."""
        if self.is_frozen:
            return
        self.copy.layer.mark_frozen(self.copy.place, self.weight.device)
        self.copy.write(self.weight)
        self.weight.grad = None
        self.weight.data = self.weight.new_empty(0, self.shape[1])

    def unfreeze(self) -> None:
        """Restores a trainable fp32 weight from the frozen copy.

        The frozen copy may be quantized, so call `write` with the exact values before training.
        """
        if self.is_frozen:
            self.weight.data = self.read().contiguous().clone()
            self.copy.layer.mark_trained(self.copy.place)


class ExpertProjections(nn.ModuleDict):
    """One expert's projections, by name."""

    def train(self, mode: bool = True) -> Self:
        """Skips the projections, which have no mode. A `Trainer` calls this for every batch."""
        self.training = mode
        return self


class ProjectionStack(nn.Module):
    """Computes one projection for all experts in a layer.

    The optional LoRA adapter computes `x @ A.T @ B.T`, with a fixed A shared by all experts and a
    separate B per expert.

    Args:
        matrices: One `Projection` per expert. They are not registered as submodules.

    Attributes:
        A: The LoRA A matrix (fp32 [R, I]), or None if there is no adapter. Adapters trained with
            PEFT have one A per expert, with shape [E, R, I].
        is_enabled: Whether the adapter is applied.
        widths: The dimensions (O, I), or (O, I, R) if there is an adapter.
        operands: The result of `gather_operands`, if it was computed before the forward pass.
        accumulates_in_place: See `Stack.gather`.
    """

    A: Tensor | None

    def __init__(self, matrices: list[Projection]) -> None:
        super().__init__()
        self.matrices = matrices
        self.shape = matrices[0].shape
        self.widths: tuple[int, ...] = self.shape
        self.register_buffer("A", None, persistent=False)
        self.is_enabled = True
        self.operands: dict[str, Tensor] | None = None
        self.accumulates_in_place = False
        self._handle = Handle(self)

    def add_adapter(self, a_RI: Tensor) -> None:
        """Sets the shared A matrix and adds a trainable, zero-initialised B to each expert."""
        self.A = a_RI
        self.widths = (*self.shape, len(a_RI))
        for matrix in self.matrices:
            b_OR = nn.Parameter(a_RI.new_zeros(self.shape[0], len(a_RI)))
            matrix.lora = nn.ParameterDict({"B": b_OR})

    def get_stack(self, role: str) -> Stack:
        """Returns all experts' base weights (role "weight"), or LoRA matrices ("A" or "B")."""
        num_experts = len(self.matrices)
        if role != "weight":
            assert self.A is not None
            factors = list(self.A) if role == "A" else [matrix.lora.B for matrix in self.matrices]
            num_rows, num_columns = factors[0].shape
            return Stack(num_experts, (num_rows, num_columns), dict(enumerate(factors)))
        by_number = enumerate(self.matrices)
        exact = {number: matrix.weight for number, matrix in by_number if not matrix.is_frozen}
        if len(exact) == num_experts:
            return Stack(num_experts, self.shape, exact)
        copy = self.matrices[0].copy
        return Stack(num_experts, self.shape, exact, partial(copy.layer.stack, copy.name))

    def gather_operands(self, device: torch.device, dtype: torch.dtype) -> dict[str, Tensor]:
        """Returns the experts' separate parameters as one differentiable matrix per role."""
        roles = ["weight"]
        if self.A is not None and self.is_enabled:
            roles += ["B"] if self.A.ndim == 2 else ["A", "B"]
        gather = partial(Stack.gather, accumulates_in_place=self.accumulates_in_place)
        operands = {
            role: gather(self.get_stack(role), device, dtype).flatten(0, 1) for role in roles
        }
        if self.matrices[0].bias is not None:
            # Biases stay in fp32, so that the backward pass accumulates their gradients in fp32.
            biases: list[Tensor] = [matrix.get_parameter("bias") for matrix in self.matrices]
            operands["bias"] = torch.stack(biases)
        return operands

    def forward(self, x_SI: Tensor, grouping: Grouping | TracedGrouping) -> Tensor:
        """Returns `x @ W.T` plus the bias and the adapter's output, [S, O], in the dtype of x."""
        operands = self.operands or self.gather_operands(x_SI.device, x_SI.dtype)

        def linear(rows: Tensor, role: str, num_outputs: int) -> Tensor:
            if isinstance(grouping, TracedGrouping):
                return grouping.linear(rows, operands[role], self._handle, role, num_outputs)
            stack = self.get_stack(role)
            return grouping.linear(rows, stack, operands[role].view(-1, *stack.shape))

        y_SO = linear(x_SI, "weight", self.shape[0])
        if "bias" in operands:
            y_SO = y_SO + operands["bias"].index_select(0, grouping.expert_S).to(y_SO.dtype)
        if self.A is not None and self.is_enabled:
            if "A" in operands:
                low_rank_SR = linear(x_SI, "A", self.A.shape[1])
            else:
                low_rank_SR = F.linear(x_SI, self.A.to(x_SI.dtype))
            y_SO = y_SO + linear(low_rank_SR, "B", self.shape[0])
        return y_SO


class ExpertStacks(nn.Module):
    """Implements the forward pass for all experts in a layer.

    This module is attached to the transformers experts module as `stacks`. It reuses that module's
    activation function and, if the architecture has one, its post-expert normalisation.

    Args:
        module: The transformers experts module. One submodule per expert is added to it.
        frozen: The storage for the layer's frozen expert weights.
        device: The compute device.

    Attributes:
        grouping_type: The grouped matmul implementation. Default: the first usable one.
        num_tokens_E: The number of tokens backpropagated through each expert.
    """

    def __init__(self, module: Any, frozen: FrozenExperts, device: torch.device) -> None:
        super().__init__()
        self.num_experts = len(module.down_proj)
        self.frozen = frozen
        self.grouping_type: type[Grouping] | None = None
        self.num_tokens_E = torch.zeros(self.num_experts, dtype=torch.int64, device="cpu")
        self._is_hoisted = False
        self._last_counts_E: Tensor | None = None
        self._handle = Handle(self)

        stacks = {}
        for name in frozen.shapes:
            copies = [FrozenMatrix(frozen, name, number) for number in range(self.num_experts)]
            matrices = [Projection(copy, module.has_bias, device) for copy in copies]
            stacks[name] = ProjectionStack(matrices)
        self.projections: Any = nn.ModuleDict(stacks)
        for number in range(self.num_experts):
            expert_matrices = {name: stack.matrices[number] for name, stack in stacks.items()}
            module.add_module(str(number), ExpertProjections(expert_matrices))

        # Store bound methods to avoid registering the transformers module as a submodule.
        self._activate = transformers_internals.get_gate(module)
        self._normalize = transformers_internals.get_output_norm(module)

    def forward(self, x_TD: Tensor, experts_TK: Tensor, weights_TK: Tensor) -> Tensor:
        """Returns the weighted sum of the expert outputs for each token, with shape [T, D].

        Args:
            x_TD: The hidden states.
            experts_TK: The indices of the experts selected by the router (int64).
            weights_TK: The routing weights of the selected experts.
        """
        if x_TD.shape[0] == 0:
            return x_TD
        # A radix sort takes one pass per byte.
        short_expert_S, order_S = experts_TK.flatten().short().sort(stable=True)
        expert_S = short_expert_S.long()
        rows_S = torch.arange(order_S.shape[0], device=order_S.device)
        inverse_S = torch.empty_like(order_S).scatter_(0, order_S, rows_S)
        counts_E = count_rows(expert_S, self.num_experts)
        top_k = experts_TK.shape[1]
        x_SD = _Permute.apply(x_TD.to(_compute_dtype(x_TD)), order_S, inverse_S, top_k)

        grouping: Grouping | TracedGrouping
        if torch.compiler.is_compiling():
            grouping = TracedGrouping(self._handle, x_SD, expert_S, counts_E)
        else:
            grouping = self.choose_grouping(x_SD)(expert_S, counts_E)
        up, down = self.projections.values()
        hidden_SF = self._activate(up(x_SD, grouping))
        y_SD = down(hidden_SF.to(x_SD.dtype), grouping)
        if self._normalize is not None:
            y_SD = self._normalize(y_SD, expert_S)

        y_TKD = _Permute.apply(y_SD, inverse_S, order_S, 1).unflatten(0, (-1, top_k))
        y_TD: Tensor = (y_TKD * weights_TK[..., None]).sum(dim=1).to(x_TD.dtype)
        self._last_counts_E = counts_E
        if not (self._is_hoisted or torch.compiler.is_compiling()):
            self.count_in_backward(y_TD)
        return y_TD

    def choose_grouping(self, x_SD: Tensor) -> type[Grouping]:
        """Returns the implementation of the grouped matmul for these rows."""
        if not x_SD.is_cpu and len(x_SD) < self.num_experts:
            return Tiles  # as in generation; it unpacks only the selected experts
        return self.grouping_type or self.usable_groupings(x_SD.device, x_SD.dtype)[0]

    def usable_groupings(
        self, device: torch.device, dtype: torch.dtype
    ) -> tuple[type[Grouping], ...]:
        """Returns the possible values of `grouping_type`, starting with the default."""
        widths = (width for stack in self.projections.values() for width in stack.widths)
        return usable_groupings(device, dtype, widths)

    @contextmanager
    def hoisted(self, x: Tensor) -> Iterator[list[Tensor]]:
        """Gathers the parameters for a forward pass on `x` before it, and yields the results.

        Only their first dimension depends on which experts are trained. The caller must call
        `count_in_backward` after the pass.
        """
        stacks = self.projections.values()
        try:
            self._is_hoisted = True
            for stack in stacks:
                stack.operands = stack.gather_operands(x.device, _compute_dtype(x))
            yield [stack.operands["weight"] for stack in stacks]
        finally:
            self._is_hoisted = False
            for stack in stacks:
                stack.operands = None

    def count_in_backward(self, output: Tensor) -> None:
        """Adds the last forward pass to `num_tokens_E` when `output` receives its gradient.

        Counting in the forward pass would count twice with activation checkpointing.
        """
        if output.requires_grad and self._last_counts_E is not None:
            output.register_hook(partial(self._accumulate_counts, self._last_counts_E))  # type: ignore[no-untyped-call]

    def _accumulate_counts(self, counts_E: Tensor, _grad: Tensor) -> None:
        self.num_tokens_E = self.num_tokens_E.to(counts_E.device) + counts_E


class _Permute(torch.autograd.Function):
    """Repeats each row `num_copies` times, and puts the copies into the given order.

    The backward pass gathers rows too. That of `index_select` would use atomic adds, which are slow
    and nondeterministic on GPUs.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, order_S: Tensor, inverse_S: Tensor, num_copies: int) -> Tensor:
        ctx.save_for_backward(inverse_S)
        ctx.num_copies = num_copies
        return x.index_select(0, order_S // num_copies)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (inverse_S,) = ctx.saved_tensors
        grad = grads[0].index_select(0, inverse_S)
        if ctx.num_copies > 1:
            grad = torch.unflatten(grad, 0, (-1, ctx.num_copies)).sum(dim=1)
        return grad, None, None, None


def _compute_dtype(x: Tensor) -> torch.dtype:
    device_type = x.device.type
    if not x.is_meta and torch.is_autocast_enabled(device_type):
        return torch.get_autocast_dtype(device_type)
    return x.dtype
