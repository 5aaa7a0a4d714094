"""Measures the current results, and regenerates the documents that show them.

    python -m tests.bench.report [NAME ...]     (make report ARGS="NAME ...")

The benchmarks run one after the other, for a few hours in all. Each uses one core, except for
those that time several processes. `round`, `pace` and `step` need an idle machine. A result is
stored in `docs/benchmarks`, with its commit, the defaults, the machine and its load.

Without names, it skips the benchmarks that have a result for the present code. Finished training
runs are cached by commit in `.report`, so the same command resumes after an interruption.

The other benchmarks in this folder, and larger variants of these, run as modules of their own.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

import psutil

from tests.bench.measure import describe_machine, report_progress
from tests.documents.generate import RESULTS, read_measurements, write_documents
from tests.support.command_line import REPOSITORY
from tests.support.run_defaults import defaults_of


@dataclass(frozen=True)
class Benchmark:
    """The command that measures one result.

    Attributes:
        command: A module of this package, and its options.
        kind: The one of `run_defaults.KINDS` whose defaults it uses, if any.
        is_resumable: The module takes `--keep`, a folder in which it caches finished training runs.
    """

    command: str
    kind: str | None
    is_resumable: bool = True


# A name is FILE or FILE.PART.
BENCHMARKS = {
    "results.banking": Benchmark("results --only banking --seeds 1 --no-forgetting", "adapter"),
    "results.versions": Benchmark("results --only versions --seeds 1", "adapter"),
    "federated.published": Benchmark("federated --only published --local-epochs 1", "own loop"),
    "pretraining.links": Benchmark("links --short", "crowd"),
    "pretraining.apart": Benchmark("pretraining --only apart", "fast host"),
    "capacity.lengths": Benchmark("capacity --steps 1500,6000 --jobs 1", "fast host"),
    "hostile.clipping": Benchmark(
        "hostile --only attacks,honest --seeds 2 --jobs 1", "pretraining"
    ),
    "hostile.guests": Benchmark("guests", "pretraining"),
    "personal_invites": Benchmark("personal_invites", "own loop", is_resumable=False),
    "leakage": Benchmark("leakage", "pretraining", is_resumable=False),
    "network": Benchmark("network", "pretraining", is_resumable=False),
    "step.cpu": Benchmark("step --only cpu --jobs 3", None, is_resumable=False),
    "step.gpu": Benchmark("step --only gpu", None, is_resumable=False),
    "aggregation": Benchmark("aggregation", "fast host", is_resumable=False),
    "round": Benchmark("round", "sync pretraining", is_resumable=False),
    "round_20mbit": Benchmark(
        "round --rate-mbit 20 --rtt-ms 40 --codec int2 --rounds 2",
        "sync pretraining",
        is_resumable=False,
    ),
    "pace": Benchmark("pace --only home,fibre", "pretraining", is_resumable=False),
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
    settings = {benchmark.kind: defaults_of(benchmark.kind)} if benchmark.kind else {}
    module, *options = shlex.split(benchmark.command)
    if benchmark.is_resumable:
        options += ["--keep", f".report/{commit}/{module}"]
    command = [sys.executable, "-m", f"tests.bench.{module}", "--json", *options]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    start_s = time.monotonic()
    process = subprocess.run(
        command, cwd=REPOSITORY, env=environment, stdout=subprocess.PIPE, text=True
    )
    last_line = process.stdout.strip().rpartition("\n")[2]
    if process.returncode != 0:
        report_progress(f"{name} ended with {process.returncode}: {last_line}")
        return None
    figures = json.loads(last_line)
    return {
        "command": f"python -m tests.bench.{benchmark.command}",
        "commit": commit,
        "date": date.today().isoformat(),
        "machine": f"{psutil.cpu_count()} cores, {figures.pop('machine', describe_machine())}",
        "busy_cores_before": round(busy_cores, 1),
        "duration_s": round(time.monotonic() - start_s),
        "settings": settings,
        "figures": figures,
    }


def record(name: str, result: dict[str, Any], folder: Path = RESULTS) -> None:
    """Stores a result. A part replaces its earlier figures, and keeps those of other parts."""
    benchmark, _, part = name.partition(".")
    path = folder / f"{benchmark}.json"
    if part:
        stored = json.loads(path.read_text()) if path.exists() else {}
        origin = {key: value for key, value in result.items() if key != "figures"}
        result = {
            "parts": stored.get("parts", {}) | {part: origin},
            "figures": stored.get("figures", {}) | result["figures"],
        }
    path.write_text(json.dumps(result, indent=1) + "\n")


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
            record(name, result)
    write_documents()
    if failed:
        report_progress(f"without a result: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
