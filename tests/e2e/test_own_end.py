"""A fine-tuning run ends by itself, and is resumed, with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentra.protocol import log
from decentra.protocol.convergence import CONVERGED
from decentra.recipes.plateau import MIN_PATIENCE_STEPS
from decentra.runs.run_dir import RunDir
from tests.e2e.chats import chat, write_jsonl
from tests.e2e.processes import Command, LocalCluster, read_log
from tests.e2e.test_finetune import start_host

pytestmark = [pytest.mark.trial, pytest.mark.timeout(900)]

# Anna has one fact. Ben has held-out rows, and answers that can only be learnt by heart.
ROWS = {
    "anna": [chat("a dog?", "lazy")],
    "ben": [chat(f"{number}?", str(pow(7, number, 997))) for number in range(220)],
}


def join(cluster: LocalCluster, invite: str, name: str, *own_options: str) -> Command:
    data = write_jsonl(cluster.root / name / "chats.jsonl", ROWS[name])
    options = ["--name", name, "--data", str(data), "--json", *own_options]
    label = f"{name}-{len(cluster.commands)}"  # so that each process has its own output
    return cluster.command(label, "join", invite, *options).start()


def test_a_run_ends_by_itself_and_is_resumed_with_and_without_its_host(tmp_path: Path) -> None:
    run = RunDir(tmp_path / "run")
    with LocalCluster(tmp_path) as cluster:
        host = start_host(cluster, "--peers", "2", "--sft", "learning_rate=1e-3")
        invite = cluster.invite_of(host)
        for peer in [join(cluster, invite, name) for name in ROWS]:
            result = peer.wait_for_success(600)
            assert result["reason"] == CONVERGED
            assert result["losses"][-1] < result["losses"][0]
            assert "the learning rate decays" in peer.err

        too_late = join(cluster, invite, "anna")
        assert too_late.exit_code() == 4
        assert "decentra resume" in too_late.last_json()["error"]

        assert "goes on" in cluster.run("resume", run.root)["answer"]
        anna = join(cluster, invite, "anna")
        cluster.wait_for("anna to converge again", lambda: ": converged" in anna.err, 300)
        assert "1 more of the 2 expected peers" in cluster.run("status", invite)["waits_for"]
        anna.interrupt()
        assert anna.last_json()["num_steps"] > MIN_PATIENCE_STEPS

        anna = join(cluster, invite, "anna")
        ben = join(cluster, invite, "ben", "--max-steps", "1000000")
        cluster.wait_for("anna to be converged", lambda: ": converged" in anna.err, 300)
        assert "the decayed learning rate that it had" in anna.err
        cluster.wait_for("ben to train", lambda: "; held-out loss" in ben.err, 300)
        ben.interrupt()
        assert "ben to come back" in cluster.run("status", invite)["waits_for"]
        cluster.run("stop", run.root)
        assert anna.wait_for_success(120)["model"]

        host.interrupt()
        assert "Start its host" in cluster.run("resume", run.root)["answer"]
        assert isinstance(read_log(run)[-1].entry, log.Resumed)
        cluster.assert_nothing_left()
