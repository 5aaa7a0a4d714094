"""What the benchmarks share: medians of repeated calls, ratios in one process, and one JSON object
as the last line.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import statistics
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import torch

Event = dict[str, Any]


class Log:
    """The events of some names in a JSON-lines log that grows; each line is read once. ``at_s`` is
    added: Unix time.
    """

    def __init__(self, path: Path, *names: str) -> None:
        self._path, self._names, self._num_read_bytes = path, names, 0
        self._marks = [f'"{name}"'.encode() for name in names]
        self.events: list[Event] = []

    def read(self) -> list[Event]:
        """All events so far; none while there is no file."""
        if not self._path.exists():
            return self.events
        with open(self._path, "rb") as log:
            log.seek(self._num_read_bytes)
            whole, newline, _ = log.read().rpartition(b"\n")
        self._num_read_bytes += len(whole + newline)
        for line in whole.splitlines():
            if line.startswith(b"{") and any(mark in line for mark in self._marks):
                event = json.loads(line)
                if event["event"] in self._names:
                    event["at_s"] = datetime.fromisoformat(event["timestamp"]).timestamp()
                    self.events.append(event)
        return self.events


def median_s(call: Callable[[], object], repeats: int = 7) -> float:
    """Median wall time of ``call`` in seconds, after one call that does not count."""
    call()
    times = []
    for _ in range(repeats):
        start = time.perf_counter()
        call()
        times.append(time.perf_counter() - start)
    return statistics.median(times)


def over_copy(call: Callable[[], object], copied_N: torch.Tensor, repeats: int = 7) -> float:
    """How many times longer ``call`` takes than copying ``copied_N``; each call is measured next to
    a copy, the median ratio counts.
    """
    target_N = torch.empty_like(copied_N)
    call()
    ratios = []
    for _ in range(repeats):
        copy_s = min(_timed(lambda: target_N.copy_(copied_N)) for _ in range(3))
        ratios.append(_timed(call) / copy_s)
    return statistics.median(ratios)


def _timed(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def machine() -> str:
    """The machine in one line."""
    try:
        with open("/proc/cpuinfo") as lines:
            cpu = next(
                (line.partition(":")[2].strip() for line in lines if line.startswith("model name")),
                platform.machine(),
            )
    except OSError:
        cpu = platform.machine()
    return f"{cpu}, {torch.get_num_threads()} torch thread, torch {torch.__version__}"


def load() -> float:
    """How many processes wanted a core over the last minute, the benchmark's own included."""
    return os.getloadavg()[0]


def arguments(
    description: str,
    argv: Sequence[str] | None,
    extra: Callable[[argparse.ArgumentParser], object] = lambda _: None,
    quick: str = "a tiny model and a few steps or rounds: shows that it runs, its figures say nothing",
) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object as the last line"
    )
    parser.add_argument("--quick", action="store_true", help=quick)
    extra(parser)
    return parser.parse_args(argv)


def rounded(value: Any, digits: int = 4) -> Any:
    if isinstance(value, float):
        return float(f"{value:.{digits}g}")
    if isinstance(value, dict):
        return {key: rounded(inner, digits) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [rounded(inner, digits) for inner in value]
    return value


def show(result: dict[str, Any], as_json: bool) -> None:
    print(
        json.dumps(rounded(result)) if as_json else json.dumps(rounded(result), indent=2),
        flush=True,
    )


def percentile(values: Sequence[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
