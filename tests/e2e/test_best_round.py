"""After a run that overfits, `pull --round` gives the weights that `status` calls better."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest

from decentra.protocol import log
from decentra.runs.run_dir import RunDir
from tests.e2e.chats import chat, write_jsonl
from tests.e2e.in_process import decentra
from tests.e2e.processes import LocalCluster, read_log
from tests.e2e.test_finetune import start_host

pytestmark = [pytest.mark.slow, pytest.mark.trial, pytest.mark.timeout(600)]


def test_the_best_round_is_pulled_after_the_end_and_a_restart(tmp_path: Path) -> None:
    draw = random.Random(0)  # these answers can only be memorised
    rows = [chat(str(number), "".join(draw.choices("qrstuvwxyz", k=8))) for number in range(112)]
    data = write_jsonl(tmp_path / "rows.jsonl", rows)
    run = RunDir(tmp_path / "run")
    with LocalCluster(tmp_path) as cluster:
        options = ["--peers", "1", "--epochs", "40", "--sft", "learning_rate=3e-3"]
        host = start_host(cluster, *options, "--set", "rounds.history_bytes=0")
        invite = cluster.invite_of(host)
        cluster.peer("join", invite, "anna", "--data", str(data)).start().wait_for_success(400)
        (best,) = re.findall(r"--round (\d+)", cluster.run("status", invite)["overfitting"])
        host.interrupt()
        from_folder = cluster.run("pull", run.root, tmp_path / "offline", "--round", best)

        cluster.restart_host(host, run, invite)
        from_host = cluster.run("pull", invite, tmp_path / "best", "--round", best)
        other = decentra("pull", invite, str(tmp_path / "other"), "--round", str(int(best) + 1))
        other.refused(2, f"{best} (the best for anna)", "the newest")
        host.interrupt()

    logged: dict[str, list[str]] = {}
    for numbered in read_log(run):
        for update, _ in log.updates_in(numbered.entry):
            logged.setdefault(update.fragment, []).append(update.weights)
    expected = {fragment: weights[int(best) - 1] for fragment, weights in logged.items()}
    assert from_folder["weights"] == from_host["weights"] == expected
    assert from_host["num_rounds"] == int(best)
