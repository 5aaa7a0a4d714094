"""Checks that need this machine only: disk, memory, ports, keys. Blocking; opens no connection.

Every check of `doctor` returns findings and raises nothing. torch, hivemind and grpc are imported inside, so
that a broken installation is a finding too.
"""

from __future__ import annotations

import resource
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from decentra.config import Manifest
from decentra.doctor.finding import Finding, Level, failure, gib
from decentra.errors import ConfigError, DecentraError, PortTaken
from decentra.runtime.system import shell
from decentra.storage.files import check_free_disk

CGROUPS = Path("/sys/fs/cgroup")
GROUPS = Path("/proc/self/cgroup")
FEW_DISK_BYTES, GOOD_DISK_BYTES = 1 << 30, 8 << 30  # the default blob budget has 8 GiB
MAX_NAMED = 4  # runs whose size is said
FEW_RAM_BYTES, GOOD_RAM_BYTES = 1 << 30, 2 << 30


def without_p2p(check: str) -> Finding:
    """hivemind is not installed here, or not built for this machine."""
    what = "hivemind is not installed: this machine can join and pull through the host, and can host no run"
    return Finding(
        check,
        Level.WARN,
        what,
        "pip install 'hivemind>=1.1.12,<1.2', on Linux or a Mac with Apple's processor; on Windows use WSL2",
    )


def check_disk(state_dir: Path) -> list[Finding]:
    """Free space where this peer keeps its state."""
    wanted = state_dir.expanduser().absolute()
    where = next(p for p in (wanted, *wanted.parents) if p.is_dir())  # nothing is made just to look
    try:
        free_bytes = shutil.disk_usage(where).free
        with tempfile.TemporaryFile(dir=where):
            pass
    except OSError as error:
        what = f"cannot write in {where}: {error.strerror}"
        return [
            Finding(
                "disk",
                Level.FAIL,
                what,
                "give a folder of your own with --dir, on a disk that has space",
            )
        ]
    fix = "free some space, or use another disk with --dir"
    return [
        _enough("disk", free_bytes, FEW_DISK_BYTES, GOOD_DISK_BYTES, f"free at {where}", fix),
        *_used(state_dir),
    ]


def _used(state_dir: Path) -> list[Finding]:
    """Disk space that decentra uses here, for each run where the folder is that of all runs."""
    sizes: dict[str, int] = {}
    for path in state_dir.rglob("*"):
        with suppress(OSError):  # a file of a peer that runs may be gone
            if path.is_file() and not path.is_symlink():
                sizes[path.relative_to(state_dir).parts[0]] = (
                    sizes.get(path.relative_to(state_dir).parts[0], 0) + path.stat().st_size
                )
    if not sizes:
        return []
    largest = sorted(sizes, key=lambda name: -sizes[name])[:MAX_NAMED]
    text = f"{gib(sum(sizes.values()))} in {state_dir}: " + ", ".join(
        f"{name} {gib(sizes[name])}" for name in largest
    )
    return [
        Finding(
            "state", Level.OK, f"{text}; remove the folder of a run that you have left for good"
        )
    ]


def _enough(check: str, num_bytes: int, few: int, good: int, what: str, fix: str) -> Finding:
    if num_bytes < few:
        return Finding(
            check, Level.FAIL, f"{gib(num_bytes)} {what}, at least {gib(few)} are needed", fix
        )
    if num_bytes < good:
        return Finding(
            check, Level.WARN, f"{gib(num_bytes)} {what}, {gib(good)} are comfortable", fix
        )
    return Finding(check, Level.OK, f"{gib(num_bytes)} {what}")


def free_memory_bytes(groups: Path = GROUPS, cgroups: Path = CGROUPS) -> int:
    """Memory that this process may use in all: the machine's, its control group's and its own
    limits.
    """
    own = psutil.Process().memory_info()
    found = [psutil.virtual_memory().available + own.rss]
    found += [left + own.rss for _, left in _in_groups(groups, cgroups)]
    return max(0, min([*found, *_own_limits(own)]))


def check_room(manifest: Manifest, folder: Path, disk_bytes: int, memory_bytes: int) -> None:
    """Compares the least that a run takes with what this machine has, before it is fetched.

    Args:
        manifest: The run.
        folder: Where its files go.
        disk_bytes: What will be written there.
        memory_bytes: What will be in memory at one time.

    Raises:
        ConfigError: The disk or the memory is too small.
    """
    what = f"run '{manifest.name}'"
    check_free_disk(folder, disk_bytes, what)
    free_bytes = free_memory_bytes()
    if memory_bytes > free_bytes:
        raise ConfigError(
            f"{what} needs {gib(memory_bytes)} of memory or more, and {gib(free_bytes)} are free. "
            "Close other programs, or take a machine with more memory"
        )


