"""Tiny models for tests, with two layers, grouped-query attention and bytes as tokens."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from decentra.config import Manifest
from decentra.hf.pretrained import build_skeleton
from decentra.models.building import read_tensor
from decentra.models.checkpoints import StateDict, tensor_shapes
from decentra.models.folder import save_checkpoint
from decentra.models.scratch import build_model, make_config

_SHAPE = {
    "vocab_size": 256,
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 128,
}
# Values for `manifest.model.config`: changes to the default mixture, and a dense model.
CONFIG: dict[str, Any] = _SHAPE | {"moe_intermediate_size": 12, "num_experts": 4}
DENSE_CONFIG: dict[str, Any] = _SHAPE | {"model_type": "qwen3", "intermediate_size": 24}


def tiny_model(values: dict[str, Any] = CONFIG, seed: int = 0) -> Any:
    """Returns a new model with frozen experts. `values` are those of `manifest.model.config`."""
    return build_model(make_config(values), seed)


def copy_state(model: Any) -> StateDict:
    """Returns a copy of a model's tensors, by the names of `tensor_shapes`."""
    names = tensor_shapes(build_skeleton(model.config))
    return {name: read_tensor(model, name).clone() for name in names}


def save_model(folder: Path, model: Any, **settings: Any) -> Path:
    """Writes a folder as `pull` does. `settings` are fields of the manifest."""
    manifest = Manifest(name=folder.name[:64], **settings)
    read = partial(read_tensor, model)
    save_checkpoint(folder, manifest, model.config, read, {"made_by": "a test"})
    return folder
