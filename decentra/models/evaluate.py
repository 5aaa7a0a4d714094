"""Computes the loss of a model on held-out tokens. It does not change the model.

Shapes: N tokens of a text, W windows, B batch, T tokens that the model reads, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.errors import ConfigError, DataError
from decentra.models.hf.architecture import count_positions

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from decentra.models.hf.types import Model

Tokens = Tensor | Sequence[int]  # token ids [N]

DEFAULT_LENGTH = 128  # what a run from scratch trains on by default


def window_length(config: PreTrainedConfig) -> int:
    """Returns the tokens of plain text that a model reads at a time."""
    return min(DEFAULT_LENGTH, count_positions(config) or DEFAULT_LENGTH)


def evaluate(
    model: Model,
    tokens_N: Tokens,
    seq_len: int,
    batch_size: int = 16,
    max_windows: int | None = None,
) -> float:
    """Returns the mean loss over the windows of a text, in nats per token.

    Args:
        model: A causal language model of transformers.
        tokens_N: The text's token ids.
        seq_len: The tokens that the model reads at a time, T.
        batch_size: The windows in one forward pass.
        max_windows: The most windows to read, evenly spaced over the text. None reads all.

    Raises:
        ConfigError: The model has no embedding for one of the tokens.
        DataError: The text is shorter than one window.
    """
    all_windows_WT1 = split_into_windows(tokens_N, seq_len)
    windows_WT1 = all_windows_WT1[evenly_spaced_indices(len(all_windows_WT1), max_windows)]
    total_nats = 0.0
    was_training = model.training
    model.eval()
    try:
        with torch.no_grad():  # FSDP2 could not train on weights gathered in inference mode
            for batch_BT1 in torch.split(windows_WT1, batch_size):
                total_nats += float(window_losses(model, batch_BT1).sum())
    finally:
        model.train(was_training)
    return total_nats / len(windows_WT1)


def window_losses(model: Model, tokens_BT1: Tensor) -> Tensor:
    """Returns the cross entropy of each window in nats per token, float64 [B] on the CPU."""
    check_tokens(model, tokens_BT1)
    tokens_BT1 = tokens_BT1.to(next(model.parameters()).device)
    logits_BTV = model(tokens_BT1[:, :-1], use_cache=False).logits.float()
    targets_BT = tokens_BT1[:, 1:]
    nats = F.cross_entropy(logits_BTV.flatten(0, 1), targets_BT.flatten(), reduction="none")
    return nats.view_as(targets_BT).cpu().double().mean(dim=1)  # Apple's GPU has no float64


def check_tokens(model: Model, tokens: Tensor) -> None:
    """Raises ConfigError if the model has no embedding for one of these tokens."""
    vocab_size = model.config.get_text_config().vocab_size
    largest = int(tokens.max())
    if largest >= vocab_size:
        raise ConfigError(
            f"the text has token {largest}, the model has embeddings of {vocab_size}; "
            "is its tokenizer another model's?"
        )


def split_into_windows(tokens_N: Tokens, seq_len: int) -> Tensor:
    """Returns windows whose targets do not overlap, int64 [W, T + 1]. A shorter tail is dropped.

    Raises:
        DataError: The text is shorter than one window.
    """
    if not isinstance(tokens_N, Tensor):
        tokens_N = torch.tensor(list(tokens_N))
    if len(tokens_N) <= seq_len:
        raise DataError(
            f"evaluation needs more than {seq_len} tokens (one window), got {len(tokens_N)}; "
            "give a longer text"
        )
    return tokens_N.long().unfold(0, seq_len + 1, seq_len)


def evenly_spaced_indices(length: int, max_count: int | None) -> Tensor:
    """Returns at most `max_count` indices below `length`, or for None all of them."""
    count = length if max_count is None else min(length, max_count)
    return torch.arange(count) * length // count