def _own_limits(own: Any) -> list[int]:
    """The limits of this process: RLIMIT_DATA, a quarter of which a trainer reserves and never
    touches, and RLIMIT_AS less what is only reserved.
    """
    data, space = (
        resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS)
    )
    infinite = resource.RLIM_INFINITY
    return ([data * 3 // 4] if data != infinite else []) + (
        [space - own.vms + own.rss] if space != infinite else []
    )


def _reclaimable(folder: Path) -> int:
    """File pages that a control group counts as used and gives up when asked."""
    with suppress(OSError, ValueError):
        for line in (folder / "memory.stat").read_text().splitlines():
            name, _, value = line.partition(" ")
            if name in ("inactive_file", "total_inactive_file"):
                return int(value)
    return 0


def _in_groups(groups: Path, cgroups: Path) -> list[tuple[int, int]]:
    """(limit, bytes left) of each control group above this process, versions 1 and 2."""
    try:
        lines = [line.split(":", 2) for line in groups.read_text().splitlines()]
    except OSError:
        return []
    found = []
    for _, controllers, path in (line for line in lines if len(line) == 3):
        if controllers == "":
            root, names = cgroups, ("memory.max", "memory.current")
        elif "memory" in controllers.split(","):
            root, names = cgroups / "memory", ("memory.limit_in_bytes", "memory.usage_in_bytes")
        else:
            continue
        here = root / path.strip("/")
        for folder in (here, *here.parents):
            with suppress(OSError, ValueError):  # "max", or a level that has no files here
                limit, used = (int((folder / name).read_text()) for name in names)
                found.append((limit, limit - used + _reclaimable(folder)))
            if folder == root:
                break
    return found


def check_memory(need_bytes: int | None = None, good_bytes: int = 0) -> list[Finding]:
    """Free memory; with ``need_bytes`` against a run: with one expert, and (``good_bytes``) with as
    many as its manifest gives a peer.
    """
    free_bytes = free_memory_bytes()
    if need_bytes is None:
        fix = "close other programs, or join a run with a smaller model"
        return [_enough("memory", free_bytes, FEW_RAM_BYTES, GOOD_RAM_BYTES, "available", fix)]
    fix = "close other programs, or join with fewer --bits or a smaller --num-experts"
    return [_enough("memory for this run", free_bytes, need_bytes, good_bytes, "available", fix)]


def check_ports(ports: Sequence[int], host: str = "0.0.0.0") -> list[Finding]:
    """The ports an organiser's host listens on are free. A joiner takes any free port and needs
    none of them.
    """
    from decentra.gossip.address import claim_ports

    found = []
    for port in ports:
        try:
            claim_ports((f"/ip4/{host}/tcp/{port}",))
        except PortTaken:
            fix = "nothing if that is your own 'decentra host'; otherwise end it, or host with --bootstrap-port and --service-port"
            found.append(Finding(f"port {port}", Level.FAIL, f"in use by {_owner(port)}", fix))
        except DecentraError as error:
            found.append(
                failure(
                    f"port {port}",
                    error,
                    "host on another port with --bootstrap-port and --service-port",
                )
            )
        else:
            found.append(Finding(f"port {port}", Level.OK, "free"))
    return found


def _owner(port: int) -> str:
    with suppress(psutil.Error):
        for connection in psutil.net_connections("tcp"):
            at = connection.laddr
            if (
                at
                and at.port == port
                and connection.status == psutil.CONN_LISTEN
                and connection.pid
            ):
                return f"{psutil.Process(connection.pid).name()} (process {connection.pid})"
    return "another process"


def check_keys(state_dir: Path) -> list[Finding]:
    """Key files can be read by their owner only."""
    files = sorted(
        p
        for pattern in ("*.key", "tls.pem")
        for p in state_dir.expanduser().glob(pattern)
        if p.is_file()
    )
    found = [
        Finding(
            "key file",
            Level.FAIL,
            f"{path} has mode {mode:04o}: others on this machine can use it",
            shell("chmod", "600", path),
        )
        for path in files
        if (mode := path.stat().st_mode & 0o777) & 0o077
    ]
    return found or [
        Finding(
            "key file",
            Level.OK,
            f"{len(files)} in {state_dir}" if files else f"none in {state_dir} yet",
        )
    ]
