"""Leaving and being sent away: Ctrl-C, SIGTERM, a second Ctrl-C and revoke, and one peer whose
loss breaks.
"""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from processes import ctrl_c, lab

from tests.altered import PLAIN, altered

pytestmark = [pytest.mark.trial, pytest.mark.timeout(200)]


def test_every_way_to_leave(tmp_path: Path) -> None:
    """Ctrl-C and SIGTERM leave with exit 0; a second Ctrl-C ends at once; who was there comes back."""
    with lab(tmp_path) as world:
        run = world.init()
        host = world.host(run)
        invite = world.invite_of(host.start())
        polite, ended, hasty = (
            world.peer("join", invite, name).start() for name in ("polite", "ended", "hasty")
        )
        world.contributions(invite, {"polite", "ended", "hasty"})
        for peer, number, reason in (
            (polite, signal.SIGINT, "Ctrl-C"),
            (ended, signal.SIGTERM, "SIGTERM"),
        ):
            code, seconds = ctrl_c(peer, number=number)
            assert (code, seconds < 10.0) == (0, True), peer.tail()
            assert peer.last_json()["reason"] == reason
        hasty.signal(signal.SIGINT)
        hasty.signal(signal.SIGINT)
        assert hasty.exit_code(30) in (0, 130)  # 0 when it had left before the second came
        live = {m["name"]: m["is_live"] for m in world.status(invite)["peers"]}
        assert (live["polite"], live["ended"]) == (False, False), (
            "a goodbye is heard at once, not after the lease"
        )
        polite.start()
        world.contributions(invite, {"polite"})
        assert ctrl_c(polite)[0] == 0
        early = world.peer("join", invite, "early").start()  # Ctrl-C before anything has begun
        world.wait_for("its state directory", lambda: (tmp_path / "early").exists())
        early.signal(signal.SIGINT)
        assert early.exit_code(30) in (0, 130)
        code, seconds = ctrl_c(host)
        assert (code, seconds < 5.0) == (0, True), host.tail()
        world.assert_nothing_left()


def test_revoke(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = world.init()
        host = world.host(run)
        invite = world.invite_of(host.start())
        good, bad = (world.peer("join", invite, name).start() for name in ("good", "bad"))
        world.contributions(invite, {"good", "bad"})
        peer = next(m["peer"] for m in world.status(invite)["peers"] if m["name"] == "bad")
        code, answer, err = world.run("revoke", str(run.root), peer, "--json")
        assert (code, answer["ok"]) == (0, True), err
        assert bad.exit_code(60) == 4, bad.tail()
        assert "revoked" in bad.last_json()["error"]
        made = world.run("invite", str(run.root), "--uses", "5", "--json")[1]
        assert world.run("revoke", str(run.root), made["token"], "--json")[0] == 0
        late = world.peer("join", made["invite"], "late").start()
        assert late.exit_code(60) == 4
        assert "revoked this invite" in late.last_json()["error"]

        # a revocation is in the log: it outlives the service
        assert ctrl_c(host)[0] == 0
        world.host_again(host, run, invite)
        world.contributions(invite, {"good"})
        bad.start()
        assert bad.exit_code(60) == 4
        assert [ctrl_c(one)[0] for one in (good, host)] == [0, 0]
        world.assert_nothing_left()


def test_a_peer_whose_loss_breaks_ends_and_can_come_back(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = world.init("admission.mode=open")
        host = world.host(run)
        invite = world.invite_of(host.start())
        sound, broken = (
            world.peer("join", invite, "sound"),
            world.peer("join", invite, "broken"),
        )
        broken.module = altered(nan_steps="30-60")
        sound.start()
        broken.start()
        assert broken.exit_code(60) == 1
        assert "not finite" in broken.last_json()["error"]
        broken.module = PLAIN
        broken.start()
        world.contributions(invite, {"sound", "broken"})
        assert world.status(invite)["loss"] < 6
        assert [ctrl_c(one)[0] for one in (broken, sound, host)] == [0, 0, 0]
        world.assert_nothing_left()
