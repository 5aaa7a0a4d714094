"""Compares the common model of a run with the ensemble of its peers' personalised weights.

    python -m tests.bench.parts [--json] [--seeds 3] [--peers 4] [--merges 48] [--common-text 0.0]
                                [--set data.seq_len=512 ...] [--draw docs/ensemble.png]

Real peers with different texts train a small mixture of experts. Both models are evaluated on the
same held-out windows of the four embedded domains.

Figures, in nats per byte, as means over the seeds:
    common  The loss of the model that all peers share.
    whole   The loss of the ensemble. The 512 bytes before a window choose whose experts it uses.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from tests.bench.commands import hosted_run, join_together, run_decentra, scratch_folder
from tests.bench.lab import DOMAINS
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.e2e.command_line import repeat_option

# Every peer trains all experts, and the links are fast, so the common model is at its best.
SETTINGS = (
    "model.config.num_experts=4",
    "placement.experts_per_peer=4",
    "rounds.up=1gbit",
    "rounds.min_interval_s=0",
    "rounds.inner_steps=10",
    "train.batch_size=4",
)


def measure(folder: Path, seed: int, num_rounds: int, args: argparse.Namespace) -> dict[str, Any]:
    """Returns the losses of one run. `texts` has the pair (common, ensemble) for each domain."""
    settings = [*SETTINGS, f"seed={seed}", f"stop.rounds={num_rounds}", *args.set]
    join_options = {}
    for index in range(args.peers):
        domain = DOMAINS[index % len(DOMAINS)]
        join_options[str(index)] = ["--domain", domain, "--shared-fraction", str(args.common_text)]
    with hosted_run(folder / "run", *repeat_option("--set", settings)) as invite:
        join_together(invite, join_options)
        run_decentra("pull", invite, folder / "ensemble", "--ensemble")

    evaluation = run_decentra("model", "eval", folder / "ensemble")
    common = evaluation["common_loss_per_domain"]
    ensemble = evaluation["loss_per_domain"]
    return {
        "seed": seed,
        "common": evaluation["common_loss"],
        "whole": evaluation["loss"],
        "texts": {domain: (common[domain], ensemble[domain]) for domain in ensemble},
    }


def draw(path: Path, rows: Sequence[dict[str, Any]]) -> None:
    """Plots the losses on each domain, as means over the seeds."""
    from matplotlib.figure import Figure

    domains = list(rows[0]["texts"])
    positions = range(len(domains))
    common = [fmean(row["texts"][domain][0] for row in rows) for domain in domains]
    ensemble = [fmean(row["texts"][domain][1] for row in rows) for domain in domains]

    figure = Figure((7, 2.4), layout="constrained")
    axes = figure.subplots()
    axes.hlines(positions, ensemble, common, color="lightgrey", linewidth=3, zorder=0)
    axes.scatter(common, positions, color="grey", label="the common model, which fits each machine")
    axes.scatter(ensemble, positions, color="tab:green", label="the ensemble of all peers' experts")
    axes.set_yticks(positions, domains)
    axes.set_xlabel("held-out loss on each text, nats per byte; lower is better")
    axes.set_ylim(len(domains) - 0.5, -0.5)
    figure.legend(frameon=False, loc="outside upper center", ncols=2, fontsize="small")
    figure.savefig(path, dpi=120)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--merges", type=int, default=48, help="the number of rounds")
    parser.add_argument(
        "--common-text", type=float, default=0.0, help="the fraction of text that all peers share"
    )
    parser.add_argument("--set", action="append", default=[])
    parser.add_argument("--draw", type=Path, help="a file for a plot")
    args = parser.parse_args()

    num_seeds = 1 if args.quick else args.seeds
    num_rounds = 6 if args.quick else args.merges
    rows = []
    for seed in range(1, num_seeds + 1):
        with scratch_folder("parts") as folder:
            rows.append(measure(folder, seed, num_rounds, args))
        report_progress(str(rows[-1]))
    if args.draw:
        draw(args.draw, rows)

    result = {
        "common": fmean(row["common"] for row in rows),
        "whole": fmean(row["whole"] for row in rows),
        "seeds": num_seeds,
        "peers": args.peers,
        "merges": num_rounds,
        "rows": rows,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
