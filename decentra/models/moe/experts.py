"""The experts of one layer, each of which is trained or frozen by itself.

transformers keeps a layer's experts in fused tensors, so that all of them have a gradient or none
has. `separate_experts` keeps their module, and gives it other tensors and another forward pass.
Each expert has parameters of its own, named `<experts>.<number>.<projection>.weight`, `.bias` and
`.lora.B`; the forward pass multiplies with those of all experts at once (`grouped.py`). A matrix is
always [O, I], also where transformers keeps it transposed.

Shapes: T tokens, D hidden, E experts, K experts of a token, S = T * K slots sorted by expert,
O outputs and I inputs of a projection, F inputs of the second one, R rank of an adapter, L layers.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.models.hf import transformers_internals
from decentra.models.moe.frozen import FrozenExperts, FrozenMatrix, FrozenStorage
from decentra.models.moe.grouped import Grouping, Stack, best_grouping
from decentra.models.moe.offloading import Prefetcher

IMPLEMENTATION = "decentra"  # our name in transformers' interface for experts


class Projection(nn.Module):
    """One matrix of one expert: fp32 weights, or a frozen copy and perhaps an adapter's B.

    `weight` is the same Parameter in both states, and has no rows while the matrix is frozen.
    So an optimizer that was made earlier trains an expert that is unfrozen later.

    Args:
        copy: The place of the frozen copy, with which the matrix begins.
        has_bias: Whether a bias is added. It is small, and always fp32.
        device: Where the model computes.
    """

    lora: Any  # with an adapter, it has the parameter B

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
        """Returns the matrix without its adapter, fp32 [O, I]. Do not write to it."""
        if self.is_frozen:
            return self.copy.read().to(self.weight.device)
        return self.weight.detach()

    @torch.no_grad()
    def write(self, values: Tensor, rows: slice = slice(None)) -> None:
        """Replaces some rows of the matrix, in whichever state it is."""
        values = values.to(self.weight.device)
        if self.is_frozen:
            self.copy.write(values, rows)
        else:
            self.weight[rows] = values

    def freeze(self) -> None:
        """Packs the weights, and frees them and their gradient."""
        if self.is_frozen:
            return
        self.copy.layer.mark_frozen(self.copy.place, self.weight.device)
        self.copy.write(self.weight)
        self.weight.grad = None
        self.weight.data = self.weight.new_empty(0, self.shape[1])

    def unfreeze(self) -> None:
        """Makes fp32 weights of the frozen copy. `write` the exact ones before training them."""
        if self.is_frozen:
            self.weight.data = self.read().contiguous().clone()
            self.copy.layer.mark_trained(self.copy.place)


class ProjectionStack(nn.Module):
    """Computes one projection of all experts of a layer.

    Its adapter is `x @ A.T @ B.T`, with one fixed A for all experts and a B for each.

    Args:
        matrices: That of each expert. They are not submodules of this one.

    Attributes:
        A: fp32 [R, I], or None without an adapter. One that PEFT has trained has [E, R, I].
        is_enabled: Whether the adapter is applied.
        widths: O, I, and with an adapter R.
    """

    A: Tensor | None

    def __init__(self, matrices: list[Projection]) -> None:
        super().__init__()
        self.matrices = matrices
        self.shape = matrices[0].shape
        self.widths: tuple[int, ...] = self.shape
        self.register_buffer("A", None, persistent=False)
        self.is_enabled = True

    def add_adapter(self, a_RI: Tensor) -> None:
        """Gives each expert a trainable B that is zero."""
        self.A = a_RI
        self.widths = (*self.shape, len(a_RI))
        for matrix in self.matrices:
            b_OR = nn.Parameter(a_RI.new_zeros(self.shape[0], len(a_RI)))
            matrix.lora = nn.ParameterDict({"B": b_OR})

    def forward(self, x_SI: Tensor, grouping: Grouping) -> Tensor:
        """Returns `x @ W.T` plus the bias and the adapter's output, [S, O], in the dtype of x."""
        y_SO = grouping.linear(x_SI, self._weights())
        if self.matrices[0].bias is not None:
            bias_EO = torch.stack([each.get_parameter("bias") for each in self.matrices])
            # Selected in fp32, in which the backward pass then sums each expert's rows.
            y_SO = y_SO + bias_EO.index_select(0, grouping.expert_S).to(y_SO.dtype)
        if self.A is not None and self.is_enabled:
            if self.A.ndim == 2:
                low_rank_SR = F.linear(x_SI, self.A.to(x_SI.dtype))
            else:
                low_rank_SR = grouping.linear(x_SI, Stack(len(self.A), dict(enumerate(self.A))))
            y_SO = y_SO + grouping.linear(low_rank_SR, self._adapters())
        return y_SO

    def _weights(self) -> Stack:
        by_number = enumerate(self.matrices)
        exact = {number: each.weight for number, each in by_number if not each.is_frozen}
        if len(exact) == len(self.matrices):
            return Stack(len(self.matrices), exact)
        copy = self.matrices[0].copy
        return Stack(len(self.matrices), exact, frozen=partial(copy.layer.stack, copy.name))

    def _adapters(self) -> Stack:
        b_matrices = [matrix.lora.B for matrix in self.matrices]
        return Stack(len(b_matrices), dict(enumerate(b_matrices)))


