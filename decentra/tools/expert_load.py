"""Observes how the routers of a mixture spread tokens over its experts.

Shapes: B batch, T tokens, V vocabulary, L layers with experts, E experts, K experts of a token.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.data.tokens import Tokens
from decentra.data.windows import WindowSampler
from decentra.models.evaluate import check_tokens
from decentra.models.experts import Experts

BATCH_SIZE = 8
NUM_BATCHES = 4  # from each text

_SAMPLING_KEY = "looking"  # any fixed key will do; another one samples other windows
_EXPERTS_ARGUMENTS = ("hidden_states", "top_k_index", "top_k_weights")


@dataclass(frozen=True)
class RoutingTrace:
    """The result of a forward pass, with the choices of the routers.

    Attributes:
        logits_BTV: The model's output.
        experts_LTK: The experts that each layer chose for each token of the flattened batch.
        weights_LTK: Their weights, scaled so that those of a token add up to 1.
    """

    logits_BTV: Tensor
    experts_LTK: Tensor
    weights_LTK: Tensor


@dataclass(frozen=True)
class ExpertLoad:
    """Statistics of the routers' choices on some texts.

    Attributes:
        experts_by_domain: For each text, each expert's share of the choices.
        max_violation: The largest load in a layer over the mean load, less one (MaxVio, arXiv
            2408.15664).
        router_entropy: The mean entropy of the weights of a token's chosen experts, in nats.
        dead_experts: The experts that no layer chose.
    """

    experts_by_domain: dict[str, list[float]]
    max_violation: float
    router_entropy: float
    dead_experts: list[int]


@torch.inference_mode()
def trace_routing(model: nn.Module, tokens_BT: Tensor) -> RoutingTrace:
    """Runs a mixture, and reads the routers' choices from the calls of its `Experts`.

    Raises:
        ConfigError: The model has no embedding for one of the tokens.
    """
    experts: list[Tensor] = []
    weights: list[Tensor] = []

    def record(_module: nn.Module, args: tuple[Tensor, ...], kwargs: dict[str, Tensor]) -> None:
        arguments = dict(zip(_EXPERTS_ARGUMENTS, args, strict=False)) | kwargs
        experts.append(arguments["top_k_index"])
        weights.append(arguments["top_k_weights"].float())

    check_tokens(model, tokens_BT)
    with ExitStack() as hooks:
        for layer in _expert_layers(model):
            hooks.enter_context(layer.register_forward_pre_hook(record, with_kwargs=True))
        logits_BTV = model(tokens_BT, use_cache=False).logits
    return RoutingTrace(
        logits_BTV=logits_BTV,
        experts_LTK=torch.stack(experts),
        weights_LTK=F.normalize(torch.stack(weights), p=1, dim=-1),
    )


def measure_expert_load(model: nn.Module, texts: Mapping[str, Tokens], seq_len: int) -> ExpertLoad:
    """Measures the load of the experts on random windows of some texts.

    Args:
        model: A mixture with `Experts`.
        texts: The token ids of each text, by name.
        seq_len: The tokens that the model reads at a time.
    """
    layers = _expert_layers(model)
    num_experts = max(layer.num_experts for layer in layers)
    total_LE = torch.zeros(len(layers), num_experts)
    shares_by_text = {}
    entropies = []
    for name, text in texts.items():
        source = WindowSampler([text], seq_len, seed=0, peer_key=_SAMPLING_KEY)
        counts_LE = torch.zeros_like(total_LE)
        for _ in range(NUM_BATCHES):
            trace = trace_routing(model, source.next_batch(BATCH_SIZE)[:, :-1])
            for counts_E, experts_TK in zip(counts_LE, trace.experts_LTK, strict=True):
                counts_E += torch.bincount(experts_TK.flatten(), minlength=num_experts)
            entropy_LT = torch.special.entr(trace.weights_LTK).sum(dim=-1)
            entropies.append(float(entropy_LT.mean()))
        shares_by_text[name] = (counts_LE.sum(dim=0) / counts_LE.sum()).tolist()
        total_LE += counts_LE

    relative_load_LE = total_LE / total_LE.mean(dim=1, keepdim=True)
    return ExpertLoad(
        experts_by_domain=shares_by_text,
        max_violation=float(relative_load_LE.max()) - 1,
        router_entropy=sum(entropies) / len(entropies),
        dead_experts=[expert for expert in range(num_experts) if not total_LE[:, expert].any()],
    )


def _expert_layers(model: nn.Module) -> list[Experts]:
    return [module for module in model.modules() if isinstance(module, Experts)]
