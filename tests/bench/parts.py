"""Owners train SmolLM2 apart, and their adapters are routed or merged, all by public commands.

    python -m tests.bench.parts [--json] [--keep DIR] [--only PART,...] [--seeds 2]

    trades     the loss gained over the base model, as a fraction of pooled TRL's gain in `results`
    banking    the accuracy of three desks with different topics, routed
    random     the same for desks with random rows, one seed
    library    six owners are added one by one, and one is removed
    router     routing alone: German owners, two instructions, and the time with 50 owners
    encoders   the candidates for the default encoder, on validation rows
    regmean    its memory, on layers of Llama-8B's shape
    depth      the loss and speed of a model's first layers, with and without early exits

All commands have their defaults, but for the scale of the sum.
Figures other than those of `encoders` are from test rows.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from decentra import Router
from tests.bench import banking, parts_router, parts_sizes
from tests.bench.commands import FASTER_ON_A_CPU, run_decentra, scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, stored
from tests.bench.results_trial import MODEL, TRADE_NAMES, TRADES, read_trades
from tests.support.chats import write_jsonl
from tests.support.owners import contents_of

Result = dict[str, Any]

# Test losses from `tests.bench.results --only trades` at 28e08165. Neither model uses decentra.
BASE_LOSS = 1.957
TRL_LOSS = 1.590


def data_of(keep: Path, owner: str) -> Path:
    path = keep / "data" / f"{owner}.jsonl"
    if not path.exists():
        rows = read_trades() | banking.desks_by_topic() | banking.banking(scale=1).train
        write_jsonl(path, rows[owner])
    return path


def adapter_of(keep: Path, seed: int, owner: str) -> Path:
    folder = keep / f"seed-{seed}" / owner
    if not folder.exists():
        options = ("--model", MODEL, "--data", data_of(keep, owner), "--set", f"seed={seed}")
        run_decentra("train", folder, *options, *FASTER_ON_A_CPU)
    return folder


def with_rows(keep: Path, seed: int, owners: Sequence[str]) -> list[str | Path]:
    adapters = [adapter_of(keep, seed, owner) for owner in owners]
    return [*adapters, *(f"--data={data_of(keep, owner)}" for owner in owners)]


def library_of(keep: Path, seed: int, owners: Sequence[str]) -> Path:
    folder = keep / f"seed-{seed}" / "+".join(owners)
    if not folder.exists():
        run_decentra("library", "add", folder, *with_rows(keep, seed, owners))
    return folder


def merged_trades(keep: Path, seed: int, method: str, options: Sequence[str] = ()) -> Path:
    folder = keep / f"seed-{seed}" / method
    if not folder.exists():
        adapters = [adapter_of(keep, seed, owner) for owner in TRADE_NAMES]
        arguments = with_rows(keep, seed, TRADE_NAMES) if method == "regmean" else adapters
        run_decentra("model", "merge", folder, *arguments, "--method", method, *options)
    return folder


def evaluate(model: Path, files: Sequence[Path]) -> Result:
    options = ["--no-base", "--examples=0", *(f"--data={file}" for file in files)]
    return stored(model.with_suffix(".json"), partial(run_decentra, "eval", model, *options))


def reach(router: Router, questions: Mapping[str | None, Sequence[str]]) -> float:
    """Returns the fraction of the questions that go to the owner under which they are listed."""
    return fmean(router.choose(text) == owner for owner in questions for text in questions[owner])


def measure_trades(keep: Path, num_seeds: int) -> Result:
    files = [TRADES / "test" / f"{name}.jsonl" for name in TRADE_NAMES]
    ways = {
        "routed": partial(library_of, keep, owners=TRADE_NAMES),
        "merged": partial(merged_trades, keep, method="regmean"),
        "mean": partial(merged_trades, keep, method="linear"),
        "sum": partial(merged_trades, keep, method="task_arithmetic", options=["--scale=0.6"]),
    }
    figures: Result = {}
    for way, make in ways.items():
        losses = [evaluate(make(seed), files)["loss"] for seed in range(num_seeds)]
        figures[f"{way}_losses"] = losses
        figures[f"{way}_gain_over_trl"] = (BASE_LOSS - fmean(losses)) / (BASE_LOSS - TRL_LOSS)
    router = Router(library_of(keep, 0, TRADE_NAMES))
    return {"trades": figures | {"reach": reach(router, parts_router.trades("test"))}}


def routed_accuracy(keep: Path, seed: int, desks: Sequence[str]) -> float:
    library = library_of(keep, seed, desks)
    return evaluate(library, [banking.BANKING / "test-all.jsonl"])["exact_match"]


def measure_banking(keep: Path, num_seeds: int) -> Result:
    questions = parts_router.desks("test")
    accuracies = [routed_accuracy(keep, seed, list(questions)) for seed in range(num_seeds)]
    router = Router(library_of(keep, 0, list(questions)))
    figures = {"accuracy": fmean(accuracies), "accuracies": accuracies}
    return {"banking": figures | {"reach": reach(router, questions)}}


def measure_random(keep: Path, _num_seeds: int) -> Result:
    return {"random_desks": {"accuracy": routed_accuracy(keep, 0, banking.DESKS)}}


def measure_library(keep: Path, _num_seeds: int) -> Result:
    trades = parts_router.trades("test")
    owners = [*TRADE_NAMES, *banking.desks_by_topic()]
    with scratch_folder("library") as scratch:
        for owner in owners:
            run_decentra("library", "add", scratch / "all", *with_rows(keep, 0, [owner]))
        router = Router(scratch / "all")
        unowned = []
        for owner in TRADE_NAMES:
            shutil.copytree(scratch / "all", scratch / owner)
            run_decentra("library", "forget", scratch / owner, owner)
            unowned.append(reach(Router(scratch / owner), {None: trades[owner]}))
        never = library_of(keep, 0, owners[1:])
        return {
            "general_to_base": reach(router, {None: parts_router.general("test")}),
            "unowned_trade_to_base": fmean(unowned),
            "trades_reach_among_six": reach(router, trades),
            "forgetting_is_exact": contents_of(scratch / owners[0]) == contents_of(never),
        }


PARTS = {
    "trades": measure_trades,
    "banking": measure_banking,
    "random": measure_random,
    "library": measure_library,
    "router": lambda *_: parts_router.measure_router(),
    "encoders": lambda *_: parts_router.compare_encoders(),
    "regmean": lambda *_: parts_sizes.measure_regmean(),
    "depth": lambda keep, _: parts_sizes.measure_depth(keep),
}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default=",".join(PARTS))
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()
    figures: Result = {}
    with scratch_folder("parts") as folder:
        keep = args.keep or folder
        for part in args.only.split(","):
            measure = partial(PARTS[part], keep, args.seeds)
            figures |= stored(keep / f"{part}-{args.seeds}.json", measure)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
