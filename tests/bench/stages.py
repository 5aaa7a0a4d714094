"""Measures two parts of a run's plan with real processes on loopback.

python -m tests.bench.stages [--json] [--only cooldown,forecast]

cooldown  two peers pretrain a small model. At half of the budget the run is cooled down over
          an eighth of it. A second run is stopped after as many tokens
forecast  the duration of a round when four peers share the host's uplink of 2 Mbit/s, beside
          the forecast of `init`
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from decentra.protocol.auth.invite import parse_invite
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport.hostnames import split_address
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.pretraining_real import pulled_loss
from tests.bench.pretraining_trial import small_model, write_texts
from tests.support.home_links import HomeLink, home_links
from tests.support.processes import Command, LocalCluster

BUDGET_TOKENS = 3_000_000
PEER_BYTES = 2_000_000
HOST_MBIT = 2
NUM_FORECAST_PEERS = 4
NUM_TIMED_ROUNDS = 10
DEADLINE_S = 1800.0
POLL_S = 0.5


def start_peers(cluster: LocalCluster, invite: str, files: dict[str, Path]) -> list[Command]:
    return [
        cluster.peer("join", invite, name, "--data", str(file), "--through-host").start()
        for name, file in files.items()
    ]


def train_until(folder: Path, num_tokens: int, order: list[str]) -> dict[str, Any]:
    """Gives an order once the log has this many tokens, and scores the model at the run's end."""
    run = RunDir(folder / "run")
    files, held_out = write_texts(folder, 2, PEER_BYTES)
    budget = f"--peers 2 --set stop.tokens={BUDGET_TOKENS} --set rounds.min_interval_s=0.5"
    with LocalCluster(folder) as cluster:
        cluster.run("init", run.root, *shlex.split(f"{small_model(8)} {budget}"))
        invite = cluster.invite_of(cluster.host(run).start())
        peers = start_peers(cluster, invite, files)

        def logged_tokens() -> int:
            return sum(stage["num_tokens"] for stage in cluster.status(invite)["stages"])

        cluster.wait_for("the tokens", lambda: logged_tokens() >= num_tokens, DEADLINE_S, POLL_S)
        command, *options = order
        cluster.run(command, run.root, *options)
        for peer in peers:
            peer.wait_for_success(DEADLINE_S)
        last_round = str(cluster.status(invite)["num_rounds"])
        cluster.run("pull", invite, folder / "last", "--round", last_round)
        return {
            "loss": pulled_loss(cluster, invite, held_out),
            "loss_of_last_weights": cluster.run("eval", folder / "last", "--data", held_out)[
                "loss"
            ],
            "num_tokens": logged_tokens(),
        }


def measure_cooldown() -> dict[str, Any]:
    order = ["stage", "--cooldown", "--tokens", str(BUDGET_TOKENS // 8)]
    with scratch_folder("cooled") as folder:
        cooled = train_until(folder, BUDGET_TOKENS // 2, order)
    with scratch_folder("stopped") as folder:
        stopped = train_until(folder, cooled["num_tokens"], ["stop"])
    return {"cooled": cooled, "stopped": stopped}


def time_of_round(cluster: LocalCluster, num_rounds: Callable[[], int], number: int) -> float:
    cluster.wait_for(f"round {number}", lambda: num_rounds() >= number, DEADLINE_S)
    return time.monotonic()


def measure_forecast() -> dict[str, Any]:
    options = f"--peers {NUM_FORECAST_PEERS} --host-upload {HOST_MBIT}mbit --rounds 1000"
    options += " --sft per_device_train_batch_size=1"  # a CPU then makes its steps within a round
    with scratch_folder("forecast") as folder, LocalCluster(folder) as cluster:
        run = RunDir(folder / "run")
        files, _ = write_texts(folder, NUM_FORECAST_PEERS, PEER_BYTES // 4)
        created = cluster.run("init", run.root, *options.split())
        host = cluster.host(run, "--verbose").start()
        invite = parse_invite(cluster.invite_of(host))
        _, port = split_address(invite.services[0])
        with home_links(port, [HomeLink(20, HOST_MBIT, 100)]) as (throttled_port,):
            throttled = replace(invite, services=(f"127.0.0.1:{throttled_port}",))
            start_peers(cluster, throttled.encode(), files)
            first_s = time_of_round(cluster, host.num_rounds, NUM_TIMED_ROUNDS)
            last_s = time_of_round(cluster, host.num_rounds, 2 * NUM_TIMED_ROUNDS)
    return {
        "round_s": (last_s - first_s) / NUM_TIMED_ROUNDS,
        "forecast_round_s": created["planned_round_s"],
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="cooldown,forecast")
    args = parser.parse_args()
    parts = {"cooldown": measure_cooldown, "forecast": measure_forecast}
    figures = {name: parts[name]() for name in args.only.split(",")}
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
