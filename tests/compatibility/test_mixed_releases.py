"""Hosts and peers of earlier releases and of this one take part in the same run."""

import runpy
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from decentra.config.formats import CURRENT_FORMAT
from decentra.errors import ExitCode
from decentra.models.moe.experts import unfreeze_experts
from decentra.models.optimizer import make_optimizer
from decentra.runs.peer_state import OPTIMIZER_FILE
from decentra.runs.run_dir import RunDir
from tests.compatibility.releases import RELEASES, ReleaseCluster, has_commit, open_example
from tests.support.command_line import REPOSITORY, repeat_option
from tests.support.processes import TINY, LocalCluster, final_weights, read_log
from tests.support.public_data import numbered_text, serve_files, write_parquet
from tests.support.tiny import tiny_model
from tests.support.training import ARGUMENTS, WindowSampler, backward

PREVIOUS_FORMAT = max(run_format for run_format in RELEASES if run_format < CURRENT_FORMAT)
PREVIOUS = RELEASES[PREVIOUS_FORMAT]
DEADLINE_S = 150.0
BUDGETS = {
    "async": ("stop.rounds=100000", "rounds.min_interval_s=0.5", "rounds.straggler_timeout_s=8"),
    "sync": ("mode=sync", "stop.epochs=100", "stop.rounds=2000", "stop.peers=2"),
}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(500),
    pytest.mark.skipif(not has_commit(PREVIOUS), reason="the clone lacks the previous release"),
]


@pytest.mark.parametrize(
    ("run_format", "mode"),
    [
        (PREVIOUS_FORMAT, "async"),
        pytest.param(PREVIOUS_FORMAT, "sync", marks=pytest.mark.trial),
        pytest.param(13, "async", marks=pytest.mark.trial),
        pytest.param(13, "sync", marks=pytest.mark.trial),
    ],
)
def test_the_host_is_upgraded_in_mid_run(run_format: int, mode: str, tmp_path: Path) -> None:
    write_parquet(tmp_path / "data", [{"text": numbered_text(n, 200)} for n in range(2000)])
    run = RunDir(tmp_path / "run")
    with (
        serve_files(tmp_path / "data") as server,
        ReleaseCluster(tmp_path, RELEASES[run_format], tmp_path / "release") as old,
        LocalCluster(tmp_path) as new,
    ):
        data = ("--dataset", server.url) if mode == "async" else ()
        old.run("init", run.root, *data, *repeat_option("--set", (*TINY, *BUDGETS[mode])))
        old_host = old.host(run, name="old-host").start()
        invite = old.invite_of(old_host)
        anna = old.peer("join", invite, "anna", *data).start()
        ben = new.peer("join", invite, "ben", *data).start()
        old.wait_for_rounds(old_host, 3, DEADLINE_S)
        new.wait_for("both peers", lambda: len(new.status(invite)["contributed"]) == 2, DEADLINE_S)
        old_host.interrupt()

        new_host = new.host(run, name="new-host")
        new.restart_host(new_host, run, invite)
        if mode == "async":
            new.run("stage", run.root, "--lr", "0.002")
        new.wait_for_rounds(new_host, 3, DEADLINE_S)
        new.wait_for_deltas(invite, "anna", "ben")
        assert old.status(invite)["num_rounds"] >= 6
        old.run("stop", run.root)
        results = [peer.wait_for_success(DEADLINE_S) for peer in (anna, ben)]
        new_host.interrupt()

    weights = final_weights(read_log(run))
    assert [result["weights"] for result in results] == [weights, weights]
    assert run.manifest().format == run_format
    if run_format == 13:  # The present release continues its inner optimizer with Muon.
        assert run.manifest().inner.optimizer == "orthogonal_adamw"
        for name, uses_muon in (("anna", False), ("ben", True)):
            saved = load_file(tmp_path / name / OPTIMIZER_FILE)
            assert any(key.endswith("momentum_buffer") for key in saved) == uses_muon


def test_old_and_new_peers_of_a_stored_run_send_deltas_of_similar_norms(tmp_path: Path) -> None:
    """Clipping starts at twice the median norm."""
    command = ["git", "-C", str(REPOSITORY), "show", f"{RELEASES[13]}:decentra/models/optimizer.py"]
    (tmp_path / "released.py").write_bytes(subprocess.check_output(command))
    released = runpy.run_path(str(tmp_path / "released.py"))

    def delta_norms(make: Callable[..., torch.optim.Optimizer]) -> Tensor:
        """Returns the norms of the second round's delta, for experts and for the other weights."""
        model = tiny_model().train()
        unfreeze_experts(model)
        optimizer = make(model, ARGUMENTS)
        windows = WindowSampler([(REPOSITORY / "LICENSE").read_bytes()], 32, seed=0, peer_key="")
        for _ in range(2):
            before = {name: each.detach().clone() for name, each in model.named_parameters()}
            for _ in range(24):
                backward(model, windows.next_batch(16))
                optimizer.step()
        squares = torch.zeros(2)
        for name, each in model.named_parameters():
            squares[int("experts" in name)] += (each.detach() - before[name]).square().sum()
        return squares.sqrt()

    old = delta_norms(partial(released["make_optimizer"], is_orthogonal=True))
    new = delta_norms(partial(make_optimizer, name="orthogonal_adamw"))
    assert (new / old).tolist() == pytest.approx([1, 1], abs=0.3)


def test_the_previous_release_is_told_to_upgrade_for_a_new_run(tmp_path: Path) -> None:
    with (
        ReleaseCluster(tmp_path, PREVIOUS, tmp_path / "release") as old,
        LocalCluster(tmp_path) as new,
    ):
        invite = new.invite_of(new.host(new.init()).start())
        status = old.command("status", "status", invite).start()
        assert status.exit_code(DEADLINE_S) == ExitCode.VERSION
    assert "too new for this installation" in status.err
    assert "pip install" in status.err


UPGRADED_LOOP = """
import os, sys
import torch
from decentra import Swarm

invite, package = sys.argv[1:]
{upgrade}
model = torch.nn.Linear(4, 4)
try:
    Swarm(invite, model, torch.optim.SGD(model.parameters())).__enter__()
except Exception as error:
    print(error, file=sys.stderr)
    sys.exit(error.exit_code)
"""


@pytest.mark.parametrize(
    ("commit", "upgrade"),
    [
        (PREVIOUS, "del os.environ['PYTHONPATH']"),
        (None, "open(f'{package}/decentra/ids.py', 'a').write('# a later commit')"),
    ],
)
def test_a_sidecar_notices_an_upgrade_under_its_trainer(
    commit: str | None, upgrade: str, tmp_path: Path
) -> None:
    invite = open_example(13, "loop", tmp_path)["invite"]
    script = tmp_path / "upgraded.py"
    script.write_text(UPGRADED_LOOP.format(upgrade=upgrade))
    package = tmp_path / "release"
    with ReleaseCluster(tmp_path, PREVIOUS, package) as cluster:
        if commit is None:
            shutil.rmtree(package)
            shutil.copytree(REPOSITORY / "decentra", package / "decentra")
        trainer = cluster.script(script, "trainer", invite, str(package)).start()
        assert trainer.exit_code(DEADLINE_S) == ExitCode.VERSION, trainer.tail()
    assert "decentra was upgraded while" in trainer.err
