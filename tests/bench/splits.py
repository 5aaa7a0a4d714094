"""Do desks with different data learn together what one machine learns from all their rows?

    python -m tests.bench.splits --json [--keep DIR] [--only PART,...] [--bf16]

The desks have the defaults, and are scored on 1,118 test rows; see `splits_trial.py`.
    splits   SmolLM2-135M-Instruct in `decentra simulate`: three desks and ten, three seeds
    shares   the same for Granite 3.1 1B-A400M: three desks by topic with shares of the experts
    hostile  one desk of four sends its delta reversed and 100 times as long, against three desks
    real     the first seed of three desks by topic, as a real swarm. `real_shares` is for Granite,
             with the smallest desk in 8 bits, and `real_4_bits` has that desk in 4
    idle     computed: three GPUs with Llama-8B, 5,000 rows each, 3 steps a second and 20 Mbit/s

A desk's right answers on its intents are averaged over the seeds, and then the worst desk counts.
It takes about four hours of one core with `--bf16`, and 17 GB of memory.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean

from transformers import LlamaConfig

from decentra.config import Manifest
from decentra.models.adapters import build_adapted_meta_model, make_lora_config
from decentra.models.hf.pretrained import build_meta_model
from decentra.runs.creating import defaults
from decentra.runs.creating.initial_weights import adapter_weights
from decentra.runs.creating.recipe import default_rank
from tests.bench import bf16_products
from tests.bench.banking import accuracy, desks_by_topic, loss, read_rows, score
from tests.bench.commands import (
    FASTER_ON_A_CPU,
    hosted_run,
    run_decentra,
    scratch_folder,
)
from tests.bench.measure import describe_machine, make_parser, print_result, stored
from tests.bench.splits_trial import (
    DENSE_MODEL,
    MIXTURE,
    Result,
    Trial,
    accuracy_by_desk,
    run_trial,
)
from tests.support.chats import write_jsonl
from tests.support.command_line import CLI
from tests.support.launcher import Launcher, final_result
from tests.support.pretrained import pretrained

SPLITS = ("like-3", "topics-3", "like-10", "topics-10")
TEST_ROWS = "test-all"
NUM_SEEDS = 3
NUM_MIXTURE_SEEDS = 2
ATTACK = "reversed, scaled, false tokens"
ALL_EXPERTS = "--peers 1 --no-shared --sft max_grad_norm=1.0"
# Granite's checkpoint has 16 bits, so only the smallest desk's frozen weights are rounded.
REAL_SWARMS = {
    "real": (DENSE_MODEL, (32, 32, 32)),
    "real_shares": (MIXTURE, (32, 16, 8)),
    "real_4_bits": (MIXTURE, (32, 16, 4)),
}

LLAMA_8B = LlamaConfig(intermediate_size=14336, num_key_value_heads=8, vocab_size=128256)
GPU_ROWS = 5000
GPU_STEPS_PER_S = 3


def run_seeds(trial: Trial, num_seeds: int, keep: Path) -> list[Result]:
    return [run_trial(replace(trial, seed=seed), TEST_ROWS, keep) for seed in range(num_seeds)]


def summarise(results: Sequence[Result], intents: dict[str, list[str]]) -> Result:
    """Returns the means over the seeds."""
    by_desk = [accuracy_by_desk(result, intents, TEST_ROWS) for result in results]
    return {
        "loss": fmean(loss(result["scores"]) for result in results),
        "loss_by_seed": [loss(result["scores"]) for result in results],
        "accuracy": fmean(accuracy(result["scores"]) for result in results),
        "accuracy_by_desk": {desk: fmean(each[desk] for each in by_desk) for desk in intents},
    }


def compare(name: str, together: Sequence[Result], pooled: Sequence[Result]) -> Result:
    intents = together[0]["intents"]
    ours = summarise(together, intents)
    theirs = summarise(pooled, intents)
    for summary, results in ((ours, together), (theirs, pooled)):
        summary["forgetting"] = fmean(result["forgetting"] for result in results)
    gaps = [theirs["accuracy_by_desk"][desk] - ours["accuracy_by_desk"][desk] for desk in intents]
    return {
        "name": name,
        "num_peers": len(intents),
        "seeds": len(together),
        "loss_over_pooled": ours["loss"] / theirs["loss"],
        "points_below_pooled": 100 * (theirs["accuracy"] - ours["accuracy"]),
        "worst_peer_points_below_pooled": 100 * max(gaps),
        "num_bytes": together[0]["costs"]["num_bytes"],
        "least_coverage": min(min(result["coverage"].values()) for result in together),
        "first_seed": summarise(together[:1], intents),
        "together": ours,
        "pooled": theirs,
    }


def measure_shares(keep: Path) -> Result:
    """One machine trains all experts, with clipped gradients and without attention."""
    trial = Trial("topics-3", model=MIXTURE)
    together = run_seeds(trial, NUM_MIXTURE_SEEDS, keep)
    pooled = run_seeds(replace(trial, split="pooled", init=ALL_EXPERTS), NUM_MIXTURE_SEEDS, keep)
    return compare("topics-3", together, pooled)


def measure_hostile(trial: Trial, keep: Path) -> Result:
    attacked = run_trial(replace(trial, split="like-4", attack=ATTACK), TEST_ROWS, keep)
    honest = run_trial(replace(trial, split="honest-3"), TEST_ROWS, keep)
    return {
        "loss_over_honest": loss(attacked["scores"]) / loss(honest["scores"]),
        "accuracy": accuracy(attacked["scores"]),
        "honest_accuracy": accuracy(honest["scores"]),
        "coverage": attacked["coverage"],
    }


def train_real_desks(model: str, bits_by_desk: Sequence[int], folder: Path, seed: int) -> Result:
    """Returns the result of the largest desk's `decentra join`. Its model stays in the folder.

    The order of rows follows from the name on an invite, and shares go by the order of arrival. So
    with seed 0 the desks get the order and the shares that the first simulated seed has.
    """
    folder.mkdir()
    run = folder / "run"
    init = ("--model", model, "--peers", "3", f"--set=seed={seed}")
    with hosted_run(run, *init), Launcher(folder) as launcher:
        for (desk, rows), bits in zip(desks_by_topic().items(), bits_by_desk, strict=True):
            data = write_jsonl(folder / f"{desk}.jsonl", rows)
            invite = run_decentra("invite", run, desk)["invites"][desk]
            options = ["--data", str(data), f"--bits={bits}", *FASTER_ON_A_CPU, "--json"]
            launcher.start(desk, [*CLI, "join", invite, *options])
            if model == MIXTURE:
                launcher.wait_for_log(desk, "trains expert")
        largest, *_ = map(final_result, launcher.processes)
    return largest


def score_by_desk(model: Path) -> Result:
    intents = {
        desk: [row["completion"].strip() for row in rows] for desk, rows in desks_by_topic().items()
    }
    return summarise([{"scores": score(model, read_rows(TEST_ROWS))}], intents)


def measure_real_swarm(model: str, bits_by_desk: Sequence[int], folder: Path) -> Result:
    return score_by_desk(Path(train_real_desks(model, bits_by_desk, folder, seed=0)["model"]))


def compute_idle_share() -> Result:
    """Counts transfers only, without latency and the time for coding."""
    rules = Manifest(
        name="idle", mode="sync", rounds={"up": "20mbit"}, stop={"epochs": 3, "peers": 3}
    )
    rank = default_rank(LLAMA_8B, (), rules)
    adapter = make_lora_config(build_meta_model(LLAMA_8B), rank, with_dense=True)
    weights = adapter_weights(build_adapted_meta_model(LLAMA_8B, adapter))
    transfer_s = defaults.sliced_transfer_s(weights.num_parameters, rules)
    batch_size = defaults.SLICED_ADAPTER["sft"]["per_device_train_batch_size"]
    training_s = defaults.EPOCHS * GPU_ROWS / batch_size / GPU_STEPS_PER_S
    return {"rank": rank, "transfer_s": transfer_s, "share": transfer_s / (transfer_s + training_s)}


def measure(args: argparse.Namespace, folder: Path) -> Result:
    parts = args.only.split(",")
    keep = args.keep or folder
    trial = Trial("pooled")
    num_seeds = NUM_SEEDS
    if args.quick:
        parts = ["splits", "hostile", "idle"]
        trial = Trial(
            "pooled", model=str(pretrained(folder / "tiny")), init="--epochs .1 --rounds 2"
        )
        num_seeds = 1

    figures: Result = {}
    for part, (model, bits) in REAL_SWARMS.items():  # first, so that they are scored in fp32
        if part in parts:
            train = partial(measure_real_swarm, model, bits, folder / part)
            figures[part] = stored(keep / f"{part}.json", train)
    if args.bf16:
        bf16_products.install()
    if "splits" in parts:
        pooled = run_seeds(trial, num_seeds, keep)
        figures["splits"] = [
            compare(name, run_seeds(replace(trial, split=name), num_seeds, keep), pooled)
            for name in SPLITS
        ]
    if "shares" in parts:
        figures["shares"] = measure_shares(keep)
    if "hostile" in parts:
        figures["hostile"] = measure_hostile(trial, keep)
    if "idle" in parts:
        figures["idle"] = compute_idle_share()
    return figures


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="splits,shares,hostile,real,real_shares,real_4_bits,idle")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    parser.add_argument("--bf16", action="store_true", help="see tests.bench.bf16_products")
    args = parser.parse_args()
    with scratch_folder("splits") as folder:
        figures = measure(args, folder)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
