"""Computes a model's losses on several texts. It does not change the model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from decentra.data.tokens import Tokens
from decentra.hf.pretrained import build_skeleton
from decentra.models.building import CPU, build_empty, load_tensors
from decentra.models.checkpoints import ReadTensor, tensor_shapes
from decentra.models.evaluate import evaluate

NUM_EVAL_WINDOWS = 64  # from each text, where models are compared with each other


def build_for_evaluation(config: Any, read: ReadTensor, device: torch.device = CPU) -> Any:
    """Returns a model in fp32 and in evaluation mode, with frozen experts.

    Args:
        config: A configuration of transformers.
        read: Returns each tensor of `tensor_shapes`.
        device: Where it computes.
    """
    model = build_empty(config, device=device)
    load_tensors(model, tensor_shapes(build_skeleton(config)), read)
    return model.eval()


def compute_losses(
    model: nn.Module,
    texts: Mapping[str, Tokens],
    seq_len: int,
    max_windows: int,
) -> dict[str, float]:
    """Returns the loss on each text, in nats per token.

    Args:
        model: A causal language model of transformers.
        texts: The token ids of each text, by name.
        seq_len: The tokens that the model reads at a time.
        max_windows: The most windows to read in each text.
    """
    losses = {}
    for name, text in texts.items():
        losses[name] = evaluate(model, text, seq_len, max_windows=max_windows)
    return losses


def compute_mean_loss(
    model: nn.Module,
    texts: Mapping[str, Tokens],
    seq_len: int,
    max_windows: int,
) -> float:
    """Returns the mean of `compute_losses`, in which all texts count the same."""
    losses = compute_losses(model, texts, seq_len, max_windows)
    return sum(losses.values()) / len(losses)
