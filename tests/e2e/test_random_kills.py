"""Kills and freezes the real processes of a run in a seeded order."""

from __future__ import annotations

import random
import signal
from pathlib import Path

import pytest

from decentra.protocol import log
from tests.e2e.processes import LocalCluster, final_weights, read_log

NAMES = ("anna", "ben", "cleo", "dora")
NUM_FAULTS = 12
FREEZE_PROBABILITY = 0.3  # otherwise the chosen peer is killed


@pytest.mark.trial
@pytest.mark.timeout(1200)
def test_no_entry_is_lost_and_all_peers_end_with_the_weights_of_the_log(tmp_path: Path) -> None:
    rng = random.Random(0)
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init("rounds.min_interval_s=0.5")
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        peers = [cluster.peer("join", invite, name).start() for name in NAMES]
        cluster.wait_for_deltas(invite, *NAMES)

        earlier_entries: list[log.NumberedEntry] = []
        for _ in range(NUM_FAULTS):
            victim = rng.choice([host, *peers])
            if victim is host:
                host.kill()
                entries = read_log(run)
                assert entries[: len(earlier_entries)] == earlier_entries
                earlier_entries = entries
                cluster.restart_host(host, run, invite)
            elif rng.random() < FREEZE_PROBABILITY:
                victim.signal(signal.SIGSTOP)
                cluster.wait_for_rounds(host, 3)
                victim.signal(signal.SIGCONT)
            else:
                victim.kill()
                victim.start()
            cluster.wait_for_deltas(invite, *NAMES)

        cluster.run("stop", run.root)
        results = [peer.wait_for_success(180) for peer in peers]
        weights = final_weights(read_log(run))
        assert [result["weights"] for result in results] == [weights] * len(peers)
