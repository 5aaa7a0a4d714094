"""Decides where and in which precision a model answers. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from decentra.config import ModelSize
from decentra.devices.forecast import BYTES_PER_WEIGHT, Workload, frozen_dense_bytes
from decentra.devices.plan import Machine, Precision, possible_bits, precision_of
from decentra.errors import ConfigError
from decentra.runtime.units import format_gib

MAX_WEIGHTS_FRACTION = 0.8  # of the free memory; the rest is for activations and logits


@dataclass(frozen=True)
class InferencePlan:
    """How a model that is not trained is loaded.

    Attributes:
        device: Where it computes, such as "cuda:0" or "cpu".
        precision: What it computes in.
        bits: The precision of its weights; of a mixture, that of its experts.
        is_on_disk: Its experts are mapped from files.
    """

    device: str
    precision: Precision
    bits: int
    is_on_disk: bool = False


def plan_inference(machine: Machine, size: ModelSize) -> InferencePlan:
    """Returns the most bits that fit the best accelerator, or else the CPU.

    Raises:
        ConfigError: The model does not fit this machine.
    """
    candidates = []  # each with the free bytes of its device
    if machine.accelerators:
        best = max(machine.accelerators, key=lambda accelerator: accelerator.free_bytes)
        for bits in possible_bits(size, None, has_accelerator=True):
            plan = InferencePlan(best.device, precision_of([best]), bits)
            candidates.append((plan, best.free_bytes))
    for bits in possible_bits(size, None, has_accelerator=False):
        candidates.append((InferencePlan("cpu", "fp32", bits), machine.free_bytes))
    if size.expert_parameters:
        candidates.append((InferencePlan("cpu", "fp32", 4, is_on_disk=True), machine.free_bytes))

    for plan, free_bytes in candidates:
        needed_bytes = _weights_bytes(size, plan) / MAX_WEIGHTS_FRACTION
        if needed_bytes <= free_bytes:
            return plan
    raise ConfigError(
        f"the model needs {format_gib(needed_bytes)} of memory, and {format_gib(free_bytes)} "
        "are free. Close other programs, or take a machine with more memory"
    )


def _weights_bytes(size: ModelSize, plan: InferencePlan) -> float:
    idle = Workload(0, 0, plan.bits, has_accelerator=plan.device != "cpu")
    expert_bytes = 0 if plan.is_on_disk else size.expert_parameters * BYTES_PER_WEIGHT[plan.bits]
    return frozen_dense_bytes(size, idle) + expert_bytes
