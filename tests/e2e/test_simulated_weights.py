"""`decentra simulate` computes the weights of a real swarm."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from decentra.runs.run_dir import RunDir
from decentra.simulation import recipe
from decentra.simulation.arms import run_arm
from tests.support.adapters import save_adapter
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import loopback_options
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster

pytestmark = pytest.mark.timeout(600)

DEADLINE_S = 300.0
NUM_ROWS = {"cleo": 200, "anna": 70, "ben": 9}  # the first holds rows out, the last may repeat them


def train_for_real(cluster: LocalCluster, run: Path, data: dict[str, Path]) -> Path:
    options = [*loopback_options(), "--invite", ",".join(data), "--json"]
    host = cluster.command("host", "host", str(run), *options).start()
    cluster.invite_of(host)
    invites = host.last_json()["invites"]
    peers = []
    for name, rows in data.items():
        words = ["join", invites[name], "--data", str(rows), "--through-host", "--json"]
        peers.append(cluster.command(name, *words).start())
        if RunDir(run).manifest().has_experts:  # shares go by the order of arrival
            cluster.wait_for("a share", lambda: "trains expert" in peers[-1].err, DEADLINE_S)
    largest, _, smallest = (peer.wait_for_success(DEADLINE_S) for peer in peers)
    assert largest["held_out_loss"] > 0
    assert smallest["own_rows_loss"] > 0
    return Path(largest["model"])


def simulate(run_dir: Path, data: dict[str, Path], adapter: Path) -> None:
    with recipe.open_run(run_dir) as run:
        rows = {name: run.prepare_rows([file], {}).train for name, file in data.items()}
        trainer = recipe.make_shared_trainer(run, rows, recipe.SharedOptions())
        experiment = recipe.make_experiment(RunDir(run_dir), trainer, rows, {})
        run_arm(replace(experiment, evaluate=dict), "together", seed=0)
        trainer.model.save_pretrained(adapter)


@pytest.mark.parametrize(
    ("family", "options"),
    [
        pytest.param("dense", ["--set", "inner.min_epoch_steps=15"], marks=pytest.mark.slow),
        pytest.param("dense", ["--epochs", "1.2"], marks=pytest.mark.trial),
        pytest.param("adapter", [], marks=pytest.mark.trial),
        pytest.param("granitemoe", [], marks=pytest.mark.trial),
        pytest.param(
            "dense",
            ["--set", "outer.optimizer=nesterov", "--sft", "gradient_accumulation_steps=2"],
            marks=pytest.mark.trial,
        ),
    ],
)
def test_a_simulation_has_the_weights_of_a_real_run(
    tmp_path: Path, family: str, options: list[str]
) -> None:
    base = tmp_path / "base"
    base = save_mixture(base, family) if family == "granitemoe" else pretrained(base)
    if family == "adapter":
        base = save_adapter(base)
    data = {}
    for name, num_rows in NUM_ROWS.items():
        rows = [chat(f"{name} {number}?", name * (1 + number % 3)) for number in range(num_rows)]
        data[name] = write_jsonl(tmp_path / f"{name}.jsonl", rows)
    run = tmp_path / "run"
    rules = ["--peers", "3", "--epochs", "0.3", "--rounds", "6", "--set", "codec.name=fp32"]
    with LocalCluster(tmp_path) as cluster:
        cluster.run("init", run, "--model", base, *rules, *options)
        real = load_file(train_for_real(cluster, run, data) / "adapter_model.safetensors")
    simulate(run, data, tmp_path / "simulated")
    simulated = load_file(tmp_path / "simulated" / "adapter_model.safetensors")
    assert all(tensor.abs().max() > 1e-3 for tensor in real.values())
    torch.testing.assert_close(simulated, real, atol=1e-5, rtol=0)
