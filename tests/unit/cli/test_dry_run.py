"""`decentra init --dry-run` prints the plan that `init` would create, and that plan is sound."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decentra.cli.commands import app
from decentra.devices.feasibility import describe_repetition
from decentra.devices.run_forecast import forecast_run
from decentra.runs.creating.recipe import Sharing, create_run
from tests.support.pretrained import pretrained

MEDIUM = {"hidden_size": 384, "num_hidden_layers": 6, "num_experts": 16}
HUGE = {"hidden_size": 4096, "num_hidden_layers": 8, "moe_intermediate_size": 14336}


def shape(config: dict[str, int]) -> list[str]:
    return [f"--set=model.config.{key}={value}" for key, value in config.items()]


def decentra(*arguments: Any) -> str:
    result = CliRunner().invoke(app, list(map(str, arguments)), env={"COLUMNS": "400"})
    assert result.exit_code == 0, result.exception
    return result.stdout


@pytest.mark.parametrize("kind", ["scratch", "adapter", "full"])
def test_the_plan_is_that_of_the_created_run(kind: str, tmp_path: Path) -> None:
    options: list[Any] = ["--peers", 5, "--json"]
    if kind != "scratch":
        options += ["--model", pretrained(tmp_path / "base"), *["--full"] * (kind == "full")]
    planned = json.loads(decentra("init", tmp_path / "run", "--dry-run", *options))
    assert not (tmp_path / "run").exists()
    created = json.loads(decentra("init", tmp_path / "run", *options))
    assert planned.pop("run") is None
    del created["run"]
    assert planned.keys() == created.keys()
    for key, value in created.items():  # A dry run does not read the size of a model's buffers.
        is_size = isinstance(value, int | float)
        assert planned[key] == (pytest.approx(value, rel=0.01) if is_size else value), key
    assert planned["host_total_up_bytes"] > 5 * planned["down_bytes_per_round"]


def test_a_model_of_any_size_is_planned(tmp_path: Path) -> None:
    printed = decentra("init", tmp_path / "run", "--dry-run", "--peers", 20, *shape(HUGE))
    assert "11.3G parameters" in printed
    assert "host's traffic" in printed
    assert "nothing was written" in printed
    assert not any(tmp_path.iterdir())


@pytest.mark.slow_variants
@pytest.mark.parametrize("host_up", ["10mbit", "1gbit"])
@pytest.mark.parametrize("num_peers", [1, 3, 20, 100])
@pytest.mark.parametrize("config", [{}, MEDIUM], ids=["default", "medium"])
def test_a_default_plan_has_no_problem(
    config: dict[str, int], num_peers: int, host_up: str, tmp_path: Path
) -> None:
    options = ["--peers", num_peers, "--host-upload", host_up, *shape(config)]
    plan = json.loads(decentra("init", tmp_path, "--dry-run", "--json", *options))
    assert plan["problems"] == []
    assert plan["planned_rounds"] >= 100
    assert round(plan["planned_round_steps"]) <= 100


def test_show_has_one_figure_for_memory_and_one_for_the_steps(tmp_path: Path) -> None:
    batch = ["--sft", "max_length=1024", "--sft", "per_device_train_batch_size=512"]
    decentra("init", tmp_path, "--peers", 20, *batch)
    printed = decentra("show", tmp_path)
    assert printed.count("GPU with at least") == 1
    assert "every 5 steps" not in printed


def test_a_peer_hears_how_often_its_files_would_repeat(tmp_path: Path) -> None:
    manifest = create_run(tmp_path, sharing=Sharing(num_peers=4), dry_run=True)
    num_rows = forecast_run(manifest).num_tokens // (4 * manifest.max_length)
    assert describe_repetition(manifest, num_rows + 1) == ""
    assert describe_repetition(manifest, num_rows // 2).endswith("about 2.0 times")
    assert "add files" in describe_repetition(manifest, num_rows // 10)
