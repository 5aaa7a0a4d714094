"""Records MoE routing decisions and computes the auxiliary router losses.

Routing is recorded with forward hooks on the router modules. This module therefore does not depend
on an architecture's built-in auxiliary loss, and it works with both fused and per-expert modules.

Shapes: T tokens, E experts, K experts per token.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedConfig

BALANCING_WEIGHT = 0.01  # the Switch Transformer value (arXiv 2101.03961, section 2.2)
CHECKPOINT_BALANCING_WEIGHT = 0.001  # the default in most transformers MoE configs


class RouterLayer(NamedTuple):
    """A router module, its name in the model, and the MoE block that contains it."""

    name: str
    router: Any
    block: Any


@dataclass(frozen=True)
class Routing:
    """The recorded output of one router forward pass.

    Attributes:
        layer: The router that was called.
        outputs: The router's outputs. In the transformers experts interface, these are the scores
            [T, E], the routing weights [T, K] and the selected experts [T, K]. Older architectures
            return the scores last.
    """

    layer: RouterLayer
    outputs: tuple[Any, ...]

    @property
    def has_common_interface(self) -> bool:
        """Whether `outputs` starts with the scores, routing weights and selected experts."""
        return len(self.outputs) >= 3 and not self.outputs[2].is_floating_point()

    @cached_property
    def logits_TE(self) -> Tensor:
        """The router logits in fp32, with shape [T, E]."""
        scores: Tensor = self.outputs[0 if self.has_common_interface else -1]
        scores_TE = scores.flatten(0, -2).float()
        # Gemma 4 returns probabilities instead of logits. Detect that case without a device sync.
        has_unit_sums = ((scores_TE.sum(dim=-1) - 1).abs() < 1e-3).all()
        are_probabilities = has_unit_sums & (scores_TE >= 0).all()
        log_scores_TE = scores_TE.clamp_min(torch.finfo(torch.float32).tiny).log()
        logits_TE = torch.where(are_probabilities, log_scores_TE, scores_TE)
        # Drop extra columns that do not correspond to an expert, such as a layer-skip option.
        experts = getattr(self.layer.block, "experts", None)
        return logits_TE[:, : getattr(experts, "num_experts", None)]

    def chosen_experts(self) -> Tensor:
        """Returns the indices of the experts selected for each token (int64 [T, K])."""
        if self.has_common_interface:
            expert_indices: Tensor = self.outputs[2]
            return expert_indices.flatten(0, -2)
        top_k = getattr(self.layer.router, "top_k", None) or self.layer.block.top_k
        return self.logits_TE.topk(top_k).indices


def find_routers(module: nn.Module, prefix: str = "") -> Iterator[RouterLayer]:
    """Yields a model's routers. Expert modules, which can number in the thousands, are skipped."""
    children = dict(module.named_children())
    for name, child in children.items():
        if name == "router" or (name == "gate" and "experts" in children):
            yield RouterLayer(prefix + name, child, module)
        elif name != "experts" or "router" in dict(child.named_children()):
            yield from find_routers(child, f"{prefix}{name}.")


def has_routers(model: nn.Module) -> bool:
    """Returns whether a model has MoE routers that `record_routing` can record."""
    return any(find_routers(model))


def find_balancing_bias(model: nn.Module) -> str | None:
    """Returns the name of a router's non-trainable load-balancing bias, or None if there is none.

    The training loop is expected to update this bias directly (arXiv 2408.15664).
    """
    for _, router, block in find_routers(model):
        tensors = [*block.named_buffers(recurse=False), *router.named_buffers()]
        tensors += [*block.named_parameters(recurse=False), *router.named_parameters()]
        for name, tensor in tensors:
            if "bias" in name and not tensor.requires_grad:
                return str(name).rpartition(".")[2]
    return None


@contextmanager
def record_routing(model: nn.Module) -> Iterator[list[Routing]]:
    """Yields a list that receives a `Routing` record on every router forward pass.

    The hooks perform no tensor operations, so activation checkpointing can safely recompute the
    forward pass after they are removed.
    """
    calls: list[Routing] = []

    def record(layer: RouterLayer, _router: nn.Module, _inputs: Any, output: Any) -> None:
        calls.append(Routing(layer, output if isinstance(output, tuple) else (output,)))

    with ExitStack() as hooks:
        for layer in find_routers(model):
            hooks.enter_context(layer.router.register_forward_hook(partial(record, layer)))
        yield calls


def balancing_weight(config: PreTrainedConfig, *, is_pretrained: bool = False) -> float:
    """Returns the load-balancing loss coefficient from `config`, or a default if it is unset."""
    default = CHECKPOINT_BALANCING_WEIGHT if is_pretrained else BALANCING_WEIGHT
    configured: float | None = getattr(config.get_text_config(), "router_aux_loss_coef", None)
    return default if configured is None else configured


def balancing_loss(calls: Sequence[Routing], attention_mask: Tensor | None = None) -> Tensor:
    """Returns the load-balancing loss, averaged over layers (arXiv 2101.03961, eq. 4-6).

    The per-layer loss is E * sum_e(f_e * P_e), where f_e is the fraction of tokens routed to expert
    e and P_e is that expert's mean router probability. It equals K for uniform routing.
    transformers instead pools f_e and P_e over all layers, which does not penalise an expert that
    is overloaded in one layer and idle in another.

    Args:
        calls: A non-empty list of records from `record_routing`.
        attention_mask: A mask with T elements. Padding tokens, marked with 0, are ignored.
    """
    losses = []
    for call in calls:
        probabilities_TE = call.logits_TE.softmax(dim=-1)
        num_tokens, num_experts = probabilities_TE.shape
        weights_T = probabilities_TE.new_ones(num_tokens)
        if attention_mask is not None:
            weights_T = attention_mask.flatten().to(weights_T)
        weights_T1 = weights_T[:, None] / weights_T.sum().clamp_min(1)

        chosen_TK = call.chosen_experts().clamp_max(num_experts)
        with_others_TE = probabilities_TE.new_zeros(num_tokens, num_experts + 1)
        is_chosen_TE = with_others_TE.scatter_(1, chosen_TK, 1.0)[:, :num_experts]
        fractions_E = (weights_T1 * is_chosen_TE).sum(dim=0)
        probabilities_E = (weights_T1 * probabilities_TE).sum(dim=0)
        losses.append(num_experts * (fractions_E * probabilities_E).sum())
    return torch.stack(losses).mean()


def z_loss(calls: Sequence[Routing]) -> Tensor:
    """Returns the router z-loss, the mean squared logsumexp of logits (arXiv 2202.08906, eq. 5)."""
    return torch.stack([call.logits_TE.logsumexp(dim=-1).square().mean() for call in calls]).mean()
