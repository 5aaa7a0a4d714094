"""Compares a swarm that trains from scratch with DiLoCo, whose traffic costs no time here.

    python -m tests.bench.pretraining [--json] [--keep DIR] [--only PART,...]

    apart    four peers with a language each and a small model, beside DiLoCo in int8 and pooled;
             for two sets of languages
    large    four peers with 1,000 steps each, and an MoE of 10 M parameters with a BPE tokenizer

The host has a fast uplink, and all else is as `decentra init` chooses. The swarm is scored on what
`pull` writes. The rivals have the same inner optimizer and schedule, and wait for each update. They
are scored on their last weights or on the mean of their last rounds, whichever is better.

The rivals' learning rates and DiLoCo's outer step are from sweeps with the small model, on
validation rows. With the large model, DiLoCo gets the better of two learning rates.
`tests.bench.links` compares the methods on equal links.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.pretraining_trial import SEEDS, TOKENIZER_FILE, Result, Trial, mean_of, result_of
from tests.support import languages
from tests.support.corpus import Text, small_model

RIVAL_SEED = 0
ROUND_STEPS = 30
DILOCO_RATE_FACTOR = 1.57  # Its best learning rate, relative to the one that `init` chooses.

RIVAL_OPTIONS = "--set codec.name=fp32 --set outer.clipping=false --sft warmup_steps=30"
NO_OUTER_STEP = "--set outer.optimizer=mean --set outer.lr=1"
# A CPU cannot afford the batch that `init` would choose. The rate is the one for this batch.
LARGE_MODEL = (
    f"--tokenizer {TOKENIZER_FILE} --set model.config.moe_intermediate_size=640"
    " --sft max_length=128 --sft per_device_train_batch_size=4"
)

FOUR_PEER_DILOCO = (
    "--set outer.optimizer=nesterov --set outer.lr=1 --set outer.options.momentum=0.4"
)

SMALL_MODEL = small_model(8)
APART = Trial(25, SMALL_MODEL, num_steps=1000, text="languages")
APART_DILOCO_RATE = 0.008
APART_POOLED_RATE = 0.004


def rival_result_of(trial: Trial, folder: Path) -> Result:
    """Returns a result whose loss is that of the better of the last and the averaged weights."""
    result = result_of(trial, folder)
    return result | {"loss": min(result["loss_of_last_weights"], result["loss_of_average"])}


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


def compare_once(trial: Trial, keep: Path) -> dict[str, float]:
    """Returns the losses of one seed of the swarm, and of DiLoCo without new tuning."""
    swarm = result_of(trial, keep)
    dilocos = []
    for factor in (1, DILOCO_RATE_FACTOR):
        rate = f"--sft learning_rate={factor * swarm['learning_rate']:.2g}"
        init = f"{trial.init} {RIVAL_OPTIONS} {FOUR_PEER_DILOCO} {rate}"
        rival = replace(trial, init=init, seed=RIVAL_SEED, update_delay=0.0)
        dilocos.append(rival_result_of(rival, keep))
    diloco = min(dilocos, key=lambda result: result["loss"])
    return {
        "loss": swarm["loss"],
        "learning_rate": swarm["learning_rate"],
        "diloco_loss": diloco["loss"],
        "diloco_learning_rate": diloco["learning_rate"],
        "loss_over_diloco": swarm["loss"] / diloco["loss"],
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="apart,large")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()
    parts = args.only.split(",")
    figures: dict[str, Any] = {}
    with scratch_folder("pretraining") as folder:
        keep = args.keep or folder
        if "apart" in parts:
            figures["apart"] = [compare_apart(text, keep) for text in languages.SETS]
        if "large" in parts:
            figures["large"] = compare_once(Trial(ROUND_STEPS, LARGE_MODEL, num_steps=1000), keep)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
