"""`decentra join` keeps its optimizer's state, with experts and with several ranks."""

import signal
from pathlib import Path

import pytest
from safetensors.torch import load_file

from decentra.runs.peer_state import OPTIMIZER_FILE
from tests.support.processes import LocalCluster

pytestmark = [pytest.mark.trial, pytest.mark.timeout(900)]

DEADLINE_S = 300.0
NAME = "model.norm.weight"


def test_moments_outlast_signals_and_changes_of_the_ranks(tmp_path: Path) -> None:
    path = tmp_path / "anna" / OPTIMIZER_FILE
    with LocalCluster(tmp_path) as cluster:
        host = cluster.host(cluster.init("sft.adam_beta2=0.9999")).start()
        invite = cluster.invite_of(host)

        anna = cluster.peer("join", invite, "anna").start()
        cluster.wait_for("a save during the training", path.exists, DEADLINE_S)
        anna.kill()
        num_steps = load_file(path)[f"{NAME}.step"].item()
        cluster.wait_for("the sidecar to end", lambda: not has_processes(cluster, path.parent))

        for number, code in ((signal.SIGINT, 0), (signal.SIGTERM, 10)):
            anna.start()
            cluster.wait_for_deltas(invite, "anna")
            anna.interrupt(number, DEADLINE_S, code)
            num_steps += anna.last_json()["num_steps"]
            assert load_file(path)[f"{NAME}.step"] == num_steps

        before = load_file(path)
        job = cluster.peer("join", invite, "anna", "--ranks", "2", "--max-steps", "1")
        job.start().wait_for_success(DEADLINE_S)
        after = load_file(path)
        assert after[f"{NAME}.step"] == before[f"{NAME}.step"] + 1
        assert (after[f"{NAME}.exp_avg_sq"] >= 0.999 * before[f"{NAME}.exp_avg_sq"]).all()
        assert any("experts" in name and after[name].any() for name in after if "momentum" in name)


def has_processes(cluster: LocalCluster, folder: Path) -> bool:
    return any(str(folder) in process.info["cmdline"] for process in cluster.processes())
