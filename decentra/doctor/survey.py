"""Reads the facts of this machine from which `doctor.plan` decides."""

from __future__ import annotations

import shutil
import warnings

import torch

from decentra.config import Manifest
from decentra.doctor.finding import Finding, Level
from decentra.doctor.machine import free_memory_bytes
from decentra.doctor.plan import (
    DevicePlan,
    Machine,
    PlanRequest,
    describe_accelerator,
    is_named,
    plan_device,
    precision_of,
)
from decentra.runtime import devices

_DRIVER_TOOLS = ("nvidia-smi", "rocm-smi")  # a machine that has one probably has a GPU


def read_machine(device: str = "auto") -> Machine:
    """Returns this machine's facts. Call it after the sidecar is forked.

    Args:
        device: The value of `--device`. Reading an accelerator takes memory on it, so only those
            that it names are read. If it names none, all are, so that the error can list them.
    """
    if device == "cpu":
        return Machine(free_memory_bytes())
    visible = devices.visible_devices()
    named = [each for each in visible if is_named(each, device)]
    accelerators = []
    for each in named or visible:
        try:
            accelerators.append(devices.read_accelerator(each))
        except RuntimeError as error:
            warnings.warn(f"{each} cannot be used: {str(error)[:300]}", stacklevel=2)
    return Machine(free_memory_bytes(), tuple(accelerators), devices.describe_visibility())


def plan_here(manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the plan for a run on this machine, as it is now.

    Raises:
        ConfigError: The machine lacks the requested device, or the run does not fit.
    """
    return plan_device(read_machine(request.device), manifest, request)


def check_accelerators() -> Finding:
    """Lists the accelerators, and warns of a GPU driver of which torch can make no use."""
    machine = read_machine()
    granted = f", with {machine.visibility}" if machine.visibility else ""
    if machine.accelerators:
        names = ", ".join(map(describe_accelerator, machine.accelerators))
        precision = precision_of(machine.accelerators)
        return Finding("device", Level.OK, f"{names} in {precision}{granted}")

    detail = f"torch {torch.__version__} sees no accelerator{granted}, so the CPU trains"
    if machine.visibility or not any(shutil.which(tool) for tool in _DRIVER_TOOLS):
        return Finding("device", Level.OK, detail)
    fix = "this machine has a GPU driver: install the build of torch for it, from pytorch.org"
    return Finding("device", Level.WARN, detail, fix)
