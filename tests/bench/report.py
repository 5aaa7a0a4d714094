"""Runs the benchmarks that the documents cite, and writes the documents.

    python -m tests.bench.report [NAME ...]     (make report ARGS="NAME ...")

The benchmarks run one after the other, for days in all. Each result goes to
`docs/benchmarks/NAME.json`, with the commit, the defaults, the machine and its load. A benchmark
that has a result for the present code runs again only if it is named, and long ones keep their
finished parts in `.report`. So the same command goes on after an interruption.

`make docs` names the results whose defaults have changed. Measure those again, or move them to
LOG.md. If a change cannot touch the figures, add it to the result's "unaffected_by", with why.

NAME.PART, such as `real_size.cpu`, measures one part of a result and keeps the other parts.
Several such commands may run at the same time.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

import psutil

from decentra.config import merge_settings
from tests.bench.measure import describe_machine, report_progress
from tests.bench.settings import present_settings
from tests.documents.generate import RESULTS, read_measurements, write_documents
from tests.support.command_line import REPOSITORY


@dataclass(frozen=True)
class Benchmark:
    """One result, or a part of one.

    Attributes:
        command: Its module and options. KEEP stands for the folder of its finished trainings.
        kinds: The `settings.KINDS` whose defaults it uses.
    """

    command: str
    kinds: tuple[str, ...] = ()


def _part(name: str, *kinds: str, keeps: bool = True) -> dict[str, Benchmark]:
    command = name.replace(".", " --only ")
    return {name: Benchmark(f"{command} --keep KEEP" if keeps else command, kinds)}


BENCHMARKS = {
    **_part("results.trades", "adapter"),
    **_part("results.banking", "adapter"),
    **_part("results.whole", "adapter"),
    **_part("results.ten", "adapter"),
    **_part("results.hostile", "adapter"),
    **_part("capacity.lengths", "pretraining"),
    **_part("capacity.real", "pretraining"),
    **_part("pretraining.rounds", "pretraining"),
    **_part("pretraining.apart", "pretraining"),
    **_part("pretraining.scaling", "pretraining"),
    **_part("pretraining.long", "pretraining"),
    **_part("pretraining.large", "pretraining"),
    **_part("shares.costs", "MoE adapter"),
    **_part("shares.forecast", "pretraining"),
    **_part("federated.cells", "own loop", "async own loop"),
    **_part("federated.hostile", "own loop", "async own loop"),
    **_part("federated.published", "own loop"),
    **_part("federated.flower"),
    **_part("federated.whole", "adapter"),
    **_part("federated.pretrained", "short own loop"),
    **_part("flower.decentra", "adapter"),
    **_part("flower.flower"),
    **_part("real_size.cpu", "pretraining", keeps=False),
    **_part("real_size.writes", "pretraining", keeps=False),
    **_part("real_size.run", "pretraining", keeps=False),
    **_part("real_size.finetune", "adapter", keeps=False),
    "parts": Benchmark("parts --keep KEEP", ("adapter", "pretraining")),
    "facts": Benchmark("experts --only facts,step,whole", ("async MoE adapter",)),
    "counts": Benchmark("experts --only counts,needs", ("MoE adapter",)),
    "pretraining_real": Benchmark(
        "pretraining_real --init '--set model.config.num_hidden_layers=1'", ("pretraining",)
    ),
    "own_loops": Benchmark("own_loops", ("own loop",)),
    "crowd": Benchmark("crowd", ("async own loop",)),
    "round": Benchmark("round", ("sync pretraining",)),
    "round_slow": Benchmark("round --rate-mbit 50 --rtt-ms 50", ("sync pretraining",)),
    "network": Benchmark("network"),
    "ages": Benchmark("ages"),
    "hostile": Benchmark("hostile", ("pretraining",)),
    "leakage": Benchmark("leakage", ("pretraining", "async own loop")),
    "machines": Benchmark(
        "machines --only memory,pause,rows", ("short own loop", "async own loop", "pretraining")
    ),
}
PRODUCT_FILES = "decentra/*.py"  # git's asterisk also matches folders
LOAD_SAMPLE_S = 5.0
MAX_BUSY_CORES = 0.25


def product_commit() -> str:
    """Returns the last commit that changed the product's code.

    Raises:
        SystemExit: That code has uncommitted changes.
    """

    def git(*args: str) -> str:
        command = ["git", *args, "--", PRODUCT_FILES]
        return subprocess.check_output(command, cwd=REPOSITORY, text=True).strip()

    if git("status", "--porcelain"):
        raise SystemExit("figures belong to a commit: commit your changes to decentra/ first")
    return git("log", "-1", "--format=%H")[:8]


def count_busy_cores() -> float:
    return psutil.cpu_percent(LOAD_SAMPLE_S) / 100 * psutil.cpu_count()


def run_benchmark(name: str, commit: str) -> dict[str, Any] | None:
    """Returns the result of a benchmark. If there is none, it prints the reason."""
    busy_cores = count_busy_cores()
    if busy_cores > MAX_BUSY_CORES:
        report_progress(f"other programs use {busy_cores:.1f} cores; the report will say so")
    benchmark = BENCHMARKS[name]
    settings = present_settings(benchmark.kinds)
    keep = f".report/{commit}/{name.partition('.')[0]}"  # parts may need the same trainings
    module, *options = shlex.split(benchmark.command.replace("KEEP", keep))
    command = [sys.executable, "-m", f"tests.bench.{module}", "--json", *options]
    start_s = time.monotonic()
    process = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    last_line = process.stdout.strip().rpartition("\n")[2]
    if process.returncode != 0:
        report_progress(f"{name} ended with {process.returncode}: {last_line}")
        return None
    figures = json.loads(last_line)
    return {
        "command": "python -m tests.bench." + benchmark.command.removesuffix(" --keep KEEP"),
        "commit": commit,
        "date": date.today().isoformat(),
        "machine": f"{psutil.cpu_count()} cores, {figures.pop('machine', describe_machine())}",
        "busy_cores_before": round(busy_cores, 1),
        "duration_s": round(time.monotonic() - start_s),
        "settings": settings,
        "figures": figures,
    }


def record(name: str, result: dict[str, Any], folder: Path = RESULTS) -> None:
    """Stores a result. The figures of a part are merged with those of the other parts."""
    benchmark, _, part = name.partition(".")
    path = folder / f"{benchmark}.json"
    if part:
        stored = json.loads(path.read_text()) if path.exists() else {}
        origin = {key: value for key, value in result.items() if key != "figures"}
        result = {
            "parts": stored.get("parts", {}) | {part: origin},
            "figures": merge_settings(stored.get("figures", {}), result["figures"]),
        }
    path.write_text(json.dumps(result, indent=1) + "\n")


@contextmanager
def locked_results() -> Iterator[None]:
    """Keeps other processes of this command from the results and the documents."""
    with Path(__file__).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def parts_of(name: str) -> list[str]:
    """Returns the keys of `BENCHMARKS` that a name stands for."""
    return [key for key in BENCHMARKS if name in (key, key.partition(".")[0])]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(BENCHMARKS)}")
    names = parser.parse_args().names
    if unknown := [name for name in names if not parts_of(name)]:
        parser.error(f"expected some of {', '.join(BENCHMARKS)}, got {', '.join(sorted(unknown))}")

    commit = product_commit()
    RESULTS.mkdir(exist_ok=True)
    with locked_results():
        measurements = read_measurements()
    finished = {name for name, result in measurements.items() if result["commit"] == commit}
    named = [part for name in names for part in parts_of(name)]
    failed = []
    for name in named or [name for name in BENCHMARKS if name not in finished]:
        report_progress(f"{name} ...")
        result = run_benchmark(name, commit)
        if result is None:
            failed.append(name)
        else:
            with locked_results():
                record(name, result)
    with locked_results():
        write_documents()
    if failed:
        report_progress(f"without a result: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
