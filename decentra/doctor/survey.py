"""Reads the facts of this machine from which `doctor.plan` decides."""

from __future__ import annotations

import warnings

from decentra.doctor.machine import free_memory_bytes
from decentra.doctor.plan import Machine, is_named
from decentra.runtime import devices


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
