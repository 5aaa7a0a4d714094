"""Computes a model's loss on held-out tokens without modifying the model.

The text is split into windows, which are sequences of equal length that are evaluated separately.

Shapes: N tokens in the text, W windows, B batch, T sequence length, V vocabulary.
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor
lazy from transformers import PreTrainedConfig

from decentra.errors import ConfigError, DataError
from decentra.models.hf.architecture import count_positions
lazy from decentra.models.hf.types import Model

Tokens = Tensor | Sequence[int]  # token ids [N]

DEFAULT_LENGTH = 128  # the default sequence length for training from scratch


def window_length(config: PreTrainedConfig) -> int:
    """Returns the sequence length for plain text, capped at the model's context length."""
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
        model: A transformers causal language model.
        tokens_N: The text's token ids.
        seq_len: The sequence length, T.
        batch_size: The number of windows per forward pass.
        max_windows: The maximum number of windows to evaluate, evenly spaced over the text. If
            None, all windows are evaluated.

    Raises:
        ConfigError: If a token id is outside the model's vocabulary.
        DataError: If the text is shorter than one window.
    """
    all_windows_WT1 = split_into_windows(tokens_N, seq_len)
    windows_WT1 = all_windows_WT1[evenly_spaced_indices(len(all_windows_WT1), max_windows)]
    total_nats = 0.0
    was_training = model.training
    model.eval()
    try:
        with torch.no_grad():  # FSDP2 cannot train on weights gathered in inference mode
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
    return nats.view_as(targets_BT).cpu().double().mean(dim=1)  # MPS does not support float64


def check_tokens(model: Model, tokens: Tensor) -> None:
    """Raises ConfigError if a token id is outside the model's vocabulary."""
    vocab_size = model.config.get_text_config().vocab_size
    largest = int(tokens.max())
    if largest >= vocab_size:
        raise ConfigError(
            f"the text contains token id {largest}, but the vocabulary size is {vocab_size}; "
            "check that the tokenizer belongs to this model"
        )


def split_into_windows(tokens_N: Tokens, seq_len: int) -> Tensor:
    """Splits tokens into windows (int64 [W, T + 1]) whose targets do not overlap.

    An incomplete final window is dropped.

    Raises:
        DataError: If the text is shorter than one window.
    """
    if not isinstance(tokens_N, Tensor):
        tokens_N = torch.tensor(list(tokens_N))
    if len(tokens_N) <= seq_len:
        raise DataError(
            f"evaluation needs more than {seq_len} tokens (one window), got {len(tokens_N)}; "
            "use a longer text"
        )
    return tokens_N.long().unfold(0, seq_len + 1, seq_len)


def evenly_spaced_indices(length: int, max_count: int | None) -> Tensor:
    """Returns up to `max_count` evenly spaced indices in `range(length)`, or all if None."""
    count = length if max_count is None else min(length, max_count)
    return torch.arange(count) * length // count
