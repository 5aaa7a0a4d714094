"""Loads the model of a run so that it fits this machine, and prints what it needs."""

from __future__ import annotations

import sys
import tempfile
import warnings
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.progress import track
from safetensors import safe_open

from decentra.config import Manifest, ModelSpec
from decentra.doctor.finding import format_gib
from decentra.doctor.forecast import (
    Memory,
    Workload,
    describe_memory,
    fit_to_memory,
    forecast_resources,
    peer_memory,
)
from decentra.doctor.machine import free_memory_bytes
from decentra.errors import ConfigError, IntegrityError
from decentra.fragments.layout import LARGE_MODEL_ELEMENTS
from decentra.hf.adapter_loading import load_single_adapter
from decentra.hf.export import FROZEN_WEIGHTS_FILE
from decentra.hf.gate import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from decentra.hf.pretrained import (
    adapter_view,
    build_skeleton,
    download_weights_for,
    load_adapter_config,
    load_generation_config,
    load_model,
    load_model_config,
    precision_arguments,
)
from decentra.hf.quantization import saved_quantization
from decentra.models.adapters import add_adapters, load_adapter
from decentra.models.building import build_empty, load_tensors
from decentra.models.checkpoints import CheckpointReader
from decentra.models.experts import count_experts, named_projections
from decentra.models.frozen import FrozenStorage
from decentra.models.size import measure_model_size
from decentra.monitoring.terminal import format_bytes
from decentra.runtime import activity

NOTABLE_GROWTH = 1.1  # users are not warned if their memory grows by a smaller factor


def default_device() -> torch.device:
    """Returns the GPU if there is one, else the CPU."""
    return torch.device("cuda" if torch.cuda.is_available() else "cpu")


def _free_memory(device: torch.device) -> Memory:
    device_bytes = 0
    if device.type == "cuda":
        device_bytes, _total_bytes = torch.cuda.mem_get_info(device.index)
    return Memory(device_bytes, free_memory_bytes())


def plan(
    manifest: Manifest, workload: Workload, device: torch.device, bits: int | None
) -> Workload:
    """Chooses the bits and the place of frozen weights, and prints what the peer needs.

    Args:
        manifest: The run's manifest.
        workload: How the peer trains.
        device: The device that it trains on.
        bits: The user's choice of precision; default: the highest that fits.

    Returns:
        The workload with its `bits`, `place` and `has_accelerator` set.

    Raises:
        ConfigError: The model does not fit this machine.
    """
    free = _free_memory(device)
    workload = replace(workload, has_accelerator=device.type != "cpu")
    workload = fit_to_memory(manifest, workload, free, bits)
    if bits and bits != workload.bits:
        warnings.warn(
            f"--bits {bits} is ignored: the checkpoint is quantised, "
            f"and loads in {workload.bits} bits",
            stacklevel=2,
        )
    need = forecast_resources(manifest, workload)
    print(describe_memory(manifest, workload, free), file=sys.stderr)
    print(
        f"it keeps up to {format_bytes(need['disk_bytes'])} on disk; a round sends up to "
        f"{format_bytes(need['up_bytes_per_round'])} "
        f"and receives {format_bytes(need['down_bytes_per_round'])}",
        file=sys.stderr,
        flush=True,
    )
    return workload


def print_adoption_notice(manifest: Manifest, workload: Workload) -> None:
    """Prints the memory that a peer needs if it adopts all experts, if that is notably more."""
    if manifest.placement.has_fixed_shares:
        return
    with_all_experts = replace(workload, num_experts=manifest.model.num_experts)
    usual_bytes = peer_memory(manifest, workload).total_bytes
    max_bytes = peer_memory(manifest, with_all_experts).total_bytes
    if max_bytes > NOTABLE_GROWTH * usual_bytes:
        print(
            f"it adopts experts that no other peer trains, "
            f"and then needs up to {format_gib(max_bytes)}; "
            f"--num-experts {workload.num_experts} prevents that",
            file=sys.stderr,
            flush=True,
        )


def storage_of(workload: Workload, folder: Path) -> FrozenStorage:
    """Returns how frozen experts are kept. `folder` is for those that are mapped from disk."""
    return FrozenStorage(
        workload.bits,
        is_offloaded=workload.place == "host",
        folder=folder if workload.place == "disk" else None,
    )


def compute_dtype(device: torch.device) -> torch.dtype:
    """Returns the dtype of frozen dense weights. A CPU takes many times as long in 16 bits."""
    has_bf16 = device.type == "cuda" and torch.cuda.is_bf16_supported()
    return torch.bfloat16 if has_bf16 else torch.float32


