"""Checks that the MoE routers of a new model receive gradients, and reports on load balancing.

Shapes: T tokens, V vocabulary.
"""

import torch
import torch.nn.functional as F
from torch import Tensor
lazy from transformers import PreTrainedConfig, PreTrainedModel

from decentra.errors import ConfigError
from decentra.models.moe.routers import Routing, find_balancing_bias, has_routers, record_routing
from decentra.runtime import activity

NUM_TOKENS = 16
# The Phi-MoE router only receives a gradient when the top scores are nearly tied, which happens for
# about one token in twenty. The check is therefore repeated with more tokens before it fails.
NUM_TOKENS_TO_REFUSE = 512
# A mathematically zero gradient has a norm of about 1e-8 due to rounding error. Real gradients have
# a norm of at least 1e-4.
MIN_GRADIENT_NORM = 1e-6


def report_balancing(meta_model: PreTrainedModel) -> None:
    """Prints a notice if an MoE model cannot use the load balancing that its family expects."""
    if bias := find_balancing_bias(meta_model):
        activity.print_line(
            f"this model family balances its routers with {bias}. That bias stays frozen, and the "
            "load-balancing loss is used instead (--sft router_aux_loss_coef)"
        )
    names_router = any("router" in name for name, _ in meta_model.named_modules())
    if names_router and not has_routers(meta_model):
        activity.print_line(
            "warning: decentra cannot balance each layer's router in this model family, so a few "
            "experts may receive most tokens"
        )


def check_routers_learn(model: PreTrainedModel) -> None:
    """Checks that the next-token loss has a gradient for each router, without modifying the model.

    Raises:
        ConfigError: If a router receives no gradient, or the forward or backward pass fails.
    """
    if not has_routers(model):
        return
    try:
        untrained = _find_untrained_router(model, NUM_TOKENS)
        if untrained is not None:
            untrained = _find_untrained_router(model, NUM_TOKENS_TO_REFUSE)
    except Exception as error:  # An invalid configuration can raise many exception types.
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"model.config: the model can be built, but its forward pass fails: {reason:.200}. "
            "Check the sizes that you have changed"
        ) from None
    if untrained is not None:
        raise ConfigError(
            f"model.config: the next-token loss gives {untrained.layer.name} no gradient, so it "
            f"cannot learn to route. {_make_hint(untrained, model.config)}"
        )


@torch.enable_grad()
def _find_untrained_router(model: PreTrainedModel, num_tokens: int) -> Routing | None:
    vocab_size = model.config.get_text_config().vocab_size
    with torch.random.fork_rng(devices=[]), record_routing(model) as calls:
        torch.default_generator.manual_seed(0)  # Some routers sample experts randomly.
        tokens_T = torch.randint(vocab_size, (num_tokens,))
        logits_TV = model(input_ids=tokens_T[None], use_cache=False).logits[0]
    loss = F.cross_entropy(logits_TV[:-1], tokens_T[1:])

    matrices = [(call, matrix) for call in calls for matrix in _get_matrices(call)]
    inputs = [matrix for _, matrix in matrices]
    gradients = torch.autograd.grad(loss, inputs, materialize_grads=True)
    for (call, _), gradient in zip(matrices, gradients, strict=True):
        has_choice = call.logits_TE.shape[1] > 1
        if has_choice and float(gradient.norm()) < MIN_GRADIENT_NORM:
            return call
    return None


def _get_matrices(call: Routing) -> list[Tensor]:
    trained = [parameter for parameter in call.layer.router.parameters() if parameter.requires_grad]
    return [parameter for parameter in trained if parameter.ndim == 2]


def _make_hint(call: Routing, config: PreTrainedConfig) -> str:
    if call.chosen_experts().shape[1] > 1:
        return "Use layers with a different router type"
    hint = (
        "With top-1 routing, the normalised routing weight is always 1. Set num_experts_per_tok to "
        "2 or more"
    )
    if hasattr(config, "norm_topk_prob"):
        hint += ", or norm_topk_prob = false"
    return hint
