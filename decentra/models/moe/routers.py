"""Records what the routers of a mixture choose, and computes their auxiliary losses.

It works at the routers' own modules, so it needs nothing else of a family: neither a loss of
transformers nor separated experts.

Shapes: T tokens, E experts, K experts of a token.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

BALANCING_WEIGHT = 0.01  # that of the Switch Transformer (arXiv 2101.03961, section 2.2)
CHECKPOINT_BALANCING_WEIGHT = 0.001  # what most families of transformers name


class RouterLayer(NamedTuple):
    """A router with its name in the model, and the block that has it and its experts."""

    name: str
    router: Any
    block: Any


@dataclass(frozen=True)
class Routing:
    """One call of one router.

    Attributes:
        layer: The router.
        outputs: What it returned. In transformers' interface for experts, these are the scores
            [T, E], the weights [T, K] and the chosen experts [T, K]. Older families return the
            scores last.
    """

    layer: RouterLayer
    outputs: tuple[Any, ...]

    @property
    def has_common_interface(self) -> bool:
        """Whether `outputs` begins with the scores, the weights and the chosen experts."""
        return len(self.outputs) >= 3 and not self.outputs[2].is_floating_point()

    @cached_property
    def logits_TE(self) -> Tensor:
        """The logits of the experts, in fp32."""
        scores: Tensor = self.outputs[0 if self.has_common_interface else -1]
        scores_TE = scores.flatten(0, -2).float()
        # Gemma 4 returns probabilities. This tells them from logits without waiting for the device.
        has_unit_sums = ((scores_TE.sum(dim=-1) - 1).abs() < 1e-3).all()
        are_probabilities = has_unit_sums & (scores_TE >= 0).all()
        log_scores_TE = scores_TE.clamp_min(torch.finfo(torch.float32).tiny).log()
        logits_TE = torch.where(are_probabilities, log_scores_TE, scores_TE)
        # Further columns, such as one for skipping the layer, belong to no expert.
        experts = getattr(self.layer.block, "experts", None)
        return logits_TE[:, : getattr(experts, "num_experts", None)]

    def chosen_experts(self) -> Tensor:
        """Returns the numbers of each token's experts, int64 [T, K]."""
        if self.has_common_interface:
            chosen: Tensor = self.outputs[2]
            return chosen.flatten(0, -2)
        top_k = getattr(self.layer.router, "top_k", None) or self.layer.block.top_k
        return self.logits_TE.topk(top_k).indices


def find_routers(module: nn.Module, prefix: str = "") -> Iterator[RouterLayer]:
    """Yields the routers of a model. It passes over the experts, which may be thousands."""
    children = dict(module.named_children())
    for name, child in children.items():
        if name == "router" or (name == "gate" and "experts" in children):
            yield RouterLayer(prefix + name, child, module)
        elif name != "experts" or "router" in dict(child.named_children()):
            yield from find_routers(child, f"{prefix}{name}.")


def has_routers(model: nn.Module) -> bool:
    """Returns whether a model is a mixture whose routing can be recorded."""
    return any(find_routers(model))


def find_balancing_bias(model: nn.Module) -> str | None:
    """Returns the name of a bias that steers a router and has no gradient, if there is one.

    Such a bias is meant to be updated by the trainer (arXiv 2408.15664).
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
    """Yields a list that gets each call of a router.

    The hooks compute nothing, so activation checkpointing can repeat the pass without them.
    """
    calls: list[Routing] = []

    def record(layer: RouterLayer, _router: nn.Module, _inputs: Any, output: Any) -> None:
        calls.append(Routing(layer, output if isinstance(output, tuple) else (output,)))

    with ExitStack() as hooks:
        for layer in find_routers(model):
            hooks.enter_context(layer.router.register_forward_hook(partial(record, layer)))
        yield calls


def balancing_weight(config: PreTrainedConfig, *, is_pretrained: bool = False) -> float:
    """Returns the weight of the balancing loss that a model names, or else the usual one."""
    usual = CHECKPOINT_BALANCING_WEIGHT if is_pretrained else BALANCING_WEIGHT
    own: float | None = getattr(config.get_text_config(), "router_aux_loss_coef", None)
    return usual if own is None else own


def balancing_loss(calls: Sequence[Routing], attention_mask: Tensor | None = None) -> Tensor:
    """Returns the mean over the layers of E * sum over e of f_e * P_e (arXiv 2101.03961, eq. 4-6).

    f_e is the fraction of the tokens that go to expert e, and P_e its mean probability. The loss is
    K for even routing. transformers takes both means over all layers together, which an expert
    satisfies by being busy in one layer and idle in the next.

    Args:
        calls: At least one, from `record_routing`.
        attention_mask: 0 for padding, which does not count. It has T elements.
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
    """Returns the mean squared logsumexp of the routers' logits (arXiv 2202.08906, eq. 5)."""
    return torch.stack([call.logits_TE.logsumexp(dim=-1).square().mean() for call in calls]).mean()
