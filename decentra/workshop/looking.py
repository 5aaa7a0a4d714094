"""Observes a model on texts: losses by domain, load of the experts. Changes nothing."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from decentra.data.tokens import Tokens
from decentra.data.windows import WindowSource
from decentra.model.decoder import Decoder
from decentra.model.evaluate import evaluate


def losses(
    model: nn.Module, texts: Mapping[str, Tokens], seq_len: int, max_windows: int | None = None
) -> dict[str, float]:
    """Nats per token of each text."""
    return {
        name: evaluate(model, text, seq_len, max_windows=max_windows)
        for name, text in texts.items()
    }


def mean(values: Mapping[str, float]) -> float:
    return sum(values.values()) / len(values)


@contextmanager
def watching(model: Decoder, see: Callable[[int, Tensor, Tensor], None]) -> Iterator[None]:
    """``see(layer, x_TD, logits_TE)``: what the router of each layer reads and says, in every
    forward inside the block.
    """
    hooks = []
    for number, layer in enumerate(model.model.layers):

        def hook(moe: Any, given: tuple[Tensor], number: int = number) -> None:
            x_TD = given[0].detach()
            see(number, x_TD, x_TD.float() @ moe.gate.weight.T)

        hooks.append(layer.mlp.register_forward_pre_hook(hook))  # type: ignore[union-attr]
    try:
        yield
    finally:
        for one in hooks:
            one.remove()


def routing_of(
    model: Decoder, texts: Mapping[str, Tokens], seq_len: int, num_windows: int = 32
) -> dict[str, Any]:
    """Load of every expert by domain (share of slots), how uneven it is (MaxVio: the largest load
    over the mean, less one), router entropy, dead experts.
    """
    num_experts, entropy = model.spec.num_experts, []
    slots_DLE = torch.zeros(len(texts), model.spec.num_layers, num_experts)
    for domain, text in zip(slots_DLE, texts.values(), strict=True):

        def see(layer: int, _: Tensor, logits_TE: Tensor, domain: Tensor = domain) -> None:
            log_probs_TE = logits_TE.log_softmax(-1)
            entropy.append(float(-(log_probs_TE.exp() * log_probs_TE).sum(-1).mean()))
            chosen_TK = logits_TE.topk(model.spec.num_experts_per_token, -1).indices
            domain[layer] += torch.bincount(chosen_TK.flatten(), minlength=num_experts)

        with watching(model, see), torch.inference_mode():
            _read(model, text, seq_len, num_windows)
    load_DE, load_LE = slots_DLE.sum(1), slots_DLE.sum(0)
    return {
        "experts_by_domain": dict(
            zip(texts, (load_DE / load_DE.sum(1, keepdim=True)).tolist(), strict=True)
        ),
        "max_violation": float((load_LE / load_LE.sum(1, keepdim=True)).max()) * num_experts - 1,
        "router_entropy": sum(entropy) / len(entropy),
        "dead_experts": [expert for expert in range(num_experts) if not load_LE[:, expert].any()],
    }


def _read(model: Decoder, text: Tokens, seq_len: int, num_windows: int) -> None:
    source = WindowSource([text], seq_len, 0, "looking")
    for _ in range(math.ceil(num_windows / 8)):
        model(source.next_batch(8)[:, :-1])
