"""Selects the device and precision for running inference with a model."""

from dataclasses import dataclass

from decentra.config import ModelSize
from decentra.devices.footprint import BYTES_PER_WEIGHT, Precision, Workload, frozen_dense_bytes
from decentra.devices.plan import Machine, choose_precision, possible_bits
from decentra.errors import ConfigError
from decentra.runtime.units import format_gib

MAX_WEIGHTS_FRACTION = 0.8  # Fraction of free memory. The rest is for activations and logits.


@dataclass(frozen=True)
class InferencePlan:
    """The device and precision settings for loading a model for inference.

    Attributes:
        device: Compute device, such as "cuda:0" or "cpu".
        precision: Compute dtype.
        bits: Bit width of the weights. For an MoE model, this applies to the expert weights.
        is_on_disk: Whether the expert weights are memory-mapped from disk.
    """

    device: str
    precision: Precision
    bits: int
    is_on_disk: bool = False


def plan_inference(
    machine: Machine, size: ModelSize, bits: int | None = None, *, may_quantize: bool = False
) -> InferencePlan:
    """Returns a plan for the best accelerator if the model fits there, or else for the CPU.

    Args:
        machine: This machine's devices and free memory.
        size: The model's size.
        bits: The bit width that the user has chosen. By default, the weights are not quantized.
        may_quantize: Whether to use the highest bit width that fits instead.

    Raises:
        ConfigError: If the model does not fit in this machine's memory.
    """
    candidates = _list_plans(machine, size, bits, may_quantize=may_quantize)
    if plan := _first_fitting(size, candidates):
        return plan
    plan, free_bytes = candidates[-1]
    remedy = "Close other programs, or use a machine with more memory"
    if smaller := _first_fitting(size, _list_plans(machine, size, None, may_quantize=True)):
        remedy += f". It fits with --bits {smaller.bits}, which changes its outputs"
    raise ConfigError(
        f"the model needs {format_gib(_needed_bytes(size, plan))} of memory, but only "
        f"{format_gib(free_bytes)} are free. {remedy}"
    )


def _list_plans(
    machine: Machine, size: ModelSize, bits: int | None, *, may_quantize: bool
) -> list[tuple[InferencePlan, int]]:
    """Returns the plans in order of preference, each with the free bytes on its device."""
    num_widths = None if may_quantize else 1
    candidates = []
    if machine.accelerators:
        best = max(machine.accelerators, key=lambda accelerator: accelerator.free_bytes)
        precision = "fp32" if bits == 32 else choose_precision([best])
        for width in possible_bits(size, bits, has_accelerator=True)[:num_widths]:
            candidates.append((InferencePlan(best.device, precision, width), best.free_bytes))
    for width in possible_bits(size, bits, has_accelerator=False)[:num_widths]:
        candidates.append((InferencePlan("cpu", "fp32", width), machine.free_bytes))
    if size.expert_parameters and (may_quantize or bits or size.possible_bits):
        on_disk = InferencePlan("cpu", "fp32", bits or 4, is_on_disk=True)
        candidates.append((on_disk, machine.free_bytes))
    return candidates


def _first_fitting(
    size: ModelSize, candidates: list[tuple[InferencePlan, int]]
) -> InferencePlan | None:
    return next((plan for plan, free in candidates if _needed_bytes(size, plan) <= free), None)


def _needed_bytes(size: ModelSize, plan: InferencePlan) -> float:
    idle = Workload(0, 0, plan.bits, has_accelerator=plan.device != "cpu", precision=plan.precision)
    expert_bytes = 0 if plan.is_on_disk else size.expert_parameters * BYTES_PER_WEIGHT[plan.bits]
    return (frozen_dense_bytes(size, idle) + expert_bytes) / MAX_WEIGHTS_FRACTION
