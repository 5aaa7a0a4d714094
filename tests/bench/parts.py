"""Peers with different texts train one small mixture of experts, in a swarm of real processes. Is
the whole, with each peer's version, better than it?

    python -m tests.bench.parts [--draw docs/whole.png] [--json] [--seeds 3] [--peers 4] [--merges 48] [--common-text 0.0] [--set data.seq_len=512 ...]

common, whole   held-out loss over the four embedded domains, nats per byte, mean over the seeds: of the model that all peers have, and of that model with the
                experts of the peer whom the 512 bytes before each window choose. Both read the same windows
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.bench.facts import CLI, HOST, run, say
from tests.bench.lab import DOMAINS
from tests.bench.measure import arguments, machine, show

# a model whose experts all fit any peer; fast lines, on which the common model is at its best
SETTINGS = (
    "model.config.num_experts=4",
    "placement.experts_per_peer=4",
    "rounds.up=1gbit",
    "rounds.every_s=0",
    "rounds.inner_steps=10",
    "train.batch_size=4",
)


def one(folder: Path, seed: int, options: argparse.Namespace) -> dict[str, Any]:
    """Losses after one run."""
    settings = [*SETTINGS, f"seed={seed}", f"stop.rounds={options.merges}", *(options.set or ())]
    run("init", str(folder / "run"), *(word for setting in settings for word in ("--set", setting)))
    host = subprocess.Popen(
        [*CLI, "host", str(folder / "run"), *HOST, "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    try:
        assert host.stdout is not None
        invite = json.loads(host.stdout.readline())["invite"]

        def peer(number: int) -> None:
            text = (
                "--domain",
                DOMAINS[number % len(DOMAINS)],
                "--shared-fraction",
                str(options.common_text),
            )
            run("join", invite, "--name", f"{number}", "--min-peers", str(options.peers), *text)

        with ThreadPoolExecutor(options.peers) as pool:
            list(pool.map(peer, range(options.peers)))
        run("pull", invite, str(folder / "whole"), "--ensemble")
        said = subprocess.run(
            [*CLI, "model", "eval", str(folder / "whole"), "--json"],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        found = json.loads(said.splitlines()[-1])
        texts = {
            name: (found["loss_of_common_per_domain"][name], loss)
            for name, loss in found["loss_per_domain"].items()
        }
        return {"common": found["loss_of_common"], "whole": found["loss"], "texts": texts}
    finally:
        host.terminate()
        host.wait()


def draw(path: Path, rows: Sequence[Mapping[str, tuple[float, float]]]) -> None:
    """Losses on each text, mean over the seeds."""
    from matplotlib.figure import Figure

    figure = Figure((7, 2.4), layout="constrained")
    axes, names = figure.subplots(), list(rows[0])
    common, whole = (
        [sum(row[name][index] for row in rows) / len(rows) for name in names] for index in (0, 1)
    )
    axes.hlines(range(len(names)), whole, common, color="lightgrey", linewidth=3, zorder=0)
    axes.scatter(
        common, range(len(names)), color="grey", label="the common model, which fits each machine"
    )
    axes.scatter(
        whole,
        range(len(names)),
        color="tab:green",
        label="the whole: whose experts fit the text best go on",
    )
    axes.set_yticks(range(len(names)), names)
    axes.set(
        xlabel="held-out loss on each text, nats per byte; less is better",
        ylim=(len(names) - 0.5, -0.5),
    )
    figure.legend(frameon=False, loc="outside upper center", ncols=2, fontsize="small")
    figure.savefig(path, dpi=120)


def main(options: argparse.Namespace) -> dict[str, Any]:
    seeds, options.merges = (1, 6) if options.quick else (options.seeds, options.merges)
    rows = []
    for seed in range(1, seeds + 1):
        with tempfile.TemporaryDirectory(prefix="decentra-parts-") as scratch:
            os.environ |= {"XDG_STATE_HOME": f"{scratch}/state", "OMP_NUM_THREADS": "1"}
            rows.append({"seed": seed} | one(Path(scratch), seed, options))
        say(str(rows[-1]))
    if options.draw:
        draw(options.draw, [row["texts"] for row in rows])
    mean = {key: sum(row[key] for row in rows) / len(rows) for key in ("common", "whole")}
    return mean | {
        "seeds": seeds,
        "peers": options.peers,
        "merges": options.merges,
        "rows": rows,
        "machine": machine(),
    }


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--merges", type=int, default=48)
    parser.add_argument(
        "--common-text", type=float, default=0.0, help="share of each peer's text that all have"
    )
    parser.add_argument("--set", action="append")
    parser.add_argument("--draw", type=Path, help="write a picture there")


if __name__ == "__main__":
    given = arguments(str(__doc__), None, add_options)
    show(main(given), given.json)
