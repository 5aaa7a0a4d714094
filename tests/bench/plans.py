"""Compares two ways to fit a run to slow uplinks: sparser deltas, or fewer experts on each peer.

    python -m tests.bench.plans [--json] [--keep DIR] [--only fast,home,memory]

16 peers train an MoE with 16 experts for about 1,000 steps each. The baseline is the plan of commit
80b2d0c6 for slow uplinks: each peer trains one expert, and sends `topk512` every 25 steps. In the
default plan on a public dataset, each peer trains all experts, and sends `topk128`. Its rounds are
as much longer as it needs to upload no more per step.

    fast    the host sends `int2` updates
    home    the host sends `topk512` updates
    memory  four peers, which can hold 4, 4, 8 and 16 experts, beside four that hold 4 each

Each ratio is of the mean held-out losses over the seeds. The codecs were chosen with seed 7, on
validation rows.
"""

from dataclasses import replace
from pathlib import Path

from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.pretraining import SEEDS, mean_of, result_of
from tests.bench.pretraining_trial import Result, Trial
from tests.support.corpus import small_model

NUM_PEERS = NUM_EXPERTS = 16
MODEL = f"{small_model(NUM_EXPERTS)} --set rounds.max_senders={NUM_PEERS}"
UPDATE_CODECS = {"fast": "int2", "home": "topk512"}
UPDATE_DELAYS = {"fast": 0.24, "home": 0.3}
ONE_EXPERT = Trial(25, f"{MODEL} --set codec.name=topk512", 0, NUM_PEERS, 1000, num_own=1)
ALL_EXPERTS = Trial(43, f"{MODEL} --set codec.name=topk128", 0, NUM_PEERS, 989, num_own=NUM_EXPERTS)
SMALLEST_SHARES = Trial(25, MODEL, num_peers=4, num_steps=1000, num_own=4)
MIXED_SHARES = replace(SMALLEST_SHARES, shares=(4, 4, 8, 16))


def summarise(trial: Trial, keep: Path) -> Result:
    results = [result_of(replace(trial, seed=seed), keep) for seed in SEEDS]
    delta_bytes = mean_of(results, "delta_bytes")
    return {
        "loss": mean_of(results),
        "loss_by_seed": [result["loss"] for result in results],
        "inner_steps": trial.inner_steps,
        "up_bytes_per_step": delta_bytes / trial.num_peers / trial.num_steps,
        "host_down_bytes": delta_bytes,
        "host_up_bytes": mean_of(results, "num_bytes") - delta_bytes,
    }


def compare_plans(host: str, keep: Path) -> Result:
    def on_host(trial: Trial) -> Result:
        init = f"{trial.init} --set codec.updates={UPDATE_CODECS[host]}"
        return summarise(replace(trial, init=init, update_delay=UPDATE_DELAYS[host]), keep)

    return {"default": on_host(ALL_EXPERTS), "previous": on_host(ONE_EXPERT)}


def compare_memory(keep: Path) -> Result:
    return {"default": summarise(MIXED_SHARES, keep), "previous": summarise(SMALLEST_SHARES, keep)}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="fast,home,memory")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    args = parser.parse_args()
    figures: Result = {"seeds": len(SEEDS)}
    with scratch_folder("plans") as folder:
        keep = args.keep or folder
        for part in args.only.split(","):
            arms = compare_memory(keep) if part == "memory" else compare_plans(part, keep)
            prefix = "" if part == "fast" else f"{part}_"
            ratio = arms["default"]["loss"] / arms["previous"]["loss"]
            figures |= {f"{prefix}loss_over_previous": ratio, part: arms}
    print_result({"plans": figures, "machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
