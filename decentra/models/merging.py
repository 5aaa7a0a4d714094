"""Merges a PEFT adapter into its base model, and writes the result in the format of the base.

Other programs read a folder by its tensor names and the keys of its config.json. `save_pretrained`
would write those of the installed transformers, and Ollama, for one, then misses `rope_theta`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE, TensorFiles, write_weights
from decentra.models.checkpoints import to_saved_names
from decentra.models.hf.adapter_loading import load_single_adapter
from decentra.models.hf.pretrained import load_model, load_model_config
from decentra.models.hf.quantization import saved_quantization

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def merge_adapter(adapter: Path, base: Path, folder: Path) -> dict[str, Any]:
    """Writes the weights of a base model with an adapter merged into them.

    The model is in memory meanwhile. A quantised one is dequantised, since rounding the merged
    weights again would lose much of what the adapter has learnt.

    Args:
        adapter: The adapter's folder.
        base: The base model's folder, with its weights.
        folder: Gets the weights.

    Returns:
        The settings in which their config.json differs from that of the base model.

    Raises:
        ConfigError: The base model cannot be loaded, or the adapter does not fit it.
        IntegrityError: Their files do not pass the sanitiser.
    """
    changes = {}
    is_plain = saved_quantization(load_model_config(base)) is None
    with TensorFiles(base) as originals:
        if is_plain:
            model = load_model(base, dtype=originals.main_dtype())
        else:
            model = _load_dequantized(base)
        merged = load_single_adapter(model, adapter).merge_and_unload()

        state = merged.state_dict()
        if _has_become_untied(merged, state):
            merged.config.tie_word_embeddings = False
            changes["tie_word_embeddings"] = False
        tensors = dict(to_saved_names(merged.config, state.__getitem__, set(originals)))
        if is_plain:
            write_weights(folder, _with_originals(tensors, originals))
        else:
            write_weights(folder, tensors.items())
    return changes


def merged_config(base: Path, changes: Mapping[str, Any]) -> bytes:
    """Returns the config.json of a base model, with changes and without its quantisation."""
    settings = json.loads(sanitiser.read(base, CONFIG_FILE)) | dict(changes)
    for section in _sections(settings):
        section.pop("quantization_config", None)
    return json.dumps(settings, indent=2).encode()


def _sections(settings: dict[str, Any]) -> list[dict[str, Any]]:
    """A multimodal checkpoint may describe its quantisation in `text_config`."""
    return [settings, *(value for value in settings.values() if isinstance(value, dict))]


def _load_dequantized(base: Path) -> PreTrainedModel:
    model = load_model(base, dtype="auto")  # dequantises FP8 and MXFP4 itself
    if getattr(model, "is_quantized", False):
        return cast("PreTrainedModel", model.dequantize())
    return model


def _has_become_untied(model: PreTrainedModel, state: Mapping[str, Tensor]) -> bool:
    """An adapter can train one of two tied tensors, such as the head without the embeddings."""
    tied = model.all_tied_weights_keys
    return any(not torch.equal(state[copy], state[original]) for copy, original in tied.items())


def _with_originals(
    tensors: Mapping[str, Tensor],
    originals: TensorFiles,
) -> Iterator[tuple[str, Tensor]]:
    """Yields the tensors in the dtypes of the base files, and those that the model does not use."""
    for name in dict.fromkeys(chain(tensors, originals)):
        if name not in originals:
            yield name, tensors[name]
            continue
        original = originals(name)
        merged = tensors.get(name, original)
        # Loading rounds a tensor whose dtype is wider than that of the others.
        is_unchanged = torch.equal(merged, original.to(merged.dtype))
        yield name, original if is_unchanged else merged.to(original.dtype)
