"""Decides how a peer uses its machine. No I/O: the facts of the machine are an argument.

The plan is the first way to train that fits the free memory. It gives up, in this order:

1. speed: smaller micro-batches with gradient accumulation, and activation checkpointing;
2. the precision of frozen weights, unless the run names one;
3. a whole model on each device: FSDP2 instead of DDP;
4. frozen experts on the device: with one rank, they go to host memory, then to mapped files. There
   they have the fewest bits, because every pass copies them.

Every rank takes the run's batch in each step, whatever the micro-batch.

A forecast can be too low. So each plan names its *fallback*: the next way that needs less memory.
Fallbacks checkpoint activations, and their numbers do not depend on the free memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Literal

from decentra.config import Manifest, ModelSize
from decentra.config.expert_groups import even_shares
from decentra.devices.forecast import (
    USABLE_DEVICE_FRACTION,
    Memory,
    Place,
    Workload,
    activation_bytes,
    default_batch,
    describe_memory,
    offloaded_bytes,
    peer_memory,
)
from decentra.errors import ConfigError
from decentra.runtime.devices import Accelerator
from decentra.runtime.units import format_gib

Precision = Literal["fp32", "bf16", "fp16"]
Strategy = Literal["single", "ddp", "fsdp"]

MAX_ACTIVATIONS_FRACTION = 0.25  # activations that need more of the free memory are checkpointed
MIN_EFFICIENT_TOKENS = 2048  # checkpointing is preferred to a micro-batch with fewer tokens
MIN_PEER_FRACTION = 0.6  # a device with less of the best one's free memory would hold it back


@dataclass(frozen=True)
class Machine:
    """The facts of a machine, as `devices.survey.read_machine` returns them.

    Attributes:
        free_bytes: The main memory that this peer may use.
        accelerators: Those that it may use.
        visibility: The variables with which a scheduler or the user granted them, if any.
    """

    free_bytes: int
    accelerators: tuple[Accelerator, ...] = ()
    visibility: str = ""


@dataclass(frozen=True)
class PlanRequest:
    """A peer's wishes. For a field that is None, the run or the plan decides.

    Attributes:
        device: "auto", "cpu", a type such as "cuda" or "mps", or one device such as "cuda:1".
        bits: The precision of frozen weights. It is followed whether or not it fits, and
            whatever the run names.
        num_experts: The size of its share of the experts.
        batch_size: The rows that a rank takes in a step.
        length: The tokens of the longest row.
        is_checkpointed: Whether activations are computed again in the backward pass.
        num_ranks: The processes on all nodes, if they are given. Default: one for each device.
        num_local_ranks: Those of them on this machine. Default: one for each device, or else all.
        strategy: How several ranks hold the model.
        fallback: `DevicePlan.fallback` of a plan with which memory has run out.
    """

    device: str = "auto"
    bits: int | None = None
    num_experts: int | None = None
    batch_size: int | None = None
    length: int | None = None
    is_checkpointed: bool | None = None
    num_ranks: int | None = None
    num_local_ranks: int | None = None
    strategy: Strategy | None = None
    fallback: int | None = None


@dataclass(frozen=True)
class DevicePlan:
    """How a peer trains on its machine.

    Attributes:
        devices: The device of each rank on this machine, such as ("cuda:0", "cuda:1") or ("cpu",).
        precision: What matrix products are computed in. Trained weights stay in fp32.
        strategy: How the ranks hold the model.
        num_ranks: The processes that train, on all nodes.
        micro_batch_size: The rows in one forward pass of a rank.
        accumulation_steps: The micro-batches that make a rank's batch.
        workload: The bits and place of frozen weights, and whether activations are checkpointed.
        reasons: A sentence for each decision.
        fallback: The number of the plan to try if memory runs out, from 1. None if there is none.
        max_held_experts: The most experts that fit with this plan, own and adopted ones together.
    """

    devices: tuple[str, ...]
    precision: Precision
    strategy: Strategy
    num_ranks: int
    micro_batch_size: int
    accumulation_steps: int
    workload: Workload
    reasons: tuple[str, ...] = ()
    fallback: int | None = None
    max_held_experts: int | None = None

    @property
    def device(self) -> str:
        """The device of this machine's first rank."""
        return self.devices[0]


