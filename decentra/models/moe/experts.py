"""Splits an MoE layer into per-expert modules that can be trained or frozen individually.

A peer may train only a subset of a model's experts. It keeps a frozen copy of each remaining
expert, optionally quantized, for the forward pass.

transformers stores a layer's experts in fused tensors, so `requires_grad` applies to all experts at
once. `separate_experts` keeps the transformers module but replaces its tensors and forward pass.
Each expert gets separate parameters named `<experts>.<number>.<projection>.weight`, `.bias` and
`.lora.B`, and the forward pass computes all experts with a grouped matmul (see `grouped.py`).
Weights always have shape [O, I], even if transformers stores them transposed.

Shapes: T tokens, D hidden, E experts, K experts per token, S = T * K token-expert pairs sorted by
expert, O outputs, I inputs, F inputs of the down projection, R adapter rank, L layers.
"""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy from transformers.integrations.moe import ExpertsInterface

from decentra.models.hf import transformers_internals
from decentra.models.moe.frozen import FrozenExperts, FrozenMatrix, FrozenStorage
from decentra.models.moe.grouped import Grouping, Stack, best_grouping
from decentra.models.moe.offloading import Prefetcher

IMPLEMENTATION = "decentra"  # the name registered with the transformers `ExpertsInterface`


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
        """Sets the shared A matrix and adds a trainable, zero-initialised B to each expert."""
        self.A = a_RI
        self.widths = (*self.shape, len(a_RI))
        for matrix in self.matrices:
            b_OR = nn.Parameter(a_RI.new_zeros(self.shape[0], len(a_RI)))
            matrix.lora = nn.ParameterDict({"B": b_OR})

    def forward(self, x_SI: Tensor, grouping: Grouping) -> Tensor:
        """Returns `x @ W.T` plus the bias and the adapter's output, [S, O], in the dtype of x."""
        y_SO = grouping.linear(x_SI, self._weights())
        if self.matrices[0].bias is not None:
            bias_EO = torch.stack(
                [projection.get_parameter("bias") for projection in self.matrices]
            )
            # Index in fp32 so that the backward pass accumulates the bias gradients in fp32.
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
        exact_weights = {
            number: projection.weight
            for number, projection in by_number
            if not projection.is_frozen
        }
        if len(exact_weights) == len(self.matrices):
            return Stack(len(self.matrices), exact_weights)
        copy = self.matrices[0].copy
        return Stack(len(self.matrices), exact_weights, frozen=partial(copy.layer.stack, copy.name))

    def _adapters(self) -> Stack:
        b_matrices = [matrix.lora.B for matrix in self.matrices]
        return Stack(len(b_matrices), dict(enumerate(b_matrices)))


class ExpertStacks(nn.Module):
    """Implements the forward pass for all experts in a layer.

    This module is attached to the transformers experts module as `stacks`. It reuses that module's
    activation function and, if the architecture has one, its post-expert normalisation.

    Args:
        module: The transformers experts module. One submodule per expert is added to it.
        frozen: The storage for the layer's frozen expert weights.
        device: The compute device.

    Attributes:
        grouping_type: Overrides the grouped matmul implementation. If None, `best_grouping`
            selects the implementation.
        num_tokens_E: The number of tokens backpropagated through each expert.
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
            expert_matrices = {name: stack.matrices[number] for name, stack in stacks.items()}
            module.add_module(str(number), nn.ModuleDict(expert_matrices))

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

        # Sum in a fixed order, because `index_add` uses nondeterministic atomic adds on GPUs.
        y_TKD = y_SD.index_select(0, order_S.argsort()).view(*experts_TK.shape, -1)
        y_TD: Tensor = (y_TKD * weights_TK[..., None]).sum(dim=1).to(x_TD.dtype)
        if y_TD.requires_grad:
            # Count in the backward pass, because activation checkpointing repeats the forward pass.
            y_TD.register_hook(partial(self._accumulate_counts, grouping.counts_E))  # type: ignore[no-untyped-call]
        return y_TD

    def _accumulate_counts(self, counts_E: Tensor, _grad_TD: Tensor) -> None:
        self.num_tokens_E = self.num_tokens_E.to(counts_E.device) + counts_E


def separate_experts(model: nn.Module, storage: FrozenStorage, device: torch.device | None) -> None:
    """Replaces a model's fused experts with per-expert parameters, initially frozen and zero.

    Args:
        model: A transformers model. Its fused tensors are discarded without copying their values.
        storage: The storage format and location of frozen weights.
        device: The compute device. Defaults to the device of each layer's fused tensors.
    """
    ExpertsInterface.register(IMPLEMENTATION, _forward)
    prefetcher = Prefetcher()
    for module in fused_modules(model).values():
        target_device = device or module.down_proj.device
        num_experts = len(module.down_proj)
        names = projection_names(module)
        shapes = {name: (num_experts, *_matrix_shape(module, name)) for name in names}
        frozen = FrozenExperts(shapes, storage, target_device, prefetcher)
        module.stacks = ExpertStacks(module, frozen, target_device)

        for name in _fused_parameter_names(module):
            # Leave empty placeholders, because the model's `_init_weights` writes to these tensors.
            no_experts = torch.empty(0, *getattr(module, name).shape[1:], device="cpu")
            delattr(module, name)
            setattr(module, name, no_experts)
        # Copy the config before modifying it, because other models may be built from the original.
        module.config = deepcopy(module.config)
        transformers_internals.choose_experts_implementation(module.config, IMPLEMENTATION)


def _forward(
    module: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor
) -> Tensor:
    """Runs the experts' forward pass. The transformers interface dictates the argument names."""
    y_TD: Tensor = module.stacks(hidden_states, top_k_index, top_k_weights)
    return y_TD


