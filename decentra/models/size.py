"""Counts a model's parameters and activations to estimate memory use, without loading weights.

The functions take a model on the meta device. transformers stacks all experts of an MoE layer in
fused tensors. decentra splits these into one module per expert where possible, so that a peer can
train a subset of the experts.
"""

from collections.abc import Iterable
from typing import cast

from torch import Tensor, nn
lazy from transformers import PreTrainedConfig, PreTrainedModel

from decentra.config import ModelSize
from decentra.ids import DENSE, ModuleId, expert_module
from decentra.models.hf import transformers_internals
from decentra.models.hf.architecture import get_embedding
from decentra.models.hf.meta_model import count_parameters
from decentra.models.hf.quantization import is_dequantized, possible_bits, saved_quantization
from decentra.models.moe.experts import count_experts, fused_modules, projection_names

# Config keys that different model families use for the number of experts per token.
_TOP_K_KEYS = ("num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k", "moe_top_k")
_EXPERT_COUNT_KEYS = ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")
FALLBACK_TOP_K = 8
# Each layer has two normalisation layers, and each saves its input and output for backward.
NORM_COPIES = 4


def find_unsplittable_reason(meta_model: PreTrainedModel) -> str | None:
    """Returns the reason why a model's fused experts cannot be split into separate modules.

    The experts must be split for a peer to train only a subset of them.

    Returns:
        None if the experts can be split, an empty string for a dense model, and otherwise a
        description of the reason.
    """
    config = meta_model.config
    if count_experts(meta_model):
        is_readable = saved_quantization(config) is None or is_dequantized(config)
        return None if is_readable else "its checkpoint is quantized, but not in FP8 or MXFP4"

    text_config = config.get_text_config()
    counts = [getattr(text_config, key, None) for key in _EXPERT_COUNT_KEYS]
    counts_experts = any(isinstance(count, int) and count > 1 for count in counts)
    has_fused_tensors = any(parameter.ndim == 3 for parameter in meta_model.parameters())
    names_experts = any(
        "expert" in name or ".moe." in name for name, _ in meta_model.named_modules()
    )
    if names_experts or (counts_experts and has_fused_tensors):
        return "this model family does not implement the common experts interface of transformers"
    return ""


def measure_model_size(meta_model: PreTrainedModel, *, with_experts: bool = True) -> ModelSize:
    """Returns the parameter counts and dimensions of a transformers model.

    Args:
        meta_model: The model with fused experts, usually on the meta device.
        with_experts: Whether the experts will be split into separate modules. If False, expert
            parameters are counted as dense parameters.
    """
    config = meta_model.config.get_text_config()
    vocab_size, hidden_size = get_embedding(meta_model).shape
    num_layers = getattr(config, "num_hidden_layers", 1)
    num_heads = getattr(config, "num_attention_heads", 0)
    head = meta_model.get_output_embeddings()
    linear_weights = []
    for module in meta_model.modules():
        if module is not head and type(module).__name__ in ("Linear", "Conv1D"):
            linear_weights.append(cast(Tensor, module.weight))
    fused = list(fused_modules(meta_model).values())
    expert_parameters = sum(map(_count_direct_parameters, fused)) if with_experts else 0

    top_k = experts_per_token(config)
    # A matrix multiplication saves roughly its input and output for the backward pass.
    activations = sum(sum(weight.shape) for weight in linear_weights)
    for module in fused:
        matrices = [getattr(module, name) for name in projection_names(module)]
        activations += top_k * sum(sum(matrix.shape[1:]) for matrix in matrices)

    dense_parameters = count_parameters(meta_model) - expert_parameters
    used_fraction = min(1.0, top_k / max(1, count_experts(meta_model)))
    return ModelSize(
        dense_parameters=dense_parameters,
        quantizable_parameters=sum(weight.numel() for weight in linear_weights),
        expert_parameters=expert_parameters,
        active_parameters=dense_parameters + round(used_fraction * expert_parameters),
        num_layers=num_layers,
        hidden_size=hidden_size,
        num_heads=num_heads if isinstance(num_heads, int) else 0,
        has_eager_attention=not transformers_internals.supports_sdpa(meta_model),
        vocab_size=vocab_size,
        layer_activations=activations // num_layers + NORM_COPIES * hidden_size,
        possible_bits=() if expert_parameters else possible_bits(meta_model.config),
    )


def experts_per_token(config: PreTrainedConfig) -> int:
    """Returns the number of experts that each token is routed to in one layer (top-k)."""
    for key in _TOP_K_KEYS:
        if hasattr(config, key):
            top_k = getattr(config, key)
            return top_k if isinstance(top_k, int) else FALLBACK_TOP_K
    return FALLBACK_TOP_K


def _count_direct_parameters(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters(recurse=False))


def assign_modules(meta_model: PreTrainedModel, names: Iterable[str]) -> dict[str, ModuleId]:
    """Maps each tensor name to the ID of its expert, or to `DENSE` for non-expert tensors.

    Args:
        meta_model: The model with fused experts.
        names: The tensor names that the same model has after its experts are split.
    """
    expert_paths = {}
    for path, fused in fused_modules(meta_model).items():
        for number in range(len(fused.down_proj)):
            for projection in projection_names(fused):
                expert_paths[f"{path}.{number}.{projection}"] = expert_module(number)
    modules = {}
    for name in names:
        path = name.rpartition(".")[0].removesuffix(".lora")
        modules[name] = expert_paths.get(path, DENSE)
    return modules
