"""Trains arms of `tests.bench.links_trial` with the seed and the rows by which settings are chosen.

    python -m tests.bench.links_search [--keep DIR] "inner_steps=5 lr=0.01" "expert_lr=0.5" ...

Each argument is an arm, and sets attributes of `Arm`. It prints a line for each, in the format of
`links_search.txt`, which lists the arms that have been tried.
"""

import argparse
import shlex
from pathlib import Path

from pydantic import TypeAdapter

from tests.bench.commands import scratch_folder
from tests.bench.links_trial import Arm, open_bench
from tests.bench.pretraining_trial import Result


def parse_arm(text: str) -> Arm:
    """Returns the arm that `str` describes with this text."""
    values = dict(word.split("=", maxsplit=1) for word in shlex.split(text))
    arm = TypeAdapter(Arm).validate_python(values)
    if unknown := values.keys() - vars(arm).keys():
        raise SystemExit(f"an arm has no attribute {min(unknown)}")
    return arm


def describe(result: Result) -> str:
    up, down = (result.get(f"{direction}_bytes_per_step", 0) for direction in ("up", "down"))
    return f"{result['loss']:.4f} {up:6.0f} {down:6.0f}  {result['arm']}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("arms", nargs="+", type=parse_arm)
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()
    with scratch_folder("links") as folder, open_bench(args.keep or folder) as bench:
        for arm in args.arms:
            print(describe(bench.result_of(arm)), flush=True)


if __name__ == "__main__":
    main()
