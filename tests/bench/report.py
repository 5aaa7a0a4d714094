"""Runs the benchmarks that the documents cite, and writes the documents.

    python -m tests.bench.report [NAME ...]     (make report ARGS="NAME ...")

The benchmarks run one after the other, for some hours in all. Each result goes to
`docs/benchmarks/NAME.json`, with the commit, the machine and its load. A benchmark that has a
result for the present code runs again only if it is named, and long ones keep their finished parts
in `.report`. So the same command goes on after an interruption. After a small fix, name the
benchmarks that it can touch; `docs/benchmarks.md` gives the commit of each result.
"""

from __future__ import annotations

import argparse
import json
import shlex
import subprocess
import sys
import time
from datetime import date
from typing import Any

import psutil

from tests.bench.measure import describe_machine, report_progress
from tests.documents.generate import RESULTS, read_results, write_documents
from tests.support.command_line import REPOSITORY

# The module and the options of each benchmark. KEEP stands for the folder of its finished parts.
BENCHMARKS = {
    "splits": "splits --bf16 --keep KEEP",
    "outer": "outer_optimizers --bf16 --keep KEEP",
    "results": "results --keep KEEP",
    "simulate": "simulate --keep KEEP",
    "flower": "flower --keep KEEP",
    "facts": "experts --only facts,step,whole",
    "counts": "experts --only counts,needs",
    "pretraining": "pretraining --keep KEEP",
    "pretraining_real": "pretraining_real --init '--set model.config.num_hidden_layers=1'",
    "crowd": "crowd",
    "round": "round",
    "round_slow": "round --rate-mbit 50 --rtt-ms 50",
    "network": "network",
    "homes": "homes",
    "ages": "ages",
    "hostile": "hostile",
    "leakage": "leakage",
    "machines": "machines",
    "real_size": "real_size",
    "adapters": "adapters",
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
    module, *options = shlex.split(BENCHMARKS[name].replace("KEEP", f".report/{commit}/{name}"))
    command = [sys.executable, "-m", f"tests.bench.{module}", "--json", *options]
    start_s = time.monotonic()
    process = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    last_line = process.stdout.strip().rpartition("\n")[2]
    if process.returncode != 0:
        report_progress(f"{name} ended with {process.returncode}: {last_line}")
        return None
    figures = json.loads(last_line)
    return {
        "command": "python -m tests.bench." + BENCHMARKS[name].removesuffix(" --keep KEEP"),
        "commit": commit,
        "date": date.today().isoformat(),
        "machine": f"{psutil.cpu_count()} cores, {figures.pop('machine', describe_machine())}",
        "busy_cores_before": round(busy_cores, 1),
        "duration_s": round(time.monotonic() - start_s),
        "figures": figures,
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(BENCHMARKS)}")
    names = parser.parse_args().names
    if unknown := set(names) - BENCHMARKS.keys():
        parser.error(f"expected some of {', '.join(BENCHMARKS)}, got {', '.join(sorted(unknown))}")

    commit = product_commit()
    RESULTS.mkdir(exist_ok=True)
    finished = {name for name, result in read_results().items() if result["commit"] == commit}
    failed = []
    for name in names or [name for name in BENCHMARKS if name not in finished]:
        report_progress(f"{name} ...")
        result = run_benchmark(name, commit)
        if result is None:
            failed.append(name)
        else:
            (RESULTS / f"{name}.json").write_text(json.dumps(result, indent=1) + "\n")
    write_documents()
    if failed:
        report_progress(f"without a result: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