def _compute_dtype(x: Tensor) -> torch.dtype:
    device_type = x.device.type
    if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
        return torch.get_autocast_dtype(device_type)
    return x.dtype


@dataclass(frozen=True)
class FusedTensor:
    """Describes a transformers tensor that stacks one weight or bias for all experts in a layer.

    Attributes:
        name: The tensor's name in the transformers model.
        expert_names: The name of each expert's slice after `separate_experts`.
        shape: The shape of one expert's tensor.
        is_transposed: Whether the fused tensor has shape [E, I, O] instead of [E, O, I].
    """

    name: str
    expert_names: tuple[str, ...]
    shape: tuple[int, ...]
    is_transposed: bool

    def orient(self, values: Tensor) -> Tensor:
        """Converts between the layout of a fused tensor slice and the per-expert layout."""
        return values.T if self.is_transposed else values


def fused_modules(model: nn.Module) -> dict[str, Any]:
    """Returns the modules that implement transformers' fused experts interface, keyed by name."""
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
    """Returns the number of experts per layer, fused or separated, or 0 for a dense model."""
    fused = [len(module.down_proj) for module in fused_modules(model).values()]
    separated = [layer.num_experts for layer in expert_layers(model).values()]
    return max(fused + separated, default=0)


def expert_layers(model: nn.Module) -> dict[str, ExpertStacks]:
    """Returns the layers with separated experts, keyed by the transformers module name."""
    layers = {}
    for name, module in model.named_modules():
        if isinstance(module, ExpertStacks):
            layers[name.rpartition(".")[0]] = module
    return layers


def projection_stacks(model: nn.Module) -> dict[str, ProjectionStack]:
    """Returns all projection stacks, keyed by the name of the fused tensor that each replaces."""
    stacks: dict[str, Any] = {}
    for path, layer in expert_layers(model).items():
        stacks |= {f"{path}.{name}": stack for name, stack in layer.projections.items()}
    return stacks


def named_projections(model: nn.Module) -> dict[str, Projection]:
    """Returns all expert projections, keyed by module name."""
    modules = model.named_modules()
    return {name: module for name, module in modules if isinstance(module, Projection)}


def unfreeze_experts(model: nn.Module) -> None:
    """Converts all experts to trainable fp32 weights, for training a model outside a run."""
    for projection in named_projections(model).values():
        projection.unfreeze()


def count_routed_tokens(model: nn.Module) -> Tensor:
    """Returns the number of training tokens per layer and expert (int64 [L, E] on the CPU)."""
    device = next(model.parameters()).device  # unused layers still have their counters on the CPU
    layers = expert_layers(model).values()
    return torch.stack([layer.num_tokens_E.to(device) for layer in layers]).cpu()


def tokens_per_expert(model: nn.Module) -> list[int]:
    """Returns the number of tokens that each expert was trained on, averaged over layers."""
    counts_LE = count_routed_tokens(model)
    return (counts_LE.sum(dim=0) // len(counts_LE)).tolist()


def projection_names(fused: Any) -> tuple[str, str]:
    """Returns the names of an expert's up and down projections."""
    first = "gate_up_proj" if fused.has_gate else "up_proj"
    return first, "down_proj"


def _fused_parameter_names(fused: Any) -> list[str]:
    matrices = list(projection_names(fused))
    biases = [f"{name}_bias" for name in matrices if fused.has_bias]
    return matrices + biases


def _is_fused(module: nn.Module) -> bool:
    """Returns whether a module has the `use_experts_implementation` flags and no extra weights."""
    flags = ("has_gate", "has_bias", "is_transposed", "has_post_expert_norm")
    if not all(hasattr(module, flag) for flag in flags):
        return False
    parameter_names = {name for name, _ in module.named_parameters(recurse=False)}
    return parameter_names == set(_fused_parameter_names(module))


def _matrix_shape(fused: Any, projection: str) -> tuple[int, int]:
    _, num_rows, num_columns = getattr(fused, projection).shape
    if fused.is_transposed:
        return num_columns, num_rows
    return num_rows, num_columns
