"""Observes a model on texts: its losses, and the load of its experts. Changes nothing.

Shapes: T tokens, K experts of a token, L layers with experts, E experts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decentra.data.tokens import Tokens
from decentra.data.windows import WindowSource
from decentra.hf.pretrained import without_values
from decentra.models.building import build_empty, load_tensors
from decentra.models.checkpoints import ReadTensor, tensor_shapes
from decentra.models.evaluate import check_tokens, evaluate
from decentra.models.experts import Experts

BATCH_SIZE = 8


def model_of(config: Any, read: ReadTensor) -> Any:
    """Returns a model in fp32 and in evaluation mode, with frozen experts.

    Args:
        config: A configuration of transformers.
        read: Returns each tensor of `tensor_shapes`.
    """
    model = build_empty(config)
    load_tensors(model, tensor_shapes(without_values(config)), read)
    return model.eval()


def losses(
    model: nn.Module,
    texts: Mapping[str, Tokens],
    seq_len: int,
    max_windows: int | None = None,
) -> dict[str, float]:
    """Returns the loss on each text, in nats per token."""
    return {
        name: evaluate(model, text, seq_len, max_windows=max_windows)
        for name, text in texts.items()
    }


def mean(values: Mapping[str, float]) -> float:
    return sum(values.values()) / len(values)


class Routed(NamedTuple):
    """The result of a forward pass, with the choices of the routers.

    Attributes:
        logits_BTV: The model's output.
        experts_LTK: The experts that each layer chose for each token of the flattened batch.
        weights_LTK: Their weights, scaled so that those of a token add up to 1.
    """

    logits_BTV: Tensor
    experts_LTK: Tensor
    weights_LTK: Tensor


@torch.inference_mode()
def route(model: nn.Module, tokens_BT: Tensor) -> Routed:
    """Runs a mixture, and reads the routers' choices from the calls of its `Experts`.

    Raises:
        ConfigError: The model has no embedding for one of the tokens.
    """
    experts: list[Tensor] = []
    weights: list[Tensor] = []

    def record(_module: nn.Module, args: tuple[Tensor, ...], kwargs: dict[str, Tensor]) -> None:
        names = ("hidden_states", "top_k_index", "top_k_weights")
        arguments = dict(zip(names, args, strict=False)) | kwargs
        experts.append(arguments["top_k_index"])
        weights.append(arguments["top_k_weights"].float())

    check_tokens(model, tokens_BT)
    with ExitStack() as hooks:
        for module in model.modules():
            if isinstance(module, Experts):
                hooks.enter_context(module.register_forward_pre_hook(record, with_kwargs=True))
        logits_BTV = model(tokens_BT, use_cache=False).logits
    weights_LTK = nn.functional.normalize(torch.stack(weights), p=1, dim=-1)
    return Routed(logits_BTV, torch.stack(experts), weights_LTK)


def routing_of(
    model: nn.Module,
    texts: Mapping[str, Tokens],
    seq_len: int,
    num_windows: int = 32,
) -> dict[str, Any]:
    """Measures how a mixture spreads tokens over its experts.

    Returns:
        `experts_by_domain`: each expert's share of the choices, for each text.
        `max_violation`: MaxVio, the largest load in a layer over the mean load, less one.
        `router_entropy`: of the weights of a token's chosen experts, in nats.
        `dead_experts`: those that no layer chose.
    """
    layers = [module for module in model.modules() if isinstance(module, Experts)]
    num_experts = max(layer.num_experts for layer in layers)
    total_LE = torch.zeros(len(layers), num_experts)
    shares = {}
    entropies = []
    for name, text in texts.items():
        source = WindowSource([text], seq_len, 0, "looking")
        counts_LE = torch.zeros_like(total_LE)
        for _ in range(math.ceil(num_windows / BATCH_SIZE)):
            routed = route(model, source.next_batch(BATCH_SIZE)[:, :-1])
            for counts_E, experts_TK in zip(counts_LE, routed.experts_LTK, strict=True):
                counts_E += torch.bincount(experts_TK.flatten(), minlength=num_experts)
            entropies.append(float(torch.special.entr(routed.weights_LTK).sum(dim=-1).mean()))
        shares[name] = (counts_LE.sum(dim=0) / counts_LE.sum()).tolist()
        total_LE += counts_LE

    load_LE = total_LE / total_LE.mean(dim=1, keepdim=True)
    return {
        "experts_by_domain": shares,
        "max_violation": float(load_LE.max()) - 1,
        "router_entropy": sum(entropies) / len(entropies),
        "dead_experts": [expert for expert in range(num_experts) if not total_LE[:, expert].any()],
    }
