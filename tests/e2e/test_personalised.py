"""Real processes that train on different texts end with a version of each peer, and with one
model of all.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from processes import ctrl_c, lab

DOMAINS = ("code", "prose")


@pytest.mark.slow
@pytest.mark.timeout(200)
def test_the_whole_knows_more_than_the_common_model(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = world.init(
            "placement.experts_per_peer=4",
            "rounds.up=1gbit",
            "stop.rounds=30",
            "data.held_out_bytes=4096",
        )
        host = world.host(run)
        invite = world.invite_of(host.start())
        peers = [
            world.peer(
                "join",
                invite,
                name,
                "--domain",
                name,
                "--shared-fraction",
                "0",
                "--min-peers",
                "2",
            ).start()
            for name in DOMAINS
        ]
        assert [one.exit_code(100) for one in peers] == [0, 0], peers[0].tail()
        assert ctrl_c(host)[0] == 0
        world.host_again(host, run, invite)  # which has them on disk

        def pulled(name: str, *options: str) -> dict[str, object]:
            code, found, err = world.run("pull", invite, str(tmp_path / name), "--json", *options)
            assert code == 0, err
            return found

        assert pulled("whole", "--ensemble")["versions"] == sorted(DOMAINS)
        whole = world.run(
            "model", "eval", str(tmp_path / "whole"), "--text", "code", "--text", "prose", "--json"
        )[1]
        assert whole["loss"] < whole["loss_of_common"]
        pulled("common")
        alike = world.run(
            "model", "eval", str(tmp_path / "common"), "--text", "code", "--text", "prose", "--json"
        )[1]
        assert alike["loss"] == pytest.approx(whole["loss_of_common"], abs=1e-4)
        pulled("own", "--peer", "code")
        own = world.run(
            "model", "eval", str(tmp_path / "own"), "--text", "code", "--text", "prose", "--json"
        )[1]
        gain = {
            name: alike["loss_per_domain"][name] - own["loss_per_domain"][name] for name in DOMAINS
        }
        # the gain on one text alone is within the noise of so short a run: tests/bench/LOG.md,
        # 2026-12-25
        assert gain["code"] > gain["prose"], "a peer's version leans towards its own text"
        code, said, err = world.run(
            "generate", str(tmp_path / "whole"), "def area(r):", "--num-tokens", "4", "--json"
        )
        assert (code, said["ok"]) == (0, True), err
        code, _, err = world.run("pull", invite, str(tmp_path / "other"), "--peer", "cleo")
        assert code == 2
        assert "code, prose" in err or "prose, code" in err
