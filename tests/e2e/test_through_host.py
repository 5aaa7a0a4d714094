"""A peer without p2p in a run of real processes: hivemind cannot be imported there, and
everything goes through the host's service port.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from processes import Command, Lab, ctrl_c, lab

pytestmark = [pytest.mark.trial, pytest.mark.timeout(280)]


def without_hivemind(command: Command, folder: Path) -> Command:
    """The command as on a machine that none of these is built for."""
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text("import sys\nsys.modules['hivemind'] = None\n")
    command.env["PYTHONPATH"] = os.pathsep.join(
        filter(None, (str(folder), os.environ.get("PYTHONPATH")))
    )
    # a process from its beginning, not a fork of one that has hivemind
    command.prefix = (sys.executable, "-u")
    return command


def start(world: Lab, invite: str) -> tuple[Command, Command]:
    ordinary = world.peer("join", invite, "ordinary", "--domain", "code", "--verbose").start()
    bare = without_hivemind(
        world.peer("join", invite, "bare", "--domain", "prose", "--verbose"),
        world.root / "blocked",
    ).start()
    return ordinary, bare


def test_a_peer_without_p2p_contributes_comes_back_and_ends_with_the_same_model(
    tmp_path: Path,
) -> None:
    with lab(tmp_path) as world:
        run = world.init()
        host = world.host(run).start()
        invite = world.invite_of(host)
        ordinary, bare = start(world, invite)
        world.contributions(invite, {"ordinary", "bare"})
        assert "hivemind" in bare.events("through-host")[0]["reason"]

        bare.kill()
        world.more_rounds(host, 1)
        bare.start()
        world.contributions(invite, {"bare"})

        pulled = without_hivemind(
            world.command("pull", "pull", invite, str(tmp_path / "model"), "--json"),
            world.root / "blocked",
        ).start()
        assert pulled.exit_code(60) == 0, pulled.tail()
        assert (tmp_path / "model" / "model.safetensors").exists()

        assert world.run("stop", str(run.root), "--json")[0] == 0
        assert ordinary.exit_code(60) == 0
        assert bare.exit_code(60) == 0
        assert bare.last_json()["weights"] == ordinary.last_json()["weights"]
        assert bare.last_json()["sent_bytes"] > 0
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()
