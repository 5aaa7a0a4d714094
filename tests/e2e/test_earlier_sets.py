"""A peer validates on an earlier version's held-out rows, and every report names them."""

import random
from pathlib import Path

import pytest

from tests.e2e.tuning import start_host
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra
from tests.support.processes import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def write_rows(path: Path, letters: str) -> Path:
    draw = random.Random(letters)
    rows = [chat(str(number), "".join(draw.choices(letters, k=8))) for number in range(60)]
    return write_jsonl(path, rows)


def test_a_resume_with_new_data_reports_old_and_new_rows(tmp_path: Path) -> None:
    old = write_rows(tmp_path / "old.jsonl", "abc")
    new = write_rows(tmp_path / "new.jsonl", "xyz")
    with LocalCluster(tmp_path) as cluster:
        options = ["--peers=1", "--epochs=1", "--rounds=3", "--sft=learning_rate=3e-3"]
        invite = cluster.invite_of(start_host(cluster, *options, "--set=inner.replay=false"))
        first = (
            cluster.peer("join", invite, "anna", "--data", str(old)).start().wait_for_success(200)
        )
        cluster.run("resume", tmp_path / "run")
        peer = cluster.peer("join", invite, "anna", "--data", str(new), f"--earlier-data=v1={old}")
        second = peer.start().wait_for_success(200)
        status = cluster.status(invite)
        text = decentra("status", invite).out

    assert second["result"] == status["result"]
    assert status["result"]["round"] > 3
    (anna,) = status["result"]["peers"]
    (earlier,) = anna["earlier_sets"]
    first_loss = first["held_out_loss"]
    assert anna["previous"][0]["loss"] == first_loss
    initial_loss = pytest.approx(first["initial_held_out_loss"], rel=1e-4)
    assert earlier["initial_loss"] == initial_loss, "same rows and weights"
    assert anna["initial_loss"] != initial_loss
    assert "anna/v1" in status["headline"]
    assert "held_out_loss/v1" in text
    card = (Path(second["model"]) / "README.md").read_text()
    assert f"| anna/v1 | {earlier['initial_loss']:.3f} | {earlier['loss']:.3f} |" in card
    assert f"| anna (round 3) | {first['initial_held_out_loss']:.3f} | {first_loss:.3f} |" in card
    assert old.name not in card + text


def test_an_async_run_reports_an_earlier_set(tmp_path: Path) -> None:
    old = write_rows(tmp_path / "old.jsonl", "abc")
    new = write_rows(tmp_path / "new.jsonl", "xyz")
    with LocalCluster(tmp_path) as cluster:
        options = ["--mode=async", "--rounds=4", "--sft=learning_rate=3e-3"]
        options += ["--set=inner.replay=false", "--set=rounds.inner_steps=4"]
        options += ["--set=rounds.min_interval_s=0.5"]
        invite = cluster.invite_of(start_host(cluster, *options))
        peer = cluster.peer("join", invite, "anna", "--data", str(new), f"--earlier-data=v1={old}")
        joined = peer.start().wait_for_success(200)
        status = cluster.status(invite)

    (metrics,) = [peer["metrics"] for peer in status["peers"] if peer["name"] == "anna"]
    before, after = metrics["initial_held_out_loss/v1"], metrics["held_out_loss/v1"]
    assert len({before, after, metrics["held_out_loss"]}) == 3
    card = (Path(joined["model"]) / "README.md").read_text()
    assert f"| anna/v1 | {before:.3f} | {after:.3f} |" in card
