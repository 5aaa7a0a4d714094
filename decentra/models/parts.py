"""Helpers for the operations on a model's tensors, and the smaller model inside one. No I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

State = dict[str, Tensor]
ReadTensor = Callable[[str], Tensor]


def seeded(seed: int, name: str) -> torch.Generator:
    """Returns a generator for one tensor, so that draws do not depend on the order of tensors."""
    digest = hashlib.sha256(f"{seed}:{name}".encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:8], "big") >> 1)


def with_layers(config: Any, num_layers: int) -> Any:
    """Returns the configuration of the model that answers after its first layers.

    Args:
        config: A configuration of transformers, which is not changed.
        num_layers: How many layers stay.
    """
    smaller = deepcopy(config)
    text = smaller.get_text_config()
    num_before = text.num_hidden_layers
    for key, value in list(vars(text).items()):
        if key == "mlp_only_layers":  # numbers of layers, where other lists have an entry for each
            text.mlp_only_layers = [layer for layer in value or () if layer < num_layers]
        elif "layer" in key and isinstance(value, list) and len(value) == num_before:
            setattr(text, key, value[:num_layers])
    if text.num_hidden_layers != num_layers:  # some families derive it from such a list
        text.num_hidden_layers = num_layers
    return smaller
