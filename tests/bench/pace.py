"""Measures which share of the rounds that its links allow an asynchronous run completes.

    python -m tests.bench.pace [--json] [--only home,fibre,rented] [--peers 4] [--seconds 15]

    home      the peers and the host upload at 20 Mbit/s
    fibre     they upload at 200 Mbit/s
    rented    the peers upload at 20 Mbit/s, and the host at 1 Gbit/s

A real host and real peers run the plan that `init` chooses for these links. Only the training steps
are simulated. Each machine downloads four times as fast as it uploads, as `init` assumes. No peer
has an open port, so the host receives every delta, and sends every update to every peer.

Figures:
    allowed_round_s  The time that the busiest link needs for the packets of a round, or that of
                     five steps if it is longer. Latency, headers, the log and all computation count
                     as free.
    round_s          The measured time of a round, which merges a delta of every weight from every
                     peer. An update that lacks a peer counts only in part.
    share            allowed_round_s / round_s
    delay            The time from a weight's snapshot until the trainer has the update that
                     contains it, as a fraction of a round.
    cores            The CPU load of the host, of all peers and of the throttling proxies.
"""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

import psutil

from decentra.deltas.fragments.layout import Layout
from decentra.ids import DENSE, FragmentId
from decentra.protocol import log
from decentra.protocol.auth.invite import parse_invite
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport.hostnames import LOOPBACK, split_address
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.bench.round import SHAPE, TINY
from tests.support import home_links
from tests.support.event_log import unix_time_s
from tests.support.home_links import HomeLink
from tests.support.process_usage import cpu_s_by_pid
from tests.support.processes import Command, LocalCluster, read_log

UPLOADS_MBIT = {"home": (20, 20), "fibre": (200, 200), "rented": (20, 1000)}  # a peer's, the host's
DOWN_OVER_UP = 4
ROUND_TRIP_MS = 40
MIN_ROUND_STEPS = 5
NUM_WARMUP_ROUNDS = 6
QUICK_S = 3.0
DEADLINE_S = 300.0


@dataclass(frozen=True)
class Setup:
    """The model, the peers and the links of one run."""

    shape: Mapping[str, Any]
    num_peers: int
    duration_s: float
    step_s: float
    peer_mbit: float
    host_mbit: float

    @property
    def init_options(self) -> list[str]:
        options = [f"--set=model.config.{key}={value}" for key, value in self.shape.items()]
        links = [f"--upload={self.peer_mbit}mbit", f"--host-upload={self.host_mbit}mbit"]
        return [*options, *links, f"--peers={self.num_peers}"]

    def allowed_round_s(self, delta_bytes: float, update_bytes: float) -> float:
        """Returns the shortest round in which every link can carry its packets."""
        delta_mbit = 8e-6 * delta_bytes
        update_mbit = 8e-6 * update_bytes
        return max(
            delta_mbit / self.peer_mbit,
            update_mbit / (DOWN_OVER_UP * self.peer_mbit),
            self.num_peers * delta_mbit / (DOWN_OVER_UP * self.host_mbit),
            self.num_peers * update_mbit / self.host_mbit,
            MIN_ROUND_STEPS * self.step_s,
        )


@contextmanager
def throttled(invite: str, setup: Setup, start_file: Path) -> Iterator[list[str]]:
    """Yields an invite for each peer, which leads through its own link and the host's."""
    parsed = parse_invite(invite)
    _, port = split_address(parsed.services[0])
    peer_link = HomeLink(ROUND_TRIP_MS, DOWN_OVER_UP * setup.peer_mbit, setup.peer_mbit)
    # A link's directions are named from the peer's side, so the host's are swapped.
    host_link = HomeLink(0, setup.host_mbit, DOWN_OVER_UP * setup.host_mbit)
    with (
        home_links.home_links(port, [host_link], start_file) as (host_port,),
        home_links.home_links(host_port, [peer_link] * setup.num_peers, start_file) as ports,
    ):
        yield [replace(parsed, services=(f"{LOOPBACK}:{each}",)).encode() for each in ports]


def count_cpu_s(host: Command, peers: Sequence[Command]) -> Counter[str]:
    """Returns the CPU time so far of the host, the peers and the proxies."""
    children = [child for child in psutil.Process().children() if child.status() != "zombie"]
    proxies = [child.pid for child in children if home_links.__name__ in child.cmdline()]
    roots = {"host": [host.process.pid], "peers": [peer.process.pid for peer in peers]}
    cpu_s = Counter[str]()
    for name, pids in (roots | {"proxies": proxies}).items():
        for pid in pids:
            cpu_s[name] += sum(cpu_s_by_pid(pid).values())
    return cpu_s


def updates_in(run: RunDir, layout: Layout, rounds: range) -> Iterator[log.Update]:
    """Yields the updates that were committed while the run had completed one of these rounds."""
    num_updates = {fragment.id: 0 for fragment in layout.fragments if fragment.module == DENSE}
    for logged in read_log(run):
        updates = [update for update, _ in log.get_updates(logged.entry)]
        if min(num_updates.values()) in rounds:
            yield from updates
        for update in updates:
            if update.fragment in num_updates:
                num_updates[update.fragment] += 1


