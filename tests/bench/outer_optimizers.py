"""Compares the outer optimizer of fine-tuning with FedAvg and with DiLoCo's Nesterov. One seed.

    python -m tests.bench.outer_optimizers --json [--keep DIR] [--only PART,...] [--bf16]

    dirichlet     ten desks share 3,000 rows by Dirichlet 0.1, for one epoch; see `splits_trial.py`
    long_slices   the same rows at three desks by topic, with 100 steps a slice at the largest

Only the outer optimizer and one rate differ. FedAvg has no outer rate, so its second is an inner
one. All arms are scored on the test rows, which favours the rivals' better rate.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from tests.bench import bf16_products
from tests.bench.banking import accuracy, loss
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.splits import TEST_ROWS, compare
from tests.bench.splits_trial import Result, Trial, run_trial

POOLED = Trial("pooled", init="--epochs 1", has_more_rows=True)
FINETUNING_ARMS = {
    "default": "",
    "FedAvg": "--set outer.optimizer=mean",
    "FedAvg, 3 times the inner rate": "--set outer.optimizer=mean --sft learning_rate=0.0039",
    "Nesterov, 0.7": "--set outer.optimizer=nesterov",
    "Nesterov, 0.3": "--set outer.optimizer=nesterov --set outer.lr=0.3",
}


def measure_dirichlet(keep: Path) -> Result:
    trials = {"pooled": POOLED}
    for name, options in FINETUNING_ARMS.items():
        trials[name] = replace(POOLED, split="dirichlet-10", init=f"{POOLED.init} {options}")
    figures = {}
    for name, trial in trials.items():
        scores = run_trial(trial, TEST_ROWS, keep)["scores"]
        figures[name] = {"loss": loss(scores), "accuracy": accuracy(scores)}
    return figures


def measure_long_slices(keep: Path) -> Result:
    trial = replace(POOLED, split="topics-3", init=f"{POOLED.init} --rounds 4")
    together = run_trial(trial, TEST_ROWS, keep)
    return compare(trial.split, [together], [run_trial(POOLED, TEST_ROWS, keep)])


PARTS = {
    "long_slices": measure_long_slices,
    "dirichlet": measure_dirichlet,
}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default=",".join(PARTS))
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    parser.add_argument("--bf16", action="store_true", help="see tests.bench.bf16_products")
    args = parser.parse_args()
    if args.bf16:
        bf16_products.install()
    figures = {}
    with scratch_folder("outer") as folder:
        for name, measure in PARTS.items():
            if name in args.only.split(","):
                figures[name] = measure(args.keep or folder)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
