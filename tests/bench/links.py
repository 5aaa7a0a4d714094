"""Compares pretraining with decentra, DiLoCo and SparseLoCo on equal links.

    python -m tests.bench.links [--json] [--keep DIR] [--short]

A link is a budget of bytes per step, in each direction. It is what decentra's peers send and
receive. `links_trial` describes a training, and `links_search.txt` lists the runs by which most
settings were chosen. With four peers the rivals keep their settings for 16, and DiLoCo's on the
slowest link are a guess.

With 16 peers, decentra and its closest rival have two seeds, and all other runs have one. The
benchmark takes two hours on a core with bf16, and up to seven on others. It needs a C++ compiler
for `torch.compile`. `--short` takes about two thirds of that: it has only 16 peers with decentra
and its closest rival.

A *speed-up* is the number of steps that one machine needs to reach a loss, over the steps of each
peer. For 16 peers, the result has:

    worst_over_best_rival  decentra's speed-up over the best rival's, on the link where it is lowest
    fast_speedup           decentra's speed-up on the fastest link
    seeds                  the fewest seeds of decentra or the best rival on any link
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean

from tests.bench.commands import scratch_folder
from tests.bench.links_trial import NUM_STEPS, Arm, Bench, open_bench
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.pretraining_trial import SEEDS, Result, mean_of

CROWD = 16
MAX_EXCESS = 1.2  # A rival may exceed a budget by this factor, since its rounds are few.

decentra = partial(Arm, updates="int2")
diloco = partial(Arm, "rival")
sparseloco = partial(Arm, "rival", error_decay=0.05)

LINKS = (
    {
        "decentra": decentra(inner_steps=43, codec="topk128"),
        "SparseLoCo": sparseloco(
            inner_steps=15, codec="topk32", updates="topk512", lr=0.008, outer_lr=3.0
        ),
        "DiLoCo": diloco(inner_steps=333, codec="int2", updates="int8", lr=0.008, momentum=0.3),
    },
    {
        "decentra": decentra(inner_steps=25, codec="topk512"),
        "SparseLoCo": sparseloco(
            inner_steps=9, codec="topk128", updates="topk512", lr=0.006, outer_lr=2.5
        ),
        "DiLoCo": diloco(inner_steps=83, codec="int2", updates="int4", lr=0.008, momentum=0.6),
    },
    {
        "decentra": decentra(inner_steps=5, codec="topk512"),
        "SparseLoCo": sparseloco(
            inner_steps=5, codec="topk512", updates="int2", lr=0.01, outer_lr=2.2
        ),
        "DiLoCo": diloco(inner_steps=16, codec="int2", updates="int4", lr=0.008, momentum=0.6),
    },
)
CEILINGS = {
    "DiLoCo in fp32": diloco(lr=0.006, momentum=0.7, delay=0.0),
    "data parallelism": Arm("rival", num_peers=1, batch_size=4 * CROWD, lr=0.02),
}
CLOSEST = ("decentra", "SparseLoCo")
ONE_MACHINE_RATES_BY_STEPS = {1000: 0.005, 2000: 0.005, 4000: 0.004, 8000: 0.0035}


def speedup_of(loss: float, one_machine: Mapping[int, float]) -> float:
    """Returns the steps that one machine needs for a loss, over those of each peer.

    Args:
        loss: The final loss of a run of `NUM_STEPS` steps.
        one_machine: Its final loss by the steps of its run. It is interpolated over their log.
            A loss beyond all of them counts as the shortest or the longest run.
    """
    for (start, start_loss), (end, end_loss) in pairwise(one_machine.items()):
        if end_loss <= loss:
            fraction = max(0.0, start_loss - loss) / (start_loss - end_loss)
            return start * math.pow(end / start, fraction) / NUM_STEPS
    return max(one_machine) / NUM_STEPS


def check_budget(rival: Result, own: Result) -> None:
    """Ends the benchmark if a rival has sent or received more than decentra."""
    for key in ("up_bytes_per_step", "down_bytes_per_step"):
        if rival[key] > MAX_EXCESS * own[key]:
            raise SystemExit(f"{rival['arm']} has {rival[key]:.0f} {key}, not {own[key]:.0f}")


def summarise(links: Sequence[Mapping[str, Result]]) -> Result:
    """Returns the figures of the module's docstring, from the rows of each link, slowest first."""
    ratios = []
    seeds = []
    for rows in links:
        own = rows["decentra"]
        rivals = [row for name, row in rows.items() if name != "decentra"]
        best = max(rivals, key=lambda row: row["speedup"])
        ratios.append(own["speedup"] / best["speedup"])
        seeds += [len(row["loss_by_seed"]) for row in (own, best)]
    return {
        "seeds": min(seeds),
        "worst_over_best_rival": min(ratios),
        "fast_speedup": links[-1]["decentra"]["speedup"],
    }


def compare(bench: Bench, *, is_short: bool = False) -> Result:
    repeated = [arms[name] for arms in LINKS for name in CLOSEST]
    methods = CLOSEST if is_short else tuple(LINKS[0])

    def results_of(arm: Arm) -> list[Result]:
        seeds = SEEDS if arm in repeated else SEEDS[:1]
        return [bench.result_of(replace(arm, seed=seed)) for seed in seeds]

    one_machine = {}
    for num_steps, lr in ONE_MACHINE_RATES_BY_STEPS.items():
        arm = Arm("rival", num_peers=1, lr=lr, num_steps=num_steps)
        one_machine[num_steps] = mean_of(
            [bench.result_of(replace(arm, seed=seed)) for seed in SEEDS]
        )

    def row_of(arm: Arm) -> Result:
        results = results_of(arm)
        traffic = {
            key: fmean(result.get(key, 0) for result in results)
            for key in ("up_bytes_per_step", "down_bytes_per_step")
        }
        return traffic | {
            "arm": str(arm),
            "inner_steps": arm.inner_steps,
            "codec": arm.codec,
            "loss": mean_of(results),
            "loss_by_seed": [result["loss"] for result in results],
            "speedup": speedup_of(mean_of(results), one_machine),
        }

    by_peers: dict[int, list[dict[str, Result]]] = {}
    for num_peers in [CROWD] if is_short else [CROWD, 4]:
        by_peers[num_peers] = []
        for arms in LINKS:
            rows = {name: row_of(replace(arms[name], num_peers=num_peers)) for name in methods}
            for row in rows.values():
                check_budget(row, rows["decentra"])
            by_peers[num_peers].append(rows)
    return summarise(by_peers[CROWD]) | {
        "num_steps": NUM_STEPS,
        "num_parameters": bench.num_parameters,
        "by_peers": by_peers,
        "ceilings": {} if is_short else {name: row_of(arm) for name, arm in CEILINGS.items()},
        "one_machine_loss_by_steps": one_machine,
    }


def main() -> None:
    parser = make_parser(__doc__, quick_help="train each method for 10 steps")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    parser.add_argument("--short", action="store_true", help="only the closest comparison")
    args = parser.parse_args()
    with scratch_folder("links") as folder, open_bench(args.keep or folder) as bench:
        if args.quick:
            arms = LINKS[1]
            short = partial(replace, num_peers=2, num_steps=10, inner_steps=5)
            figures = {name: bench.result_of(short(arm)) for name, arm in arms.items()}
        else:
            figures = compare(bench, is_short=args.short)
    print_result({"links": figures, "machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
