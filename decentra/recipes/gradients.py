"""Computes the gradients of a pretraining batch as the device plan says.

Shapes: B is the batch size, b that of a micro-batch, T1 the sequence length plus one.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from decentra.config import TrainSpec
from decentra.doctor.plan import Precision
from decentra.models.scratch import training_loss
from decentra.models.sharding import is_sharded
from decentra.recipes.micro_batches import MicroBatcher
from decentra.runs.loading import DTYPES

# Loss scaling for fp16 (arXiv 1710.03740, section 3.2), with the constants of torch's GradScaler.
# That class skips a batch that overflows, which the swarm would count as trained.
INITIAL_LOSS_SCALE = 2.0**16
LOSS_SCALE_GROWTH_STEPS = 2000


class Backward:
    """Computes and clips the gradients of one batch after another.

    The balancing loss of a mixture is that of each micro-batch. All else is that of the batch.

    Args:
        model: A causal language model of transformers, with fp32 weights.
        train: The run's settings.
        batcher: Has the size of a micro-batch.
        precision: What matrix products are computed in.
    """

    def __init__(
        self, model: Any, train: TrainSpec, batcher: MicroBatcher, precision: Precision
    ) -> None:
        self._model = model
        self._train = train
        self._batcher = batcher
        self._precision = precision
        self._loss_scale = INITIAL_LOSS_SCALE if precision == "fp16" else 1.0
        self._num_finite_steps = 0

    def __call__(self, tokens_BT1: Tensor) -> float | None:
        """Returns the cross entropy in nats per token.

        If the loss or a gradient is not finite, it returns None and discards the gradients.

        Raises:
            TrainingError: The memory is not enough for any micro-batch.
        """
        while True:
            cross_entropy = self._batcher.run(
                lambda: self._accumulate(tokens_BT1), discard=self._model.zero_grad
            )
            norm = self._unscale_and_clip()
            if math.isfinite(norm):
                self._grow_loss_scale()
                return cross_entropy
            self._model.zero_grad()
            if self._loss_scale <= 1.0:
                return None
            self._loss_scale /= 2

    def _accumulate(self, tokens_BT1: Tensor) -> float:
        micro_batches = torch.split(tokens_BT1, self._batcher.size)
        cross_entropy = torch.zeros((), device=tokens_BT1.device)
        for tokens_bT1 in micro_batches:
            fraction = len(tokens_bT1) / len(tokens_BT1)
            with self._gradient_sync(is_last=tokens_bT1 is micro_batches[-1]):
                with self._autocast(tokens_bT1.device):
                    loss = training_loss(self._model, tokens_bT1, self._train)
                scaled_loss = loss.total * (fraction * self._loss_scale)
                scaled_loss.backward()  # type: ignore[no-untyped-call]
            cross_entropy += fraction * loss.cross_entropy.detach()
        return cross_entropy.item()

    def _gradient_sync(self, *, is_last: bool) -> Any:
        """DDP averages the gradients of its ranks only after the last micro-batch."""
        if is_last or not hasattr(self._model, "no_sync"):
            return nullcontext()
        return self._model.no_sync()

    def _autocast(self, device: torch.device) -> Any:
        if self._precision == "fp32":
            return nullcontext()
        return torch.autocast(device.type, dtype=DTYPES[self._precision])

    def _unscale_and_clip(self) -> float:
        """Returns the norm of the gradients. All ranks get the same one."""
        parameters = [each for each in self._model.parameters() if each.grad is not None]
        if self._loss_scale != 1.0:
            for parameter in parameters:
                parameter.grad.div_(self._loss_scale)
        norm: Any = nn.utils.clip_grad_norm_(parameters, self._train.grad_clip)
        return float((norm.full_tensor() if is_sharded(norm) else norm).item())

    def _grow_loss_scale(self) -> None:
        self._num_finite_steps += 1
        if self._precision == "fp16" and self._num_finite_steps % LOSS_SCALE_GROWTH_STEPS == 0:
            self._loss_scale *= 2
