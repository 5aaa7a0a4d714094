"""A plain LoRA adapter as the change of each weight, whatever its ranks, scales and layout in PEFT.

Shapes: E experts, R rank, O outputs, I inputs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.hub.sanitiser import MAX_RANK
from decentra.models.adapters import add_product, check_peft_tensors, peft_layers
from decentra.models.checkpoints import CheckpointReader, ReadTensor

if TYPE_CHECKING:
    from peft import LoraConfig
    from transformers import PreTrainedConfig


@dataclass(frozen=True)
class LowRankChange:
    """An adapter's update to one matrix, in fp32. B includes the adapter's scale.

    Attributes:
        a_RI: The first factor.
        b_OR: The second.
        is_transposed: The weight is [I, O], as in GPT-2.
        is_of_expert: The matrix is one expert's part of a fused tensor.
    """

    a_RI: Tensor
    b_OR: Tensor
    is_transposed: bool = False
    is_of_expert: bool = False

    def added_to(self, weight: Tensor) -> Tensor:
        """Returns the changed weight. It computes in fp32, and rounds once."""
        factors = (self.a_RI.T, self.b_OR.T) if self.is_transposed else (self.b_OR, self.a_RI)
        return add_product(*factors, weight)

    def scaled(self, factor: float) -> LowRankChange:
        """Returns a multiple of the change."""
        return replace(self, b_OR=factor * self.b_OR)


LoraFactors = Mapping[str, LowRankChange]  # by the names of `checkpoints.tensor_shapes`


def with_changes(checkpoint: CheckpointReader, changes: LoraFactors) -> ReadTensor:
    """Returns the tensors of a model with an adapter merged in. The changed ones are in fp32.

    Raises:
        ConfigError: The adapter changes only one of two tied weights.
    """
    if tied := changes.keys() - checkpoint.shapes.keys():
        raise ConfigError(f"an adapter on {min(tied)} gives no whole model: that weight is tied")

    def read(name: str) -> Tensor:
        weight = checkpoint(name)
        return changes[name].added_to(weight.float()) if name in changes else weight

    return read


def add_changes(changes: Sequence[LowRankChange]) -> LowRankChange:
    """Returns the exact sum. The ranks add up, unless all have the same A, as our experts do."""
    first = changes[0]
    if all(torch.equal(each.a_RI, first.a_RI) for each in changes):
        return replace(first, b_OR=torch.stack([each.b_OR for each in changes]).sum(dim=0))
    a_RI = torch.cat([each.a_RI for each in changes])
    b_OR = torch.cat([each.b_OR for each in changes], dim=1)
    return replace(first, a_RI=a_RI, b_OR=b_OR)


def read_factors(
    tensors: Mapping[str, Tensor], model_config: PreTrainedConfig, config: LoraConfig, origin: str
) -> LoraFactors:
    """Converts the contents of an adapter's file.

    Args:
        tensors: Each A and B in fp32, by its name in PEFT's file.
        model_config: The configuration of the base model.
        config: That of the adapter.
        origin: Names the adapter in errors.

    Raises:
        ConfigError: A tensor has no place in the model, or one is missing.
    """
    layers = list(peft_layers(model_config, config))
    check_peft_tensors(tensors, layers, origin)
    changes = {}
    for layer in layers:
        num_experts = len(layer.paths)
        a_ERI = tensors[f"{layer.name}.lora_A.weight"].view(num_experts, layer.rank, -1)
        b_ORE = tensors[f"{layer.name}.lora_B.weight"].view(-1, layer.rank, num_experts)
        for number, path in enumerate(layer.paths):
            changes[f"{path}.weight"] = LowRankChange(
                a_RI=a_ERI[number],
                b_OR=layer.scale * b_ORE[..., number],
                is_transposed=layer.is_transposed,
                is_of_expert=num_experts > 1,
            )
    return changes


def to_peft(
    changes: LoraFactors, model_config: PreTrainedConfig
) -> tuple[LoraConfig, dict[str, Tensor]]:
    """Reverses `read_factors`. Zeros pad all layers to one rank, which servers expect.

    Raises:
        ConfigError: That rank is too high.
    """
    config = _make_config(changes)
    tensors = {}
    for layer in peft_layers(model_config, config):
        a_ERI = torch.zeros(len(layer.paths), config.r, layer.num_inputs)
        b_ORE = torch.zeros(layer.num_outputs, config.r, len(layer.paths))
        for number, path in enumerate(layer.paths):
            if change := changes.get(f"{path}.weight"):
                rank = len(change.a_RI)
                a_ERI[number, :rank] = change.a_RI
                b_ORE[:, :rank, number] = change.b_OR
        tensors[f"{layer.name}.lora_A.weight"] = a_ERI.flatten(0, 1)
        tensors[f"{layer.name}.lora_B.weight"] = b_ORE.flatten(1, 2)
    return config, tensors


def _make_config(changes: LoraFactors) -> LoraConfig:
    from peft import LoraConfig

    rank = max(len(change.a_RI) for change in changes.values())
    if rank > MAX_RANK:
        raise ConfigError(f"the adapter would have rank {rank}, above {MAX_RANK}; add --whole")
    modules = []
    parameters = set()
    for name, change in changes.items():
        path = name.removesuffix(".weight")
        if change.is_of_expert:
            *_, module, _number, projection = path.split(".")
            parameters.add(f"{module}.{projection}")
        else:
            modules.append(path)
    return LoraConfig(
        r=rank,
        lora_alpha=rank,
        target_modules=modules,
        target_parameters=sorted(parameters) or None,
        fan_in_fan_out=any(change.is_transposed for change in changes.values()),
        task_type="CAUSAL_LM",
    )