class ExpertStacks(nn.Module):
    """The forward pass of a layer's experts. It is the submodule `stacks` of transformers' module.

    The activation, and the norm that some families have after an expert, remain those of that
    module.

    Args:
        module: The module of transformers. It gets a submodule for each expert.
        frozen: The frozen copies of its matrices.
        device: Where the model computes.

    Attributes:
        grouping_type: Set it to choose how rows are multiplied. Default: `best_grouping`.
        num_tokens_E: The tokens that each expert has passed gradients for.
    """

    def __init__(self, module: Any, frozen: FrozenExperts, device: torch.device) -> None:
        super().__init__()
        self.num_experts = len(module.down_proj)
        self.frozen = frozen
        self.grouping_type: type[Grouping] | None = None
        self.num_tokens_E = torch.zeros(self.num_experts, dtype=torch.int64, device="cpu")

        stacks = {}
        for name in frozen.shapes:
            copies = [FrozenMatrix(frozen, name, number) for number in range(self.num_experts)]
            matrices = [Projection(copy, module.has_bias, device) for copy in copies]
            stacks[name] = ProjectionStack(matrices)
        self.projections: Any = nn.ModuleDict(stacks)
        for number in range(self.num_experts):
            own = {name: stack.matrices[number] for name, stack in stacks.items()}
            module.add_module(str(number), nn.ModuleDict(own))

        # Bound methods, so that transformers' module is not a submodule of this one.
        self._activate = transformers_internals.gate_of(module)
        self._normalize = transformers_internals.output_norm_of(module)

    def forward(self, x_TD: Tensor, experts_TK: Tensor, weights_TK: Tensor) -> Tensor:
        """Returns the weighted sum of each token's experts, [T, D].

        Args:
            x_TD: The tokens.
            experts_TK: The experts that the router chose, int64.
            weights_TK: Their weights.
        """
        if not len(x_TD):
            return x_TD
        expert_S, order_S = experts_TK.flatten().sort(stable=True)
        token_S = order_S // experts_TK.shape[1]
        x_SD = x_TD.to(_compute_dtype(x_TD)).index_select(0, token_S)
        up, down = self.projections.values()
        best_type = best_grouping(x_SD, self.num_experts, (up.widths, down.widths))
        grouping = (self.grouping_type or best_type)(expert_S, self.num_experts)

        hidden_SF = self._activate(up(x_SD, grouping))
        y_SD = down(hidden_SF.to(x_SD.dtype), grouping)
        if self._normalize is not None:
            y_SD = self._normalize(y_SD, expert_S)

        # Tokens are summed in a fixed order: index_add would use atomic additions on a GPU.
        y_TKD = y_SD.index_select(0, order_S.argsort()).view(*experts_TK.shape, -1)
        y_TD: Tensor = (y_TKD * weights_TK[..., None]).sum(dim=1).to(x_TD.dtype)
        if y_TD.requires_grad:
            # Checkpointing repeats the forward pass, but there is only one backward pass.
            y_TD.register_hook(partial(self._count, grouping.counts_E))  # type: ignore[no-untyped-call]
        return y_TD

    def _count(self, counts_E: Tensor, _grad_TD: Tensor) -> None:
        self.num_tokens_E = self.num_tokens_E.to(counts_E.device) + counts_E


def separate_experts(model: nn.Module, storage: FrozenStorage, device: torch.device | None) -> None:
    """Gives each expert of a model parameters of its own. All begin frozen and zero.

    Args:
        model: A model of transformers. It loses its fused tensors, which are not copied.
        storage: The format and place of frozen matrices.
        device: Where the model computes. Default: where each layer's fused tensors are.
    """
    from transformers.integrations.moe import ExpertsInterface

    ExpertsInterface.register(IMPLEMENTATION, _forward)
    prefetcher = Prefetcher()
    for module in fused_modules(model).values():
        place = device or module.down_proj.device
        num_experts = len(module.down_proj)
        names = projection_names(module)
        shapes = {name: (num_experts, *_matrix_shape(module, name)) for name in names}
        frozen = FrozenExperts(shapes, storage, place, prefetcher)
        module.stacks = ExpertStacks(module, frozen, place)

        for name in _fused_parameter_names(module):
            # Empty tensors remain, because a family's `_init_weights` writes to them.
            no_experts = torch.empty(0, *getattr(module, name).shape[1:], device="cpu")
            delattr(module, name)
            setattr(module, name, no_experts)
        # Its own copy, since other models may be built from the configuration that it shares.
        module.config = deepcopy(module.config)
        transformers_internals.choose_experts_implementation(module.config, IMPLEMENTATION)


