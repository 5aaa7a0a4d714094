"""Finds how much memory this process may use. It does not import torch."""

from __future__ import annotations

import resource
from contextlib import suppress
from pathlib import Path

import psutil

from decentra.config import Manifest
from decentra.errors import ConfigError
from decentra.runtime.cgroups import CGROUP_ROOT, OWN_CGROUPS_FILE, group_folders
from decentra.runtime.units import format_gib
from decentra.storage.files import check_free_disk

# The files with a control group's memory limit and usage, in versions 2 and 1.
_MEMORY_FILES = (
    ("memory.max", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
)


def check_resources(manifest: Manifest, folder: Path, disk_bytes: int, memory_bytes: int) -> None:
    """Compares the least that a run needs with what this machine has, before the run is fetched.

    Args:
        manifest: The run.
        folder: Where its files go.
        disk_bytes: What will be written there.
        memory_bytes: What will be in memory at one time.

    Raises:
        ConfigError: The disk or the memory is too small.
    """
    check_free_disk(folder, disk_bytes, f"run '{manifest.name}'")
    check_memory(manifest, memory_bytes)


def check_memory(manifest: Manifest, memory_bytes: int) -> None:
    """Raises ConfigError if this process cannot have so many bytes of a run in memory."""
    free_bytes = free_memory_bytes()
    if memory_bytes > free_bytes:
        raise ConfigError(
            f"run '{manifest.name}' needs {format_gib(memory_bytes)} of memory or more, "
            f"and {format_gib(free_bytes)} are free. "
            "Close other programs, or take a machine with more memory"
        )


def free_memory_bytes(groups: Path = OWN_CGROUPS_FILE, cgroups: Path = CGROUP_ROOT) -> int:
    """Returns how much memory this process may use in total, including what it uses now.

    That is the lowest of what the machine, the control groups and the resource limits allow.

    Args:
        groups: The file that lists this process's control groups.
        cgroups: Where control groups are mounted.
    """
    usage = psutil.Process().memory_info()
    limits = [usage.rss + psutil.virtual_memory().available]
    limits += [usage.rss + free_bytes for free_bytes in _free_bytes_in_cgroups(groups, cgroups)]

    data_limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if data_limit != resource.RLIM_INFINITY:
        limits.append(data_limit * 3 // 4)  # a trainer reserves a quarter and never touches it
    address_space_limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space_limit != resource.RLIM_INFINITY:
        only_reserved_bytes = usage.vms - usage.rss
        limits.append(address_space_limit - only_reserved_bytes)
    return max(0, int(min(limits)))


def available_bytes() -> int:
    """Returns how much memory this process may take beyond what it uses now."""
    return max(0, free_memory_bytes() - int(psutil.Process().memory_info().rss))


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
    """Returns the page cache that a control group counts as used but frees on demand."""
    with suppress(OSError, ValueError):
        lines = (group_dir / "memory.stat").read_text().splitlines()
        sizes = {name: int(value) for name, value in map(str.split, lines)}
        # In version 1, only the totals include the groups below this one.
        prefix = "total_" if "total_inactive_file" in sizes else ""
        # Unlike "file", these leave out shared memory, which cannot be dropped.
        return sizes.get(f"{prefix}active_file", 0) + sizes.get(f"{prefix}inactive_file", 0)
    return 0
