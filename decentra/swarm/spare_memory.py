"""Measures how much host memory is left when a training step is at its peak."""

from __future__ import annotations

import resource
import sys

from decentra.devices.memory import free_memory_bytes


def spare_memory_bytes() -> int:
    """Returns the memory that is free when this process is as large as it has ever been."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peak_bytes = peak if sys.platform == "darwin" else 1024 * peak
    return max(0, free_memory_bytes() - peak_bytes)
