"""Loads a run's model to fit this machine's memory, and prints the resource requirements.

Terms:
    Device plan: The devices, precision, parallelism and offloading chosen by
        `decentra.devices.plan`.
    Recipe run: A run that uses the built-in training script.
"""

import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.progress import track
from safetensors import safe_open
lazy from transformers import PreTrainedModel

from decentra.config import Manifest
from decentra.deltas.fragments.layout import LARGE_MODEL_ELEMENTS
from decentra.devices.footprint import Precision, Workload, peer_memory
from decentra.devices.forecast import describe_hourly_traffic, describe_writes, forecast_resources
from decentra.devices.inference_plan import plan_inference
from decentra.devices.plan import DevicePlan, PlanRequest, compiles_by_default
from decentra.devices.survey import plan_job, plan_local_device, read_machine
from decentra.errors import ConfigError, IntegrityError, OutOfMemory
from decentra.hub.files import TensorFiles
from decentra.hub.sanitiser import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from decentra.models.adapters import add_adapters, load_adapter
from decentra.models.building import CPU, build_empty, load_tensors, replace_experts
from decentra.models.checkpoints import CheckpointReader
from decentra.models.hf.adapter_config import (
    adapter_view,
    add_lora,
    check_adapter_limits,
    load_adapter_config,
)
from decentra.models.hf.adapter_loading import load_single_adapter
from decentra.models.hf.export import FROZEN_WEIGHTS_FILE
from decentra.models.hf.meta_model import build_meta_model, load_model_config
from decentra.models.hf.pretrained import (
    check_fits_weights,
    download_model_weights,
    load_generation_config,
    load_model,
    precision_arguments,
)
from decentra.models.moe.experts import named_projections
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.overflow import OVERFLOW, watch_overflow
from decentra.models.scratch import draw_weights
from decentra.models.size import find_unsplittable_reason, measure_model_size
from decentra.runs.size_check import max_adapter_parameters
from decentra.runtime import activity, devices, job, triton
from decentra.runtime.units import format_bytes, format_gib
lazy from decentra.models.hf.types import Model

NOTABLE_GROWTH = 1.1  # Warn if adopting experts could increase memory use by more than this factor.
DTYPES: dict[Precision, torch.dtype] = {
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}


