"""Injects faults into swarms of real processes, for longer than the tests do.

    python -m tests.chaos.all [--minutes 30] [--only kills,liars] [--json]     (make chaos)

Scenarios:
    simulate   500 swarms on virtual time, with crashes, lost messages and full disks (`tests.sim`).
    kills      Every few seconds the host or one of four peers is killed or frozen, and returns.
    service    The host is killed twenty times.
    partition  The tests of `tests/netlab`, which unplug a peer for a while.
    liars      Three of eight peers train in the wrong direction.

Each scenario prints its figures and whether it `holds`. In `kills` and `service`, no restart may
lose a log entry, and all peers must end with the log's weights.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decentra.protocol import log
from tests.altered import altered
from tests.e2e.processes import LocalCluster, final_weights, read_log

NAMES = ("anna", "ben", "cleo", "dora")
FREEZE_S = 10.0
FREEZE_PROBABILITY = 0.3  # otherwise the chosen peer is killed
MAX_DOWNTIME_S = 5.0
NUM_HOST_KILLS = 20
NUM_HONEST = 5
NUM_LIARS = 3
NUM_ROUNDS_WITH_LIARS = 60
MAX_LOSS_RATIO = 1.05  # with liars over without them


class FaultySwarm:
    """A host and its trainers, with a check that the log survives each kill of the host."""

    def __init__(self, cluster: LocalCluster, names: Sequence[str], *settings: str) -> None:
        self.cluster = cluster
        self.run = cluster.init(*settings)
        self.host = cluster.host(self.run).start()
        self.invite = cluster.invite_of(self.host)
        self.peers = [cluster.peer("join", self.invite, name).start() for name in names]
        self._log_at_last_kill: list[log.NumberedEntry] = []
        self._is_log_intact = True
        self.wait_for_all_deltas()

    def wait_for_all_deltas(self) -> None:
        self.cluster.wait_for_deltas(self.invite, *(peer.name for peer in self.peers))

    def kill_host(self) -> None:
        self.host.kill()
        entries = read_log(self.run)
        if entries[: len(self._log_at_last_kill)] != self._log_at_last_kill:
            self._is_log_intact = False
        self._log_at_last_kill = entries

    def restart_host(self) -> None:
        self.cluster.restart_host(self.host, self.run, self.invite)

    def finish(self) -> dict[str, Any]:
        """Stops the run, and reports whether the log and all weights are as they must be."""
        self.cluster.run("stop", self.run.root)
        exit_codes = [peer.exit_code(180) for peer in self.peers]
        entries = read_log(self.run)
        weights = final_weights(entries)
        have_log_weights = all(peer.last_json().get("weights") == weights for peer in self.peers)
        is_one_model = have_log_weights and not any(exit_codes)
        return {
            "is_one_model": is_one_model,
            "entries": len(entries),
            "is_log_whole": self._is_log_intact,
            "holds": is_one_model and self._is_log_intact,
        }


def kill_at_random(cluster: LocalCluster, minutes: float) -> dict[str, Any]:
    """Also reports the median time from a kill until all peers contribute again."""
    swarm = FaultySwarm(cluster, NAMES, "rounds.min_interval_s=0.5")
    rng = random.Random(0)
    recoveries_s: list[float] = []
    end_s = time.monotonic() + 60 * minutes
    while time.monotonic() < end_s:
        victim = rng.choice([swarm.host, *swarm.peers])
        start_s = time.monotonic()
        if victim is swarm.host:
            swarm.kill_host()
            swarm.restart_host()
        elif rng.random() < FREEZE_PROBABILITY:
            victim.signal(signal.SIGSTOP)
            time.sleep(FREEZE_S)
            victim.signal(signal.SIGCONT)
            continue
        else:
            victim.kill()
            time.sleep(rng.uniform(0, MAX_DOWNTIME_S))
            victim.start()
        swarm.wait_for_all_deltas()
        recovery_s = time.monotonic() - start_s
        recoveries_s.append(recovery_s)
        report(f"kill {len(recoveries_s)}: {victim.name}; all are back after {recovery_s:.0f} s")
    figures = {"kills": len(recoveries_s), "all_back_s": statistics.median(recoveries_s)}
    return swarm.finish() | figures


def kill_host_repeatedly(cluster: LocalCluster) -> dict[str, Any]:
    """Also reports the longest time from a restart until the next round."""
    swarm = FaultySwarm(cluster, NAMES[:2])
    waits_s = []
    for _ in range(NUM_HOST_KILLS):
        swarm.kill_host()
        goal = swarm.host.num_rounds() + 1
        swarm.restart_host()
        start_s = time.monotonic()
        cluster.wait_for_rounds(swarm.host, goal - swarm.host.num_rounds())
        waits_s.append(time.monotonic() - start_s)
    return swarm.finish() | {"kills": NUM_HOST_KILLS, "next_round_s": max(waits_s)}


def loss_with_liars(folder: Path, num_liars: int) -> float:
    """Returns the held-out loss of a run in which liars join the honest peers."""
    num_peers = NUM_HONEST + num_liars
    with LocalCluster(folder) as cluster:
        run = cluster.init(
            "placement.experts_per_peer=4",
            f"stop.rounds={NUM_ROUNDS_WITH_LIARS}",
            "rounds.min_interval_s=0",
        )
        invite = cluster.invite_of(cluster.host(run).start())
        peers = []
        for index in range(num_peers):
            peer = cluster.peer("join", invite, f"p{index}", "--min-peers", str(num_peers))
            if index >= NUM_HONEST:
                peer.module = altered(climbs=1)
            peers.append(peer.start())
        for peer in peers:
            peer.exit_code(900)
        cluster.run("pull", invite, folder / "model")
        return cluster.run("model", "eval", folder / "model")["loss"]


def compare_with_liars(folder: Path) -> dict[str, Any]:
    honest_loss = loss_with_liars(folder / "honest", num_liars=0)
    attacked_loss = loss_with_liars(folder / "attacked", NUM_LIARS)
    return {
        "loss": {"honest": honest_loss, "attacked": attacked_loss},
        "holds": attacked_loss < MAX_LOSS_RATIO * honest_loss,
    }


def run_module(*args: str) -> dict[str, Any]:
    """Runs `python -m ARGS` as a scenario, which holds if the exit code is 0."""
    result = subprocess.run([sys.executable, "-m", *args], stdout=subprocess.PIPE, text=True)
    last_line = result.stdout.strip().rpartition("\n")[2]
    output = json.loads(last_line) if last_line.startswith("{") else last_line
    return {"output": output, "holds": result.returncode == 0}


def report(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=30, help="the duration of 'kills'")
    parser.add_argument("--seeds", type=int, default=500, help="the swarms of 'simulate'")
    parser.add_argument("--only", default="simulate,kills,service,partition,liars")
    parser.add_argument("--json", action="store_true", help="end with one JSON object")
    return parser.parse_args()


def main() -> int:
    args = parse_args()
    scenarios = {
        "simulate": lambda _: run_module("tests.sim", "--seeds", str(args.seeds), "--json"),
        "kills": lambda cluster: kill_at_random(cluster, args.minutes),
        "service": kill_host_repeatedly,
        "partition": lambda _: run_module("pytest", "-q", "-m", "netlab", "tests/netlab"),
        "liars": lambda cluster: compare_with_liars(cluster.root),
    }
    results = {}
    for name in args.only.split(","):
        report(f"{name} ...")
        with (
            tempfile.TemporaryDirectory(prefix="decentra-chaos-") as folder,
            LocalCluster(Path(folder)) as cluster,
        ):
            results[name] = scenarios[name](cluster)
        print(f"{name}: {json.dumps(results[name])}", flush=True)

    is_ok = all(result["holds"] for result in results.values())
    if args.json:
        print(json.dumps({"ok": is_ok, "results": results}))
    return 0 if is_ok else 1


if __name__ == "__main__":
    sys.exit(main())
