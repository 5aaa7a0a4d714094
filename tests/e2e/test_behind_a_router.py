"""A host whose router does not lead back to it: on its own machine the run's folder does."""

from __future__ import annotations

from pathlib import Path

import pytest
from processes import ctrl_c, lab

from decentra.auth.invite import parse_invite

PUBLIC = "203.0.113.7"  # of a range for documentation: nothing answers


@pytest.mark.slow
def test_the_hosts_own_machine_trains_too(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = world.init()
        host = world.host(run, "--address", PUBLIC)
        line = parse_invite(world.invite_of(host.start()))
        peer = world.peer("join", str(run.root), "own", "--max-steps", "10").start()
        assert peer.exit_code(60) == 0, peer.tail()
        assert [
            one["name"] for one in world.status(str(run.root))["peers"] if one["role"] == "trainer"
        ] == ["own"]
        assert world.run("stop", str(run.root), "--json")[0] == 0
        for shown in (
            line,
            parse_invite(world.run("invite", str(run.root), "--json")[1]["invite"]),
        ):
            assert all(PUBLIC in one for one in (*shown.bootstrap, *shown.services)), (
                "friends get no address of this machine alone"
            )
        assert ctrl_c(host)[0] == 0
