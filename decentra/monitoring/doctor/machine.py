"""Checks this machine's disk, memory, ports and keys. The checks block and open no connection.

The doctor's checks report problems as findings instead of raising. This module imports neither
torch, hivemind nor gRPC, so that a broken installation can be a finding too.
"""

from __future__ import annotations

import resource
import shutil
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from decentra.config import Manifest
from decentra.errors import ConfigError, DecentraError, PortTaken
from decentra.monitoring.doctor.finding import GIB, Finding, Level, failure, format_gib
from decentra.runtime.system import shell_command
from decentra.storage.files import check_free_disk

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS_FILE = Path("/proc/self/cgroup")
MIN_DISK_BYTES = 1 * GIB
RECOMMENDED_DISK_BYTES = 8 * GIB  # the default budget for blobs
MIN_MEMORY_BYTES = 1 * GIB
RECOMMENDED_MEMORY_BYTES = 2 * GIB
MAX_LISTED_RUNS = 4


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
    run = f"run '{manifest.name}'"
    check_free_disk(folder, disk_bytes, run)
    free_bytes = free_memory_bytes()
    if memory_bytes > free_bytes:
        raise ConfigError(
            f"{run} needs {format_gib(memory_bytes)} of memory or more, "
            f"and {format_gib(free_bytes)} are free. "
            "Close other programs, or take a machine with more memory"
        )


def _check_capacity(
    check: str,
    free_bytes: int,
    *,
    label: str,
    min_bytes: int,
    recommended_bytes: int,
    fix: str,
) -> Finding:
    detail = f"{format_gib(free_bytes)} {label}"
    if free_bytes < min_bytes:
        return Finding(
            check, Level.FAIL, f"{detail}, at least {format_gib(min_bytes)} are needed", fix
        )
    if free_bytes < recommended_bytes:
        detail += f", {format_gib(recommended_bytes)} are recommended"
        return Finding(check, Level.WARN, detail, fix)
    return Finding(check, Level.OK, detail)


# ---------------------------------------------------------------- disk


def check_disk(state_dir: Path) -> list[Finding]:
    """Checks that a state directory can be written and has room. It is not created."""
    path = state_dir.expanduser().absolute()
    existing_dir = next(folder for folder in (path, *path.parents) if folder.is_dir())
    try:
        free_bytes = shutil.disk_usage(existing_dir).free
        tempfile.TemporaryFile(dir=existing_dir).close()
    except OSError as error:
        detail = f"cannot write in {existing_dir}: {error.strerror}"
        fix = "give a folder of your own with --dir, on a disk that has space"
        return [Finding("disk", Level.FAIL, detail, fix)]

    capacity = _check_capacity(
        "disk",
        free_bytes,
        label=f"free at {existing_dir}",
        min_bytes=MIN_DISK_BYTES,
        recommended_bytes=RECOMMENDED_DISK_BYTES,
        fix="free some space, or use another disk with --dir",
    )
    return [capacity, *_report_disk_usage(state_dir)]


def _report_disk_usage(state_dir: Path) -> list[Finding]:
    """Lists the largest children of a folder. In the default state directory these are runs."""
    bytes_per_child: Counter[str] = Counter()
    for path in state_dir.rglob("*"):
        with suppress(OSError):  # a running peer may delete the file meanwhile
            if path.is_file() and not path.is_symlink():
                child = path.relative_to(state_dir).parts[0]
                bytes_per_child[child] += path.stat().st_size
    if not bytes_per_child:
        return []

    largest = bytes_per_child.most_common(MAX_LISTED_RUNS)
    sizes = ", ".join(f"{name} {format_gib(num_bytes)}" for name, num_bytes in largest)
    detail = (
        f"{format_gib(bytes_per_child.total())} in {state_dir}: {sizes}; "
        "you can delete the folder of a run that you will not join again"
    )
    return [Finding("state", Level.OK, detail)]


# ---------------------------------------------------------------- memory


def check_memory() -> Finding:
    """Checks that there is enough memory for a small run."""
    return _check_capacity(
        "memory",
        free_memory_bytes(),
        label="available",
        min_bytes=MIN_MEMORY_BYTES,
        recommended_bytes=RECOMMENDED_MEMORY_BYTES,
        fix="close other programs, or join a run with a smaller model",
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


def _free_bytes_in_cgroups(groups: Path, cgroups: Path) -> list[int]:
    """Returns the free memory of every limited control group that contains this process."""
    try:
        lines = groups.read_text().splitlines()
    except OSError:
        return []

    free_bytes = []
    for line in lines:
        fields = line.split(":", 2)
        if len(fields) != 3:
            continue
        _, controllers, group = fields
        if controllers == "":  # version 2
            free_bytes += _free_bytes_up_to(cgroups, group, "memory.max", "memory.current")
        elif "memory" in controllers.split(","):  # version 1
            free_bytes += _free_bytes_up_to(
                cgroups / "memory", group, "memory.limit_in_bytes", "memory.usage_in_bytes"
            )
    return free_bytes


def _free_bytes_up_to(root: Path, group: str, limit_file: str, usage_file: str) -> list[int]:
    """Returns the free memory of a control group and of its ancestors, where they have a limit."""
    free_bytes = []
    group_dir = root / group.strip("/")
    for folder in (group_dir, *group_dir.parents):
        with suppress(OSError, ValueError):  # the limit is "max", or this level is not visible
            limit_bytes = int((folder / limit_file).read_text())
            used_bytes = int((folder / usage_file).read_text())
            free_bytes.append(limit_bytes - used_bytes + _reclaimable_bytes(folder))
        if folder == root:
            break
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


# ---------------------------------------------------------------- ports and keys


def check_ports(ports: Sequence[int], host: str = "0.0.0.0") -> list[Finding]:
    """Checks that a host's ports are free. Other peers need no fixed port."""
    return [_check_port(host, port) for port in ports]


def _check_port(host: str, port: int) -> Finding:
    from decentra.gossip.address import claim_ports

    check = f"port {port}"
    use_other_port = "host on another port with --bootstrap-port and --service-port"
    try:
        claim_ports((f"/ip4/{host}/tcp/{port}",))
    except PortTaken:
        fix = f"nothing if that is your own 'decentra host'; otherwise end it, or {use_other_port}"
        return Finding(check, Level.FAIL, f"in use by {_describe_listener(port)}", fix)
    except DecentraError as error:
        return failure(check, error, use_other_port)
    return Finding(check, Level.OK, "free")


def _describe_listener(port: int) -> str:
    with suppress(psutil.Error):
        for connection in psutil.net_connections("tcp"):
            is_on_port = connection.laddr and connection.laddr.port == port
            if is_on_port and connection.status == psutil.CONN_LISTEN and connection.pid:
                return f"{psutil.Process(connection.pid).name()} (process {connection.pid})"
    return "another process"


def check_keys(state_dir: Path) -> list[Finding]:
    """Checks that only their owner has access to the key files."""
    folder = state_dir.expanduser()
    candidates = [*folder.glob("*.key"), *folder.glob("tls.pem")]
    key_files = sorted(path for path in candidates if path.is_file())
    if not key_files:
        return [Finding("key file", Level.OK, f"none in {state_dir} yet")]

    problems = []
    for path in key_files:
        mode = path.stat().st_mode & 0o777
        if mode & 0o077:
            detail = f"{path} has mode {mode:04o}, so others on this machine can use it"
            problems.append(
                Finding("key file", Level.FAIL, detail, shell_command("chmod", "600", path))
            )
    return problems or [Finding("key file", Level.OK, f"{len(key_files)} in {state_dir}")]
