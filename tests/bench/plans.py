"""Compares two ways to fit a run to slow uplinks: sparser deltas, or fewer experts on each peer.

    python -m tests.bench.pretraining --only plans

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

from tests.bench.pretraining_trial import SEEDS, Result, Trial, mean_of, result_of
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


def on_host(trial: Trial, host: str) -> Trial:
    init = f"{trial.init} --set codec.updates={UPDATE_CODECS[host]}"
    return replace(trial, init=init, update_delay=UPDATE_DELAYS[host])


def compare_plans(keep: Path) -> Result:
    pairs = {
        host: (on_host(ALL_EXPERTS, host), on_host(ONE_EXPERT, host)) for host in UPDATE_CODECS
    }
    pairs["memory"] = (MIXED_SHARES, SMALLEST_SHARES)
    figures: Result = {"seeds": len(SEEDS)}
    for name, trials in pairs.items():
        default, previous = (summarise(trial, keep) for trial in trials)
        prefix = "" if name == "fast" else f"{name}_"
        figures[f"{prefix}loss_over_previous"] = default["loss"] / previous["loss"]
        figures[name] = {"default": default, "previous": previous}
    return figures
