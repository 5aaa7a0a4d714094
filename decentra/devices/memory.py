"""Determines how much memory this process may use, without importing torch."""

import resource
import sys
from contextlib import suppress
from pathlib import Path

import psutil

from decentra.config import Manifest
from decentra.errors import NotEnoughMemory
from decentra.runtime.cgroups import CGROUP_ROOT, OWN_CGROUPS_FILE, group_folders
from decentra.runtime.units import format_gib
from decentra.storage.files import check_free_disk

# The files with a control group's memory limit and usage, in versions 2 and 1.
_MEMORY_FILES = (
    ("memory.max", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
)


def check_resources(manifest: Manifest, folder: Path, disk_bytes: int, memory_bytes: int) -> None:
    """Checks that this machine has enough disk space and memory before a run is downloaded.

    Args:
        manifest: The run's configuration, used to name the run in error messages.
        folder: Directory in which the run's files will be stored.
        disk_bytes: Minimum disk space required in `folder`.
        memory_bytes: Minimum memory required.

    Raises:
        ConfigError: If there is not enough free disk space or memory.
    """
    check_free_disk(folder, disk_bytes, f"run '{manifest.name}'")
    free_bytes = free_memory_bytes()
    if memory_bytes > free_bytes:
        raise NotEnoughMemory(
            f"run '{manifest.name}' needs at least {format_gib(memory_bytes)} of memory, "
            f"but only {format_gib(free_bytes)} are free. "
            "Close other programs, or use a machine with more memory"
        )


def free_memory_bytes(groups: Path = OWN_CGROUPS_FILE, cgroups: Path = CGROUP_ROOT) -> int:
    """Returns the total memory that this process may use, including its current RSS.

    The result is the minimum of the limits set by physical memory, cgroups and rlimits.

    Args:
        groups: File that lists this process's cgroups.
        cgroups: Mount point of the cgroup file system.
    """
    usage = psutil.Process().memory_info()
    limits = [usage.rss + psutil.virtual_memory().available]
    limits += [usage.rss + free_bytes for free_bytes in _free_bytes_in_cgroups(groups, cgroups)]

    data_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if data_limit != resource.RLIM_INFINITY:
        # The limit also counts reserved but unused memory, about a quarter of a trainer's total.
        limits.append(data_limit * 3 // 4)
    address_space_limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space_limit != resource.RLIM_INFINITY:
        only_reserved_bytes = usage.vms - usage.rss
        limits.append(address_space_limit - only_reserved_bytes)
    return max(0, int(min(limits)))


def available_bytes() -> int:
    """Returns how much memory this process may allocate in addition to its current RSS."""
    return max(0, free_memory_bytes() - int(psutil.Process().memory_info().rss))


def spare_memory_bytes() -> int:
    """Returns the number of bytes of RAM that are free when this process is at its peak RSS."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peak_bytes = peak if sys.platform == "darwin" else 1024 * peak
    return max(0, free_memory_bytes() - peak_bytes)


def _free_bytes_in_cgroups(groups: Path, cgroups: Path) -> list[int]:
    """Returns the free memory of every limited control group that contains this process."""
    free_bytes = []
    for folder in group_folders("memory", groups, cgroups):
        for limit_file, usage_file in _MEMORY_FILES:
            with suppress(OSError, ValueError):  # The file is missing, or the limit is "max".
                limit_bytes = int((folder / limit_file).read_text())
                used_bytes = int((folder / usage_file).read_text())
                free_bytes.append(limit_bytes - used_bytes + _reclaimable_bytes(folder))
    return free_bytes


def _reclaimable_bytes(group_dir: Path) -> int:
    """Returns the size of the reclaimable page cache that is included in a cgroup's usage."""
    with suppress(OSError, ValueError):
        lines = (group_dir / "memory.stat").read_text().splitlines()
        sizes = {name: int(value) for name, value in map(str.split, lines)}
        # In cgroup v1, only the "total_" counters include descendant cgroups.
        prefix = "total_" if "total_inactive_file" in sizes else ""
        # Unlike "file", these counters exclude shared memory, which cannot be reclaimed.
        return sizes.get(f"{prefix}active_file", 0) + sizes.get(f"{prefix}inactive_file", 0)
    return 0
