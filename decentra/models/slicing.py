"""The smaller model that consists of a model's first layers. No I/O."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


def slice_config(config: PreTrainedConfig, num_layers: int) -> PreTrainedConfig:
    """Returns the configuration of the model that exits after its first layers.

    Args:
        config: A configuration of transformers, which is not changed.
        num_layers: The number of layers to keep.
    """
    smaller = deepcopy(config)
    text_config = smaller.get_text_config()
    num_before = text_config.num_hidden_layers
    for key, value in list(vars(text_config).items()):
        if key == "mlp_only_layers":  # holds layer numbers; other lists have an entry per layer
            text_config.mlp_only_layers = [layer for layer in value or () if layer < num_layers]
        elif "layer" in key and isinstance(value, list) and len(value) == num_before:
            setattr(text_config, key, value[:num_layers])
    if text_config.num_hidden_layers != num_layers:  # some families derive it from such a list
        text_config.num_hidden_layers = num_layers
    return smaller
