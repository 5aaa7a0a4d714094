"""Measures what a crowd of trainers costs the host of an async run, over a hundred rounds.

    python -m tests.bench.crowd [--json] [--only simulated,real]

    simulated   the real peers and service on virtual time, see `tests.sim`
    real        `decentra host`, and trainers of `crowd_peer.py` with sidecars. They have one
                invite, and links of 5 to 200 Mbit/s with round trips of 30 to 200 ms

No trainer has an open port, so the host reduces all deltas and sends every update to everybody. In
every fifth round a trainer is killed and started again. A row has the host's figures for one round,
and the fewest deltas that any trainer got into the log.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import psutil
import torch

from decentra import Swarm
from decentra.protocol import log
from decentra.protocol.auth.invite import Invite, parse_invite
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport.hostnames import LOOPBACK, split_address
from tests.bench import crowd_peer
from tests.bench.commands import scratch_folder
from tests.bench.measure import (
    cpu_s_by_pid,
    describe_machine,
    make_parser,
    print_result,
    report_progress,
    tree_memory_bytes,
)
from tests.netlab.crowd_swarm import cut_power
from tests.sim.clock import now, run
from tests.sim.invariants import check_final_weights
from tests.sim.small_run import DENSE, HOST, model_shapes
from tests.sim.world import World
from tests.support.home_links import home_links, mixed_links
from tests.support.processes import Command, LocalCluster, read_log

SIMULATED_SIZES = (25, 200)
REAL_SIZES = (8, 64)
QUICK_SIZE = 4
NUM_ROUNDS = 100
NUM_QUICK_ROUNDS = 10
ROUNDS_PER_KILL = 5
NUM_STARTING_TOGETHER = 8
DEADLINE_S = 600.0

Row = dict[str, Any]


def count_fewest_deltas(entries: Iterable[log.NumberedEntry], num_trainers: int) -> int:
    """Returns how many deltas of the dense parameters the least lucky trainer has in a log."""
    counts = Counter[str]()
    for logged in entries:
        merged = log.merged_deltas_in(logged.entry)
        counts.update(peer for peer, fragment, _ in merged if fragment == DENSE)
    return min(counts.values()) if len(counts) >= num_trainers else 0


# ---------------------------------------------------------------- simulated


async def simulate_crowd(num_trainers: int, num_rounds: int) -> Row:
    """Returns a row. Raises AssertionError if a trainer fails, or ends with other weights."""
    world = World(
        latency_s=0.03,
        step_s=1.0,
        shapes=model_shapes(embedding=(256, 64)),
        admission={"max_peers": num_trainers},
        codec={"name": "topk512"},
        rounds={"inner_steps": 5, "min_interval_s": 5.0, "straggler_timeout_s": 60},
    )
    world.records_offers = False
    world.start_host()
    rng = random.Random(0)
    trainers = []
    for number in range(num_trainers):
        options = {"step_s": rng.uniform(0.25, 1.0), "is_trusted": False, "has_open_port": False}
        trainers.append(world.start(f"t{number}", **options).peer)
    for first, second in combinations(trainers, 2):
        world.cut(first, second)
    await world.until(lambda: all(world.agent(peer).replica.has_weights for peer in trainers))

    traffic = world.agent(HOST).links.traffic
    first_round = world.state.num_rounds
    before = (now(), traffic.sent_bytes, traffic.received_bytes)
    for _ in range(num_rounds // ROUNDS_PER_KILL):
        victim = rng.choice(trainers)
        world.crash(victim)
        await world.until_rounds(1)
        world.start(victim)
        await world.until_rounds(ROUNDS_PER_KILL - 1)
    after = (now(), traffic.sent_bytes, traffic.received_bytes)
    num_made = world.state.num_rounds - first_round
    round_s, sent_bytes, received_bytes = _per_round(before, after, num_made)

    await world.order("stop", "the benchmark is over")
    await world.until(lambda: not any(world.machines[peer].agent for peer in trainers))
    assert not world.failures, world.failures[0]
    check_final_weights(world, trainers, world.state.fragment_states)
    return {
        "trainers": num_trainers,
        "rounds": num_made,
        "round_s": round_s,
        "sent_bytes": sent_bytes,
        "received_bytes": received_bytes,
        "fewest_deltas": count_fewest_deltas(world.entries(), num_trainers),
        "rollbacks": len(world.rollbacks()),
    }


def _per_round(before: Sequence[float], after: Sequence[float], num_rounds: int) -> list[float]:
    return [(end - start) / num_rounds for start, end in zip(before, after, strict=True)]


# ---------------------------------------------------------------- real


def run_real_crowd(folder: Path, num_trainers: int, num_rounds: int) -> Row:
    """Returns a row. Raises AssertionError if a trainer fails, or ends with other weights."""
    run_dir = RunDir(folder / "run")
    settings = {
        "admission": {"max_peers": num_trainers},
        "codec": {"name": "topk512"},
        "rounds": {"inner_steps": crowd_peer.INNER_STEPS, "min_interval_s": 0},
    }
    Swarm.create(run_dir.root, crowd_peer.make_model(), mode="async", settings=settings)
    with LocalCluster(folder) as cluster, ExitStack() as stack:
        host = cluster.host(run_dir).start()
        invite = cluster.invite_of(host)
        invites = stack.enter_context(_behind_home_links(parse_invite(invite), num_trainers))
        pause_file = folder / "pause"
        pause_file.touch()
        trainers = _start_trainers(cluster, invites, pause_file)
        pause_file.unlink()

        rng = random.Random(0)
        before = _read_host(cluster, host, invite)
        first_round = host.num_rounds()
        for _ in range(num_rounds // ROUNDS_PER_KILL):
            victim = rng.choice([each for each in trainers if "joined" in each.out_since_start])
            cut_power(victim)
            victim.start()
            cluster.wait_for_rounds(host, ROUNDS_PER_KILL, DEADLINE_S)
        after = _read_host(cluster, host, invite)
        num_made = host.num_rounds() - first_round
        round_s, cpu_s, sent_bytes, received_bytes = _per_round(before, after, num_made)
        memory_bytes = tree_memory_bytes(host.process.pid)
        machine_bytes = psutil.virtual_memory().used

        _wait_until_joined(cluster, trainers)
        cluster.run("stop", run_dir.root)
        digests = {trainer.wait_for_success(DEADLINE_S)["weights"] for trainer in trainers}
        assert len(digests) == 1, "the trainers end with different weights"
        return {
            "trainers": num_trainers,
            "rounds": num_made,
            "round_s": round_s,
            "cpu_s": cpu_s,
            "memory_bytes": memory_bytes,
            "sent_bytes": sent_bytes,
            "received_bytes": received_bytes,
            "fewest_deltas": count_fewest_deltas(read_log(run_dir), num_trainers),
            "rollbacks": len(host.events("rolled-back")),
            "memory_of_all_bytes": machine_bytes,
        }


@contextmanager
def _behind_home_links(invite: Invite, num_trainers: int) -> Iterator[list[str]]:
    """Yields the same invite for each trainer, with the address of its link in front."""
    _, port = split_address(invite.services[0])
    with home_links(port, mixed_links(num_trainers)) as ports:
        services = [(f"{LOOPBACK}:{each}", *invite.services) for each in ports]
        yield [replace(invite, services=each).encode() for each in services]


def _start_trainers(
    cluster: LocalCluster, invites: Sequence[str], pause_file: Path
) -> list[Command]:
    trainers: list[Command] = []
    for number, invite in enumerate(invites):
        name = f"t{number}"
        trainer = cluster.command(name, invite, name, str(cluster.root / name), str(pause_file))
        trainer.module = ("-m", crowd_peer.__name__)
        trainers.append(trainer.start())
        if len(trainers) % NUM_STARTING_TOGETHER == 0:
            _wait_until_joined(cluster, trainers)
            report_progress(f"{len(trainers)} of {len(invites)} trainers have joined")
    _wait_until_joined(cluster, trainers)
    return trainers


def _wait_until_joined(cluster: LocalCluster, trainers: Sequence[Command]) -> None:
    def have_joined() -> bool:
        return all("joined" in trainer.out_since_start for trainer in trainers)

    cluster.wait_for("the trainers", have_joined, DEADLINE_S, poll_s=1.0)


def _read_host(cluster: LocalCluster, host: Command, invite: str) -> list[float]:
    """Returns the time, and the host's CPU seconds, sent bytes and received bytes so far."""
    (report,) = (peer for peer in cluster.status(invite)["peers"] if peer["role"] == "storage")
    cpu_s = sum(cpu_s_by_pid(host.process.pid).values())
    return [time.monotonic(), cpu_s, report["sent_bytes"], report["received_bytes"]]


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default="simulated,real")
    args = parser.parse_args()
    torch.set_num_threads(1)
    num_rounds = NUM_QUICK_ROUNDS if args.quick else NUM_ROUNDS

    rows: dict[str, list[Row]] = {"simulated": [], "real": []}
    for kind, sizes in (("simulated", SIMULATED_SIZES), ("real", REAL_SIZES)):
        if kind not in args.only.split(","):
            continue
        for size in [QUICK_SIZE] if args.quick else sizes:
            with scratch_folder("crowd") as folder:
                if kind == "real":
                    rows[kind].append(run_real_crowd(folder, size, num_rounds))
                else:
                    rows[kind].append(run(simulate_crowd(size, num_rounds)))
            report_progress(f"{kind}: {rows[kind][-1]}")
    num_parameters = sum(each.numel() for each in crowd_peer.make_model().parameters())
    figures = {**rows, "num_parameters": num_parameters, "machine": describe_machine()}
    print_result(figures, args.json)


if __name__ == "__main__":
    main()