def plan_device(machine: Machine, manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the best way to train a run on a machine, with the reasons.

    Raises:
        ConfigError: The machine lacks the requested device, the model cannot have the requested
            bits, or nothing fits.
    """
    accelerators = choose_accelerators(machine, request)
    free = _free_memory(machine, accelerators)
    candidates = list(_candidates(manifest, request, accelerators, free))
    if not candidates:
        raise ConfigError(
            "FSDP2 needs accelerators, and cannot shard quantised weights or the frozen experts "
            "below an adapter: take --strategy ddp"
        )
    preferred = candidates[0]
    is_checkpointed = request.is_checkpointed is not False
    fallbacks = [each for each in candidates if each.workload.is_checkpointed == is_checkpointed]
    if request.fallback is not None:
        candidates = fallbacks[min(request.fallback, len(fallbacks)) - 1 :]
    fitting = [each for each in candidates if _fits(manifest, each, free, accelerators)]
    plan = next(iter(fitting), None)
    if plan is None:
        plan = candidates[-1]
        if not request.bits:
            raise _too_large(manifest, plan, free)

    reasons = [
        _explain_devices(machine, request, accelerators),
        _explain_precision(plan),
        _explain_strategy(plan, request),
        _explain_batch(plan),
        _explain_frozen_weights(manifest, plan, preferred, request),
        _explain_rounding(manifest, plan),
        describe_memory(manifest, plan.workload, free),
    ]
    need_bytes = _bytes_on_device(manifest, plan)
    smaller = [each for each in fitting if _bytes_on_device(manifest, each) < need_bytes]
    numbers = (number for number, each in enumerate(fallbacks, start=1) if each in smaller)
    return replace(
        plan,
        reasons=tuple(filter(None, reasons)),
        fallback=next(numbers, None),
        max_held_experts=_count_fitting_experts(manifest, plan, free, accelerators),
    )


def _count_fitting_experts(
    manifest: Manifest, plan: DevicePlan, free: Memory, accelerators: list[Accelerator]
) -> int:
    """A share grows while the peer trains, so all sizes on the way have to fit as well."""
    for num_experts in range(plan.workload.num_experts, manifest.model.num_experts):
        grown = replace(plan, workload=replace(plan.workload, num_experts=num_experts + 1))
        if not _fits(manifest, grown, free, accelerators):
            return num_experts
    return manifest.model.num_experts


def best_workload(machine: Machine, manifest: Manifest, request: PlanRequest) -> Workload | None:
    """Returns the preferred way to train among those that fit a machine, if any does."""
    accelerators = choose_accelerators(machine, request)
    free = _free_memory(machine, accelerators)
    for plan in _candidates(manifest, request, accelerators, free):
        if _fits(manifest, plan, free, accelerators):
            return plan.workload
    return None


def fitting_share(machine: Machine, manifest: Manifest, request: PlanRequest) -> int:
    """Returns how many experts a new peer takes: the run's share, or fewer if that does not fit.

    It takes fewer rather than offload, or round to 4 bits where that does harm. A fixed share is at
    least an even one, so that each expert gets an owner; any other is at least one group. If not
    even that fits, it returns the run's, and `plan_device` raises.
    """
    num_usual = manifest.experts_per_peer
    if manifest.placement.has_fixed_shares:
        num_least = len(even_shares(manifest.model.num_experts, manifest.placement)[0])
    else:
        num_least = len(manifest.expert_groups()[0])
    sizes = manifest.share_sizes(min(num_least, num_usual), num_usual)
    return max(preferred_shares(machine, manifest, request, sizes), default=num_usual)


def preferred_shares(
    machine: Machine, manifest: Manifest, request: PlanRequest, sizes: Iterable[int]
) -> dict[int, Workload]:
    """Returns the sizes that fit best, and how each is trained. See `fitting_share`."""
    workloads = {}
    merits = {}
    for size in sizes:
        workload = best_workload(machine, manifest, replace(request, num_experts=size))
        if workload is not None:
            has_enough_bits = workload.bits > 4 or not manifest.is_sensitive_to_bits
            merits[size] = (workload.place == "device", has_enough_bits)
            workloads[size] = workload
    best_merit = max(merits.values(), default=None)
    return {size: workload for size, workload in workloads.items() if merits[size] == best_merit}


def needs_single_rank(machine: Machine, manifest: Manifest, request: PlanRequest) -> bool:
    """Returns whether the ranks are left to the plan, and only one fits: it alone can offload."""
    if request.num_ranks or request.strategy or best_workload(machine, manifest, request):
        return False
    return best_workload(machine, manifest, replace(request, num_ranks=1)) is not None


# ---------------------------------------------------------------- devices


def choose_accelerators(machine: Machine, request: PlanRequest) -> list[Accelerator]:
    """Returns the accelerators to train on; none for the CPU.

    Raises:
        ConfigError: The machine lacks the requested device.
    """
    if request.device == "cpu":
        return []
    named = [each for each in machine.accelerators if is_named(each.device, request.device)]
    if not named and request.device != "auto":
        raise _no_such_device(machine, request.device)
    if not named:
        return []

    best = max(named, key=lambda accelerator: accelerator.free_bytes)
    if request.num_ranks == 1:
        return [best]
    if request.num_ranks is not None:
        freest = sorted(named, key=lambda each: -each.free_bytes)[: request.num_ranks]
        return [each for each in named if each in freest]
    min_free_bytes = MIN_PEER_FRACTION * best.free_bytes
    alike = [each for each in named if each.has_bf16 == best.has_bf16]
    return [each for each in alike if each.free_bytes >= min_free_bytes]


def is_named(device: str, name: str) -> bool:
    """Returns whether a value of `--device` includes an accelerator such as "cuda:1"."""
    device_type, _, _ = device.partition(":")
    return name in ("auto", device_type, device)


def _no_such_device(machine: Machine, name: str) -> ConfigError:
    devices = [accelerator.device for accelerator in machine.accelerators]
    choices = ", ".join(["auto", "cpu", *devices])
    message = f"device: expected one of {choices}, got {name[:40]!r}"
    if machine.visibility:
        return ConfigError(f"{message}. Devices count from 0 among those of {machine.visibility}")
    if not devices:
        return ConfigError(f"{message}. torch sees no accelerator; 'decentra doctor' says more")
    return ConfigError(message)


def _free_memory(machine: Machine, accelerators: list[Accelerator]) -> Memory:
    device_bytes = min((accelerator.free_bytes for accelerator in accelerators), default=0)
    return Memory(device_bytes, machine.free_bytes)


def precision_of(accelerators: Sequence[Accelerator]) -> Precision:
    """Returns what these accelerators compute in together; without any, what a CPU does."""
    if not accelerators:
        return "fp32"
    return "bf16" if all(accelerator.has_bf16 for accelerator in accelerators) else "fp16"


# ---------------------------------------------------------------- the ways to train


def _candidates(
    manifest: Manifest, request: PlanRequest, accelerators: list[Accelerator], free: Memory
) -> Iterator[DevicePlan]:
    """Yields the ways to train, the preferred one first."""
    default_size, default_length = default_batch(manifest)
    batch_size = request.batch_size or default_size
    length = request.length or default_length
    num_ranks = request.num_ranks or max(1, len(accelerators))
    num_experts = manifest.experts_per_peer if request.num_experts is None else request.num_experts
    has_flash_attention = all(each.has_flash_attention for each in accelerators)
    whole = Workload(
        num_experts,
        batch_size * length,
        has_accelerator=bool(accelerators),
        num_local_ranks=request.num_local_ranks or len(accelerators) or num_ranks,
        scores_per_token=0 if has_flash_attention else length,
    )
    devices = tuple(accelerator.device for accelerator in accelerators) or ("cpu",)
    batches = _batches(manifest, request, whole, batch_size, free)

    for place, strategy, bits in _layouts(manifest, request, num_ranks, accelerators):
        for micro_batch_size, is_checkpointed in batches:
            workload = replace(
                whole,
                step_tokens=micro_batch_size * length,
                bits=bits,
                place=place,
                is_checkpointed=is_checkpointed,
                num_shards=num_ranks if strategy == "fsdp" else 1,
                is_replicated=strategy == "ddp",
            )
            yield DevicePlan(
                devices=devices,
                precision=precision_of(accelerators),
                strategy=strategy,
                num_ranks=num_ranks,
                micro_batch_size=micro_batch_size,
                accumulation_steps=batch_size // micro_batch_size,
                workload=workload,
            )


def _batches(
    manifest: Manifest, request: PlanRequest, whole: Workload, batch_size: int, free: Memory
) -> list[tuple[int, bool]]:
    """Returns pairs of a micro-batch size and whether to checkpoint, the fastest first."""
    sizes = [size for size in range(batch_size, 0, -1) if batch_size % size == 0]
    if request.is_checkpointed is not None:
        return [(size, request.is_checkpointed) for size in sizes]

    length = whole.step_tokens // batch_size
    free_bytes = free.device_bytes if whole.has_accelerator else free.host_bytes
    batches = []
    for size in sizes:
        workload = replace(whole, step_tokens=size * length)
        is_efficient = size == batch_size or workload.step_tokens >= MIN_EFFICIENT_TOKENS
        is_small = activation_bytes(manifest, workload) <= MAX_ACTIVATIONS_FRACTION * free_bytes
        if is_efficient and is_small:
            batches.append((size, False))
    return batches + [(size, True) for size in sizes]


def _layouts(
    manifest: Manifest, request: PlanRequest, num_ranks: int, accelerators: list[Accelerator]
) -> Iterator[tuple[Place, Strategy, int]]:
    """Yields the ways to hold the weights: the place of frozen ones, a strategy, and their bits."""
    wanted_bits = request.bits or manifest.model.bits
    all_bits = possible_bits(manifest.model.size, wanted_bits, has_accelerator=bool(accelerators))
    if num_ranks == 1:
        for bits in all_bits:
            yield "device", "single", bits
        if manifest.has_experts and accelerators:
            yield "host", "single", min(all_bits)
        if manifest.has_experts:
            yield "disk", "single", min(all_bits)
        return

    if manifest.has_experts and not manifest.is_adapter:
        all_bits = [32]  # the Trainer wraps all experts before the peer knows its share
    strategies: list[Strategy] = [request.strategy] if request.strategy else ["ddp", "fsdp"]
    for strategy, bits in product(strategies, all_bits):
        if strategy == "ddp" or (accelerators and not _has_packed_base(manifest, bits)):
            yield "device", strategy, bits


def _has_packed_base(manifest: Manifest, bits: int) -> bool:
    """Returns whether an adapter's base model is in a format that FSDP2 cannot shard."""
    is_quantised = bits < 16 or bool(manifest.model.size.possible_bits)
    return manifest.is_adapter and (is_quantised or manifest.has_experts)


def possible_bits(size: ModelSize, bits: int | None, *, has_accelerator: bool) -> list[int]:
    """Returns the precisions of frozen weights to try, the highest first."""
    if size.possible_bits:  # a quantised checkpoint
        if bits is not None and bits in size.possible_bits:
            return [bits]
        return [min(size.possible_bits) if has_accelerator else max(size.possible_bits)]
    if bits == 8 and not size.expert_parameters:
        raise ConfigError("--bits 8 is for the experts of a mixture; take 32, 16 or 4")
    if bits:
        return [bits]
    all_bits = [16, 8, 4] if has_accelerator else [32, 16, 8, 4]
    if size.expert_parameters:
        return all_bits
    # A dense model in 16 bits also computes in them, which takes a CPU many times as long.
    return [all_bits[0], 4]


def _fits(
    manifest: Manifest, plan: DevicePlan, free: Memory, accelerators: list[Accelerator]
) -> bool:
    need = peer_memory(manifest, plan.workload)
    host_bytes = need.host_bytes
    if any(accelerator.shares_memory for accelerator in accelerators):
        host_bytes += need.device_bytes
    fits_device = need.device_bytes <= USABLE_DEVICE_FRACTION * free.device_bytes
    return fits_device and host_bytes <= free.host_bytes


def _bytes_on_device(manifest: Manifest, plan: DevicePlan) -> float:
    need = peer_memory(manifest, plan.workload)
    return need.device_bytes if plan.workload.has_accelerator else need.host_bytes


def _too_large(manifest: Manifest, smallest: DevicePlan, free: Memory) -> ConfigError:
    remedies = ["shorter rows"]
    if (manifest.model.bits or 0) > 4:
        remedies.append("fewer bits than the run has (--bits)")
    if manifest.model.size.expert_parameters:
        remedies.append("fewer experts (--num-experts)")
    if smallest.workload.num_local_ranks > 1:
        remedies.append("fewer ranks on a machine (--ranks)")
    if smallest.workload.has_accelerator:
        remedies.append("the CPU (--device cpu)")
    remedies.append("a machine with more memory")
    return ConfigError(
        f"{describe_memory(manifest, smallest.workload, free)}. "
        f"Close other programs, or take {', or '.join(remedies)}"
    )


# ---------------------------------------------------------------- reasons


def _explain_devices(machine: Machine, request: PlanRequest, chosen: list[Accelerator]) -> str:
    granted = f", with {machine.visibility}" if machine.visibility else ""
    if request.device == "cpu":
        return "it trains on the CPU, as asked"
    if not chosen:
        return f"it trains on the CPU: torch sees no accelerator{granted}"

    reason = f"it trains on {', '.join(map(describe_accelerator, chosen))}{granted}"
    unused = [each for each in machine.accelerators if each not in chosen]
    if unused and request.device == "auto" and request.num_ranks is None:
        reason += f"; {', '.join(map(describe_accelerator, unused))} would hold it back"
    return reason


def describe_accelerator(accelerator: Accelerator) -> str:
    """Returns an accelerator's names and free memory."""
    return f"{accelerator.device} ({accelerator.name}, {format_gib(accelerator.free_bytes)} free)"


def _explain_precision(plan: DevicePlan) -> str:
    if plan.precision == "fp16":
        return "it computes in fp16 with loss scaling, because the device would emulate bf16"
    return "it computes in bf16" if plan.precision == "bf16" else ""


def _explain_strategy(plan: DevicePlan, request: PlanRequest) -> str:
    if plan.strategy == "single":
        return ""
    if plan.strategy == "ddp":
        return f"each of {plan.num_ranks} ranks holds the whole model (DDP)"
    cause = "as asked" if request.strategy else "because it does not fit one device"
    return f"{plan.num_ranks} ranks each hold a part of the model (FSDP2), {cause}"


def _explain_batch(plan: DevicePlan) -> str:
    if plan.accumulation_steps == 1:
        return ""
    return (
        f"to fit the memory, a batch has to be taken in {plan.accumulation_steps} "
        f"micro-batches of {plan.micro_batch_size}"
    )


def _explain_frozen_weights(
    manifest: Manifest, plan: DevicePlan, preferred: DevicePlan, request: PlanRequest
) -> str:
    if plan.workload.place != "device":
        step_bytes = plan.accumulation_steps * offloaded_bytes(manifest, plan.workload)
        return (
            "frozen experts do not fit the device, "
            f"so each step fetches up to {step_bytes / 1e9:.1f} GB of them, which is slow"
        )
    if plan.workload.bits < preferred.workload.bits and not request.bits:
        return f"frozen weights do not fit in {preferred.workload.bits} bits, so they get fewer"
    return ""


def _explain_rounding(manifest: Manifest, plan: DevicePlan) -> str:
    """A peer measures its losses on its own rounded weights, so they do not show this.

    Trials: tests/bench/LOG.md, "peers with 4 bits".
    """
    if not manifest.is_sensitive_to_bits:
        return ""
    bits = plan.workload.bits
    run_bits = manifest.model.bits
    risk = (
        "Where only some peers have 4 bits, the model can lose much of their topics, "
        "and their held-out loss does not show it"
    )
    if run_bits not in (None, bits):
        return f"warning: the run has {run_bits} bits, and this peer {bits}. {risk}"
    if run_bits is None and bits == 4:
        return (
            f"warning: this peer has frozen weights in 4 bits. {risk}. "
            "Unless all have 4, ask the organiser for a run with 'decentra init --bits 4'"
        )
    return ""
