"""Is it worth it to fine-tune together? Three peers learn to translate, each into one language.

    python -m tests.bench.worth --json [--seed 1] [--scale 1]

The peers have 600, 300 and 200 rows, and each sees about 600. A figure is the loss on the answers
of 200 unseen rows of each language, in nats per token, as a mean over the languages:

base               SmolLM2-135M-Instruct as it is
alone              each peer on its own language only, at its best checkpoint in hindsight
merged             those three adapters merged by the best of PEFT's methods
together           `decentra pull` of a real swarm
personalised       `decentra pull --peer`, each on its own language
pooled             one machine with all rows, and as many examples seen
best_in_hindsight  the best of `together`, the last weights, and some kept ones between
forgetting         the rise of the loss on general text, for `together`

`evaluation` has each peer's points on its held-out curve, and the share of its time that they
took. The first and the last point are not timed, and count with the mean cost of the others.

One seed takes about 70 CPU-minutes. `--scale` multiplies all numbers of rows.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
from collections.abc import Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import mean
from typing import Any

from decentra.runs.defaults import LORA_RANK
from decentra.runs.run_dir import RunDir
from tests.bench import worth_baselines as baselines
from tests.bench.commands import hosted_run, join_together, run_decentra, scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.bench.pretrained_base import base_model
from tests.bench.translations import NUM_TRAIN_ROWS, Split, split_rows
from tests.bench.worth_baselines import Recipe
from tests.e2e.chats import write_jsonl

NUM_SEEN_ROWS = 600
NUM_TEST_ROWS = 200
BATCH_SIZE = 4
INNER_STEPS = 5
QUICK_SCALE = 0.2  # peers have personalised weights after four rounds
HINDSIGHT_FRACTIONS = (0.5, 0.75, 1.0)  # of the run's rounds
NUM_UNTIMED_EVALUATIONS = 2


def train_together(invite: str, splits: Mapping[str, Split], folder: Path) -> dict[str, Any]:
    """Runs one peer for each language, and returns the result of each `join`."""
    options = {}
    for language, split in splits.items():
        path = write_jsonl(folder / f"{language}.jsonl", split.train)
        options[language] = ["--data", str(path)]
    return join_together(invite, options)


def pull_models(invite: str, languages: Iterable[str], folder: Path) -> tuple[int, dict[int, Path]]:
    """Pulls the default model, each peer's personalised one, and some other kept weights.

    Returns:
        The round of the default model, and the folders of the other weights by their round.
    """
    pulled = run_decentra("pull", invite, folder / "together")
    for language in languages:
        run_decentra("pull", invite, folder / f"for-{language}", "--peer", language)
    others = {}
    for fraction in HINDSIGHT_FRACTIONS:
        wanted_round = round(fraction * max(pulled["kept_rounds"]))
        target = folder / f"at-{fraction}"
        options = ["--last"] if fraction == 1 else ["--at", str(wanted_round)]
        others[run_decentra("pull", invite, target, *options)["round"]] = target
    others.pop(pulled["round"], None)
    return pulled["round"], others


def evaluation_cost(peer: Mapping[str, Any]) -> dict[str, float]:
    """Returns the points of a peer's held-out curve, and their share of the peer's time."""
    num_timed = peer.get("swarm/evaluations", 0)
    num_points = num_timed + NUM_UNTIMED_EVALUATIONS
    mean_cost_s = peer.get("swarm/evaluation_s", 0.0) / max(1, num_timed)
    return {"points": num_points, "time_share": num_points * mean_cost_s / peer["seconds"]}


def measure_swarm(
    recipe: Recipe, splits: Mapping[str, Split], folder: Path, others: Mapping[int, Path]
) -> dict[str, Any]:
    """Evaluates the base model and the models that `train_together` pulled."""
    base = baselines.load_base(recipe.model)
    together = baselines.with_adapter(recipe, folder / "together")
    losses = {
        "base": baselines.losses_by_language(base, recipe.model, splits),
        "together": baselines.losses_by_language(together, recipe.model, splits),
        "personalised": {},
    }
    forgetting = baselines.forgetting(together, recipe.model)
    for language, split in splits.items():
        model = baselines.with_adapter(recipe, folder / f"for-{language}")
        losses["personalised"] |= baselines.losses_by_language(
            model, recipe.model, {language: split}
        )

    by_round = {}
    for round_number, adapter in others.items():
        model = baselines.with_adapter(recipe, adapter)
        by_round[round_number] = baselines.losses_by_language(model, recipe.model, splits)
    candidates = [losses["together"], *by_round.values()]
    losses["best_in_hindsight"] = min(candidates, key=lambda loss: mean(loss.values()))
    other_rounds = {number: mean(loss.values()) for number, loss in by_round.items()}
    return {"losses": losses, "forgetting": forgetting, "other_rounds": other_rounds}


def measure_separate(recipe: Recipe, splits: Mapping[str, Split], folder: Path) -> dict[str, Any]:
    """Trains each peer alone, and merges their adapters."""
    adapters = {}
    alone = {}
    for language, split in splits.items():
        output = folder / f"alone-{language}"
        adapters[language], alone[language] = baselines.best_alone(recipe, split, output)
    method, model = baselines.best_merge(recipe, adapters, splits)
    merged = baselines.losses_by_language(model, recipe.model, splits)
    return {"losses": {"alone": alone, "merged": merged}, "merge_method": method}


def measure_pooled(recipe: Recipe, splits: Mapping[str, Split], folder: Path) -> dict[str, Any]:
    model = baselines.pooled(recipe, splits, folder / "pooled")
    return {
        "losses": {"pooled": baselines.losses_by_language(model, recipe.model, splits)},
        "pooled_forgetting": baselines.forgetting(model, recipe.model),
    }


def measure(args: argparse.Namespace, folder: Path) -> dict[str, Any]:
    scale = QUICK_SCALE if args.quick else args.scale
    num_train_rows = {language: round(scale * num) for language, num in NUM_TRAIN_ROWS.items()}
    splits = split_rows(num_train_rows, round(scale * NUM_TEST_ROWS), args.seed)
    num_rounds = round(scale * NUM_SEEN_ROWS / (BATCH_SIZE * INNER_STEPS))
    base = base_model(folder, is_tiny=args.quick)

    report_progress("the peers train together")
    options = ["--model", str(base), "--sft", f"per_device_train_batch_size={BATCH_SIZE}"]
    options += ["--set", f"stop.rounds={num_rounds}", "--set", f"seed={args.seed}"]
    with hosted_run(folder / "run", *options) as invite:
        peers = train_together(invite, splits, folder)
        pulled_round, others = pull_models(invite, splits, folder)
    num_steps = {language: peer["num_steps"] for language, peer in peers.items()}
    evaluation = {language: evaluation_cost(peer) for language, peer in peers.items()}
    report_progress(f"steps: {num_steps}; evaluation: {evaluation}")

    report_progress("the peers train alone, and one machine trains on all rows")
    sft = RunDir(folder / "run").manifest().sft or {}
    # Peers train on during an exchange, so the baselines get the steps that were really made.
    recipe = Recipe(str(base), LORA_RANK, sft, round(mean(num_steps.values())), args.seed)
    result: dict[str, Any] = {"by_language": {}}
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        jobs = [
            pool.submit(measure_separate, recipe, splits, folder),
            pool.submit(measure_swarm, recipe, splits, folder, others),
            pool.submit(measure_pooled, recipe, splits, folder),
        ]
        for job in jobs:
            figures = job.result()
            print(figures, file=sys.stderr)
            result["by_language"] |= figures.pop("losses")
            result |= figures

    means = {name: mean(losses.values()) for name, losses in result["by_language"].items()}
    return {
        **means,
        **result,
        "pulled_round": pulled_round,
        "num_steps": num_steps,
        "evaluation": evaluation,
        "scale": scale,
        "seeds": 1,
        "machine": describe_machine(),
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--scale", type=float, default=1.0)
    args = parser.parse_args()
    with scratch_folder("worth") as folder:
        result = measure(args, folder)
    print_result(result, args.json)


if __name__ == "__main__":
    main()
