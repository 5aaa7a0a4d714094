"""Checks this machine's disk space, memory, ports and key files.

The checks are synchronous, do not open network connections, and report problems as findings
instead of raising. The state directory is where a peer stores its key and weights.

This module does not import torch, hivemind or gRPC, so it also works in a broken installation.
"""

import shutil
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from decentra.devices.memory import free_memory_bytes
from decentra.doctor.finding import Finding, Level, failure
from decentra.errors import DecentraError, PortTaken
from decentra.runtime.system import shell_command
from decentra.runtime.units import GIB, format_gib
lazy from decentra.gossip.p2p.address import claim_ports

MIN_DISK_BYTES = 1 * GIB
RECOMMENDED_DISK_BYTES = 8 * GIB  # A peer's default disk quota for weights and updates.
MIN_MEMORY_BYTES = 1 * GIB
RECOMMENDED_MEMORY_BYTES = 2 * GIB
MAX_LISTED_RUNS = 4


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


# ---------------------------------------------------------------- Disk


def check_disk(state_dir: Path) -> list[Finding]:
    """Checks that the state directory is writable and has enough space, without creating it."""
    path = state_dir.expanduser().absolute()
    existing_dir = next(folder for folder in (path, *path.parents) if folder.is_dir())
    try:
        free_bytes = shutil.disk_usage(existing_dir).free
        tempfile.TemporaryFile(dir=existing_dir).close()
    except OSError as error:
        detail = f"cannot write to {existing_dir}: {error.strerror}"
        fix = "pass a writable folder with --dir, on a disk that has free space"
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
    """Reports the largest entries in `state_dir`. In the default directory, each entry is a run."""
    bytes_per_child: Counter[str] = Counter()
    for path in state_dir.rglob("*"):
        with suppress(OSError):  # A running peer may delete the file concurrently.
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


# ---------------------------------------------------------------- Memory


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


# ---------------------------------------------------------------- Ports and keys


def check_ports(ports: Sequence[int], host: str = "0.0.0.0") -> list[Finding]:
    """Checks that the ports needed for hosting are free. Only a host needs fixed ports."""
    return [_check_port(host, port) for port in ports]


def _check_port(host: str, port: int) -> Finding:
    check = f"port {port}"
    use_other_port = "host on another port with --bootstrap-port and --service-port"
    try:
        claim_ports((f"/ip4/{host}/tcp/{port}",))
    except PortTaken:
        fix = f"ignore this if it is your 'decentra host'; otherwise stop it, or {use_other_port}"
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
    """Checks that the key files are only accessible to their owner."""
    folder = state_dir.expanduser()
    candidates = [*folder.glob("*.key"), *folder.glob("tls.pem")]
    key_files = sorted(path for path in candidates if path.is_file())
    if not key_files:
        return [Finding("key file", Level.OK, f"none in {state_dir} yet")]

    problems = []
    for path in key_files:
        mode = path.stat().st_mode & 0o777
        if mode & 0o077:
            detail = f"{path} has mode {mode:04o}, so other users of this machine can access it"
            problems.append(
                Finding("key file", Level.FAIL, detail, shell_command("chmod", "600", path))
            )
    return problems or [Finding("key file", Level.OK, f"{len(key_files)} in {state_dir}")]
