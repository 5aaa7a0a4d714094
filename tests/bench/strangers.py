"""Measures a run while a stranger holds 5,000 connections at each of the host's three ports.

    python -m tests.bench.strangers --json [--connections 5000] [--seconds 30] [--habits silent,...]

The stranger has another address than the peers and the organiser, and it reopens every connection
that the host drops. `tests/stranger.py` lists its habits. One row is for a host with this machine's
limit of file descriptors, and one for a host with 1,024.

Figures:
    growth_mb        The peak growth in the memory of the host and its p2pd.
    max_descriptors  The peak number of the host's open file descriptors.
    rounds_per_s     The pace of two trainers, before and during the attack.
    newcomer_s       The time from the start of `join` until that peer's first delta is committed.
    page_s, stop_s   The time to load the page and to run `stop`, or null if that failed.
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
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from subprocess import PIPE
from typing import Any
from urllib.parse import urlsplit

import psutil

from tests.bench.measure import (
    describe_machine,
    load_average,
    make_parser,
    print_result,
    process_tree,
)
from tests.e2e.processes import Command, LocalCluster
from tests.stranger import HABITS

FEW_DESCRIPTORS = 1024
SAMPLE_S = 0.1
DEADLINE_S = 180.0


@dataclass
class Peak:
    """The highest use of resources that was sampled so far."""

    memory_bytes: int = 0
    num_descriptors: int = 0


def memory_bytes(host: psutil.Process) -> int:
    """Returns the resident memory of the host and its p2pd."""
    total = 0
    for process in process_tree(host.pid):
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
def attacking(host_info: dict[str, Any], args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Runs a stranger at each port. The yielded dict receives their counts when the block ends."""
    ports = {
        "service": host_info["services"][0].rpartition(":")[2],
        "page": str(urlsplit(host_info["page"]).port),
        "p2p": host_info["bootstrap"][0].split("/")[4],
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
            counts[kind] = json.loads(process.communicate(timeout=DEADLINE_S)[0])


def rounds_per_s(host: Command, seconds: float) -> float:
    num_before = host.num_rounds()
    time.sleep(seconds)
    return (host.num_rounds() - num_before) / seconds


def seconds_until(succeeds: Callable[[], bool]) -> float | None:
    """Returns how long one attempt took, or None if it failed."""
    start_s = time.monotonic()
    with suppress(OSError, AssertionError):
        if succeeds():
            return time.monotonic() - start_s
    return None


def loads_page(url: str) -> bool:
    parts = urlsplit(url)
    connection = HTTPConnection(parts.netloc, timeout=30)
    try:
        connection.request("GET", parts.path)
        return connection.getresponse().status == 200
    finally:
        connection.close()


def newcomer_contributes(cluster: LocalCluster, invite: str) -> bool:
    cluster.peer("join", invite, "newcomer").start()
    cluster.wait_for(
        "a delta of the newcomer",
        lambda: cluster.status(invite)["contributed"].get("newcomer"),
        DEADLINE_S,
    )
    return True


def measure(
    cluster: LocalCluster, args: argparse.Namespace, max_files: int | None
) -> dict[str, Any]:
    """Returns one row. `max_files` limits the host's descriptors."""
    run = cluster.init()
    host = cluster.host(run)
    if max_files is not None:
        host.limits[resource.RLIMIT_NOFILE] = max_files
    invite = cluster.invite_of(host.start())
    for name in ("first", "second"):
        cluster.peer("join", invite, name).start()
    cluster.wait_for_rounds(host, 5, deadline_s=DEADLINE_S)
    cluster.wait_for_deltas(invite, "first", "second")
    row: dict[str, Any] = {"descriptor_limit": max_files}
    row["rounds_per_s_before"] = rounds_per_s(host, args.seconds / 3)

    process = psutil.Process(host.process.pid)
    before_bytes = memory_bytes(process)
    with sampling(process) as peak, attacking(host.last_json(), args) as counts:
        time.sleep(args.seconds / 3)  # lets the stranger open all its connections
        row["rounds_per_s"] = rounds_per_s(host, args.seconds)
        row["newcomer_s"] = seconds_until(lambda: newcomer_contributes(cluster, invite))
        row["page_s"] = seconds_until(lambda: loads_page(host.last_json()["page"]))
        row["stop_s"] = seconds_until(lambda: bool(cluster.run("stop", run.root)))
    row["stranger"] = counts
    row["growth_mb"] = (peak.memory_bytes - before_bytes) / 1e6
    row["max_descriptors"] = peak.num_descriptors
    row["num_p2pd_restarts"] = len(host.events("p2p-restarted"))
    row["num_tracebacks"] = host.err.count("Traceback")
    return row


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--connections", type=int, default=5000, help="at each port")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long rounds are counted")
    parser.add_argument("--habits", default=",".join(HABITS))
    args = parser.parse_args()

    limits: tuple[int | None, ...] = (None, FEW_DESCRIPTORS)
    if args.quick:
        args.connections = 60
        args.seconds = 3.0
        limits = (FEW_DESCRIPTORS,)
    load_before = load_average()
    rows = []
    for max_files in limits:
        with tempfile.TemporaryDirectory() as folder, LocalCluster(Path(folder)) as cluster:
            rows.append(measure(cluster, args, max_files))
    result = {
        "num_connections": args.connections,
        "habits": args.habits.split(","),
        "growth_mb": max(row["growth_mb"] for row in rows),
        "merges_work": all(row["rounds_per_s"] > 0 for row in rows),
        "stop_works": all(row["stop_s"] is not None for row in rows),
        "rows": rows,
        "load_before": load_before,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
