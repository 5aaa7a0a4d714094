"""The outputs of a run's models, and the training loss computed from them. No parameters and no
optimizer.

Shapes: B batch, T tokens, V vocabulary, E experts.
"""

from __future__ import annotations

from typing import NamedTuple

import torch.nn.functional as F
from torch import Tensor, nn

from decentra.config import ModelSpec

EARLY_WEIGHT = 0.5  # weight of the loss of an earlier layer's answer


class ForwardOutput(NamedTuple):
    """Result of the decoder's ``forward(tokens_BT)``."""

    logits_BTV: Tensor
    aux_loss: Tensor  # load balancing, 0-d, not yet weighted
    z_loss: Tensor  # router z-loss, 0-d, not yet weighted
    # int64 on any device, summed over layers; a token counts once per expert it was sent to
    tokens_per_expert_E: Tensor
    early_BTV: Tensor | None = None  # while training: what an earlier layer would answer


class LossOutput(NamedTuple):
    """One training loss: ``total`` is differentiated, ``cross_entropy`` (nats per token) is what
    people read.
    """

    total: Tensor
    cross_entropy: Tensor
    early: Tensor  # added by an earlier layer's answer, also a mean over tokens
    tokens_per_expert_E: Tensor


def loss_of(model: nn.Module, spec: ModelSpec, tokens_BT1: Tensor) -> LossOutput:
    """Next-token loss of ``tokens_BT1`` (int64, [B, T + 1]) with the weighted router losses of
    ``spec`` added.
    """
    output: ForwardOutput = model(tokens_BT1[:, :-1])
    targets_BT = tokens_BT1[:, 1:]
    cross_entropy = _nats(output.logits_BTV, targets_BT).mean()
    total = (
        cross_entropy + spec.aux_loss_weight * output.aux_loss + spec.z_loss_weight * output.z_loss
    )
    early = (
        cross_entropy.new_zeros(())
        if output.early_BTV is None
        else EARLY_WEIGHT * _nats(output.early_BTV, targets_BT).mean()
    )
    return LossOutput(total + early, cross_entropy, early, output.tokens_per_expert_E)


def _nats(logits_BTV: Tensor, targets_BT: Tensor) -> Tensor:
    """Cross entropy of each token, in fp32 whatever autocast chose: bf16 logits would round the
    loss people compare.
    """
    return F.cross_entropy(
        logits_BTV.float().flatten(0, 1), targets_BT.flatten(), reduction="none"
    ).view_as(targets_BT)


def window_losses(model: nn.Module, tokens_BT1: Tensor) -> Tensor:
    """Cross entropy of each window, nats per token, float64 [B] on the CPU."""
    output: ForwardOutput = model(tokens_BT1[:, :-1])
    return _nats(output.logits_BTV, tokens_BT1[:, 1:]).double().mean(1).cpu()
