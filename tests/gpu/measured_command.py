"""Runs the `decentra` command, and then prints the most memory that it took on its accelerator."""

from __future__ import annotations

import sys

import torch
import transformers.utils

from decentra.cli.main import run

PREFIX = "peak bytes on the device: "


def peak_device_bytes() -> int:
    """Apple's GPU keeps no peak, so it reports what its driver holds now."""
    if torch.mps.is_available():
        return torch.mps.driver_allocated_memory()
    return torch.accelerator.max_memory_allocated()


if __name__ == "__main__":
    if hasattr(torch, "toy"):  # transformers asks only the vendors that it knows
        transformers.utils.is_torch_bf16_gpu_available = torch.toy.is_bf16_supported
    exit_code = run()
    print(f"{PREFIX}{peak_device_bytes()}", file=sys.stderr)
    sys.exit(exit_code)
