"""Trains from scratch with real processes on loopback, with four experts at each peer.

    python -m tests.bench.pretraining_real [--json] [--only killed,endurance] [--init OPTIONS]

    killed      four peers in rounds of 30 steps, of which one is killed and started again, beside
                the simulation of that run without a fault. Both train on the same number of tokens
    endurance   two peers to the end of the budget, with each peer's memory along the way

`--init` gives the second part further options, such as a smaller model.
"""

from __future__ import annotations

import shlex
import time
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from decentra.runs.run_dir import RunDir
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, tree_memory_bytes
from tests.bench.pretraining_trial import Trial, run_trial, text_bytes_of, write_texts
from tests.netlab.crowd_swarm import cut_power
from tests.support.processes import Command, LocalCluster

KILLED = Trial(inner_steps=30, num_steps=600)
TOKENS_PER_STEP = 512  # of each of four peers, as `init` chooses
KILL_AT_PROGRESS = 0.4
ENDURANCE_PEER_BYTES = 3_000_000
DEADLINE_S = 10_000.0
POLL_S = 5.0


def start_peers(cluster: LocalCluster, invite: str, files: dict[str, Path]) -> list[Command]:
    """Starts the peers in turn, so that they get the experts that they have in a simulation."""
    peers = []
    for name, file in files.items():
        peers.append(cluster.peer("join", invite, name, "--data", str(file)).start())
        cluster.wait_for(name, lambda: len(cluster.status(invite)["peers"]) > len(peers), 600, 1.0)
    return peers


def pulled_loss(cluster: LocalCluster, invite: str, held_out: Path) -> float:
    model = cluster.root / "model"
    cluster.run("pull", invite, model)
    scores = cluster.run("eval", model, "--data", held_out)
    return scores["loss"]


def train_with_a_kill(folder: Path, trial: Trial) -> dict[str, Any]:
    """Trains on the tokens of a trial with real peers. One is killed and started again."""
    run_dir = RunDir(folder / "run")
    num_tokens = trial.num_peers * trial.num_steps * TOKENS_PER_STEP
    options = ["--set", f"stop.tokens={num_tokens}", *trial.options()]
    with LocalCluster(folder) as cluster:
        cluster.run("init", run_dir.root, *options)
        files, held_out = write_texts(folder, trial.num_peers, text_bytes_of(trial, run_dir))
        invite = cluster.invite_of(cluster.host(run_dir).start())
        peers = start_peers(cluster, invite, files)

        def is_due() -> bool:
            return cluster.status(invite)["progress"] >= KILL_AT_PROGRESS

        cluster.wait_for("the time to kill", is_due, DEADLINE_S, POLL_S)
        round_steps = [peer["round_steps"] for peer in cluster.status(invite)["peers"]]
        cut_power(peers[0])
        peers[0].start()
        results = [peer.wait_for_success(DEADLINE_S) for peer in peers]
        status = cluster.status(invite)
        loss = pulled_loss(cluster, invite, held_out)
    return {
        "loss": loss,
        "has_equal_weights": all(each["weights"] == results[0]["weights"] for each in results),
        "steps": trial.num_steps,
        "rounds": status["num_rounds"],
        "tokens_over_budget": status["num_tokens"] / num_tokens,
        "round_steps": median(filter(None, round_steps)),
    }


def measure_killed(folder: Path) -> dict[str, Any]:
    real = train_with_a_kill(folder, KILLED)
    num_tokens = KILLED.num_peers * KILLED.num_steps * TOKENS_PER_STEP
    simulated = run_trial(replace(KILLED, init=f"--set stop.tokens={num_tokens}", seed=0))["loss"]
    return real | {"simulated_loss": simulated, "loss_over_simulated": real["loss"] / simulated}


def measure_endurance(folder: Path, options: str) -> dict[str, Any]:
    run_dir = RunDir(folder / "run")
    with LocalCluster(folder) as cluster:
        created = cluster.run(
            "init", run_dir.root, "--peers", "2", "--num-experts", "4", *shlex.split(options)
        )
        files, held_out = write_texts(folder, 2, ENDURANCE_PEER_BYTES)
        host = cluster.host(run_dir).start()
        invite = cluster.invite_of(host)
        peers = start_peers(cluster, invite, files)
        processes = {"host": host, "peer": peers[0]}
        quarters: list[dict[str, Any]] = []
        while all(peer.is_running for peer in peers):
            status = cluster.status(invite)
            if status["progress"] >= 0.24 * (len(quarters) + 1):
                memory = {
                    f"{name}_bytes": tree_memory_bytes(command.process.pid)
                    for name, command in processes.items()
                }
                quarters.append({key: status[key] for key in ("loss", "num_idle_experts")} | memory)
            time.sleep(POLL_S)
        results = [peer.wait_for_success(DEADLINE_S) for peer in peers]
        return {
            "init": options,
            "num_parameters": created["num_parameters"],
            "steps": min(result["num_steps"] for result in results),
            "quarters": quarters,
            "loss": pulled_loss(cluster, invite, held_out),
        }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="killed,endurance")
    parser.add_argument("--init", default="", help="options of 'decentra init' for 'endurance'")
    args = parser.parse_args()
    figures: dict[str, Any] = {}
    if "killed" in args.only.split(","):
        with scratch_folder("killed") as folder:
            figures["killed"] = measure_killed(folder)
    if "endurance" in args.only.split(","):
        with scratch_folder("endurance") as folder:
            figures["endurance"] = measure_endurance(folder, args.init)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
