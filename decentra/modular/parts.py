"""Experts as parts of a checkpoint: take one out, put one in, keep some, and number what is left
without holes. Pure.

A router row belongs to its expert: in this file alone are the two moved together. State dicts have
Qwen3-MoE checkpoint names.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any

import torch
from torch import Tensor

from decentra.config import ModelSpec, parse_config

State = dict[str, Tensor]

EXPERT = re.compile(
    r"^(?P<layer>(?:.*\.)?layers\.\d+\.mlp)\.experts\.(?P<expert>\d+)\.(?P<rest>.+)$"
)
ROUTER = re.compile(r"^(?P<layer>(?:.*\.)?layers\.\d+\.mlp)\.gate\.weight$")


def seeded(seed: int, name: str) -> torch.Generator:
    """A generator of one tensor's own, so that draws do not depend on the order of tensors."""
    return torch.Generator().manual_seed(
        int.from_bytes(hashlib.sha256(f"{seed}:{name}".encode()).digest()[:8], "big") >> 1
    )


def with_layers(spec: ModelSpec, num_layers: int) -> ModelSpec:
    """The smaller model inside a model, which answers after its first layers."""
    types = (
        tuple(spec.layer_type(layer) for layer in range(num_layers))
        if len(spec.layer_types) > 1
        else spec.layer_types
    )
    return spec.model_copy(update={"num_layers": num_layers, "layer_types": types})


def spec_with(
    spec: ModelSpec, num_experts: int, num_chosen: int | None = None, **changes: Any
) -> ModelSpec:
    """The spec of a model with this number of experts; fewer than are chosen per token lowers that
    number. Raises ConfigError.

    A model that was dense gets the usual weight of the balancing loss: it had no use for one.
    """
    chosen = min(num_chosen or spec.num_experts_per_token, num_experts)
    raw = (
        spec.model_dump() | {"num_experts": num_experts, "num_experts_per_token": chosen} | changes
    )
    if chosen == 1 and num_experts > 1:
        raw["norm_topk_prob"] = False  # a weight of 1 has no gradient
    if spec.num_experts == 1 and num_experts > 1:
        raw["norm_topk_prob"] = chosen > 1
        raw["aux_loss_weight"] = (
            spec.aux_loss_weight or ModelSpec.model_fields["aux_loss_weight"].default
        )
    return parse_config(ModelSpec, raw, "model")