def plan_process(manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the device plan for a training process, standalone or as a torchrun rank.

    Raises:
        ConfigError: The machine lacks the requested device, or the model does not fit.
    """
    job.normalise_environment()
    fallback = job.fallback()
    request = replace(request, fallback=fallback.number)
    if fallback.is_uncompiled:
        request = replace(request, is_compiled=False)
    if fallback.is_fp32:
        request = replace(request, precision="fp32")
    missing_tools = triton.missing_build_tools() if request.is_compiled is None else []
    if missing_tools:
        request = replace(request, is_compiled=False)
    if job.num_ranks() > 1:
        plan = plan_job(manifest, request)
    else:
        plan = plan_local_device(manifest, replace(request, num_ranks=1))
    devices.disable_unsupported_p2p(plan.device)
    devices.limit_memory_under_wsl(plan.device)
    if missing_tools and compiles_by_default(manifest, plan.devices):
        reason = (
            f"training runs uncompiled and slower, because torch.compile needs "
            f"{' and '.join(missing_tools)}; on Ubuntu: {triton.INSTALL_BUILD_TOOLS}"
        )
        plan = replace(plan, reasons=(*plan.reasons, reason))
    if request.strategy and plan.num_ranks == 1:
        warnings.warn(
            f"--strategy {request.strategy} is ignored: there is only one rank", stacklevel=2
        )
    if request.bits and request.bits != plan.workload.bits:
        cause = "the checkpoint is already quantized and is loaded"
        if plan.num_ranks > 1 and not manifest.is_adapter:
            cause = "with multiple ranks, all experts are stored"
        warnings.warn(
            f"--bits {request.bits} is ignored: {cause} in {plan.workload.bits} bits",
            stacklevel=2,
        )
    return plan


@contextmanager
def map_out_of_memory(plan: DevicePlan) -> Iterator[None]:
    """Re-raises allocation failures as `OutOfMemory`, with the index of the next plan to try."""
    try:
        yield
    except Exception as error:
        if not devices.is_out_of_memory(error):
            raise
        message = (
            f"{plan.device} ran out of memory with micro-batches of {plan.micro_batch_size} "
            f"and frozen weights in {plan.workload.bits} bits"
        )
        raise OutOfMemory(message, plan.fallback) from error


def activate_device(plan: DevicePlan) -> torch.device:
    """Activates and returns the device that the plan assigns to this process."""
    return devices.activate(plan.device)


def building_device(plan: DevicePlan) -> torch.device:
    """Returns the device to build the model on. FSDP uses the CPU, as the model may not fit."""
    return CPU if plan.strategy == "fsdp" else activate_device(plan)


def print_plan(manifest: Manifest, plan: DevicePlan, *, is_peer: bool) -> None:
    """Prints the plan's explanation and, for a peer, the expected disk and network usage."""
    print(*plan.reasons, sep="\n", file=sys.stderr)
    if not is_peer:
        return
    required = forecast_resources(manifest, plan.workload)
    hourly = f", or {describe_hourly_traffic(manifest)}" if manifest.rounds.min_interval_s else ""
    print(
        f"this peer stores up to {format_bytes(required['disk_bytes'])} on disk; a round sends up "
        f"to {format_bytes(required['up_bytes_per_round'])} and receives "
        f"{format_bytes(required['down_bytes_per_round'])}{hourly}; with an open port it also "
        "forwards updates to other peers",
        f"this peer writes {describe_writes(manifest, required['written_bytes_per_round'])} to "
        "disk",
        sep="\n",
        file=sys.stderr,
        flush=True,
    )


def print_adoption_notice(manifest: Manifest, plan: DevicePlan) -> None:
    """Warns if adopting experts could notably increase the peer's memory use.

    In a run without fixed expert assignments, a peer may take over experts that no one else trains.
    """
    if manifest.placement.has_fixed_shares or plan.max_held_experts is None:
        return
    largest = replace(plan.workload, num_experts=plan.max_held_experts)
    default_bytes = peer_memory(manifest, plan.workload).total_bytes
    max_bytes = peer_memory(manifest, largest).total_bytes
    if max_bytes > NOTABLE_GROWTH * default_bytes:
        print(
            "this peer may take over experts that no other peer trains, up to "
            f"{plan.max_held_experts} in total, and then needs up to {format_gib(max_bytes)}; "
            f"--num-experts {plan.workload.num_experts} prevents that",
            file=sys.stderr,
            flush=True,
        )


def make_frozen_storage(workload: Workload, folder: Path) -> FrozenStorage:
    """Returns the storage settings for frozen experts. `folder` holds memory-mapped experts."""
    return FrozenStorage(
        workload.bits,
        is_offloaded=workload.place == "host",
        folder=folder if workload.place == "disk" else None,
    )


def load_base(
    source: Path | str,
    storage: FrozenStorage,
    *,
    separates_experts: bool = True,
    device: torch.device = CPU,
    dtype: torch.dtype = torch.float32,
    **arguments: Any,
) -> PreTrainedModel:
    """Loads a base model whose weights will stay frozen.

    Args:
        source: A folder, or `name@commit` on the Hub.
        storage: The bit width and location of the experts. If `separates_experts` is False, the bit
            width applies to the whole model.
        separates_experts: Whether to give each expert separate tensors. If False, transformers
            loads the model.
        device: The compute device.
        dtype: The compute dtype.
        **arguments: Arguments for transformers, such as `attn_implementation`.

    Raises:
        ConfigError: transformers does not support the model.
        IntegrityError: The model's files are corrupt.
    """
    if not separates_experts:
        return load_model(source, **precision_arguments(storage.bits, device, dtype) | arguments)
    folder = download_model_weights(source, build_meta_model(load_model_config(source)))
    with CheckpointReader(folder) as files:
        model = build_empty(files.config, storage, device=device, dtype=dtype, **arguments)
        num_elements = sum(prod(shape) for shape in files.shapes.values())
        names = track(
            files.shapes,
            "loading the model",
            console=Console(stderr=True),
            disable=num_elements < LARGE_MODEL_ELEMENTS,
        )
        load_tensors(model, names, files)
    return model


def _load_frozen_tensors(model: PreTrainedModel, folder: Path) -> None:
    """Loads and freezes the tensors that the run does not train.

    Args:
        model: A model from `build_empty`.
        folder: The folder with the run's files.

    Raises:
        IntegrityError: The stored tensors do not match the model.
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
                f"the run's {FROZEN_WEIGHTS_FILE} does not match its model: {error}"
            ) from None
    for name in parameters.keys() & names:
        parameters[name].requires_grad_(False)


def model_source(manifest: Manifest, folder: Path) -> Path | str:
    """Returns the source of a run's configuration and frozen weights: the Hub or `folder`."""
    return manifest.hub if manifest.is_adapter and manifest.hub else folder


def load_run_model(manifest: Manifest, folder: Path, plan: DevicePlan, **arguments: Any) -> Model:
    """Returns the model that a peer of a recipe run trains. `Swarm` later loads newer weights.

    Args:
        manifest: The run's manifest.
        folder: The folder with the run's downloaded files.
        plan: The device plan, which sets the device and the precision of frozen weights.
        **arguments: Arguments of `from_pretrained`, which override the plan.

    Returns:
        The model with its initial weights. The exception is a run that trains a checkpoint without
        an adapter: its trainable weights are zero until they are loaded from the run.

    Raises:
        ConfigError: The model cannot be loaded with these arguments.
        IntegrityError: The run's files are inconsistent.
    """
    is_loaded_whole = manifest.is_adapter and not manifest.has_experts
    if "quantization_config" in arguments and not is_loaded_whole:
        raise ConfigError(
            "quantization_config is only supported for a dense model with an adapter; pass bits "
            "instead"
        )
    source = model_source(manifest, folder)
    storage = make_frozen_storage(plan.workload, folder)
    trains_dense = manifest.model.size.trainable_dense > 0 and not manifest.is_adapter
    dtype = torch.float32 if trains_dense else DTYPES[plan.precision]
    load_kwargs: dict[str, Any] = {"device": building_device(plan), "dtype": dtype} | arguments

    if is_loaded_whole and has_explicit_precision(arguments):
        model = load_model(source, **arguments)
    elif manifest.is_adapter:
        model = load_base(source, storage, separates_experts=manifest.has_experts, **load_kwargs)
    else:
        model = build_empty(load_model_config(folder), storage, **load_kwargs)
        if manifest.is_from_scratch:
            draw_weights(model, manifest.seed)
        _load_frozen_tensors(model, folder)
    model.generation_config = load_generation_config(folder) or model.generation_config
    return add_run_adapter(model, manifest, folder) if manifest.is_adapter else model


def has_explicit_precision(arguments: Mapping[str, Any]) -> bool:
    """Returns whether these `from_pretrained` arguments set the precision of the weights."""
    return "quantization_config" in arguments or "dtype" in arguments


def add_run_adapter(model: PreTrainedModel, manifest: Manifest, folder: Path) -> Model:
    """Returns a base model with the adapter of the run whose files are in `folder`.

    Raises:
        IntegrityError: The adapter is not LoRA, or is larger than the manifest declares.
    """
    adapter = load_adapter_config(folder / "adapter")
    if adapter.peft_type != "LORA":
        raise IntegrityError(
            f"run '{manifest.name}': expected a LoRA adapter, got {adapter.peft_type}"
        )
    max_parameters = max_adapter_parameters(manifest)
    check_adapter_limits(load_model_config(model_source(manifest, folder)), adapter, max_parameters)
    if not manifest.has_experts:
        return add_lora(model, adapter)

    # PEFT fills these in for the adapters that it builds itself.
    name, _, revision = (manifest.hub or "").partition("@")
    adapter.base_model_name_or_path = name or str(folder)
    adapter.revision = revision or None
    replace_experts(model, FrozenStorage(bits=8 * model.dtype.itemsize))
    add_adapters(model, adapter, max_parameters)
    return model


@activity.step("loading the model")
def load_for_inference(
    source: Path | str,
    base: str | None = None,
    *,
    bits: int | None = None,
    may_quantize: bool = False,
) -> Model:
    """Returns a model, or an adapter on its base model.

    Args:
        source: A folder, or `name@commit` on the Hub.
        base: Overrides the base model in the adapter's configuration.
        bits: The bit width of the weights, or of an MoE's experts. Default: not quantized.
        may_quantize: Whether to use the highest bit width that fits instead, with a warning.

    Raises:
        ConfigError: The model cannot be loaded, or does not fit in memory.
    """
    folder = Path(source)
    load = partial(_load_fitting, bits=bits, may_quantize=may_quantize)
    if (folder / ADAPTER_CONFIG).is_file():
        model = _load_adapted(folder, base or get_adapter_base(folder), load)
    else:
        model = load(source)
    model.generation_config = load_generation_config(folder) or model.generation_config
    return model.eval()


def get_adapter_base(folder: Path) -> str:
    """Returns an adapter's base model: a folder, or `name[@commit]` on the Hub.

    Raises:
        ConfigError: The adapter's configuration does not specify a base model.
    """
    adapter = load_adapter_config(folder)
    base = adapter.base_model_name_or_path
    if not isinstance(base, str) or not base:
        raise ConfigError(f"{folder} is an adapter that does not specify its base model")
    return f"{base}@{adapter.revision}" if adapter.revision else base


def _load_adapted(folder: Path, base: str, load: Callable[..., PreTrainedModel]) -> Model:
    adapter = load_adapter_config(folder)
    adapts_experts = bool(getattr(adapter, "target_parameters", None))

    with adapter_view(folder, load_model_config(base)):  # validates before loading the base model
        # `add_adapters` supports only one rank for all layers.
        model = load(base, adapts_experts=adapts_experts and not adapter.rank_pattern)
    if adapts_experts and named_projections(model):  # the base experts have fewer than 32 bits
        add_adapters(model, adapter, (folder / ADAPTER_WEIGHTS).stat().st_size)
        load_adapter(model, adapter, folder)
        return model
    peft_model = load_single_adapter(model, folder)
    # Without merging, PEFT would recompute the adapted weights of all experts for every token.
    return peft_model.merge_and_unload() if adapts_experts else peft_model


def _load_fitting(
    source: Path | str, *, bits: int | None, may_quantize: bool, adapts_experts: bool = False
) -> PreTrainedModel:
    meta_model = build_meta_model(load_model_config(source))
    if Path(source).is_dir():  # do not misreport a wrong config.json as too little memory
        with TensorFiles(Path(source)) as weights:
            check_fits_weights(meta_model, weights)
    has_experts = find_unsplittable_reason(meta_model) is None
    size = measure_model_size(meta_model, with_experts=has_experts)
    machine = read_machine()
    for problem in machine.problems:
        warnings.warn(problem, stacklevel=2)
    plan = plan_inference(machine, size, bits, may_quantize=may_quantize)
    if machine.accelerators and plan.device == "cpu":
        warnings.warn(
            "the model does not fit in GPU memory, so it runs on the CPU, which is many times "
            "slower. With fewer --bits, it may fit",
            stacklevel=2,
        )
    dtype = DTYPES[plan.precision]
    is_packed = plan.bits < 8 * dtype.itemsize or plan.is_on_disk
    if is_packed and may_quantize and not size.possible_bits:
        warnings.warn(f"to fit in memory, the model is loaded in {plan.bits} bits", stacklevel=2)
    folder = Path(tempfile.gettempdir()) if plan.is_on_disk else None
    # PEFT adds an adapter to the weights of fused experts, where 16 bits would round it away.
    loses_precision = adapts_experts and dtype != torch.float32
    model = load_base(
        source,
        FrozenStorage(plan.bits, folder=folder),
        separates_experts=has_experts and (is_packed or loses_precision),
        device=devices.activate(plan.device),
        dtype=dtype,
    )
    if plan.precision == "fp16":
        watch_overflow(model, ConfigError(f"{OVERFLOW}. Use --bits 32, or a GPU with bf16"))
    return model
