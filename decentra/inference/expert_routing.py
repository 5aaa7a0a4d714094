"""Traces how an MoE model routes the tokens of a text to its experts, for `decentra model route`.

Shapes: B batch size, T tokens, V vocabulary size, L MoE layers, E experts, K experts per token.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy from transformers import PreTrainedModel, PreTrainedTokenizerBase

from decentra.errors import ConfigError
from decentra.inference.routing.library import is_library
from decentra.models.building import EXACT
from decentra.models.evaluate import check_tokens
from decentra.models.folder import open_checkpoint
from decentra.models.hf.architecture import count_positions
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.hf.tokenizer import decode, load_tokenizer
from decentra.models.moe.experts import count_experts, expert_layers
from decentra.runs.loading import load_base


@dataclass(frozen=True)
class RoutingTrace:
    """The logits and routing decisions of one forward pass.

    Attributes:
        logits_BTV: The model's output logits.
        experts_LTK: The experts that each layer selected for each token of the flattened batch.
        weights_LTK: The routing weights of the selected experts, normalized to sum to 1 per token.
    """

    logits_BTV: Tensor
    experts_LTK: Tensor
    weights_LTK: Tensor


def route_text(source: Path, text: str) -> dict[str, Any]:
    """Returns the highest-weighted expert for each span of a text, and the loss on the text.

    Args:
        source: The folder of an MoE model.
        text: The input text, which is truncated to the model's context length.

    Raises:
        ConfigError: If the model has no experts or the text has fewer than two tokens.
    """
    if is_library(source):
        raise ConfigError(f"{source} is a library of adapters; use 'decentra library route'")
    with open_checkpoint(source) as checkpoint:
        config = checkpoint.config
    num_experts = count_experts(build_meta_model(config))
    if not num_experts:
        raise ConfigError(
            f"{source} has no experts to route to; 'decentra model upcycle' creates an MoE model"
        )
    tokenizer = load_tokenizer(source)
    tokens = tokenizer.encode(text.encode(errors="replace").decode(), add_special_tokens=False)
    tokens_T = torch.tensor(tokens)[: count_positions(config)]
    if len(tokens_T) < 2:
        raise ConfigError("the text is too short; at least two tokens are required")

    model = load_base(source, EXACT).eval()
    trace = trace_routing(model, tokens_T[None])
    zeros_LTE = torch.zeros(*trace.experts_LTK.shape[:2], num_experts)
    fractions_TE = zeros_LTE.scatter(-1, trace.experts_LTK, trace.weights_LTK).mean(dim=0)
    top_experts = fractions_TE.argmax(dim=-1).tolist()
    return {
        "ok": True,
        "loss": float(F.cross_entropy(trace.logits_BTV[0, :-1], tokens_T[1:])),
        "pieces": _decode_spans(tokenizer, tokens_T.tolist(), top_experts),
        "share_per_expert": fractions_TE.mean(dim=0).tolist(),
    }


@torch.inference_mode()
def trace_routing(model: PreTrainedModel, tokens_BT: Tensor) -> RoutingTrace:
    """Runs a forward pass and records the routing decisions with hooks on the expert layers.

    Raises:
        ConfigError: If a token ID is outside the model's vocabulary.
    """
    experts: list[Tensor] = []
    weights: list[Tensor] = []

    def record(_module: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        _x_TD, experts_TK, weights_TK = arguments
        experts.append(experts_TK)
        weights.append(weights_TK.float())

    check_tokens(model, tokens_BT)
    with ExitStack() as hooks:
        for layer in expert_layers(model).values():
            hooks.enter_context(layer.register_forward_pre_hook(record))
        logits_BTV = model(tokens_BT, use_cache=False).logits
    return RoutingTrace(
        logits_BTV=logits_BTV,
        experts_LTK=torch.stack(experts),
        weights_LTK=F.normalize(torch.stack(weights), p=1, dim=-1),
    )


def _decode_spans(
    tokenizer: PreTrainedTokenizerBase,
    tokens: Sequence[int],
    experts: Sequence[int],
) -> list[tuple[int, str]]:
    """Groups consecutive tokens that have the same expert into (expert, text) spans."""
    spans = []
    for expert, positions in groupby(range(len(tokens)), key=experts.__getitem__):
        spans.append((expert, decode(tokenizer, [tokens[position] for position in positions])))
    return spans
