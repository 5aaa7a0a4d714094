"""Derives the configuration of a smaller model that uses only a model's first layers."""

from copy import deepcopy

lazy from transformers import PreTrainedConfig


def slice_config(config: PreTrainedConfig, num_layers: int) -> PreTrainedConfig:
    """Returns a copy of `config` truncated to the first `num_layers` layers.

    Args:
        config: A transformers configuration. It is not modified.
        num_layers: The number of layers to keep.
    """
    sliced_config = deepcopy(config)
    text_config = sliced_config.get_text_config()
    num_source_layers = text_config.num_hidden_layers
    for key, value in list(vars(text_config).items()):
        if key == "mlp_only_layers":  # holds layer indices; other lists have one entry per layer
            text_config.mlp_only_layers = [layer for layer in value or () if layer < num_layers]
        elif "layer" in key and isinstance(value, list) and len(value) == num_source_layers:
            setattr(text_config, key, value[:num_layers])
    if text_config.num_hidden_layers != num_layers:  # some configs derive it from a per-layer list
        text_config.num_hidden_layers = num_layers
    return sliced_config
