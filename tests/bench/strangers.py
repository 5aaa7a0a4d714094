"""A run while a stranger holds 5,000 connections at each of its host's three ports.

    python -m tests.bench.strangers --json [--connections 5000] [--seconds 30] [--habits silent,...]

The stranger has the address of the peers and the organiser, and opens a connection again as soon
as it is dropped; `tests/stranger.py` lists its habits. There is one row for a host with this
machine's limit of descriptors, and one for a host with 1,024.

growth_mb         the most that the host and its p2pd together took above what they took before
max_descriptors   the most that the host's process had open
rounds_per_s      of two trainers, before the stranger came and while it is there
newcomer_s        from the start of `join` until a delta of that peer is merged
page_s, stop_s    until the page is loaded, and until `stop` has returned; null if that failed
"""

from __future__ import annotations

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from subprocess import PIPE
from typing import Any
from urllib.parse import urlsplit

import psutil

from tests.bench.measure import arguments, load, machine, show
from tests.stranger import HABITS

sys.path.insert(0, str(Path(__file__).parents[1] / "e2e"))
from processes import Command, Lab, lab

FEW_DESCRIPTORS = 1024
SAMPLE_S = 0.1
PATIENCE_S = 180.0


@dataclass
class Peak:
    """The most that a host has taken so far."""

    memory_bytes: int = 0
    num_descriptors: int = 0


def memory_bytes(host: psutil.Process) -> int:
    """Returns the resident memory of the host and its p2pd."""
    total = 0
    for process in (host, *host.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):  # p2pd is being replaced
            total += process.memory_info().rss
    return total


@contextmanager
def sampling(host: psutil.Process) -> Iterator[Peak]:
    peak = Peak()
    is_over = threading.Event()

    def sample() -> None:
        while not is_over.wait(SAMPLE_S):
            peak.memory_bytes = max(peak.memory_bytes, memory_bytes(host))
            peak.num_descriptors = max(peak.num_descriptors, host.num_fds())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield peak
    finally:
        is_over.set()
        thread.join()


@contextmanager
def strangers(ready: dict[str, Any], args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Runs a stranger at each port that the host has printed. Their counts are there afterwards."""
    ports = {
        "service": ready["services"][0].rpartition(":")[2],
        "page": str(urlsplit(ready["page"]).port),
        "p2p": ready["bootstrap"][0].split("/")[4],
    }
    command = [sys.executable, "-m", "tests.stranger", str(args.connections), args.habits]
    counts: dict[str, Any] = {}
    with ExitStack() as stack:
        processes = {}
        for kind, port in ports.items():
            process = subprocess.Popen([*command, kind, port], stdin=PIPE, stdout=PIPE)
            processes[kind] = stack.enter_context(process)
        yield counts
        for kind, process in processes.items():
            counts[kind] = json.loads(process.communicate(timeout=PATIENCE_S)[0])


def rounds_per_s(host: Command, seconds: float) -> float:
    num_before = host.num_rounds()
    time.sleep(seconds)
    return (host.num_rounds() - num_before) / seconds


def seconds_until(succeeds: Callable[[], bool]) -> float | None:
    """Returns how long one attempt took, or None if it failed."""
    began_s = time.monotonic()
    with suppress(OSError, AssertionError):
        if succeeds():
            return time.monotonic() - began_s
    return None


def loads_page(url: str) -> bool:
    parts = urlsplit(url)
    connection = HTTPConnection(parts.netloc, timeout=30)
    try:
        connection.request("GET", parts.path)
        return connection.getresponse().status == 200
    finally:
        connection.close()


def newcomer_contributes(swarm: Lab, invite: str) -> bool:
    swarm.peer("join", invite, "newcomer").start()
    swarm.wait_for(
        "a delta of the newcomer",
        lambda: swarm.status(invite)["contributed"].get("newcomer"),
        PATIENCE_S,
    )
    return True


def measure(swarm: Lab, args: argparse.Namespace, max_files: int | None) -> dict[str, Any]:
    """Returns one row. `max_files` limits the host's descriptors."""
    run = swarm.init()
    host = swarm.host(run)
    if max_files is not None:
        host.limits[resource.RLIMIT_NOFILE] = max_files
    invite = swarm.invite_of(host.start())
    for name in ("first", "second"):
        swarm.peer("join", invite, name).start()
    swarm.more_rounds(host, 5, deadline_s=PATIENCE_S)
    swarm.contributions(invite, {"first", "second"})
    row: dict[str, Any] = {"descriptor_limit": max_files}
    row["rounds_per_s_before"] = rounds_per_s(host, args.seconds / 3)

    assert host.popen is not None
    process = psutil.Process(host.popen.pid)
    before_bytes = memory_bytes(process)
    with sampling(process) as peak, strangers(host.last_json(), args) as counts:
        time.sleep(args.seconds / 3)  # until it has all its connections
        row["rounds_per_s"] = rounds_per_s(host, args.seconds)
        row["newcomer_s"] = seconds_until(lambda: newcomer_contributes(swarm, invite))
        row["page_s"] = seconds_until(lambda: loads_page(host.last_json()["page"]))
        row["stop_s"] = seconds_until(lambda: swarm.run("stop", str(run.root), "--json")[0] == 0)
    row["stranger"] = counts
    row["growth_mb"] = (peak.memory_bytes - before_bytes) / 1e6
    row["max_descriptors"] = peak.num_descriptors
    row["num_p2pd_restarts"] = len(host.events("p2p-restarted"))
    row["num_tracebacks"] = host.err.count("Traceback")
    return row


def main(argv: Sequence[str] | None = None) -> int:
    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--connections", type=int, default=5000, help="at each port")
        parser.add_argument(
            "--seconds", type=float, default=30.0, help="rounds are counted so long"
        )
        parser.add_argument("--habits", default=",".join(HABITS))

    args = arguments((__doc__ or "").splitlines()[0], argv, extra)
    limits: tuple[int | None, ...] = (None, FEW_DESCRIPTORS)
    if args.quick:
        args.connections = 60
        args.seconds = 3.0
        limits = (FEW_DESCRIPTORS,)
    load_before = load()
    rows = []
    for max_files in limits:
        with tempfile.TemporaryDirectory() as folder, lab(Path(folder)) as swarm:
            rows.append(measure(swarm, args, max_files))
    result = {
        "num_connections": args.connections,
        "habits": args.habits.split(","),
        "growth_mb": max(row["growth_mb"] for row in rows),
        "merges_work": all(row["rounds_per_s"] > 0 for row in rows),
        "stop_works": all(row["stop_s"] is not None for row in rows),
        "rows": rows,
        "load_before": load_before,
        "machine": machine(),
    }
    show(result, args.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
