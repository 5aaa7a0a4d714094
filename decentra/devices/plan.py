"""Chooses a peer's training devices, precision, parallelism and micro-batch size.

The planner takes a hardware description and the manifest, and performs no I/O. It selects the first
configuration that fits in free memory, applying these memory savings in order:

1. Split the batch into as few micro-batches as possible, and accumulate their gradients. If they
   would be too small to keep a GPU busy, use activation checkpointing instead.
2. Reduce the precision of frozen weights, unless the run specifies a precision. A peer that
   fine-tunes uses 4 bits only on request (see `allowed_bits`).
3. With multiple ranks, shard the model with FSDP2 instead of replicating it with DDP.
4. With a single rank, offload frozen experts to CPU memory, and then to memory-mapped files.
   Offloaded experts use the lowest allowed bit width because every pass copies them to the device.

The batch size per rank and step is set by the run. It need not be a multiple of the micro-batch
size, because the last micro-batch can be smaller.

Memory estimates can be too low, so each plan specifies a *fallback*: the next configuration that
needs less memory. Fallbacks use activation checkpointing. They are identified by an index that does
not depend on the amount of free memory, so the index is still valid after a restart.

In an MoE, a peer may train only a subset of the experts. All other experts are frozen.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Literal

from decentra.config import Manifest, ModelSize
from decentra.config.expert_groups import even_shares
from decentra.config.sft import MAX_SEQUENCE_TOKENS
from decentra.devices.footprint import (
    Memory,
    Place,
    Precision,
    Workload,
    activation_bytes,
    default_batch,
    describe_memory,
    offloaded_bytes,
    peer_memory,
)
from decentra.devices.forecast import USABLE_DEVICE_FRACTION
from decentra.errors import ConfigError, NotEnoughMemory
from decentra.runtime.devices import Accelerator
from decentra.runtime.units import format_gib

Strategy = Literal["single", "ddp", "fsdp"]

# The fraction of free memory that activations may take if it has other uses.
# See `_can_keep_activations`.
MAX_ACTIVATIONS_FRACTION = 0.25
MIN_EFFICIENT_TOKENS = 2048  # Prefer activation checkpointing to micro-batches with fewer tokens.
MIN_CPU_BF16_WIDTH = 512  # In a narrower model, the casts cost about as much as bf16 saves.
MIN_PEER_FRACTION = 0.6  # Skip GPUs with less free memory than this, relative to the best GPU.


@dataclass(frozen=True)
class Machine:
    """A machine's hardware description, as returned by `devices.survey.read_machine`.

    Attributes:
        free_bytes: CPU memory available to this peer, in bytes.
        accelerators: Accelerators available to this peer.
        visibility: The environment variables that restrict the visible devices, such as
            CUDA_VISIBLE_DEVICES, or an empty string.
        problems: For each accelerator that is present but cannot be used, the reason.
        cpu_has_bf16: Whether the CPU has instructions for bf16 matmuls.
    """

    free_bytes: int
    accelerators: tuple[Accelerator, ...] = ()
    visibility: str = ""
    problems: tuple[str, ...] = ()
    cpu_has_bf16: bool = False


@dataclass(frozen=True)
class PlanRequest:
    """A peer's requested settings. Fields set to None are chosen by the run or the planner.

    Attributes:
        device: "auto", "cpu", a type such as "cuda" or "mps", or one device such as "cuda:1".
        bits: Bit width of frozen weights. This overrides the run's setting and is used even if
            the model is not expected to fit in memory.
        precision: Compute dtype for matrix multiplications.
        has_eager_attention: Whether the model computes attention without SDPA, even if its
            manifest, like those before format 16, does not say so.
        num_experts: Number of experts that this peer trains.
        batch_size: Number of examples per rank and step.
        length: Maximum sequence length in tokens.
        is_checkpointed: Whether to use activation checkpointing.
        is_compiled: Whether to use `torch.compile`. By default, only pretraining on CUDA does.
        num_ranks: Total number of ranks across all nodes. Defaults to one per device.
        num_local_ranks: Number of ranks on this machine. Defaults to one per accelerator, or to
            `num_ranks` without accelerators.
        strategy: Parallelism strategy for multiple ranks.
        fallback: The `DevicePlan.fallback` of a previous plan that ran out of memory.
        is_standalone: Whether this process does all of the training, so that no peer can join.
    """

    device: str = "auto"
    bits: int | None = None
    precision: Precision | None = None
    has_eager_attention: bool = False
    num_experts: int | None = None
    batch_size: int | None = None
    length: int | None = None
    is_checkpointed: bool | None = None
    is_compiled: bool | None = None
    num_ranks: int | None = None
    num_local_ranks: int | None = None
    strategy: Strategy | None = None
    fallback: int | None = None
    is_standalone: bool = False


@dataclass(frozen=True)
class DevicePlan:
    """The training configuration selected for a peer's machine.

    Attributes:
        devices: The device of each rank on this machine, such as ("cuda:0", "cuda:1") or ("cpu",).
        precision: Compute dtype for matrix multiplications. Trainable weights stay in fp32.
        strategy: Parallelism strategy: a single rank, DDP or FSDP2.
        num_ranks: Total number of training processes across all nodes.
        batch_size: Number of examples per batch on each rank.
        micro_batch_size: Maximum number of examples per forward pass on each rank.
        workload: Memory-related settings, such as the bit width and placement of frozen weights
            and activation checkpointing.
        reasons: Human-readable explanations of the planner's decisions.
        fallback: One-based index of the plan to try after an out-of-memory error, or None if no
            smaller plan exists.
        max_held_experts: Maximum number of trainable experts that fit with this plan, including
            experts taken over from other peers.
        max_row_tokens: The longest sequences that fit in memory with this configuration.
        fits_uncompiled: Whether the plan also fits in memory if `torch.compile` fails.
    """

    devices: tuple[str, ...]
    precision: Precision
    strategy: Strategy
    num_ranks: int
    batch_size: int
    micro_batch_size: int
    workload: Workload
    reasons: tuple[str, ...] = ()
    fallback: int | None = None
    max_held_experts: int | None = None
    max_row_tokens: int | None = None
    fits_uncompiled: bool = True

    @property
    def device(self) -> str:
        """The device of this machine's first rank."""
        return self.devices[0]

    @property
    def accumulation_steps(self) -> int:
        """The number of micro-batches per batch."""
        return math.ceil(self.batch_size / self.micro_batch_size)

    @property
    def even_micro_batch_size(self) -> int:
        """The largest divisor of the batch size that fits, for trainers that need equal sizes."""
        sizes = range(self.micro_batch_size, 0, -1)
        return next(size for size in sizes if self.batch_size % size == 0)


