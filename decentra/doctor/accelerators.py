"""Checks this machine's accelerators."""

import shutil

import torch

from decentra.devices.plan import (
    choose_precision,
    describe_accelerator,
)
from decentra.devices.survey import read_machine
from decentra.doctor.finding import Finding, Level
from decentra.runtime import triton

# If a tool is installed, a GPU is likely present. The values are the platform for which torch has
# to be built, and the attribute of `torch.version` that such a build sets.
_DRIVER_TOOLS = {
    "nvidia-smi": ("CUDA", "cuda"),
    "rocm-smi": ("ROCm", "hip"),
    "amd-smi": ("ROCm", "hip"),
    "xpu-smi": ("Intel GPUs", "xpu"),
}


def check_accelerators() -> Finding:
    """Lists the accelerators, and reports any GPU or GPU driver that torch cannot use."""
    machine = read_machine()
    granted = f", with {machine.visibility}" if machine.visibility else ""
    problems = "; ".join(machine.problems)
    if problems and not machine.accelerators:
        fix = "as it is, this machine can train only with --device cpu"
        return Finding("device", Level.FAIL, problems, fix)
    if machine.accelerators:
        names = ", ".join(map(describe_accelerator, machine.accelerators))
        precision = choose_precision(machine.accelerators)
        detail = f"{names} in {precision}{granted}"
        if problems:
            return Finding("device", Level.WARN, f"{detail}; {problems}")
        if not triton.is_triton_hidden():
            return Finding("device", Level.OK, detail)
        detail += (
            f"; Triton is disabled because it requires {' and '.join(triton.missing_build_tools())}"
        )
        fix = f"training may be faster with Triton; on Ubuntu: {triton.INSTALL_BUILD_TOOLS}"
        return Finding("device", Level.WARN, detail, fix)

    detail = f"torch {torch.__version__} found no accelerator{granted}, so training uses the CPU"
    for tool, (platform, version) in _DRIVER_TOOLS.items():
        is_hidden = granted and getattr(torch.version, version, None)  # as a scheduler does
        if shutil.which(tool) and not is_hidden:
            fix = (
                f"this machine has a GPU driver; check the GPU with {tool}, and install torch's "
                f"build for {platform} from pytorch.org"
            )
            return Finding("device", Level.WARN, detail, fix)
    return Finding("device", Level.OK, detail)
