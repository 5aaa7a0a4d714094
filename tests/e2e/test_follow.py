"""`stop --next` with real processes: a peer's data goes into the next run only with `--follow`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from processes import TINY, lab

from decentra.auth.invite import PREFIX, parse_invite
from decentra.runs.create_pretraining import create

pytestmark = [pytest.mark.trial, pytest.mark.timeout(400)]


def test_private_data_follows_only_with_consent(tmp_path: Path) -> None:
    text = tmp_path / "private.txt"
    text.write_text("a private sentence. " * 5000)
    with lab(tmp_path) as world:
        run = world.init()
        invite = world.invite_of(world.host(run).start())
        other, _ = create(tmp_path / "other", None, TINY)
        other_host = world.command("other-host", *world.host(other).args)
        other_invite = world.invite_of(other_host.start())
        stays = world.peer("join", invite, "stays", "--data", str(text))
        follows = world.peer("join", invite, "follows", "--data", str(text), "--follow")
        for peer in (stays, follows):
            peer.prefix = (sys.executable, "-P")  # not forked, so its command line is its own
            peer.start()
        world.contributions(invite, {"stays", "follows"})
        command_lines = [process.cmdline() for process in world.processes()]

        assert world.run("stop", str(run.root), "--next", other_invite, "--json")[0] == 0
        assert stays.exit_code(120) == 0, stays.tail()
        assert "--follow" in stays.err
        saved = Path(stays.last_json()["next_invite_file"]).read_text()
        assert parse_invite(saved).run_id == other.manifest().run_id()
        world.contributions(other_invite, {"follows"})
        names = {member["name"] for member in world.status(other_invite)["peers"]}
        assert names == {"host", "follows"}

        command_lines += [process.cmdline() for process in world.processes()]
        assert PREFIX not in str(command_lines)
        assert PREFIX not in stays.out + stays.err + follows.out + follows.err + other_host.err
