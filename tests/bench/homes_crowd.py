"""Measures many real trainers behind routers, for `tests.bench.homes`. It needs root.

The host and two thirds of the trainers have no open port, and every second router draws random
ports. A round trip between two machines takes 20 to 160 ms. All trainers are trusted.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.bench.homes_peer import IDLE_S, STEP_S
from tests.bench.measure import load_average, report_progress, tree_memory_bytes
from tests.netlab.crowd_swarm import DEADLINE_S, CrowdSwarm, cut_power
from tests.netlab.distant_homes import DistantHomesLab
from tests.netlab.homes import HomesLab, Uplink
from tests.netlab.homes_swarm import RELAY
from tests.netlab.lab_swarm import ORGANISER
from tests.support.processes import Command, final_weights

SIZES = (8, 24)
QUICK_SIZES = (6,)
UPLINKS = (Uplink.PUBLIC, Uplink.ROUTER, Uplink.RANDOM_PORTS)
DELAYS_S = (0.005, 0.01, 0.02, 0.04)  # from a machine to the middle of the internet
NUM_STARTING_TOGETHER = 8
QUIET_S = 4 * STEP_S  # after this long without a round, the last deltas have arrived


def measure(folder: Path, *, is_quick: bool = False) -> dict[str, Any]:
    """Lets a crowd grow, counts its idle traffic at each size, and disturbs it before it ends."""
    sizes = QUICK_SIZES if is_quick else SIZES
    names = [f"p{number}" for number in range(sizes[-1])]
    uplinks = dict(zip(names, itertools.cycle(UPLINKS)))
    idle = {}
    with _hosted(folder, uplinks) as (lab, swarm, invite):
        for size in sizes:
            _join(swarm, invite, names[len(swarm.peers) : size])
            idle[size] = _idle_traffic(lab, swarm)
            report_progress(f"{size} idle peers, bytes/s: {idle[size]}")
        memory_bytes = tree_memory_bytes()
        _churn(lab, swarm)
        _restart_host(swarm)

        report_progress("the run ends")
        results = swarm.stop(DEADLINE_S)
        weights = final_weights(swarm.log_entries())
        return {
            "num_peers": len(results),
            "weights_equal": all(result["weights"] == weights for result in results),
            "idle_bytes_per_s": max(traffic["mean"] for traffic in idle.values()),
            "idle_bytes_per_s_by_size": idle,
            "num_rounds": swarm.host.num_rounds(),
            "num_rollbacks": len(swarm.host.events("rolled-back")),
            "crowd_memory_mb": memory_bytes / 1e6,
            "load_average": load_average(),
        }


@contextmanager
def _hosted(
    folder: Path, trainers: Mapping[str, Uplink]
) -> Iterator[tuple[HomesLab, CrowdSwarm, str]]:
    """Yields a run without peers, and its invite."""
    uplinks = {RELAY: Uplink.PUBLIC, ORGANISER: Uplink.RANDOM_PORTS, **trainers}
    delays_s = dict(zip(uplinks, itertools.cycle(DELAYS_S)))
    with DistantHomesLab(uplinks) as lab, CrowdSwarm(lab, folder) as swarm:
        for machine, other in itertools.combinations(uplinks, 2):
            lab.wan.shape(machine, other, delay_s=delays_s[machine] + delays_s[other])
        yield lab, swarm, swarm.start("--trusted")


def _join(swarm: CrowdSwarm, invite: str, names: Sequence[str]) -> None:
    """Starts trainers in groups, and returns once all trainers contribute."""
    for first in range(0, len(names), NUM_STARTING_TOGETHER):
        for name in names[first : first + NUM_STARTING_TOGETHER]:
            swarm.join(name, invite)
        swarm.wait_for_deltas(swarm.peers)
        report_progress(f"{len(swarm.peers)} peers train")


def _idle_traffic(lab: HomesLab, swarm: CrowdSwarm) -> dict[str, float]:
    """Returns the bytes per second that a trainer sends and receives while no rounds happen.

    Everything on its link counts: gossip, the DHT, heartbeats, its slot at the relay, and the
    headers of TCP and IP.
    """

    def link_bytes() -> list[int]:
        return [sum(lab.traffic_bytes(peer.name)) for peer in swarm.peers]

    with swarm.paused():
        _wait_until_quiet(swarm)
        began_s = time.monotonic()
        before = link_bytes()
        time.sleep(IDLE_S)
        duration_s = time.monotonic() - began_s
        after = link_bytes()
    rates = [(end - start) / duration_s for start, end in zip(before, after, strict=True)]
    return {"mean": round(statistics.mean(rates)), "max": round(max(rates))}


def _wait_until_quiet(swarm: CrowdSwarm) -> None:
    first_seen_at_s: dict[int, float] = {}  # by the number of rounds

    def is_quiet() -> bool:
        now_s = time.monotonic()
        since_s = first_seen_at_s.setdefault(swarm.host.num_rounds(), now_s)
        return now_s > since_s + QUIET_S

    swarm.wait_for("the rounds to pause", is_quiet, DEADLINE_S)


def _churn(lab: HomesLab, swarm: CrowdSwarm) -> None:
    """Takes a reducer and a third of the trainers away at once, and brings them back.

    Some lose their power, some their link, and some leave with Ctrl-C.
    """
    swarm.wait_for_deltas(swarm.peers)
    reducer = swarm.newest_reducer()
    others = [peer for peer in swarm.peers if peer is not reducer]
    num_each = max(1, len(swarm.peers) // 9)
    killed = [reducer, *others[:num_each]]
    unplugged = others[num_each : 2 * num_each]
    leaving = others[2 * num_each : 3 * num_each]
    staying = others[3 * num_each :]

    report_progress(f"killed {_names(killed)}; offline {_names(unplugged)}; left {_names(leaving)}")
    for peer in killed:
        cut_power(peer)
    for peer in unplugged:
        lab.set_link(peer.name, is_up=False)
    for peer in leaving:
        peer.interrupt(deadline_s=DEADLINE_S)
    swarm.wait_for_deltas(staying)
    swarm.wait_for_deltas(staying)

    report_progress("the others have gone on; all come back")
    for peer in (*killed, *leaving):
        peer.start()
    for peer in unplugged:
        lab.set_link(peer.name, is_up=True)
    swarm.wait_for_deltas(swarm.peers)


def _restart_host(swarm: CrowdSwarm) -> None:
    """Kills the host, so that all peers call its next process at about the same time."""
    report_progress("the host is killed and started again")
    cut_power(swarm.host)
    swarm.start_host()
    swarm.wait_for_deltas(swarm.peers)


def _names(peers: Sequence[Command]) -> str:
    return ", ".join(peer.name for peer in peers)
