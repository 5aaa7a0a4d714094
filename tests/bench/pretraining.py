"""Compares a swarm that trains from scratch with DiLoCo, data parallelism and one machine.

    python -m tests.bench.pretraining [--json] [--keep DIR] [--only PART,...]

    rounds   four peers with 3,000 steps each, beside DiLoCo with 30 and 100 steps a round
    short    the same with 600 steps each, in rounds of 5
    eight    eight peers with 1,000 steps each, beside DiLoCo with 30 steps a round
    large    four peers with 1,000 steps each, and an MoE of 10 M parameters with a BPE tokenizer

The swarm has the defaults of `decentra init`: each peer trains half of the experts, and updates
arrive half a round late. The rivals train all experts, send fp32, and wait for each update. All
have the same schedule, and are scored on the mean of their last weights, as `pull` writes it.

A rival's best learning rate counts. Its results are stored in `rivals/`, and are trained again only
if the installed text differs. Each row has:
    loss_over_diloco         the swarm's final loss, as the mean over the seeds, over DiLoCo's
    loss_over_data_parallel  the same over that of AdamW with the batches of all peers
    times_fewer_steps        the steps of one machine with one peer's batch, over the steps of each
                             peer until `pull` gives that machine's final loss
    bytes_over_topk256       its traffic over that of topk256 for all tensors, in DiLoCo's rounds
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from decentra.deltas.compression.packet import encode_packet
from decentra.ids import experts_of
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, stored
from tests.bench.pretraining_trial import TOKENIZER_FILE, Result, Trial, run_trial
from tests.support.pretraining import describe_run, scratch_manifest

RIVAL_RESULTS = Path(__file__).parent / "rivals"
# By DiLoCo's steps in a round: the swarm's, with which it sends as much as topk256 in DiLoCo's.
ROUND_STEPS = {30: 26, 100: 85}
SEEDS = (2, 3)
RIVAL_SEED = 0
TUNED_STEPS = 30  # DiLoCo's rates are tried in rounds of this length
DILOCO_RATE = 0.001  # for all other trials: it ties there with the best, and is ahead early on

RIVAL_OPTIONS = (
    "--num-experts 8 --set codec.name=fp32 --set outer.clipping=false"
    " --sft max_length=128 --sft warmup_steps=30"
)
ADAMW = "--set inner.optimizer=adamw"
NO_OUTER_STEP = "--set outer.optimizer=mean --set outer.lr=1"
# A CPU cannot afford the batch that `init` would choose. The rate is the one for this batch.
LARGE_MODEL = (
    f"--tokenizer {TOKENIZER_FILE} --set model.config.moe_intermediate_size=640"
    " --sft max_length=128 --sft per_device_train_batch_size=4"
)


@dataclass(frozen=True)
class Rival:
    """Another way to train, with its options of `decentra init` and the rates that it gets."""

    options: str
    batch_size: int
    learning_rates: Sequence[float]
    is_one_machine: bool = False

    def best_result(self, swarm: Trial) -> Result:
        """Returns the result with the lowest loss, for the model and the steps of this trial."""
        results = []
        for rate in self.learning_rates:
            batch = f"--sft per_device_train_batch_size={self.batch_size}"
            options = f"{RIVAL_OPTIONS} {self.options} {batch} --sft learning_rate={rate}"
            init = f"{options} {swarm.init}".strip()
            trial = replace(swarm, init=init, seed=RIVAL_SEED, has_late_updates=False)
            if self.is_one_machine:  # its rounds only decide which weights are averaged
                trial = replace(trial, inner_steps=min(ROUND_STEPS), num_peers=1)
            results.append(result_of(trial, RIVAL_RESULTS))
        by_rate = {result["learning_rate"]: result["loss"] for result in results}
        return min(results, key=lambda result: result["loss"]) | {"loss_by_rate": by_rate}


DILOCO = Rival(f"{ADAMW} --set outer.optimizer=nesterov", 4, (0.0006, 0.001, 0.0018))
ONE_MACHINE = Rival(NO_OUTER_STEP, 4, (0.0007, 0.0014, 0.0028), is_one_machine=True)
DATA_PARALLEL = Rival(f"{ADAMW} {NO_OUTER_STEP}", 16, (0.002,), is_one_machine=True)


def result_of(trial: Trial, folder: Path) -> Result:
    return stored(folder / f"{trial.key()}.json", partial(run_trial, trial))


def diloco_at(learning_rate: float) -> Rival:
    return replace(DILOCO, learning_rates=[float(f"{learning_rate:.2g}")])


def steps_to_reach(loss: float, curve: Sequence[Sequence[float]]) -> float:
    """Interpolates where a curve of steps and losses falls to `loss`; infinity if it never does."""
    for (start, start_loss), (end, end_loss) in pairwise(curve):
        if end_loss <= loss:
            fraction = max(0.0, start_loss - loss) / (start_loss - end_loss)
            return start + (end - start) * fraction
    return math.inf


def count_topk256_bytes(trial: Trial) -> int:
    """Returns the traffic of the default model if all deltas and updates are in topk256."""
    _, layout = describe_run(scratch_manifest({"name": "reference"}))
    num_rounds = trial.num_steps // trial.inner_steps
    generator = torch.Generator().manual_seed(0)
    num_bytes = 0
    for fragment in layout.fragments:
        values_N = torch.randn(fragment.num_elements, generator=generator)
        run_bytes = num_rounds * len(encode_packet(fragment, values_N, "topk256"))
        num_deltas = trial.num_peers // 2 if experts_of(fragment.module) else trial.num_peers
        num_bytes += (num_deltas + trial.num_peers) * run_bytes
    return num_bytes


def compare_rounds(inner_steps: int, keep: Path) -> dict[str, Any]:
    """Returns the row in which DiLoCo has rounds of this many steps."""
    trial = Trial(inner_steps)
    swarms = [result_of(Trial(ROUND_STEPS[inner_steps], seed=seed), keep) for seed in SEEDS]
    rival = DILOCO if inner_steps == TUNED_STEPS else diloco_at(DILOCO_RATE)
    diloco = rival.best_result(trial)
    one_machine = ONE_MACHINE.best_result(trial)
    data_parallel = DATA_PARALLEL.best_result(trial)
    loss = fmean(swarm["loss"] for swarm in swarms)
    needed_steps = fmean(steps_to_reach(one_machine["loss"], swarm["curve"]) for swarm in swarms)
    num_bytes = max(swarm["num_bytes"] for swarm in swarms)
    return {
        "diloco_inner_steps": inner_steps,
        "inner_steps": ROUND_STEPS[inner_steps],
        "seeds": len(SEEDS),
        "loss_over_diloco": loss / diloco["loss"],
        "bytes_over_topk256": num_bytes / count_topk256_bytes(trial),
        "loss_over_data_parallel": loss / data_parallel["loss"],
        "times_fewer_steps": trial.num_steps / needed_steps,
        "times_fewer_bytes_than_diloco": diloco["num_bytes"] / num_bytes,
        "loss": loss,
        "loss_by_seed": [swarm["loss"] for swarm in swarms],
        "loss_of_last_weights": fmean(swarm["loss_of_last_weights"] for swarm in swarms),
        "curve": swarms[0]["curve"],
        "rivals": {
            "DiLoCo": _summary_of(diloco),
            "data parallel": _summary_of(data_parallel),
            "one machine": _summary_of(one_machine),
        },
    }


def _summary_of(result: Result) -> Result:
    return {key: result[key] for key in ("loss", "loss_by_rate", "curve")}


def compare_once(trial: Trial, keep: Path) -> dict[str, float]:
    """Returns the losses of one seed of the swarm, and of DiLoCo without new tuning.

    For another model, DiLoCo's rate changes by the same factor as the rate of `init`.
    """
    round_steps = ROUND_STEPS[trial.inner_steps]
    swarm = result_of(replace(trial, inner_steps=round_steps), keep)
    factor = 1.0
    if trial.init:
        usual = result_of(Trial(round_steps, seed=SEEDS[0]), keep)
        factor = swarm["learning_rate"] / usual["learning_rate"]
    diloco = diloco_at(factor * DILOCO_RATE).best_result(trial)
    return {
        "loss": swarm["loss"],
        "learning_rate": swarm["learning_rate"],
        "diloco_loss": diloco["loss"],
        "diloco_learning_rate": diloco["learning_rate"],
        "loss_over_diloco": swarm["loss"] / diloco["loss"],
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="rounds,short,eight,large")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()
    parts = args.only.split(",")
    figures: dict[str, Any] = {}
    with scratch_folder("pretraining") as folder:
        keep = args.keep or folder
        if "rounds" in parts:
            figures["rows"] = [compare_rounds(steps, keep) for steps in ROUND_STEPS]
        if "short" in parts:
            figures["short"] = {"loss": result_of(Trial(5, num_steps=600), keep)["loss"]}
        if "eight" in parts:
            figures["eight"] = compare_once(Trial(30, num_peers=8, num_steps=1000), keep)
        if "large" in parts:
            figures["large"] = compare_once(Trial(30, LARGE_MODEL, num_steps=1000), keep)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
