"""Splits the state dict of a transformers model with an injected adapter into adapter and base.

In transformers and sentence-transformers, `add_adapter` injects the adapter layers directly into
the model. A run stores all tensors of such a model, so the export contains the adapter at the top
level and the base model in a subfolder.

The exported `adapter_config.json` refers to the base model by absolute path, so the reference
breaks if the folder is moved.
"""

from typing import Any

from torch import Tensor
lazy from peft import get_peft_model_state_dict

from decentra.hub.files import BASE_FOLDER

PEFT_PREFIX = "base_model.model."  # prefix of every tensor name in an adapter file
# PEFT stores the original layer under one of these attribute names when it wraps the layer.
_WRAPPED_LAYERS = ("base_layer", "original_module")


def injected_adapters(model: Any) -> list[str]:
    """Returns the names of the adapters injected into a transformers model."""
    return list(getattr(model, "peft_config", None) or ())


def split_state(model: Any, adapter: str) -> dict[str, Tensor]:
    """Returns the adapter and base model tensors, keyed by their names in the exported files.

    Args:
        model: A transformers model.
        adapter: The name of the model's only adapter.

    Returns:
        References to the model's tensors, not copies. Base model tensor names are prefixed with
        `BASE_FOLDER` and a slash.
    """
    state = model.state_dict(keep_vars=True)
    adapter_state = get_peft_model_state_dict(model, state, adapter, save_embedding_layers=False)
    saved = {PEFT_PREFIX + name: tensor for name, tensor in adapter_state.items()}
    adapter_ids = {id(tensor) for tensor in adapter_state.values()}
    for name, tensor in state.items():
        path = name.split(".")
        # Check both, because an adapter may save base model biases or share its name with a layer.
        belongs_to_adapter = id(tensor) in adapter_ids and adapter in path
        if not belongs_to_adapter:
            base_name = ".".join(part for part in path if part not in _WRAPPED_LAYERS)
            saved[f"{BASE_FOLDER}/{base_name}"] = tensor
    return saved
