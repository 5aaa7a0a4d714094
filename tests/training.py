"""Trains briefly outside any run, for tests that need a model that has learnt something."""

from __future__ import annotations

from typing import Any

import torch

from decentra.config import TrainSpec
from decentra.data.windows import WindowSampler
from decentra.models.experts import unfreeze_experts
from decentra.models.optimizer import make_optimizer
from decentra.models.scratch import training_loss
from decentra.recipes.gradients import Backward
from decentra.recipes.micro_batches import MicroBatcher

WARMUP_STEPS = 10


def train(
    model: Any,
    source: WindowSampler,
    steps: int,
    *,
    lr: float = 1.4e-3,
    batch_size: int = 8,
    elastic: bool = False,
) -> None:
    """Trains all weights of the model in place, and leaves it in evaluation mode."""
    settings = TrainSpec(elastic=elastic)
    unfreeze_experts(model)
    model.train()
    optimizer = make_optimizer(model, settings, is_orthogonal=False)
    for step in range(steps):
        for group in optimizer.param_groups:
            group["lr"] = lr * min(1.0, (step + 1) / WARMUP_STEPS)
        loss = training_loss(model, source.next_batch(batch_size), settings)
        loss.total.backward()
        parameters = model.parameters()
        torch.nn.utils.clip_grad_norm_(parameters, settings.grad_clip, error_if_nonfinite=True)
        optimizer.step()
        optimizer.zero_grad()
    model.eval()


def backward(model: Any, tokens_BT1: torch.Tensor, settings: TrainSpec) -> float | None:
    """Computes the gradients of a whole batch in fp32, as a peer on a CPU does."""
    batcher = MicroBatcher(len(tokens_BT1), tokens_BT1.device)
    return Backward(model, settings, batcher, "fp32")(tokens_BT1)
