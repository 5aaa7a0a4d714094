"""Tiny mixtures of several families of transformers, with random weights."""

from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from decentra.models.moe.frozen import FrozenExperts, FrozenMatrix, FrozenStorage
from decentra.models.moe.grouped import Grouping, Stack, count_rows
from decentra.models.moe.offloading import Prefetcher
from tests.support.pretrained import pretrained

NUM_EXPERTS = 4
_COMMON_SETTINGS = {
    "pad_token_id": 0,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "num_experts_per_tok": 2,
}
# A tensor belongs to experts or a router if its name has one of these.
_MOE_NAME_PARTS = ("experts", "moe", "mlp.gate.", "mixer.gate.", "router")
FAMILIES: dict[str, dict[str, Any]] = {
    "qwen3_moe": {"num_experts": NUM_EXPERTS, "moe_intermediate_size": 48},
    "mixtral": {"num_local_experts": NUM_EXPERTS},
    "olmoe": {"num_experts": NUM_EXPERTS},
    "granitemoe": {
        "num_local_experts": NUM_EXPERTS,
        "tie_word_embeddings": True,
        "logits_scaling": 2.0,
    },
    # Transposed and interleaved matrices, with biases.
    "gpt_oss": {"num_local_experts": NUM_EXPERTS},
    # A dense first layer, shared experts, and a router with a buffer.
    "deepseek_v3": {
        "n_routed_experts": NUM_EXPERTS,
        "moe_intermediate_size": 48,
        "first_k_dense_replace": 1,
        "n_group": 1,
        "topk_group": 1,
        "num_key_value_heads": 2,
        "q_lora_rank": 16,
        "kv_lora_rank": 16,
        "qk_rope_head_dim": 32,
        "qk_nope_head_dim": 16,
        "v_head_dim": 16,
    },
    # A hybrid of Mamba and attention, whose experts have no gate.
    "nemotron_h": {
        "n_routed_experts": NUM_EXPERTS,
        "moe_intermediate_size": 48,
        "moe_shared_expert_intermediate_size": 48,
        "num_hidden_layers": 3,
        "layers_block_type": ["mamba", "moe", "attention"],
        "mamba_num_heads": 4,
        "mamba_head_dim": 16,
        "n_groups": 1,
        "ssm_state_size": 8,
        "chunk_size": 8,
    },
}


def save_mixture(folder: Path, family: str = "qwen3_moe", **settings: Any) -> Path:
    """Writes a checkpoint in which the experts, and their biases, matter for the logits."""
    pretrained(folder, family, **_COMMON_SETTINGS | FAMILIES[family] | settings)
    file = folder / "model.safetensors"
    tensors = safetensors.torch.load_file(file)
    generator = torch.Generator().manual_seed(0)
    for name, tensor in tensors.items():
        if any(part in name for part in _MOE_NAME_PARTS):
            tensors[name] = 0.1 * torch.randn(tensor.shape, generator=generator)
    safetensors.torch.save_file(tensors, file, {"format": "pt"})
    return folder


def frozen_matrix(shape: tuple[int, int], storage: FrozenStorage) -> FrozenMatrix:
    """Returns the frozen matrix of a layer that has no other."""
    layer = FrozenExperts({"only": (1, *shape)}, storage, torch.device("cpu"), Prefetcher())
    return FrozenMatrix(layer, "only", 0)


TOKENS_BT = torch.randint(1, 300, (2, 12), generator=torch.Generator().manual_seed(0))


def logits(model: Any) -> Tensor:
    with torch.no_grad():
        return model.eval()(TOKENS_BT, use_cache=False).logits


def grouped_linear(
    grouping: type[Grouping], x_SI: Tensor, expert_S: Tensor, stack: Stack
) -> Tensor:
    """Multiplies each row by its expert's matrix."""
    groups = grouping(expert_S, count_rows(expert_S, stack.num_experts))
    return groups.linear(x_SI, stack, stack.gather(x_SI.device, x_SI.dtype))
