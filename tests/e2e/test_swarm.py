"""A whole swarm of real processes: one peer is killed and returns, the host is killed and
returns, and all end with the weights that the log names.
"""

from __future__ import annotations

import math
import time
from pathlib import Path

import pytest
from processes import ctrl_c, entries_of, lab, weights_of

from decentra.monitoring.progress import FIRST_NAME, SHARED_NAME
from decentra.protocol import log
from decentra.runs.weight_average import num_averaged

WHY = "the story is told"


@pytest.mark.slow
@pytest.mark.timeout(200)
def test_a_swarm_survives_a_killed_peer_and_a_killed_host(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = world.init()
        host = world.host(run, "--verbose")
        invite = world.invite_of(host.start())
        names = {"anna", "ben", "cleo"}
        peers = [world.peer("join", invite, name, "--verbose").start() for name in sorted(names)]
        world.contributions(invite, names)
        victim = peers[-1]
        victim.kill()
        world.more_rounds(host, 2)
        victim.start()
        world.contributions(invite, names)

        def measured_since(since_s: float) -> set[str]:
            progress = world.run("history", invite, "--json")[1]["progress"]
            return {one["name"] for one in progress if one["points"][-1]["time_s"] > since_s}

        measured = names | {SHARED_NAME, FIRST_NAME}
        world.wait_for(
            "losses of all peers and of the shared model", lambda: measured_since(0) == measured
        )
        host.kill()
        before = entries_of(run, tmp_path / "log-before")
        world.host_again(host, run, invite)
        restarted_s = time.time()
        world.contributions(invite, names)
        status = world.status(invite)
        assert status["run"] == run.manifest().run_id()
        assert {m["name"]: m["role"] for m in status["peers"]} == dict.fromkeys(
            names, "trainer"
        ) | {"host": "storage"}
        assert {m["module"] for m in status["modules"]} == {
            "dense",
            "router",
            "expert.0",
            "expert.1",
            "expert.2",
            "expert.3",
        }
        assert status["round"]["reason"], "it says what it waits for"
        world.wait_for(
            "losses of all since the restart", lambda: measured_since(restarted_s) == measured
        )

        assert world.run("stop", str(run.root), "--reason", WHY, "--json")[0] == 0
        assert [peer.exit_code(60) for peer in peers] == [0, 0, 0], peers[0].tail()
        results = [peer.last_json() for peer in peers]
        assert all(WHY in one["reason"] for one in results)
        code, pulled, err = world.run("pull", invite, str(tmp_path / "model"), "--json")
        assert code == 0, err
        # a host that was killed may lack updates from before that
        most = num_averaged(max(pulled["rounds"].values()))
        assert 1 < pulled["num_averaged"] <= most
        judged = world.run("model", "eval", str(tmp_path / "model"), "--json")[1]
        assert judged["loss"] < math.log(256) - 0.5, "it has learned"
        progress = world.run("history", invite, "--json")[1]["progress"]
        assert {one["name"] for one in progress} == measured
        assert all(one["points"][0]["time_s"] < restarted_s for one in progress), (
            "what was known before the restart is kept"
        )
        code, seconds = ctrl_c(host)
        assert (code, seconds < 5.0) == (0, True), host.tail()

        after = entries_of(run, tmp_path / "log-after")
        assert after[: len(before)] == before, "an entry from before the kill is gone"
        assert not any(isinstance(line.entry, log.Rollback) for line in after)
        assert [one["weights"] for one in (*results, pulled)] == [weights_of(after)] * 4
        world.assert_nothing_left()
