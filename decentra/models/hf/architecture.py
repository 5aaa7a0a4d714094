"""Inspects a model's architecture to prepare it for fine-tuning with TRL.

The functions select LoRA target layers, check the output head and determine the context length.
They need no weights, so the model can be on the meta device (`meta_model`).
"""

import warnings
from collections.abc import Mapping
from typing import Any, cast

from torch import Tensor, nn
lazy from transformers import PreTrainedConfig, PreTrainedModel

from decentra.errors import ConfigError
lazy from decentra.models.hf.types import Model

# Mamba kernels read the weights of these layers directly, which would bypass an adapter.
_MAMBA_KERNEL_LAYERS = ("out_proj", "x_proj", "dt_proj")
# Other `nn.Linear` subclasses are excluded because they may do more, such as expert routing.
_LINEAR_CLASSES = ("Linear", "Conv1D", "FalconLinear")
_POSITION_KEYS = ("max_position_embeddings", "max_seq_len", "max_target_positions")


# ---------------------------------------------------------------- layers


def adapter_targets(meta_model: PreTrainedModel) -> list[str]:
    """Returns the names of the linear layers to adapt with LoRA.

    Only layers inside the text model's blocks are returned. Vision and audio towers are excluded
    because text inputs never pass through them.
    """
    layers: set[nn.Module] = set()
    _collect_linear_layers(_text_model(meta_model), layers, is_in_block=False)
    return [name for name, module in meta_model.named_modules() if module in layers]


def _text_model(meta_model: PreTrainedModel) -> Any:
    """Returns the innermost `PreTrainedModel` that contains the token embeddings."""
    embeddings = meta_model.get_input_embeddings()
    innermost = meta_model
    for module in meta_model.modules():
        if isinstance(module, PreTrainedModel) and embeddings in module.modules():
            innermost = module
    return innermost


def _collect_linear_layers(module: nn.Module, layers: set[nn.Module], *, is_in_block: bool) -> None:
    is_mamba = hasattr(module, "A_log") and hasattr(module, "D")
    is_in_block = is_in_block or isinstance(module, nn.ModuleList)
    for name, child in module.named_children():
        is_tower = isinstance(child, PreTrainedModel)
        if is_tower or (is_mamba and name in _MAMBA_KERNEL_LAYERS):
            continue
        if is_in_block and type(child).__name__ in _LINEAR_CLASSES:
            layers.add(child)
        _collect_linear_layers(child, layers, is_in_block=is_in_block)


def check_has_plain_head(meta_model: PreTrainedModel) -> None:
    """Raises ConfigError unless TRL can compute the model's loss.

    TRL computes logits by multiplying the backbone's last hidden states by the output embeddings.
    Any layer in between would be skipped, so training would optimise the wrong logits.
    """
    head = meta_model.get_output_embeddings()
    backbone = meta_model.base_model
    if not isinstance(head, nn.Linear):
        problem = "does not have a single linear output layer"
    elif backbone is meta_model:
        problem = "does not expose its backbone"
    elif _has_layers_before_head(meta_model, backbone, head):
        problem = "has additional layers between its backbone and its output layer"
    else:
        return
    raise ConfigError(
        f"{type(meta_model).__name__} {problem}, so TRL cannot compute its loss. "
        "Choose another model, or train this model in a custom script with decentra.Swarm"
    )


def _has_layers_before_head(
    meta_model: PreTrainedModel, backbone: nn.Module, head: nn.Module
) -> bool:
    known_modules = {*backbone.modules(), head}
    for name, module in meta_model.named_modules():
        is_in_head = any(word in name.partition(".")[0] for word in ("head", "cls", "predictions"))
        if is_in_head and isinstance(module, nn.Linear) and module not in known_modules:
            return True
    return False


# ---------------------------------------------------------------- context length


def count_positions(config: PreTrainedConfig) -> int | None:
    """Returns the model's context length in tokens, or None if the config specifies no limit."""
    text_config = config.get_text_config(decoder=True)
    for key in _POSITION_KEYS:
        num_positions = getattr(text_config, key, None)
        if isinstance(num_positions, int) and num_positions > 0:
            return num_positions
    return None


def limit_length(config: PreTrainedConfig, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `trl.SFTConfig` arguments with `max_length` capped at the model's context length.

    `max_length` is left unchanged for models with rotary position embeddings, which have
    no hard length limit.

    Args:
        config: The model's configuration.
        arguments: The `SFTConfig` arguments. A `max_length` of None disables truncation.
    """
    num_positions = count_positions(config)
    length = arguments["max_length"]
    if num_positions is None or (length is not None and length <= num_positions):
        return dict(arguments)
    is_rotary = bool(getattr(config.get_text_config(decoder=True), "rope_parameters", None))
    if is_rotary:
        return dict(arguments)
    warnings.warn(
        f"the model has {num_positions} positions, so max_length is {num_positions} "
        f"instead of {length}; longer rows are truncated",
        stacklevel=2,
    )
    return {**arguments, "max_length": num_positions}


def get_embedding(model: Model) -> Tensor:
    """Returns the model's input embedding matrix, with shape [vocabulary size, hidden size]."""
    return cast(Tensor, model.get_input_embeddings().weight)
