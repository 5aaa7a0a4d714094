"""Times a training step of a mixture beside transformers' own, for `decentra doctor --train`.

Shapes: B rows, T tokens.
"""

from __future__ import annotations

import time
from copy import deepcopy

import torch
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from decentra.devices.forecast import USUAL_NUM_PEERS
from decentra.doctor.finding import Finding, Level
from decentra.models.adapters import add_adapters, make_lora_config
from decentra.models.building import replace_experts
from decentra.models.hf.architecture import embedding_of
from decentra.models.moe.experts import named_projections
from decentra.models.moe.frozen import FrozenStorage
from decentra.runs.creating.defaults import LORA_RANK

NUM_EXPERTS = 128
NUM_STEPS = 3  # the fastest one counts
GPU_TYPES = ("cuda", "xpu", "mps")
GPU_WIDTH = 768  # the two models then take about 1 GB
CPU_WIDTH = 64


def time_mixture(device: torch.device, dtype: torch.dtype) -> Finding:
    """Returns the times of a step of two layers with random weights.

    Ours trains adapters on a share of the experts. That of transformers trains no expert at all.
    """
    width = GPU_WIDTH if device.type in GPU_TYPES else CPU_WIDTH
    config = AutoConfig.for_model(
        "qwen3_moe",
        vocab_size=256,
        num_hidden_layers=2,
        hidden_size=width,
        moe_intermediate_size=width // 2,
        num_attention_heads=4,
        head_dim=width // 4,
        num_experts=NUM_EXPERTS,
        num_experts_per_tok=8,
    )
    theirs = AutoModelForCausalLM.from_config(config, dtype=dtype)
    theirs.requires_grad_(False)
    ours = deepcopy(theirs).to(device)
    theirs.to(device)
    replace_experts(ours, FrozenStorage(bits=8 * dtype.itemsize))
    add_adapters(ours, make_lora_config(theirs, LORA_RANK))
    for projection in named_projections(ours).values():
        projection.lora.B.requires_grad_(projection.copy.number < NUM_EXPERTS // USUAL_NUM_PEERS)

    tokens_BT = torch.randint(config.vocab_size, (2, width)).to(device)
    our_ms, their_ms = (1000 * _step_s(model, tokens_BT) for model in (ours, theirs))
    detail = (
        f"a step of {tokens_BT.numel()} tokens through 2 layers of {NUM_EXPERTS} experts takes "
        f"{our_ms:.0f} ms with adapters, and {their_ms:.0f} ms in transformers without any"
    )
    return Finding("experts", Level.OK, detail)


def _step_s(model: PreTrainedModel, tokens_BT: Tensor) -> float:
    embeddings = embedding_of(model).requires_grad_()
    durations_s = []
    for _ in range(NUM_STEPS):
        start_s = time.perf_counter()
        model(tokens_BT, labels=tokens_BT, use_cache=False).loss.backward()
        assert embeddings.grad is not None
        embeddings.grad[0, 0].item()  # waits for the device
        durations_s.append(time.perf_counter() - start_s)
    return min(durations_s)