def load_base(folder: Path, storage: FrozenStorage, **arguments: Any) -> Any:
    """Loads a model with all of its experts frozen.

    Args:
        folder: The model's files.
        storage: How the experts are kept.
        **arguments: Arguments of `build_empty`.

    Raises:
        ConfigError: transformers does not know the model.
        IntegrityError: Its files are damaged.
    """
    with CheckpointReader(folder) as files:
        model = build_empty(files.config, storage, **arguments)
        num_elements = sum(prod(shape) for shape in files.shapes.values())
        names = track(
            files.shapes,
            "loading the model",
            console=Console(stderr=True),
            disable=num_elements < LARGE_MODEL_ELEMENTS,
        )
        load_tensors(model, names, files)
    return model


def _load_frozen_tensors(model: Any, folder: Path) -> None:
    """Loads the tensors that are not in a run's log, and freezes them.

    Args:
        model: From `build_empty`.
        folder: The run's files.

    Raises:
        IntegrityError: They are not tensors of this model.
    """
    if not (folder / FROZEN_WEIGHTS_FILE).is_file():
        return
    parameters = dict(model.named_parameters())
    with safe_open(folder / FROZEN_WEIGHTS_FILE, framework="pt") as file:
        names = list(file.keys())
        try:
            load_tensors(model, names, file.get_tensor)
        except (AttributeError, RuntimeError) as error:
            raise IntegrityError(
                f"the run's {FROZEN_WEIGHTS_FILE} does not fit its model: {error}"
            ) from None
    for name in parameters.keys() & names:
        parameters[name].requires_grad_(False)


def build_untrained(folder: Path, storage: FrozenStorage, **arguments: Any) -> Any:
    """Builds a run's model with its frozen tensors. `Swarm` later loads the trained ones.

    Args:
        folder: The run's fetched files.
        storage: How the experts of other peers are kept.
        **arguments: Arguments of `build_empty`.
    """
    model = build_empty(load_model_config(folder), storage, **arguments)
    _load_frozen_tensors(model, folder)
    return model


@activity.step("loading the model")
def load_for_inference(source: Path | str) -> Any:
    """Returns a model, or an adapter on its base model, in the highest precision that fits.

    Args:
        source: A folder, or `name@commit` on the Hub.

    Raises:
        ConfigError: It cannot be loaded, or does not fit.
    """
    folder = Path(source)
    if (folder / ADAPTER_CONFIG).is_file():
        model = _load_adapted(folder)
    else:
        model = _load_fitting(source)
    model.generation_config = load_generation_config(folder) or model.generation_config
    return model.eval()


def _load_adapted(folder: Path) -> Any:
    adapter = load_adapter_config(folder)
    base = adapter.base_model_name_or_path
    if not isinstance(base, str) or not base:
        raise ConfigError(f"{folder} is an adapter that does not name its base model")
    if adapter.revision:
        base = f"{base}@{adapter.revision}"
    adapts_experts = bool(getattr(adapter, "target_parameters", None))

    with adapter_view(folder, load_model_config(base)):  # refuses before the base model is loaded
        model = _load_fitting(base)
    if adapts_experts and named_projections(model):  # its experts are packed
        add_adapters(model, adapter, (folder / ADAPTER_WEIGHTS).stat().st_size)
        load_adapter(model, adapter, folder)
        return model
    model = load_single_adapter(model, folder)
    # Unmerged, PEFT would add the adapter to all experts again for each token.
    return model.merge_and_unload() if adapts_experts else model


def _load_fitting(source: Path | str) -> Any:
    device = default_device()
    dtype = compute_dtype(device)
    config = load_model_config(source)
    workload = _fit_for_inference(config, device)
    fits_unpacked = workload.bits >= 8 * dtype.itemsize and workload.place == "device"
    if fits_unpacked or not workload.num_experts:
        return load_model(source, **precision_arguments(workload.bits))
    storage = storage_of(workload, Path(tempfile.gettempdir()))
    folder = download_weights_for(source, build_skeleton(config))
    return load_base(folder, storage, device=device, dtype=dtype)


def _fit_for_inference(config: Any, device: torch.device) -> Workload:
    """Fits the model as a peer that trains nothing. Its `num_experts` is 0 for a dense model."""
    skeleton = build_skeleton(config)
    is_quantized = saved_quantization(config) is not None
    model = ModelSpec(size=measure_model_size(skeleton, with_experts=not is_quantized))
    idle = Workload(num_experts=0, step_tokens=1, has_accelerator=device.type != "cpu")
    manifest = Manifest(name="inference", model=model)
    workload = fit_to_memory(manifest, idle, _free_memory(device), None)
    return replace(workload, num_experts=0 if is_quantized else count_experts(skeleton))
