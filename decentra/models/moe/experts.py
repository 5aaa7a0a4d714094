"""Splits an MoE layer into per-expert modules that can be trained or frozen individually.

A peer may train only a subset of a model's experts. It keeps a frozen copy of each remaining
expert, optionally quantized, for the forward pass.

transformers stores a layer's experts in fused tensors, so `requires_grad` applies to all experts at
once. `separate_experts` keeps the transformers module but replaces its tensors and forward pass.
Each expert gets separate parameters named `<experts>.<number>.<projection>.weight`, `.bias` and
`.lora.B`, and the forward pass computes all experts with a grouped matmul (see `layers.py`).
Weights always have shape [O, I], even if transformers stores them transposed.

Shapes: T tokens, D hidden, E experts, O outputs, I inputs, L layers.
"""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
lazy from transformers.integrations.moe import ExpertsInterface

from decentra.models.hf import transformers_internals
from decentra.models.moe.frozen import FrozenExperts, FrozenStorage
from decentra.models.moe.layers import ExpertStacks, Projection, ProjectionStack
from decentra.models.moe.offloading import Prefetcher

IMPLEMENTATION = "decentra"  # the name registered with the transformers `ExpertsInterface`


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
