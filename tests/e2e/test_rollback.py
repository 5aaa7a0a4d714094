"""A liar was in: the organiser takes it out and goes back to the weights from before its first
delta; the others go on from there.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from processes import ctrl_c, entries_of, lab

from decentra.protocol import log
from tests.altered import altered


@pytest.mark.trial
@pytest.mark.timeout(200)
def test_a_run_goes_on_from_before_a_liar_came(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = world.init("placement.experts_per_peer=4")
        host = world.host(run)
        invite = world.invite_of(host.start())
        honest, liar = world.peer("join", invite, "honest"), world.peer("join", invite, "liar")
        liar.module = altered(climbs=1)
        honest.start()
        world.more_rounds(host, 40)
        liar.start()
        world.contributions(invite, {"liar"})
        world.more_rounds(host, 60)
        assert world.run("pull", invite, str(tmp_path / "dirty"), "--json")[0] == 0
        peer = next(m["peer"] for m in world.status(invite)["peers"] if m["name"] == "liar")
        assert world.run("revoke", str(run.root), peer, "--json")[0] == 0
        assert liar.exit_code(60) == 4

        code, _, err = world.run("rollback", str(run.root), "--before", "nobody")
        assert (code, "nobody" in err) == (2, True), err
        code, said, err = world.run("rollback", str(run.root), "--before", peer, "--json")
        assert code == 0, err
        assert "the run was rolled back to round" in said["answer"]
        assert world.run("pull", invite, str(tmp_path / "clean"), "--json")[0] == 0
        losses = {
            name: world.run("model", "eval", str(tmp_path / name), "--json")[1]["loss"]
            for name in ("dirty", "clean")
        }
        assert losses["clean"] < losses["dirty"], "what it climbed is gone"
        world.contributions(invite, {"honest"})
        assert honest.events("returned")
        assert [ctrl_c(one)[0] for one in (host, honest)] == [0, 0]
        lines = entries_of(run, tmp_path / "log")
        back = next(i for i, line in enumerate(lines) if isinstance(line.entry, log.Rollback))
        senders = {
            one.peer
            for line in lines[back:]
            if isinstance(line.entry, log.Commit)
            for one in line.entry.senders
        }
        assert senders
        assert peer not in senders
        world.assert_nothing_left()
