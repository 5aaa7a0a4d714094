"""Trains briefly outside any run, with the loss of runs from scratch.

Shapes: B batch, T1 the tokens that are predicted, plus one.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from decentra.models.head_loss import HeadLoss
from decentra.models.moe.experts import unfreeze_experts
from decentra.models.scratch import training_loss

WARMUP_STEPS = 10
MAX_GRAD_NORM = 1.0
# The `sft` of a run from scratch with a small model.
SFT_ARGUMENTS = {
    "learning_rate": 1.4e-3,
    "warmup_steps": 20,
    "weight_decay": 0.1,
    "adam_beta2": 0.95,
    "per_device_train_batch_size": 8,
    "max_length": 128,
}
# With the defaults of `SFTConfig` that such a run leaves as they are.
ARGUMENTS = {"adam_beta1": 0.9, "adam_epsilon": 1e-8, **SFT_ARGUMENTS}


class WindowSampler:
    """Draws random windows of texts. Their order depends only on `seed` and `peer_key`.

    Args:
        texts: Bytes, or sequences of tokens. Each has at least one window.
        seq_len: A window has one token more.
        seed: The run's seed.
        peer_key: Gives each peer a sequence of its own.
    """

    def __init__(self, texts: Sequence[Any], seq_len: int, seed: int, peer_key: str) -> None:
        self.seq_len = seq_len
        self._texts = texts
        self._first_windows = [0, *accumulate(len(text) - seq_len for text in texts)]
        self._key = hashlib.sha256(f"{seed}:{peer_key}".encode()).digest()
        self._num_drawn = 0

    def next_batch(self, batch_size: int) -> Tensor:
        """Returns the next windows, int64 [B, T1]."""
        return torch.tensor([self._next_window() for _ in range(batch_size)])

    def _next_window(self) -> list[int]:
        counter = self._num_drawn.to_bytes(16, "little")
        self._num_drawn += 1
        digest = hashlib.blake2b(counter, key=self._key, digest_size=16).digest()
        number = int.from_bytes(digest[8:], "little") * self._first_windows[-1] >> 64
        index = bisect_right(self._first_windows, number) - 1
        start = number - self._first_windows[index]
        return list(map(int, self._texts[index][start : start + self.seq_len + 1]))


def as_batch(tokens_BT1: Tensor) -> dict[str, Tensor]:
    return {"input_ids": tokens_BT1, "labels": tokens_BT1}


def backward(model: Any, tokens_BT1: Tensor, head_loss: HeadLoss | None = None) -> float:
    """Computes and clips the gradients of a batch, and returns its cross entropy."""
    loss = training_loss(model, as_batch(tokens_BT1), head_loss=head_loss)
    loss.total.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_GRAD_NORM)
    return loss.cross_entropy.item()


def make_adamw(model: Any, arguments: Mapping[str, Any]) -> torch.optim.AdamW:
    """Returns plain AdamW with these `SFTConfig` values. Only matrices have weight decay."""
    trainable = [each for each in model.parameters() if each.requires_grad]
    return torch.optim.AdamW(
        [
            {"params": [each for each in trainable if each.ndim >= 2]},
            {"params": [each for each in trainable if each.ndim < 2], "weight_decay": 0.0},
        ],
        lr=arguments["learning_rate"],
        betas=(arguments["adam_beta1"], arguments["adam_beta2"]),
        eps=arguments["adam_epsilon"],
        weight_decay=arguments["weight_decay"],
        fused=True,
    )


def optimizer_step(optimizer: torch.optim.Optimizer, lr: float) -> None:
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()
    optimizer.zero_grad()


def train(
    model: Any,
    source: WindowSampler,
    steps: int,
    *,
    lr: float = 1.4e-3,
    batch_size: int = 8,
) -> None:
    """Trains all weights of the model in place, and leaves it in evaluation mode."""
    unfreeze_experts(model)
    model.train()
    optimizer = make_adamw(model, ARGUMENTS)
    for step in range(steps):
        backward(model, source.next_batch(batch_size))
        optimizer_step(optimizer, lr * min(1.0, (step + 1) / WARMUP_STEPS))
    model.eval()
