"""Runs `decentra simulate` on data that the defaults were not chosen on, and measures its costs.

    python -m tests.bench.simulate --json [--keep DIR]

SmolLM2-135M-Instruct in fp32, with the defaults and one seed:
    translations   three peers with a language each, scored on 100 other rows of each language
    facts          four peers with eight made-up facts each, scored on the same facts
    memory         the peak of ten peers together, over that of one machine, in a few steps
"""

from __future__ import annotations

import os
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

from tests.bench import translations
from tests.bench.banking import BANKING, read_rows
from tests.bench.commands import FASTER_ON_A_CPU, run_decentra, scratch_folder
from tests.bench.experts import PEERS, made_up_facts
from tests.bench.measure import describe_machine, make_parser, print_result, stored
from tests.bench.splits_trial import DENSE_MODEL
from tests.support.chats import write_jsonl
from tests.support.command_line import CLI

NUM_TRAIN_ROWS = {"de": 200, "fr": 100, "es": 60}
NUM_TEST_ROWS = 100


def simulate(splits: dict[str, translations.Split], arms: str, folder: Path) -> dict[str, Any]:
    run_decentra("init", folder / "run", "--model", DENSE_MODEL, "--peers", str(len(splits)))
    options = ["--arms", arms, *FASTER_ON_A_CPU]
    for name, split in splits.items():
        options += ["--data", write_jsonl(folder / f"{name}.jsonl", split.train)]
        options += ["--test", write_jsonl(folder / f"{name}-test.jsonl", split.test)]
    report = run_decentra("simulate", folder / "run", *options)
    durations_s = {result["arm"]: result["duration_s"] for result in report["results"]}
    return {"peers": report["peers"], "duration_s": durations_s}


def measure_translations(folder: Path) -> dict[str, Any]:
    splits = translations.split_rows(NUM_TRAIN_ROWS, NUM_TEST_ROWS, seed=0)
    return simulate(splits, "together,pooled", folder)


def measure_facts(folder: Path) -> dict[str, Any]:
    splits = {peer: translations.Split(made_up_facts(peer), made_up_facts(peer)) for peer in PEERS}
    return simulate(splits, "together", folder)


def measure_memory(folder: Path) -> dict[str, float]:
    run = folder / "run"
    run_decentra("init", run, "--model", DENSE_MODEL, "--epochs", "0.1", "--rounds", "2")
    test = write_jsonl(folder / "test.jsonl", read_rows("test")[:10])
    command = [*CLI, "simulate", run, "--data", BANKING / "desk-300.jsonl", "--test", test]
    peak_bytes = {}
    for arm in ("together", "pooled"):
        options = ["--split", "10", "--arms", arm]
        with subprocess.Popen([*command, *options], stdout=subprocess.DEVNULL) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise SystemExit(f"decentra simulate failed in the arm {arm}")
        peak_bytes[arm] = 1024 * usage.ru_maxrss
    return peak_bytes


PARTS = {"memory": measure_memory, "facts": measure_facts, "translations": measure_translations}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--keep", type=Path, help="a folder for finished parts")
    args = parser.parse_args()
    figures = {}
    for name, measure in PARTS.items():
        with scratch_folder("simulate") as folder:
            figures[name] = stored((args.keep or folder) / f"{name}.json", partial(measure, folder))
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
