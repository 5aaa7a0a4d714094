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
from decentra.doctor.forecast import FLOAT_BYTES, Workload, forecast_resources, peer_memory
from decentra.doctor.plan import DevicePlan, PlanRequest, Precision, plan_device
from decentra.doctor.survey import plan_here, plan_job, read_machine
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
from decentra.models.building import CPU, build_empty, load_tensors
from decentra.models.checkpoints import CheckpointReader
from decentra.models.experts import count_experts, named_projections
from decentra.models.frozen import FrozenStorage
from decentra.models.parallel import shard_model
from decentra.models.size import measure_model_size
from decentra.monitoring.terminal import format_bytes
from decentra.runtime import activity, devices, job

NOTABLE_GROWTH = 1.1  # users are not warned if their memory grows by a smaller factor
MAX_EXACT_MODEL_FRACTION = 0.5  # of an accelerator's free memory; the rest is for logits
DTYPES: dict[Precision, torch.dtype] = {
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}
_IDLE = PlanRequest(num_experts=0, batch_size=1, length=1, is_checkpointed=False, num_ranks=1)


def plan_process(manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the plan for a process that is about to train: alone, or as a rank of torchrun.

    Raises:
        ConfigError: The machine lacks the requested device, or the model does not fit.
    """
    request = replace(request, max_micro_batch_size=job.max_micro_batch_size())
    if job.num_ranks() > 1:
        plan = plan_job(manifest, request)
    else:
        plan = plan_here(manifest, replace(request, num_ranks=1))
    devices.avoid_broken_links(plan.device)
    if request.strategy and plan.num_ranks == 1:
        warnings.warn(f"--strategy {request.strategy} is ignored: one rank trains", stacklevel=2)
    if request.bits and request.bits != plan.workload.bits:
        cause = "the checkpoint is quantised, and loads"
        if plan.strategy == "fsdp":
            cause = "FSDP2 shards all experts"
        warnings.warn(
            f"--bits {request.bits} is ignored: {cause} in {plan.workload.bits} bits",
            stacklevel=2,
        )
    return plan


def own_device(plan: DevicePlan) -> torch.device:
    """Returns the device of this process in a plan, and makes it the current one."""
    return devices.activate(plan.device)


def building_device(plan: DevicePlan) -> torch.device:
    """Returns where a model is built. One that is to be sharded may not fit this rank's device."""
    return CPU if plan.strategy == "fsdp" else own_device(plan)


def shard_if_planned(model: Any, manifest: Manifest, plan: DevicePlan) -> None:
    """Shards a model from the `building_device` over the devices of all ranks."""
    if plan.strategy == "fsdp":
        shard_model(model, own_device(plan), trains_whole_experts=not manifest.is_adapter)


def print_plan(manifest: Manifest, plan: DevicePlan) -> None:
    """Prints the reasons of a plan, and the disk and the traffic that the peer needs."""
    need = forecast_resources(manifest, plan.workload)
    print(*plan.reasons, sep="\n", file=sys.stderr)
    print(
        f"it keeps up to {format_bytes(need['disk_bytes'])} on disk; a round sends up to "
        f"{format_bytes(need['up_bytes_per_round'])} "
        f"and receives {format_bytes(need['down_bytes_per_round'])}",
        file=sys.stderr,
        flush=True,
    )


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


def loading_arguments(plan: DevicePlan) -> dict[str, Any]:
    """Returns the arguments of `from_pretrained` for a plan's device, precision and bits."""
    return precision_arguments(plan.workload.bits, building_device(plan), DTYPES[plan.precision])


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
    config = load_model_config(source)
    plan = plan_inference(config)
    dtype = DTYPES[plan.precision]
    skeleton = build_skeleton(config)
    has_experts = saved_quantization(config) is None and count_experts(skeleton) > 0
    fits_unpacked = plan.workload.bits >= 8 * dtype.itemsize and plan.workload.place == "device"
    if fits_unpacked or not has_experts:
        return load_model(source, **loading_arguments(plan))
    storage = storage_of(plan.workload, Path(tempfile.gettempdir()))
    folder = download_weights_for(source, skeleton)
    return load_base(folder, storage, device=own_device(plan), dtype=dtype)


def plan_inference(config: Any) -> DevicePlan:
    """Plans for a peer that trains nothing: on the best accelerator, or if it must on the CPU.

    Raises:
        ConfigError: The model does not fit this machine.
    """
    manifest = _idle_run(config)
    try:
        return plan_here(manifest, _IDLE)
    except ConfigError:
        return plan_here(manifest, replace(_IDLE, device="cpu"))


def device_for_exact_model(config: Any) -> torch.device:
    """Returns the best accelerator if the model fits it in fp32, else the CPU."""
    machine = read_machine()
    manifest = _idle_run(config)
    plan = plan_device(machine, manifest, replace(_IDLE, bits=32))
    size = manifest.model.size
    model_bytes = FLOAT_BYTES * (size.dense_parameters + size.expert_parameters)
    free_bytes = max((each.free_bytes for each in machine.accelerators), default=0)
    fits = model_bytes <= MAX_EXACT_MODEL_FRACTION * free_bytes
    return own_device(plan) if fits else CPU


def _idle_run(config: Any) -> Manifest:
    """Returns a run in which nothing of this model is trained."""
    is_quantized = saved_quantization(config) is not None
    size = measure_model_size(build_skeleton(config), with_experts=not is_quantized)
    return Manifest(name="inference", model=ModelSpec(size=size))
