"""Finds out by a backward pass whether the routers of a new model can learn, and says how
they are balanced.

Shapes: T tokens, V vocabulary.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.moe.routers import Routing, find_balancing_bias, has_routers, record_routing
from decentra.runtime import activity

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

NUM_TOKENS = 16
# Phi-MoE's router learns only from near ties, at one token in twenty. So a refusal takes more.
NUM_TOKENS_TO_REFUSE = 512
# Where a gradient cancels out, rounding leaves 1e-8 of it. The others have 1e-4 or more.
MIN_GRADIENT_NORM = 1e-6


def announce_balancing(meta_model: PreTrainedModel) -> None:
    """Tells the organiser if a mixture is not balanced in the way that its family expects."""
    if bias := find_balancing_bias(meta_model):
        activity.print_line(
            f"this family steers its routers with {bias}. That bias stays as it is, and the "
            "balancing loss takes its place (--sft router_aux_loss_coef)"
        )
    names_router = any("router" in name for name, _ in meta_model.named_modules())
    if names_router and not has_routers(meta_model):
        activity.print_line(
            "warning: decentra cannot balance each layer of this family's routers, so a few "
            "experts may get most tokens"
        )


def check_routers_learn(model: PreTrainedModel) -> None:
    """Checks that the next-token loss reaches each router, and changes nothing in the model.

    Raises:
        ConfigError: A router gets no gradient, or the model cannot run.
    """
    if not has_routers(model):
        return
    try:
        untrained = _find_untrained_router(model, NUM_TOKENS)
        if untrained is not None:
            untrained = _find_untrained_router(model, NUM_TOKENS_TO_REFUSE)
    except Exception as error:  # a forward pass meets a wrong configuration in many ways
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"model.config: transformers builds this model, but cannot run it: {reason:.200}. "
            "Check the sizes that you have changed"
        ) from None
    if untrained is not None:
        raise ConfigError(
            f"model.config: the next-token loss gives {untrained.layer.name} no gradient, so it "
            f"cannot learn to route. {_remedy(untrained, model.config)}"
        )


@torch.enable_grad()
def _find_untrained_router(model: PreTrainedModel, num_tokens: int) -> Routing | None:
    vocab_size = model.config.get_text_config().vocab_size
    with torch.random.fork_rng(devices=[]), record_routing(model) as calls:
        torch.default_generator.manual_seed(0)  # some routers draw their experts
        tokens_T = torch.randint(vocab_size, (num_tokens,))
        logits_TV = model(input_ids=tokens_T[None], use_cache=False).logits[0]
    loss = F.cross_entropy(logits_TV[:-1], tokens_T[1:])

    matrices = [(call, matrix) for call in calls for matrix in _matrices_of(call)]
    inputs = [matrix for _, matrix in matrices]
    gradients = torch.autograd.grad(loss, inputs, materialize_grads=True)
    for (call, _), gradient in zip(matrices, gradients, strict=True):
        has_choice = call.logits_TE.shape[1] > 1
        if has_choice and float(gradient.norm()) < MIN_GRADIENT_NORM:
            return call
    return None


def _matrices_of(call: Routing) -> list[Tensor]:
    trained = [each for each in call.layer.router.parameters() if each.requires_grad]
    return [parameter for parameter in trained if parameter.ndim == 2]


def _remedy(call: Routing, config: PreTrainedConfig) -> str:
    if call.chosen_experts().shape[1] > 1:
        return "Choose layers with another kind of router"
    remedy = "The weight of a token's only expert is always 1. Set num_experts_per_tok to 2 or more"
    if hasattr(config, "norm_topk_prob"):
        remedy += ", or norm_topk_prob = false"
    return remedy