def measure_delta_bytes(peers: Sequence[Command], layout: Layout) -> float:
    """Returns the median size of a peer's deltas of all fragments."""
    num_bytes = Counter[tuple[str, int]]()
    num_fragments = Counter[tuple[str, int]]()
    for peer in peers:
        for event in peer.events("deltas-encoded"):
            num_bytes[peer.name, event["sequence_number"]] += event["num_bytes"]
            num_fragments[peer.name, event["sequence_number"]] += event["num_fragments"]
    return median(
        num_bytes[key] for key in num_bytes if num_fragments[key] == len(layout.fragments)
    )


def measure_delay_s(traces: Sequence[Path], layout: Layout, began_at: float) -> float:
    """Returns the mean time from a weight's snapshot to the last change before the next one."""
    delays_s = []
    sizes = []
    for trace in traces:
        transfers = defaultdict[FragmentId, list[tuple[float, str]]](list)
        for time_s, kind, fragment in map(json.loads, trace.read_text().splitlines()):
            if time_s >= began_at:
                transfers[fragment].append((time_s, kind))
        for fragment, each in transfers.items():
            snapshots = [index for index, (_, kind) in enumerate(each) if kind == "snapshot"]
            for index, next_index in pairwise(snapshots):
                delays_s.append(each[next_index - 1][0] - each[index][0])
                sizes.append(layout[fragment].num_elements)
    return fmean(delays_s, sizes)


def measure(folder: Path, setup: Setup) -> dict[str, Any]:
    """Creates a run, trains it on throttled links, and returns its figures."""
    run = RunDir(folder / "run")
    start_file = folder / "start"
    names = [f"p{index}" for index in range(setup.num_peers)]
    traces = [folder / name / "trace" for name in names]
    with LocalCluster(folder) as cluster:
        cluster.run("init", run.root, *setup.init_options)
        host = cluster.host(run).start()
        with throttled(cluster.invite_of(host), setup, start_file) as invites:
            peers = []
            for name, invite in zip(names, invites, strict=True):
                args = (invite, run.root / "manifest.json", folder / name, setup.step_s)
                peer = cluster.command(name, *map(str, args))
                peer.module = ("-m", "tests.bench.pace_peer")
                peers.append(peer.start())

            def are_training() -> bool:
                assert all(peer.is_running for peer in peers), [peer.tail() for peer in peers]
                return all(trace.exists() for trace in traces)

            cluster.wait_for("the peers' first steps", are_training, DEADLINE_S)
            start_file.touch()  # the links were unlimited for the first download
            cluster.wait_for_rounds(host, NUM_WARMUP_ROUNDS, DEADLINE_S)
            first = host.events("committed")[-1]
            cpu_s = count_cpu_s(host, peers)
            counted_at = time.monotonic()
            time.sleep(setup.duration_s)
            cpu_s = count_cpu_s(host, peers) - cpu_s
            cores = {name: each / (time.monotonic() - counted_at) for name, each in cpu_s.items()}
            cluster.wait_for_rounds(host, 1, DEADLINE_S)
            last = host.events("committed")[-1]
            cluster.close()

    manifest = run.manifest()
    layout = run.layout(manifest)
    num_merged = 0
    update_sizes = defaultdict[FragmentId, list[int]](list)
    for update in updates_in(run, layout, range(first["number"], last["number"])):
        num_merged += len(update.senders) * layout[update.fragment].num_elements
        update_sizes[update.fragment].append(update.num_bytes)
    num_rounds = num_merged / (setup.num_peers * layout.num_elements)
    round_s = (unix_time_s(last) - unix_time_s(first)) / num_rounds
    delta_bytes = measure_delta_bytes(peers, layout)
    update_bytes = sum(map(median, update_sizes.values()))
    allowed_round_s = setup.allowed_round_s(delta_bytes, update_bytes)
    return {
        "peer_mbit": setup.peer_mbit,
        "host_mbit": setup.host_mbit,
        "share": allowed_round_s / round_s,
        "round_s": round_s,
        "allowed_round_s": allowed_round_s,
        "num_rounds": num_rounds,
        "delay": measure_delay_s(traces, layout, unix_time_s(first)) / round_s,
        "cores": cores,
        "num_params": layout.num_elements,
        "delta_bytes": delta_bytes,
        "update_bytes": update_bytes,
        "min_interval_s": manifest.rounds.min_interval_s,
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", default=",".join(UPLOADS_MBIT))
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=15.0, help="the timed part of each run")
    parser.add_argument("--step-s", type=float, default=0.05)
    args = parser.parse_args()
    shape, num_peers = (TINY, 2) if args.quick else (SHAPE, args.peers)
    duration_s = QUICK_S if args.quick else args.seconds

    runs = {}
    for name in args.only.split(","):
        setup = Setup(shape, num_peers, duration_s, args.step_s, *UPLOADS_MBIT[name])
        with scratch_folder("pace") as folder:
            runs[name] = measure(folder, setup)
        report_progress(f"{name}: {runs[name]}")
    figures = {"num_peers": num_peers, "step_s": args.step_s, "num_cores": psutil.cpu_count()}
    print_result(figures | {"runs": runs, "machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