def _forward(
    module: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor
) -> Tensor:
    """The forward pass in transformers' interface, which names the arguments."""
    y_TD: Tensor = module.stacks(hidden_states, top_k_index, top_k_weights)
    return y_TD


def _compute_dtype(x: Tensor) -> torch.dtype:
    device_type = x.device.type
    if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
        return torch.get_autocast_dtype(device_type)
    return x.dtype


@dataclass(frozen=True)
class FusedTensor:
    """A tensor in which transformers keeps one matrix or bias of all experts of a layer.

    Attributes:
        name: Its name in the model of transformers.
        expert_names: The name of each expert's slice after `separate_experts`.
        shape: The shape of such a slice.
        is_transposed: The fused tensor is [E, I, O].
    """

    name: str
    expert_names: tuple[str, ...]
    shape: tuple[int, ...]
    is_transposed: bool

    def orient(self, values: Tensor) -> Tensor:
        """Turns a slice of the fused tensor into an expert's own matrix, or back."""
        return values.T if self.is_transposed else values


def fused_modules(model: nn.Module) -> dict[str, Any]:
    """Returns the modules with the fused experts interface of transformers, by name."""
    return {name: module for name, module in model.named_modules() if _is_fused(module)}


def fused_tensors(model: nn.Module) -> Iterator[FusedTensor]:
    """Yields the fused tensors of a model whose experts have not been separated."""
    for path, fused in fused_modules(model).items():
        numbers = range(len(fused.down_proj))
        for projection in projection_names(fused):
            shape = _matrix_shape(fused, projection)
            weights = tuple(f"{path}.{number}.{projection}.weight" for number in numbers)
            yield FusedTensor(f"{path}.{projection}", weights, shape, fused.is_transposed)
            if fused.has_bias:
                biases = tuple(f"{path}.{number}.{projection}.bias" for number in numbers)
                yield FusedTensor(
                    f"{path}.{projection}_bias", biases, shape[:1], is_transposed=False
                )


def count_experts(model: nn.Module) -> int:
    """Returns the experts in a layer, fused or separated; 0 for a model without such layers."""
    fused = [len(module.down_proj) for module in fused_modules(model).values()]
    separated = [layer.num_experts for layer in expert_layers(model).values()]
    return max(fused + separated, default=0)


def expert_layers(model: nn.Module) -> dict[str, ExpertStacks]:
    """Returns the layers with separated experts, by the name of transformers' module."""
    layers = {}
    for name, module in model.named_modules():
        if isinstance(module, ExpertStacks):
            layers[name.rpartition(".")[0]] = module
    return layers


def projection_stacks(model: nn.Module) -> dict[str, ProjectionStack]:
    """Returns the projections of all layers, by the name of the fused tensor that each replaces."""
    stacks: dict[str, Any] = {}
    for path, layer in expert_layers(model).items():
        stacks |= {f"{path}.{name}": stack for name, stack in layer.projections.items()}
    return stacks


def named_projections(model: nn.Module) -> dict[str, Projection]:
    """Returns the matrices of all experts, by the name of their module."""
    modules = model.named_modules()
    return {name: module for name, module in modules if isinstance(module, Projection)}


def unfreeze_experts(model: nn.Module) -> None:
    """Gives all experts fp32 weights, for a model that is trained outside a run."""
    for projection in named_projections(model).values():
        projection.unfreeze()


def count_routed_tokens(model: nn.Module) -> Tensor:
    """Returns the tokens that each expert of each layer has got, int64 [L, E] on the CPU."""
    device = next(model.parameters()).device  # a layer that never ran has its zeros on the CPU
    layers = expert_layers(model).values()
    return torch.stack([layer.num_tokens_E.to(device) for layer in layers]).cpu()


def tokens_per_expert(model: nn.Module) -> list[int]:
    """Returns the tokens that each expert was trained on, as a mean over layers."""
    counts_LE = count_routed_tokens(model)
    return (counts_LE.sum(dim=0) // len(counts_LE)).tolist()


def projection_names(fused: Any) -> tuple[str, str]:
    """Returns the names of an expert's first and second matrix."""
    first = "gate_up_proj" if fused.has_gate else "up_proj"
    return first, "down_proj"


def _fused_parameter_names(fused: Any) -> list[str]:
    matrices = list(projection_names(fused))
    biases = [f"{name}_bias" for name in matrices if fused.has_bias]
    return matrices + biases


def _is_fused(module: nn.Module) -> bool:
    """A fused module has the flags of `use_experts_implementation`, and no other weights."""
    flags = ("has_gate", "has_bias", "is_transposed", "has_post_expert_norm")
    if not all(hasattr(module, flag) for flag in flags):
        return False
    own_names = {name for name, _ in module.named_parameters(recurse=False)}
    return own_names == set(_fused_parameter_names(module))


def _matrix_shape(fused: Any, projection: str) -> tuple[int, int]:
    _, num_rows, num_columns = getattr(fused, projection).shape
    if fused.is_transposed:
        return num_columns, num_rows
    return num_rows, num_columns
