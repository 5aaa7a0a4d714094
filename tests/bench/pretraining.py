"""Compares a swarm that trains from scratch with DiLoCo, data parallelism and one machine.

    python -m tests.bench.pretraining [--json] [--keep DIR] [--only PART,...]

    rounds   four peers with 1,500 steps each, beside DiLoCo; both have 30 steps a round
    apart    four peers with a language each and a small model, beside DiLoCo in int8 and pooled;
             for two sets of languages
    plans    sparser deltas beside fewer experts; see `tests.bench.plans`
    scaling  4, 16 and 32 peers with a small model and 1,000 steps each, 16 on slow uplinks, and 4
             with 12 that are a fifth as fast; beside one machine, and DiLoCo and data parallelism
             on 16
    long     like `rounds`, with 100 steps a round
    large    four peers with 1,000 steps each, and an MoE of 10 M parameters with a BPE tokenizer

The host has a fast uplink, and all else is as `decentra init` chooses. The swarm is scored on what
`pull` writes. The rivals have the same inner optimizer and schedule, and wait for each update. They
are scored on their last weights or on the mean of their last rounds, whichever is better.

The rivals' learning rates and DiLoCo's outer step are from sweeps with the small model, on
validation rows. With the default model and with 16 peers, DiLoCo gets the better of two settings.
`rounds` and `long` have:
    loss_over_diloco         the swarm's final loss, as the mean over the seeds, over DiLoCo's
    times_fewer_steps        the steps of one machine with one peer's batch, over the steps of each
                             peer until `pull` gives that machine's final loss
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from tests.bench import plans
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.pretraining_trial import SEEDS, TOKENIZER_FILE, Result, Trial, mean_of, result_of
from tests.support import languages
from tests.support.corpus import Text, small_model

RIVAL_SEED = 0
ROUND_STEPS = 30
DILOCO_RATE_FACTOR = 1.57  # Its best learning rate, relative to the one that `init` chooses.

RIVAL_OPTIONS = (
    "--set codec.name=fp32 --set outer.clipping=false --sft max_length=128 --sft warmup_steps=30"
)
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

    def best_result(self, swarm: Trial, keep: Path) -> Result:
        """Returns the result with the lowest loss, for the model and the steps of this trial."""
        results = []
        for rate in self.learning_rates:
            batch = f"--sft per_device_train_batch_size={self.batch_size}"
            options = f"{RIVAL_OPTIONS} {self.options} {batch} --sft learning_rate={rate}"
            init = f"{swarm.init} {options}".strip()
            trial = replace(swarm, init=init, seed=RIVAL_SEED, update_delay=0.0)
            if self.is_one_machine:  # its rounds only decide which weights are averaged
                trial = replace(trial, num_peers=1)
            results.append(rival_result_of(trial, keep))
        by_rate = {result["learning_rate"]: result["loss"] for result in results}
        return min(results, key=lambda result: result["loss"]) | {"loss_by_rate": by_rate}


NESTEROV = "--set outer.optimizer=nesterov --set outer.lr=1 --set outer.options.momentum={}"
FOUR_PEER_DILOCO = NESTEROV.format(0.4)
ONE_MACHINE = Rival(NO_OUTER_STEP, 4, (0.003,), is_one_machine=True)

SMALL_MODEL = small_model(8)
APART = Trial(25, SMALL_MODEL, num_steps=1000, text="languages")
APART_DILOCO_RATE = 0.008
APART_POOLED_RATE = 0.004

SCALING = Trial(25, plans.MODEL, num_steps=1000)
SCALING_SEEDS_BY_PEERS = {4: SEEDS, 16: SEEDS, 32: SEEDS[:1]}
SCALING_RIVAL_PEERS = 16
MIXED = replace(SCALING, num_peers=16, num_slow=12, slowdown=5, seed=SEEDS[0])
# These two settings almost tie with four peers.
SCALING_DILOCOS = (Rival(NESTEROV.format(0.7), 4, (0.006,)), Rival(FOUR_PEER_DILOCO, 4, (0.008,)))
DATA_PARALLEL = Rival(NO_OUTER_STEP, 4 * SCALING_RIVAL_PEERS, (0.02,), is_one_machine=True)
ONE_MACHINE_RATES_BY_STEPS = {1000: 0.005, 2000: 0.005, 4000: 0.004, 8000: 0.0035, 16_000: 0.0025}


def rival_result_of(trial: Trial, folder: Path) -> Result:
    """Returns a result whose loss is that of the better of the last and the averaged weights."""
    result = result_of(trial, folder)
    return result | {"loss": min(result["loss_of_last_weights"], result["loss_of_average"])}


def diloco_beside(swarm: Result) -> Rival:
    rate = swarm["learning_rate"]
    return Rival(FOUR_PEER_DILOCO, 4, [rate, float(f"{DILOCO_RATE_FACTOR * rate:.2g}")])


def steps_to_reach(loss: float, curve: Sequence[Sequence[float]]) -> float:
    """Interpolates where a curve of steps and losses falls to `loss`; infinity if it never does."""
    for (start, start_loss), (end, end_loss) in pairwise(curve):
        if end_loss <= loss:
            fraction = max(0.0, start_loss - loss) / (start_loss - end_loss)
            return start + (end - start) * fraction
    return math.inf


def compare_rounds(inner_steps: int, seeds: Sequence[int], keep: Path) -> dict[str, Any]:
    """Returns the row in which rounds have this many steps."""
    trial = Trial(inner_steps)
    swarms = [result_of(replace(trial, seed=seed), keep) for seed in seeds]
    diloco = diloco_beside(swarms[0]).best_result(trial, keep)
    one_machine = ONE_MACHINE.best_result(Trial(ROUND_STEPS), keep)
    loss = fmean(swarm["loss"] for swarm in swarms)
    needed_steps = fmean(steps_to_reach(one_machine["loss"], swarm["curve"]) for swarm in swarms)
    num_bytes = max(swarm["num_bytes"] for swarm in swarms)
    return {
        "inner_steps": inner_steps,
        "num_steps": trial.num_steps,
        "seeds": len(seeds),
        "loss_over_diloco": loss / diloco["loss"],
        "times_fewer_steps": trial.num_steps / needed_steps,
        "times_fewer_bytes_than_diloco": diloco["num_bytes"] / num_bytes,
        "loss": loss,
        "loss_by_seed": [swarm["loss"] for swarm in swarms],
        "loss_of_average": mean_of(swarms, "loss_of_average"),
        "curve": swarms[0]["curve"],
        "rivals": {
            "DiLoCo": _summary_of(diloco),
            "one machine": _summary_of(one_machine),
        },
    }


def _summary_of(result: Result) -> Result:
    return {key: result[key] for key in ("loss", "loss_by_rate", "curve")}


def compare_apart(text: Text, keep: Path) -> Result:
    """Returns the losses when each peer has another language."""
    trials = [replace(APART, text=text, seed=seed) for seed in SEEDS]
    swarms = [result_of(trial, keep) for trial in trials]

    def rival(options: str, rate: float, **changes: int) -> Result:
        init = f"{APART.init} {options} --set outer.clipping=false --sft learning_rate={rate}"
        return rival_result_of(replace(trials[0], init=init, update_delay=0.0, **changes), keep)

    diloco = rival(f"{FOUR_PEER_DILOCO} --set codec.name=int8", APART_DILOCO_RATE)
    pooled = rival(
        f"{NO_OUTER_STEP} --set codec.name=fp32",
        APART_POOLED_RATE,
        num_peers=1,
        num_steps=APART.num_peers * APART.num_steps,
    )
    return {
        "languages": languages.SETS[text],
        "seeds": len(SEEDS),
        "loss": mean_of(swarms),
        "diloco_loss": diloco["loss"],
        "pooled_loss": pooled["loss"],
        "times_fewer_bytes_than_diloco": diloco["num_bytes"] / mean_of(swarms, "num_bytes"),
        "loss_by_seed": [swarm["loss"] for swarm in swarms],
        "loss_of_average": mean_of(swarms, "loss_of_average"),
    }


def speedup_of(loss: float, one_machine: Mapping[int, float]) -> float:
    """Returns the steps that one machine needs for a loss, over those of each peer.

    Args:
        loss: The final loss of a run of `SCALING.num_steps` steps.
        one_machine: Its final loss by the steps of its run. It is interpolated over their log.
            A loss below all of them counts as the longest run.
    """
    curve = [(math.log(num_steps), final_loss) for num_steps, final_loss in one_machine.items()]
    return min(math.exp(steps_to_reach(loss, curve)), max(one_machine)) / SCALING.num_steps


def compare_scaling(keep: Path) -> Result:
    """Returns the losses by the number of peers, with a home host, and with a slow majority."""
    losses_by_peers = {}
    for num_peers, seeds in SCALING_SEEDS_BY_PEERS.items():
        # A fast host lets all peers send in each round, and `plans.MODEL` only 16.
        init = SCALING.init if num_peers <= plans.NUM_PEERS else small_model(plans.NUM_EXPERTS)
        trials = [replace(SCALING, init=init, num_peers=num_peers, seed=seed) for seed in seeds]
        losses_by_peers[num_peers] = [result_of(trial, keep)["loss"] for trial in trials]
    loss_by_peers = {num_peers: fmean(losses) for num_peers, losses in losses_by_peers.items()}
    mixed = [result_of(MIXED, keep)]
    slow_links, home_host = (
        plans.summarise(plans.on_host(plans.ALL_EXPERTS, host), keep) for host in ("fast", "home")
    )

    crowd = replace(SCALING, num_peers=SCALING_RIVAL_PEERS)
    dilocos = [rival.best_result(crowd, keep) for rival in SCALING_DILOCOS]
    diloco = min(dilocos, key=lambda result: result["loss"])
    parallel = DATA_PARALLEL.best_result(crowd, keep)
    one_machine = {}
    for num_steps, rate in ONE_MACHINE_RATES_BY_STEPS.items():
        rival = replace(ONE_MACHINE, learning_rates=[rate])
        trial = replace(SCALING, num_steps=num_steps)
        one_machine[num_steps] = rival.best_result(trial, keep)["loss"]
    speedup = partial(speedup_of, one_machine=one_machine)
    return {
        "seeds": len(SEEDS),
        "num_steps": SCALING.num_steps,
        "loss_by_peers": loss_by_peers,
        "diloco_loss": diloco["loss"],
        "mixed_loss": mean_of(mixed),
        "slow_links_loss_by_seed": slow_links["loss_by_seed"],
        "home_host_loss_by_seed": home_host["loss_by_seed"],
        "parallel_loss": parallel["loss"],
        "speedup_by_peers": {num_peers: speedup(loss) for num_peers, loss in loss_by_peers.items()},
        "diloco_speedup": speedup(diloco["loss"]),
        "mixed_speedup": speedup(mean_of(mixed)),
        "slow_links_speedup": speedup(slow_links["loss"]),
        "home_host_speedup": speedup(home_host["loss"]),
        "parallel_speedup": speedup(parallel["loss"]),
        "one_machine_loss_by_steps": one_machine,
        "loss_by_peers_and_seed": losses_by_peers,
        "mixed_loss_by_seed": [result["loss"] for result in mixed],
    }


def compare_once(trial: Trial, keep: Path) -> dict[str, float]:
    """Returns the losses of one seed of the swarm, and of DiLoCo without new tuning."""
    swarm = result_of(trial, keep)
    diloco = diloco_beside(swarm).best_result(trial, keep)
    return {
        "loss": swarm["loss"],
        "learning_rate": swarm["learning_rate"],
        "diloco_loss": diloco["loss"],
        "diloco_learning_rate": diloco["learning_rate"],
        "loss_over_diloco": swarm["loss"] / diloco["loss"],
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="rounds,apart,plans,scaling,long,large")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    parser.add_argument(
        "--seeds", type=int, choices=(1, 2), default=len(SEEDS), help="of `rounds` and `long`"
    )
    args = parser.parse_args()
    seeds = SEEDS[: args.seeds]
    parts = args.only.split(",")
    figures: dict[str, Any] = {}
    with scratch_folder("pretraining") as folder:
        keep = args.keep or folder
        if "rounds" in parts:
            figures["rows"] = [compare_rounds(ROUND_STEPS, seeds, keep)]
        if "apart" in parts:
            figures["apart"] = [compare_apart(text, keep) for text in languages.SETS]
        if "plans" in parts:
            figures["plans"] = plans.compare_plans(keep)
        if "scaling" in parts:
            figures["scaling"] = compare_scaling(keep)
        if "long" in parts:
            figures["long"] = compare_rounds(100, seeds, keep)
        if "large" in parts:
            figures["large"] = compare_once(Trial(ROUND_STEPS, LARGE_MODEL, num_steps=1000), keep)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
