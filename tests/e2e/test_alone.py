"""A few peers: private text and a second storage peer, the model at home, and one that outlives its
service.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from processes import ctrl_c, entries_of, lab, weights_of

pytestmark = [pytest.mark.trial, pytest.mark.timeout(200)]


def test_private_text_a_second_storage_peer_and_the_model_at_home(tmp_path: Path) -> None:
    """`join --data`, `store`, `status`, `show`, `pull`, `generate`, `eval`, `stop`; the run ends by
    the organiser's word and all exit 0.
    """
    with lab(tmp_path) as world:
        (tmp_path / "texts").mkdir()
        for number in range(3):
            (tmp_path / "texts" / f"{number}.txt").write_text(
                f"The {number}. letter says: all work and no play is dull.\n" * 40
            )
        run = world.init()
        host = world.host(run)
        invite = world.invite_of(host.start())
        peer = world.peer(
            "join",
            invite,
            "writer",
            "--data",
            str(tmp_path / "texts"),
            "--shared-fraction",
            "0",
            "--verbose",
        ).start()
        storage_peer = world.peer("store", invite, "second").start()
        world.contributions(invite, {"writer"})

        code, shown, err = world.run("show", invite, "--json")
        assert (code, shown["run"], shown["model"]["num_experts"]) == (
            0,
            run.manifest().run_id(),
            4,
        ), err
        warning = "writes the program that reads your rows"
        assert warning in shown["who_learns_what"]["the organiser"]
        assert warning in peer.err
        code, text, err = world.run("pull", invite, str(tmp_path / "model"), "--json")
        assert code == 0, err
        code, text, err = world.run(
            "generate", str(tmp_path / "model"), "The ", "--num-tokens", "8", "--json"
        )
        assert (code, text["ok"], text["prompt"]) == (0, True, "The "), err
        code, result, err = world.run("model", "eval", str(tmp_path / "model"), "--json")
        assert code == 0, err
        assert set(result["loss_per_domain"]) == {"code", "prose", "headers", "math"}

        # the service goes away: the peer trains on, and its steps count when it is back
        host.kill()
        world.wait_for("the peer noticed", lambda: peer.events("service-away"))
        world.host_again(host, run, invite)
        world.contributions(invite, {"writer"})
        roles = {m["name"]: m["role"] for m in world.status(invite)["peers"]}
        assert roles == {"host": "storage", "writer": "trainer", "second": "storage"}

        code, _, err = world.run("stop", str(run.root), "--reason", "enough for today", "--json")
        assert code == 0, err
        assert [c.exit_code(60) for c in (peer, storage_peer)] == [0, 0]
        assert all("enough for today" in one.last_json()["reason"] for one in (peer, storage_peer))
        newest = weights_of(entries_of(run, tmp_path / "log"))
        assert peer.last_json()["weights"] == storage_peer.last_json()["weights"] == newest

        # the host stays for those who come late: the result can still be pulled, also after a
        # restart
        assert ctrl_c(host)[0] == 0
        world.host_again(host, run, invite)
        code, late, err = world.run("pull", invite, str(tmp_path / "late"), "--json")
        assert code == 0, err
        assert late["weights"] == newest
        newcomer = world.peer("join", invite, "newcomer").start()
        assert newcomer.exit_code(60) == 4
        assert "the run is over" in newcomer.last_json()["error"]
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()
