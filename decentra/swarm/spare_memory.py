"""Estimates how much RAM remains free at the peak memory usage of a training step."""

from __future__ import annotations

import resource
import sys

from decentra.devices.memory import free_memory_bytes


def spare_memory_bytes() -> int:
    """Returns the number of bytes of RAM that are free when this process is at its peak RSS."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peak_bytes = peak if sys.platform == "darwin" else 1024 * peak
    return max(0, free_memory_bytes() - peak_bytes)