def plan_device(machine: Machine, manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the best training configuration for a run on a machine.

    Raises:
        ConfigError: If the requested device is unavailable, the model does not support the
            requested bit width or strategy, or no configuration fits in memory.
    """
    accelerators = choose_accelerators(machine, request)
    request = _complete(request, manifest, machine, accelerators)
    free = _free_memory(machine, accelerators)
    candidates = list(_candidates(manifest, request, accelerators, free))
    if not candidates:
        raise ConfigError(
            "FSDP2 needs accelerators, and cannot shard quantized weights or the frozen experts "
            "of an adapter run: use --strategy ddp"
        )
    preferred = candidates[0]
    is_checkpointed = request.is_checkpointed is not False
    fallbacks = [
        candidate
        for candidate in candidates
        if candidate.workload.is_checkpointed == is_checkpointed
    ]
    if request.fallback is not None:
        candidates = fallbacks[min(request.fallback, len(fallbacks)) - 1 :]
    feasible_plans = [
        candidate for candidate in candidates if _fits(manifest, candidate, free, accelerators)
    ]
    plan = next(iter(feasible_plans), None)
    if plan is None:
        plan = candidates[-1]
        if not request.bits:
            raise _insufficient_memory_error(manifest, request, plan, free)

    reasons = [
        *machine.problems,
        _explain_devices(machine, request, accelerators),
        _explain_precision(plan),
        _explain_strategy(plan, request),
        _explain_batch(plan),
        _explain_frozen_weights(manifest, plan, preferred, request),
        _explain_rounding(manifest, plan, request),
        describe_memory(manifest, plan.workload, free),
    ]
    need_bytes = _bytes_on_device(manifest, plan)
    smaller_plans = [
        candidate
        for candidate in feasible_plans
        if _bytes_on_device(manifest, candidate) < need_bytes
    ]
    numbers = (
        number for number, candidate in enumerate(fallbacks, start=1) if candidate in smaller_plans
    )
    uncompiled = replace(plan, workload=replace(plan.workload, is_compiled=False))
    return replace(
        plan,
        fits_uncompiled=uncompiled == plan or _fits(manifest, uncompiled, free, accelerators),
        reasons=tuple(filter(None, reasons)),
        fallback=next(numbers, None),
        max_held_experts=_count_fitting_experts(manifest, plan, free, accelerators),
        max_row_tokens=_count_fitting_tokens(manifest, plan, free, accelerators),
    )


def _count_fitting_tokens(
    manifest: Manifest, plan: DevicePlan, free: Memory, accelerators: list[Accelerator]
) -> int:
    """Returns the maximum sequence length that fits with `plan`, at least the planned length."""

    def is_too_long(length: int) -> bool:
        workload = replace(
            plan.workload,
            step_tokens=plan.micro_batch_size * length,
            scores_per_token=length if plan.workload.scores_per_token else 0,
        )
        return not _fits(manifest, replace(plan, workload=workload), free, accelerators)

    planned = plan.workload.step_tokens // plan.micro_batch_size
    candidate_lengths = range(planned + 1, MAX_SEQUENCE_TOKENS + 1)
    return planned + bisect_left(candidate_lengths, True, key=is_too_long)


def _count_fitting_experts(
    manifest: Manifest, plan: DevicePlan, free: Memory, accelerators: list[Accelerator]
) -> int:
    """Returns the maximum number of trainable experts that fit in memory with `plan`.

    A peer can take over more experts during training, so every intermediate count must fit too.
    """
    for num_experts in range(plan.workload.num_experts, manifest.model.num_experts):
        grown = replace(plan, workload=replace(plan.workload, num_experts=num_experts + 1))
        if not _fits(manifest, grown, free, accelerators):
            return num_experts
    return manifest.model.num_experts


def best_workload(machine: Machine, manifest: Manifest, request: PlanRequest) -> Workload | None:
    """Returns the most preferred workload that fits on a machine, or None if nothing fits."""
    accelerators = choose_accelerators(machine, request)
    request = _complete(request, manifest, machine, accelerators)
    free = _free_memory(machine, accelerators)
    for plan in _candidates(manifest, request, accelerators, free):
        if _fits(manifest, plan, free, accelerators):
            return plan.workload
    return None


def fitting_share(machine: Machine, manifest: Manifest, request: PlanRequest) -> int:
    """Returns the most experts that fit in memory, up to the run's default unless it fills memory.

    Training fewer experts is preferred to offloading. If experts are assigned permanently, the
    minimum is an even split across peers, so that every expert has an owner. Otherwise, the minimum
    is one group of experts that are assigned together. If the minimum does not fit either, this
    function returns the run's default and `plan_device` raises an error.
    """
    num_default = manifest.experts_per_peer
    if manifest.placement.has_fixed_shares:
        min_experts = len(even_shares(manifest.model.num_experts, manifest.placement)[0])
    else:
        min_experts = len(manifest.expert_groups()[0])
    max_experts = manifest.model.num_experts if manifest.placement.fills_memory else num_default
    sizes = manifest.share_sizes(min(min_experts, num_default), max_experts)
    return max(preferred_shares(machine, manifest, request, sizes), default=num_default)


def preferred_shares(
    machine: Machine, manifest: Manifest, request: PlanRequest, sizes: Iterable[int]
) -> dict[int, Workload]:
    """Returns the expert counts that fit in memory, each mapped to its workload.

    If some counts need no offloading, only those are returned.
    """
    workloads = {}
    for size in sizes:
        workload = best_workload(machine, manifest, replace(request, num_experts=size))
        if workload is not None:
            workloads[size] = workload
    on_device = {
        size: candidate for size, candidate in workloads.items() if candidate.place == "device"
    }
    return on_device or workloads


def needs_single_rank(machine: Machine, manifest: Manifest, request: PlanRequest) -> bool:
    """Returns whether the run only fits with a single rank, which allows offloading experts.

    Returns False if the request specifies the number of ranks or a strategy.
    """
    if request.num_ranks or request.strategy or best_workload(machine, manifest, request):
        return False
    return best_workload(machine, manifest, replace(request, num_ranks=1)) is not None


# ---------------------------------------------------------------- devices


def choose_accelerators(machine: Machine, request: PlanRequest) -> list[Accelerator]:
    """Returns the accelerators to train on, or an empty list to train on the CPU.

    Raises:
        ConfigError: If the requested device is unavailable, or the machine has accelerators but
            none can be used.
    """
    if request.device == "cpu":
        return []
    if machine.problems and not machine.accelerators:
        choice = "To train on the CPU instead, which is many times slower, use --device cpu"
        raise ConfigError(". ".join([*machine.problems, choice]))
    matching_accelerators = [
        accelerator
        for accelerator in machine.accelerators
        if is_named(accelerator.device, request.device)
    ]
    if not matching_accelerators and request.device != "auto":
        raise _unknown_device_error(machine, request.device)
    if not matching_accelerators:
        return []

    best = max(matching_accelerators, key=lambda accelerator: accelerator.free_bytes)
    if request.num_ranks == 1:
        return [best]
    if request.num_ranks is not None:
        by_free_memory = sorted(
            matching_accelerators, key=lambda accelerator: -accelerator.free_bytes
        )[: request.num_ranks]
        return [
            accelerator for accelerator in matching_accelerators if accelerator in by_free_memory
        ]
    min_free_bytes = MIN_PEER_FRACTION * best.free_bytes
    same_precision = [
        accelerator
        for accelerator in matching_accelerators
        if accelerator.has_bf16 == best.has_bf16
    ]
    return [
        accelerator for accelerator in same_precision if accelerator.free_bytes >= min_free_bytes
    ]


def is_named(device: str, name: str) -> bool:
    """Returns whether an accelerator such as "cuda:1" matches the `--device` value `name`."""
    device_type, _, _ = device.partition(":")
    return name in ("auto", device_type, device)


def _unknown_device_error(machine: Machine, name: str) -> ConfigError:
    devices = [accelerator.device for accelerator in machine.accelerators]
    choices = ", ".join(["auto", "cpu", *devices])
    message = f"device: expected one of {choices}, got {name[:40]!r}"
    if machine.visibility:
        return ConfigError(f"{message}. Devices are numbered from 0 within {machine.visibility}")
    if not devices:
        return ConfigError(f"{message}. torch found no accelerator; run 'decentra doctor'")
    return ConfigError(message)


def _free_memory(machine: Machine, accelerators: list[Accelerator]) -> Memory:
    device_bytes = min((accelerator.free_bytes for accelerator in accelerators), default=0)
    return Memory(device_bytes, machine.free_bytes)


def choose_precision(accelerators: Sequence[Accelerator]) -> Precision:
    """Returns the compute dtype that all accelerators support, or "fp32" for the CPU."""
    if not accelerators:
        return "fp32"
    return "bf16" if all(accelerator.has_bf16 for accelerator in accelerators) else "fp16"


def default_precision(
    machine: Machine, manifest: Manifest, accelerators: list[Accelerator], bits: int | None = None
) -> Precision:
    """Returns the compute dtype for training. `bits` is the peer's choice for frozen weights."""
    is_wide = manifest.model.size.hidden_size >= MIN_CPU_BF16_WIDTH
    wants_32_bits = (bits or manifest.model.bits) == 32
    if not accelerators and machine.cpu_has_bf16 and is_wide and not wants_32_bits:
        return "bf16"
    return choose_precision(accelerators)


def _complete(
    request: PlanRequest, manifest: Manifest, machine: Machine, accelerators: list[Accelerator]
) -> PlanRequest:
    """Returns the request with its precision and kind of attention."""
    precision = default_precision(machine, manifest, accelerators, request.bits)
    is_eager = request.has_eager_attention or manifest.model.size.has_eager_attention
    return replace(request, precision=request.precision or precision, has_eager_attention=is_eager)


def compiles_by_default(manifest: Manifest, devices: Sequence[str]) -> bool:
    """Returns whether a peer compiles. A typical fine-tuning run is too short to repay the time."""
    return manifest.has_pretraining_loss and devices[0].startswith("cuda")


# ---------------------------------------------------------------- candidate plans


def _candidates(
    manifest: Manifest, request: PlanRequest, accelerators: list[Accelerator], free: Memory
) -> Iterator[DevicePlan]:
    """Yields candidate plans in order of preference."""
    default_size, default_length = default_batch(manifest)
    batch_size = request.batch_size or default_size
    multiple = max((accelerator.pad_to_multiple_of for accelerator in accelerators), default=1)
    length = math.ceil((request.length or default_length) / multiple) * multiple
    num_ranks = request.num_ranks or max(1, len(accelerators))
    num_experts = manifest.experts_per_peer if request.num_experts is None else request.num_experts
    has_fused_attention = not request.has_eager_attention and all(
        accelerator.has_fused_attention for accelerator in accelerators
    )
    assert request.precision is not None
    devices = tuple(accelerator.device for accelerator in accelerators) or ("cpu",)
    is_compiled = request.is_compiled
    full_workload = Workload(
        num_experts,
        batch_size * length,
        has_accelerator=bool(accelerators),
        precision=request.precision,
        has_eager_attention=request.has_eager_attention,
        num_local_ranks=request.num_local_ranks or len(accelerators) or num_ranks,
        scores_per_token=0 if has_fused_attention else length,
        is_compiled=compiles_by_default(manifest, devices) if is_compiled is None else is_compiled,
    )
    batches = _batches(batch_size, length, request.is_checkpointed)

    for place, strategy, bits in _layouts(manifest, request, num_ranks, accelerators):
        for micro_batch_size, is_checkpointed in batches:
            workload = replace(
                full_workload,
                step_tokens=micro_batch_size * length,
                bits=bits,
                place=place,
                is_checkpointed=is_checkpointed,
                num_shards=num_ranks if strategy == "fsdp" else 1,
                is_replicated=strategy == "ddp",
            )
            plan = DevicePlan(
                devices=devices,
                precision=request.precision,
                strategy=strategy,
                num_ranks=num_ranks,
                batch_size=batch_size,
                micro_batch_size=micro_batch_size,
                workload=workload,
            )
            is_requested = request.is_checkpointed is not None
            if (
                is_checkpointed
                or is_requested
                or _can_keep_activations(manifest, plan, free, accelerators)
            ):
                yield plan


def _batches(batch_size: int, length: int, is_checkpointed: bool | None) -> list[tuple[int, bool]]:
    """Returns (micro-batch size, activation checkpointing) pairs, fastest first.

    For each number of micro-batches, only the size that needs the least memory is listed.
    """
    counts = range(1, batch_size + 1)
    sizes = sorted({math.ceil(batch_size / count) for count in counts}, reverse=True)
    if is_checkpointed is not None:
        return [(size, is_checkpointed) for size in sizes]
    efficient_batches = [(size, False) for size in sizes if size * length >= MIN_EFFICIENT_TOKENS]
    return efficient_batches + [
        pair for pair in product(sizes, (False, True)) if pair not in efficient_batches
    ]


def _can_keep_activations(
    manifest: Manifest, plan: DevicePlan, free: Memory, accelerators: list[Accelerator]
) -> bool:
    """Returns whether there is enough spare memory to keep activations instead of recomputing them.

    Activations may fill a GPU, unless the peer needs the room to take over experts. They never fill
    main memory, because the system would swap or kill the process instead of raising an error.
    """
    free_bytes = free.device_bytes if accelerators else free.host_bytes
    if activation_bytes(manifest, plan.workload) <= MAX_ACTIVATIONS_FRACTION * free_bytes:
        return True
    if not accelerators or any(accelerator.shares_memory for accelerator in accelerators):
        return False
    if manifest.placement.has_fixed_shares:
        return True
    return _count_fitting_experts(manifest, plan, free, accelerators) == manifest.model.num_experts


def _layouts(
    manifest: Manifest, request: PlanRequest, num_ranks: int, accelerators: list[Accelerator]
) -> Iterator[tuple[Place, Strategy, int]]:
    """Yields (frozen expert placement, strategy, bit width) tuples in order of preference."""
    all_bits = allowed_bits(manifest, request, has_accelerator=bool(accelerators))
    if num_ranks == 1:
        for bits in all_bits:
            yield "device", "single", bits
        if manifest.has_experts and accelerators:
            yield "host", "single", min(all_bits)
        if manifest.has_experts:
            yield "disk", "single", min(all_bits)
        return

    if manifest.has_experts and not manifest.is_adapter:
        # The Trainer wraps the model before the peer's experts are assigned, so any expert may
        # become trainable and all must stay in fp32.
        all_bits = [32]
    strategies: list[Strategy] = [request.strategy] if request.strategy else ["ddp", "fsdp"]
    for strategy, bits in product(strategies, all_bits):
        if strategy == "ddp" or (accelerators and not _has_packed_base(manifest, bits)):
            yield "device", strategy, bits


def _has_packed_base(manifest: Manifest, bits: int) -> bool:
    """Returns whether an adapter's base model is in a format that FSDP2 cannot shard."""
    is_quantized = bits < 16 or bool(manifest.model.size.possible_bits)
    return manifest.is_adapter and (is_quantized or manifest.has_experts)


def allowed_bits(manifest: Manifest, request: PlanRequest, *, has_accelerator: bool) -> list[int]:
    """Returns the bit widths that the planner may choose for a peer, highest first.

    If only some peers fine-tune with 4 bits, the model gets much worse on their data. Except in
    standalone training, 4 bits therefore require the run's setting or `request.bits`.
    """
    requested_bits = request.bits or manifest.model.bits
    is_half = None if request.precision is None else request.precision != "fp32"
    all_bits = possible_bits(
        manifest.model.size, requested_bits, has_accelerator=has_accelerator, is_half=is_half
    )
    if requested_bits is None and _needs_common_bits(manifest, request):
        return [bits for bits in all_bits if bits > 4]
    return all_bits


def _needs_common_bits(manifest: Manifest, request: PlanRequest) -> bool:
    """Returns whether the run may have several peers, of which all or none should use 4 bits."""
    return manifest.is_sensitive_to_bits and not request.is_standalone


def possible_bits(
    size: ModelSize, bits: int | None, *, has_accelerator: bool, is_half: bool | None = None
) -> list[int]:
    """Returns the candidate bit widths for frozen weights, highest first.

    `is_half` says whether matmuls are computed in 16 bits. By default, only accelerators do that.
    """
    is_half = has_accelerator if is_half is None else is_half
    if size.possible_bits:  # The checkpoint is already quantized.
        if bits is not None and bits in size.possible_bits:
            return [bits]
        return [min(size.possible_bits) if has_accelerator else max(size.possible_bits)]
    if bits == 8 and not size.expert_parameters:
        raise ConfigError("--bits 8 is only supported for MoE experts; use 32, 16 or 4")
    if bits:
        return [bits]
    all_bits = [16, 8, 4] if is_half else [32, 16, 8, 4]
    if size.expert_parameters:
        return all_bits
    # A dense model that is stored in 16 bits also computes in 16 bits.
    return [all_bits[0], 4]


def _fits(
    manifest: Manifest, plan: DevicePlan, free: Memory, accelerators: list[Accelerator]
) -> bool:
    required = peer_memory(manifest, plan.workload)
    host_bytes = required.host_bytes
    if any(accelerator.shares_memory for accelerator in accelerators):
        host_bytes += required.device_bytes
    fits_device = required.device_bytes <= USABLE_DEVICE_FRACTION * free.device_bytes
    return fits_device and host_bytes <= free.host_bytes


def _bytes_on_device(manifest: Manifest, plan: DevicePlan) -> float:
    required = peer_memory(manifest, plan.workload)
    return required.device_bytes if plan.workload.has_accelerator else required.host_bytes


def _insufficient_memory_error(
    manifest: Manifest, request: PlanRequest, smallest: DevicePlan, free: Memory
) -> ConfigError:
    hints = ["shorter rows (--sft max_length=N truncates them)"]
    if _needs_common_bits(manifest, request) and smallest.workload.bits > 4:
        hints.append("4 bits on all peers (a new run with 'decentra init --bits 4')")
    elif (manifest.model.bits or 0) > 4:
        hints.append("a lower precision than the run's (--bits)")
    if manifest.model.size.expert_parameters:
        hints.append("fewer experts (--num-experts)")
    if smallest.workload.num_local_ranks > 1:
        hints.append("fewer ranks on a machine (--ranks)")
    if smallest.workload.has_accelerator:
        hints.append("the CPU (--device cpu)")
    hints.append("a machine with more memory")
    return NotEnoughMemory(
        f"{describe_memory(manifest, smallest.workload, free)}. "
        f"Close other programs, or use {', or '.join(hints)}"
    )


# ---------------------------------------------------------------- Explanations for the user


def _explain_devices(
    machine: Machine, request: PlanRequest, accelerators: list[Accelerator]
) -> str:
    granted = f", with {machine.visibility}" if machine.visibility else ""
    if request.device == "cpu":
        return "training on the CPU, as requested"
    if not accelerators:
        return f"training on the CPU: torch found no accelerator{granted}"

    reason = f"training on {', '.join(map(describe_accelerator, accelerators))}{granted}"
    unused = [
        accelerator for accelerator in machine.accelerators if accelerator not in accelerators
    ]
    if unused and request.device == "auto" and request.num_ranks is None:
        reason += f"; {', '.join(map(describe_accelerator, unused))} would be a bottleneck"
    return reason


def describe_accelerator(accelerator: Accelerator) -> str:
    """Formats an accelerator's device string, model name and free memory for display."""
    return f"{accelerator.device} ({accelerator.name}, {format_gib(accelerator.free_bytes)} free)"


def _explain_precision(plan: DevicePlan) -> str:
    if plan.precision == "fp16":
        return "using fp16 with loss scaling, because the device would emulate bf16"
    is_plain_cpu = plan.precision == "fp32" and not plan.workload.has_accelerator
    return "" if is_plain_cpu else f"using {plan.precision}"


def _explain_strategy(plan: DevicePlan, request: PlanRequest) -> str:
    if plan.strategy == "single":
        return ""
    if plan.strategy == "ddp":
        return f"the model is replicated on {plan.num_ranks} ranks (DDP)"
    cause = "as requested" if request.strategy else "because it does not fit on one device"
    return f"the model is sharded across {plan.num_ranks} ranks (FSDP2), {cause}"


def _explain_batch(plan: DevicePlan) -> str:
    if plan.accumulation_steps == 1:
        return ""
    return (
        f"to fit in memory, each batch of {plan.batch_size} rows is split into "
        f"micro-batches of {plan.micro_batch_size} or fewer"
    )


def _explain_frozen_weights(
    manifest: Manifest, plan: DevicePlan, preferred: DevicePlan, request: PlanRequest
) -> str:
    if plan.workload.place != "device":
        step_bytes = plan.accumulation_steps * offloaded_bytes(manifest, plan.workload)
        return (
            "frozen experts do not fit on the device, "
            f"so each step fetches up to {step_bytes / 1e9:.1f} GB of them, which is slow"
        )
    if plan.workload.bits < preferred.workload.bits and not request.bits:
        return (
            f"frozen weights do not fit in memory at {preferred.workload.bits} bits, "
            "so a lower precision is used"
        )
    return ""


def _explain_rounding(manifest: Manifest, plan: DevicePlan, request: PlanRequest) -> str:
    """Returns a warning if this peer's quantization may degrade the merged model, or "".

    The peer evaluates on its own quantized weights, so its loss does not reveal the degradation.
    """
    if not _needs_common_bits(manifest, request):
        return ""
    bits = plan.workload.bits
    run_bits = manifest.model.bits
    risk = (
        "If only some peers use 4 bits, the model can get much worse on those peers' data, "
        "and their held-out loss does not show it"
    )
    if run_bits not in (None, bits):
        return f"warning: the run uses {run_bits} bits, but this peer uses {bits}. {risk}"
    if run_bits is None and bits == 4:
        return (
            f"warning: this peer has frozen weights in 4 bits. {risk}. "
            "Unless all peers use 4 bits, ask the organiser for a run with 'decentra init --bits 4'"
        )
    return ""
