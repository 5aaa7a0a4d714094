"""Mean loss of a model on held-out tokens. No training and no side effect on the model.

Shapes: B batch, T window length in tokens, N tokens of the text.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.data.tokens import Tokens, tensor_of
from decentra.errors import ConfigError, DataError


def evaluate(
    model: nn.Module,
    tokens_N: Tensor | Tokens,
    seq_len: int,
    batch_size: int = 16,
    max_windows: int | None = None,
) -> float:
    """Mean nats per token (of a byte model: per byte) over windows of ``seq_len`` predictions that
    do not overlap.

    ``tokens_N`` is int64 [N], or what a tokenizer gives; a tail shorter than a window is left out.
    With ``max_windows`` evenly spread windows are used.
    Raises DataError when not even one window fits.
    """
    windows_WT1 = windows_of(tokens_N, seq_len, max_windows)
    device = next(model.parameters()).device
    total_nats, was_training = 0.0, model.training
    model.eval()
    try:
        with torch.inference_mode():
            for batch_BT1 in torch.split(windows_WT1, batch_size):
                total_nats += float(window_losses(model, batch_BT1.to(device)).sum())
    finally:
        model.train(was_training)
    return total_nats / len(windows_WT1)


def window_losses(model: nn.Module, tokens_BT1: Tensor) -> Tensor:
    """Returns the cross entropy of each window in nats per token, float64 [B] on the CPU."""
    check_tokens(model, tokens_BT1)
    logits_BTV = model(tokens_BT1[:, :-1], use_cache=False).logits.float()
    targets_BT = tokens_BT1[:, 1:]
    nats = F.cross_entropy(logits_BTV.flatten(0, 1), targets_BT.flatten(), reduction="none")
    return nats.view_as(targets_BT).double().mean(dim=1).cpu()


def check_tokens(model: Any, tokens: Tensor) -> None:
    """Raises ConfigError if the model has no embedding for one of these tokens."""
    vocab_size = model.config.get_text_config().vocab_size
    largest = int(tokens.max())
    if largest >= vocab_size:
        raise ConfigError(
            f"the text has token {largest}, the model has embeddings of {vocab_size}; "
            "is its tokenizer another model's?"
        )


def windows_of(tokens_N: Tensor | Tokens, seq_len: int, max_windows: int | None) -> Tensor:
    """int64 [W, T + 1]. Raises DataError when not even one window fits."""
    tokens_N = tokens_N if isinstance(tokens_N, Tensor) else tensor_of(tokens_N)
    num_windows = (len(tokens_N) - 1) // seq_len
    if num_windows < 1:
        raise DataError(
            f"evaluation needs more than {seq_len} tokens (one window), got {len(tokens_N)}; give a longer text"
        )
    windows_WT1 = tokens_N.long().unfold(0, seq_len + 1, seq_len)
    return windows_WT1[evenly(num_windows, max_windows)]


def evenly(num_windows: int, max_windows: int | None) -> Tensor:
    """Numbers of at most ``max_windows`` windows, spread over all."""
    most = num_windows if max_windows is None else min(num_windows, max_windows)
    return torch.arange(most) * num_windows // most
