"""Records MoE routing decisions and computes the auxiliary router losses.

Routing is recorded with forward hooks on the router modules. This module therefore does not depend
on an architecture's built-in auxiliary loss, and it works with both fused and per-expert modules.

Shapes: L layers, T tokens, E experts, K experts per token.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedConfig

from decentra.models.compiler import EAGER, Compiler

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

    @property
    def scores_TE(self) -> Tensor:
        """The router's logits or probabilities, with shape [T, E]."""
        scores: Tensor = self.outputs[0 if self.has_common_interface else -1]
        return scores.flatten(0, -2)

    @property
    def num_experts(self) -> int:
        """E. The scores may have further columns, such as a layer-skip option."""
        experts = getattr(self.layer.block, "experts", None)
        return getattr(experts, "num_experts", None) or self.scores_TE.shape[1]

    @cached_property
    def logits_TE(self) -> Tensor:
        """The router logits in fp32, with shape [T, E]."""
        return _to_logits(self.scores_TE)[:, : self.num_experts]

    def chosen_experts(self) -> Tensor:
        """Returns the indices of the experts selected for each token (int64 [T, K])."""
        if self.has_common_interface:
            expert_indices: Tensor = self.outputs[2]
            return expert_indices.flatten(0, -2)
        top_k = getattr(self.layer.router, "top_k", None) or self.layer.block.top_k
        return self.logits_TE.topk(top_k).indices


def _to_logits(scores_TE: Tensor) -> Tensor:
    scores_TE = scores_TE.float()
    # Gemma 4 returns probabilities instead of logits. Detect that case without a device sync.
    has_unit_sums = ((scores_TE.sum(dim=-1) - 1).abs() < 1e-3).all()
    are_probabilities = has_unit_sums & (scores_TE >= 0).all()
    log_scores_TE = scores_TE.clamp_min(torch.finfo(torch.float32).tiny).log()
    return torch.where(are_probabilities, log_scores_TE, scores_TE)


class RouterTap:
    """Passes a router's outputs from a permanent forward hook to temporary listeners.

    A graph must not depend on the listeners, so compiled code only stores the outputs. Its caller
    then calls `flush`.
    """

    def __init__(self) -> None:
        self.listeners: list[Callable[[tuple[Any, ...]], None]] = []
        self.outputs: tuple[Any, ...] | None = None

    @classmethod
    def attach(cls, router: Any) -> RouterTap:
        """Returns a router's tap, which the first call registers."""
        if not hasattr(router, "tap"):
            router.tap = cls()
            router.register_forward_hook(_store_outputs)
        tap: RouterTap = router.tap
        return tap

    def flush(self) -> None:
        """Passes the stored outputs to the listeners, and drops them."""
        outputs, self.outputs = self.outputs, None
        if outputs is not None:
            for listener in self.listeners:
                listener(outputs)


def _store_outputs(router: Any, _inputs: Any, output: Any) -> None:
    router.tap.outputs = output if isinstance(output, tuple) else (output,)
    if not torch.compiler.is_compiling():
        router.tap.flush()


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

    Recording performs no tensor operations, so activation checkpointing can safely recompute the
    forward pass after it has ended.
    """
    calls: list[Routing] = []

    def record(layer: RouterLayer, outputs: tuple[Any, ...]) -> None:
        calls.append(Routing(layer, outputs))

    with ExitStack() as stack:
        for layer in find_routers(model):
            listeners = RouterTap.attach(layer.router).listeners
            listeners.append(partial(record, layer))
            stack.callback(listeners.pop)
        yield calls


def balancing_weight(config: PreTrainedConfig, *, is_pretrained: bool = False) -> float:
    """Returns the load-balancing loss coefficient from `config`, or a default if it is unset."""
    default = CHECKPOINT_BALANCING_WEIGHT if is_pretrained else BALANCING_WEIGHT
    configured: float | None = getattr(config.get_text_config(), "router_aux_loss_coef", None)
    return default if configured is None else configured


class RouterLosses(NamedTuple):
    """The auxiliary losses of the routers, averaged over layers.

    Attributes:
        balancing: The load-balancing loss (arXiv 2101.03961, eq. 4-6). For one layer it is
            E * sum_e(f_e * P_e), where f_e is the fraction of tokens routed to expert e and P_e is
            that expert's mean router probability. It equals K for uniform routing. transformers
            instead pools f_e and P_e over all layers, which does not penalise an expert that is
            overloaded in one layer and idle in another.
        z: The z-loss, the mean squared logsumexp of the logits (arXiv 2202.08906, eq. 5).
    """

    balancing: Tensor
    z: Tensor


def router_losses(
    calls: Sequence[Routing], attention_mask: Tensor | None = None, compiler: Compiler = EAGER
) -> RouterLosses:
    """Returns the auxiliary losses.

    Args:
        calls: A non-empty list of records from `record_routing`.
        attention_mask: A mask with T elements. The load-balancing loss ignores padding tokens,
            which are marked with 0.
        compiler: Compiles the losses.
    """
    first_TE = calls[0].scores_TE
    weights_T = first_TE.new_ones(len(first_TE), dtype=torch.float32)
    if attention_mask is not None:
        weights_T = attention_mask.flatten().to(weights_T)
    weights_T = weights_T / weights_T.sum().clamp_min(1)
    inputs = [(call.scores_TE, call.chosen_experts(), call.num_experts) for call in calls]
    kinds = {(scores.shape, chosen.shape, count) for scores, chosen, count in inputs}
    if compiler.compiles(_layer_losses) and len(kinds) == 1:  # saves a GPU most of the launches
        scores, chosen, counts = zip(*inputs, strict=True)
        inputs = [(torch.stack(scores), torch.stack(chosen), counts[0])]
    losses = [compiler.run(_layer_losses, *each, weights_T) for each in inputs]
    return RouterLosses(*torch.stack(losses).mean(dim=0))


def _layer_losses(
    scores_TE: Tensor, chosen_TK: Tensor, num_experts: int, weights_T: Tensor
) -> Tensor:
    """Returns both losses of a layer, or their means if the inputs have a first dimension L."""
    logits_TE = _to_logits(scores_TE)[..., :num_experts]
    numbers_E = torch.arange(logits_TE.shape[-1], device=chosen_TK.device)
    is_chosen_TE = (chosen_TK[..., None] == numbers_E).any(dim=-2)
    fractions_E = (weights_T[:, None] * is_chosen_TE).sum(dim=-2)
    probabilities_E = (weights_T[:, None] * logits_TE.softmax(dim=-1)).sum(dim=-2)
    balancing_loss = logits_TE.shape[-1] * (fractions_E * probabilities_E).sum(dim=-1).mean()
    return torch.stack([balancing_loss, logits_TE.logsumexp(dim=-1).square().mean()])
