"""Writes the result of a run that uses `models.experts` as an ordinary Hugging Face folder."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from decentra.config import ADAPTER, Manifest
from decentra.errors import IntegrityError
from decentra.hf.files import CONFIG
from decentra.hf.gate import CHECKPOINT_FORMAT
from decentra.hf.hub import weights_folder
from decentra.hf.pretrained import config_from_bytes, try_adapter
from decentra.hf.result import write_files
from decentra.models.adapters import merged_reader, write_adapter
from decentra.models.checkpoints import ModelFiles, write_model
from decentra.models.folder import save_checkpoint
from decentra.runs.size_check import check_size, max_adapter_parameters, max_weights_bytes

_DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}


@dataclass(frozen=True)
class Trained:
    """The trained tensors of a run, and the files that came with its model.

    Attributes:
        manifest: The run.
        files: Its small files, by name.
        state: The tensors in its log, fp32, by name.
        frozen: The file with the model's other tensors, if the run has one.
    """

    manifest: Manifest
    files: Mapping[str, bytes]
    state: Mapping[str, Tensor]
    frozen: Path | None = None


def write_pretrained(folder: Path, trained: Trained, lineage: Mapping[str, Any]) -> None:
    """Writes the model of a run that pretrains, with its card, into an empty folder."""
    config = _config_of(trained)
    tensors = _all_tensors(trained)
    save_checkpoint(folder, trained.manifest, config, tensors.__getitem__, lineage, trained.files)


def write_mixture(folder: Path, trained: Trained, base: str | None) -> str | None:
    """Writes a fine-tuned mixture into an empty folder: its adapter, or else its whole weights.

    Args:
        folder: The folder.
        trained: The run's result.
        base: Where an adapter's base model is: a folder, or NAME@COMMIT on the Hub.

    Returns:
        The name of the base model that the folder needs; None if it needs none.
    """
    from peft import LoraConfig

    files = dict(trained.files)
    config = _config_of(trained)
    if trained.manifest.is_adapter:
        settings = json.loads(files[ADAPTER])
        keys = ("r", "lora_alpha", "target_modules", "target_parameters", "task_type")
        adapter = LoraConfig(**{key: settings[key] for key in keys if key in settings})
        try_adapter(config, adapter, max_adapter_parameters(trained.manifest))
        write_adapter(folder, config, adapter, trained.state)
    else:
        tensors = _all_tensors(trained)
        form = json.loads(files.pop(CHECKPOINT_FORMAT))
        dtype = _DTYPES.get(form["dtype"], torch.float32)

        def read(name: str) -> Tensor:
            return tensors[name].to(dtype) if name in trained.state else tensors[name]

        write_model(folder, config, read, named_like=form["names"])
    return write_files(folder, files, base)


def write_merged_mixture(folder: Path, trained: Trained, base: str) -> None:
    """Writes the base model with the adapters added, a layer at a time.

    The checkpoint has the tensor names, the dtypes and the config.json of the base model.

    Raises:
        ConfigError: The base model cannot be had.
    """
    source = weights_folder(base, max_weights_bytes(trained.manifest))
    with ModelFiles(source) as checkpoint:
        read = merged_reader(checkpoint, trained.state)
        unused = ((name, checkpoint.weights(name)) for name in checkpoint.unused)
        write_model(folder, checkpoint.config, read, named_like=checkpoint.weights, extra=unused)
    files = {name: data for name, data in trained.files.items() if name != ADAPTER}
    write_files(folder, files, None)


def _config_of(trained: Trained) -> Any:
    """Raises IntegrityError unless the run has the configuration that it announces."""
    if CONFIG not in trained.files:
        raise IntegrityError(f"run '{trained.manifest.name}' has no {CONFIG}; tell its organiser")
    config = config_from_bytes(trained.files[CONFIG])
    check_size(trained.manifest, config)
    return config


def _all_tensors(trained: Trained) -> dict[str, Tensor]:
    if trained.frozen is None:
        return dict(trained.state)
    try:
        return safetensors.torch.load_file(trained.frozen) | dict(trained.state)
    except safetensors.SafetensorError as error:
        raise IntegrityError(f"the run's untrained tensors cannot be read: {error}") from None
