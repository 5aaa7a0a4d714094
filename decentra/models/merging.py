"""Merges an adapter into its base model and saves the result in the base model's layout.

The original tensor names and config.json keys are preserved because other programs depend on
them. `save_pretrained` would use the conventions of the installed transformers version instead,
and Ollama, for example, would then fail to find `rope_theta`.
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
lazy from transformers import Conv1D, PreTrainedConfig

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE, TensorFiles, write_weights
from decentra.models.checkpoints import ChangeTensor, rewrite_tensors
from decentra.models.hf.dequantized import BitsAndBytesFiles, DequantizedFiles
from decentra.models.hf.dtypes import DEFAULT_DTYPE, to_saved_dtype
from decentra.models.hf.meta_model import build_meta_model, load_model_config
from decentra.models.hf.quantization import is_bitsandbytes, is_dequantized, saved_quantization
from decentra.runtime import activity


def merge_adapter(
    changes: Mapping[str, ChangeTensor],
    base: Path,
    folder: Path,
    dtype: torch.dtype = DEFAULT_DTYPE,
) -> None:
    """Merges an adapter into the base model's weights and writes them one tensor at a time.

    A quantized model is saved dequantized, because requantizing the merged weights would lose
    much of the adapter's update.

    Args:
        changes: Maps each weight name to a function that applies the adapter to that weight.
            `adapters.b_matrix_changes` creates such a mapping.
        base: The folder that contains the base model and its weights.
        folder: The output folder.
        dtype: The dtype of the saved weights.

    Raises:
        ConfigError: If the base model's format is not supported.
        IntegrityError: If the base model's files are corrupt or fail validation.
    """
    config = load_model_config(base)
    with _open_dequantized(base, config) as weights:
        tensors = rewrite_tensors(config, weights, changes)
        saved = ((name, to_saved_dtype(tensor, dtype)) for name, tensor in tensors)
        write_weights(folder, _with_progress(saved, len(list(weights))))


def merged_config(base: Path) -> bytes:
    """Returns the base model's config.json with `quantization_config` removed."""
    settings = json.loads(sanitiser.read(base, CONFIG_FILE))
    for section in _sections(settings):
        section.pop("quantization_config", None)
    return json.dumps(settings, indent=2).encode()


def _sections(settings: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the top-level config and its sub-configs, such as a multimodal `text_config`."""
    return [settings, *(value for value in settings.values() if isinstance(value, dict))]


def _open_dequantized(base: Path, config: PreTrainedConfig) -> TensorFiles:
    settings = saved_quantization(config)
    if settings is None:
        return TensorFiles(base)
    if is_dequantized(config):
        return DequantizedFiles(base, settings, torch.float32)
    if not is_bitsandbytes(config):
        raise ConfigError(
            f"--merge cannot read the quantized weights in {base}; pull the adapter without --merge"
        )
    layers = build_meta_model(config).modules()
    is_transposed = any(isinstance(layer, Conv1D) for layer in layers)
    return BitsAndBytesFiles(base, torch.float32, is_transposed=is_transposed)


def _with_progress(
    tensors: Iterator[tuple[str, Tensor]], num_tensors: int
) -> Iterator[tuple[str, Tensor]]:
    for number, named_tensor in enumerate(tensors, start=1):
        activity.set_progress(f"tensor {number} of {num_tensors}")
        yield named_tensor
