"""Separates an adapter that lives inside a model of transformers from that model. No I/O.

`add_adapter` of transformers and of sentence-transformers puts an adapter's layers into the model
itself. A run stores all tensors of such a model, so its export has the base model in a folder below
the adapter.

The pulled `adapter_config.json` names its base by an absolute path, which a move makes wrong.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

from decentra.hub.files import BASE_FOLDER

PEFT_PREFIX = "base_model.model."  # before each name in an adapter's file
# PEFT moves a layer that it adapts into an attribute with one of these names.
_WRAPPED_LAYERS = ("base_layer", "original_module")


def injected_adapters(model: Any) -> list[str]:
    """Returns the names of the adapters in a model of transformers."""
    return list(getattr(model, "peft_config", None) or ())


def split_state(model: Any, adapter: str) -> dict[str, Tensor]:
    """Returns the tensors of an adapter by their names in its file, and those of its base model.

    Args:
        model: A model of transformers.
        adapter: The name of its only adapter.

    Returns:
        The model's own tensors. The names of the base model's begin with its folder and a slash.
    """
    from peft import get_peft_model_state_dict

    state = model.state_dict(keep_vars=True)
    adapter_state = get_peft_model_state_dict(model, state, adapter, save_embedding_layers=False)
    saved = {PEFT_PREFIX + name: tensor for name, tensor in adapter_state.items()}
    adapter_ids = {id(tensor) for tensor in adapter_state.values()}
    for name, tensor in state.items():
        path = name.split(".")
        # An adapter may also save the base model's biases, or be named like one of its layers.
        belongs_to_adapter = id(tensor) in adapter_ids and adapter in path
        if not belongs_to_adapter:
            base_name = ".".join(part for part in path if part not in _WRAPPED_LAYERS)
            saved[f"{BASE_FOLDER}/{base_name}"] = tensor
    return saved
