"""Tests `stop --next`: a peer takes its data into the next run only with `--follow`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from decentra.auth.invite import PREFIX, parse_invite
from decentra.runs.kinds.pretrain import create_pretraining_run
from tests.e2e.processes import TINY, LocalCluster

pytestmark = [pytest.mark.trial, pytest.mark.timeout(400)]


def test_private_data_follows_only_with_consent(tmp_path: Path) -> None:
    text = tmp_path / "private.txt"
    text.write_text("a private sentence. " * 5000)
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init()
        invite = cluster.invite_of(cluster.host(run).start())
        next_run, _ = create_pretraining_run(tmp_path / "next", None, TINY)
        next_host = cluster.host(next_run, name="next-host").start()
        next_invite = cluster.invite_of(next_host)

        stays = cluster.peer("join", invite, "stays", "--data", str(text))
        follows = cluster.peer("join", invite, "follows", "--data", str(text), "--follow")
        for peer in (stays, follows):
            peer.launcher = (sys.executable, "-P")  # the fork server would write its command line
            peer.start()
        cluster.wait_for_deltas(invite, "stays", "follows")
        command_lines = [process.cmdline() for process in cluster.processes()]

        cluster.run("stop", run.root, "--next", next_invite)
        result = stays.wait_for_success(120)
        assert "--follow" in stays.err
        saved_invite = Path(result["next_invite_file"]).read_text()
        assert parse_invite(saved_invite).run_id == next_run.manifest().run_id()
        cluster.wait_for_deltas(next_invite, "follows")
        assert set(cluster.peers_by_name(next_invite)) == {"host", "follows"}

        # Invites are secrets, so they appear in no command line and in no output.
        command_lines += [process.cmdline() for process in cluster.processes()]
        assert PREFIX not in str(command_lines)
        for output in (stays.out, stays.err, follows.out, follows.err, next_host.err):
            assert PREFIX not in output
