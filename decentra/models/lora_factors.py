"""Represents a PEFT LoRA adapter as per-weight low-rank updates, for any rank, scale or layout.

Adapter merging uses this representation. Each adapted weight, including each expert of an MoE
layer, gets its own pair of factors A and B, with the LoRA scale folded into B.

Shapes: E experts, R rank, O outputs, I inputs.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
lazy from peft import LoraConfig
lazy from transformers import PreTrainedConfig

from decentra.errors import ConfigError
from decentra.hub.sanitiser import MAX_RANK
from decentra.models.adapters import add_product, check_peft_tensors, peft_layers
from decentra.models.checkpoints import CheckpointReader, ReadTensor


@dataclass(frozen=True)
class LowRankChange:
    """The low-rank update `B @ A` to one weight matrix, stored in fp32.

    Attributes:
        a_RI: The LoRA A matrix.
        b_OR: The LoRA B matrix, multiplied by the adapter's scale.
        is_transposed: Whether the weight has shape [I, O], as in GPT-2.
        is_expert: Whether the weight belongs to an expert of an MoE layer.
    """

    a_RI: Tensor
    b_OR: Tensor
    is_transposed: bool = False
    is_expert: bool = False

    def added_to(self, weight: Tensor) -> Tensor:
        """Returns `weight` plus the update, in fp32."""
        factors = (self.a_RI.T, self.b_OR.T) if self.is_transposed else (self.b_OR, self.a_RI)
        return add_product(*factors, weight)

    def scaled(self, factor: float) -> LowRankChange:
        """Returns a copy of the update multiplied by `factor`."""
        return replace(self, b_OR=factor * self.b_OR)


LoraFactors = Mapping[str, LowRankChange]  # keyed by the names in `checkpoints.tensor_shapes`


def with_changes(checkpoint: CheckpointReader, changes: LoraFactors) -> ReadTensor:
    """Returns a function that reads checkpoint tensors with the adapter merged in.

    Adapted weights are returned in fp32.

    Raises:
        ConfigError: If the adapter modifies only one of two tied weights.
    """
    if tied := changes.keys() - checkpoint.shapes.keys():
        raise ConfigError(f"cannot merge an adapter on {min(tied)}, because that weight is tied")

    def read(name: str) -> Tensor:
        weight = checkpoint(name)
        return changes[name].added_to(weight) if name in changes else weight

    return read


def add_changes(changes: Sequence[LowRankChange]) -> LowRankChange:
    """Returns the exact sum of several low-rank updates.

    If all updates share the same A, as decentra's expert adapters do, the rank is unchanged.
    Otherwise the factors are concatenated, and the result's rank is the sum of the input ranks.
    """
    first = changes[0]
    if all(torch.equal(change.a_RI, first.a_RI) for change in changes):
        return replace(first, b_OR=torch.stack([change.b_OR for change in changes]).sum(dim=0))
    a_RI = torch.cat([change.a_RI for change in changes])
    b_OR = torch.cat([change.b_OR for change in changes], dim=1)
    return replace(first, a_RI=a_RI, b_OR=b_OR)


def read_factors(
    tensors: Mapping[str, Tensor], model_config: PreTrainedConfig, config: LoraConfig, origin: str
) -> LoraFactors:
    """Converts the tensors of a PEFT adapter file to per-weight low-rank updates.

    Args:
        tensors: The A and B matrices in fp32, keyed by their names in the PEFT file.
        model_config: The base model's configuration.
        config: The adapter's configuration.
        origin: The adapter name to use in error messages.

    Raises:
        ConfigError: If a tensor is missing or does not match the model.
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
                is_expert=num_experts > 1,
            )
    return changes


def to_peft(
    changes: LoraFactors, model_config: PreTrainedConfig
) -> tuple[LoraConfig, dict[str, Tensor]]:
    """Converts low-rank updates to a PEFT config and tensors (the inverse of `read_factors`).

    All layers are zero-padded to the same rank, because inference servers expect a uniform rank.

    Raises:
        ConfigError: If the padded rank exceeds `MAX_RANK`.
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
    rank = max(len(change.a_RI) for change in changes.values())
    if rank > MAX_RANK:
        raise ConfigError(f"the merged rank {rank} exceeds the maximum of {MAX_RANK}; pass --whole")
    modules = []
    parameters = set()
    for name, change in changes.items():
        path = name.removesuffix(".weight")
        if change.is_expert:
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
