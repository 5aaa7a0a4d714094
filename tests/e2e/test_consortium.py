"""What a group with private data is promised: full rounds, no accidental leak, and a comparison."""

import signal
from pathlib import Path

import pytest
import torch

import decentra
from decentra.errors import ConfigError, ExitCode
from decentra.runs.run_dir import RunDir
from decentra.storage.audit_log import AUDIT_DIR, AUDIT_FILE
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra as run_command
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DEADLINE_S = 300.0


def test_three_peers_need_a_step_in_each_round_and_excuse_says_what_is_left(tmp_path: Path) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    run = RunDir(tmp_path / "run")
    decentra.Swarm.create(run.root, model, mode="sync", rounds=20)
    with LocalCluster(tmp_path) as cluster:
        cluster.invite_of(cluster.host(run).start())
        invite_file = tmp_path / "my invite.txt"
        invite_file.write_text(cluster.run("invite", run.root, "ada,ben,cleo")["invites"]["ada"])
        cluster.wait_for("the invitees", lambda: "cleo" in cluster.peers_by_name(run.root))

        sidecar = decentra.SidecarOptions(through_host=True, dir=tmp_path / "ada")
        swarm = decentra.Swarm(invite_file, model, optimizer, name="ada", sidecar=sidecar).join()
        with pytest.raises(ConfigError, match=r"8 steps for the run's 20 rounds.*--rounds 8"):
            next(swarm.batches([torch.ones(2)], num_steps=8))
        swarm.leave()
        assert "put-deltas" not in (tmp_path / "ada" / AUDIT_DIR / AUDIT_FILE).read_text()

        assert "exposure" not in cluster.status(run.root)["warnings"]
        assert "only ben and cleo" in cluster.run("excuse", run.root, "ada")["answer"]
        assert "exposure" in cluster.status(run.root)["warnings"]

        for argument in (str(invite_file), invite_file.read_text()):
            shown = run_command("show", argument)
            assert "decentra.Swarm(" in shown.out
            assert invite_file.read_text()[20:60] not in shown.out + shown.err
        placeholder = run_command(
            "join", cluster.run("invite", run.root)["invite"], "--name=YOUR_NAME"
        )
        assert "replace YOUR_NAME" in placeholder.err


@pytest.mark.parametrize("training", [(), ("--full",)], ids=["adapter", "full"])
def test_a_peer_compares_the_run_with_training_alone_and_resumes_without_the_host(
    tmp_path: Path, training: tuple[str, ...]
) -> None:
    def write_rows(name: str, word: str, numbers: range) -> str:
        rows = [chat(f"{word} {number}?", f"{word} {word}") for number in numbers]
        return str(write_jsonl(tmp_path / f"{name}.jsonl", rows))

    run = RunDir(tmp_path / "run")
    with LocalCluster(tmp_path) as cluster:
        options = ["--peers=2", "--epochs=2", "--rounds=4", "--sft=learning_rate=3e-3", *training]
        base = pretrained(tmp_path / "base")
        cluster.run("init", run.root, "--model", base, "--set=inner.replay=false", *options)
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        data = ["--through-host", "--data", write_rows("anna", "apple", range(60))]
        anna = cluster.peer("join", invite, "anna", *data, "--compare-alone").start()
        data = ["--through-host", "--data", write_rows("ben", "quiz", range(60))]
        cluster.peer("join", invite, "ben", *data).start().wait_for_success(DEADLINE_S)

        cluster.wait_for("a checkpoint", lambda: "step 1" in anna.err.partition("alone on")[2], 200)
        anna.signal(signal.SIGTERM)
        assert anna.exit_code() == ExitCode.PREEMPTED, anna.tail()
        sent = (tmp_path / "anna" / AUDIT_DIR / AUDIT_FILE).read_text()
        host.interrupt()
        first = anna.start().wait_for_success(DEADLINE_S)
        assert "resuming after step" in anna.err

        test_file = write_rows("test", "quiz", range(100, 120))
        anna.args += ("--test-data", test_file)
        second = anna.start().wait_for_success(DEADLINE_S)["comparison"]
        evaluated = cluster.run(
            "eval", first["model"], second["dir"], "--data", test_file, "--no-base", "--examples=0"
        )

    held_out = first["comparison"]
    assert held_out["shared"]["loss"] == pytest.approx(first["held_out_loss"], rel=0.02)
    assert held_out["alone"]["loss"] < first["initial_held_out_loss"]
    assert held_out["difference"]["loss_se"] > 0
    assert second["dir"] == held_out["dir"], "other test data needs no new training"
    assert second["difference"]["loss"] < 0, "only the shared model has seen ben's rows"
    assert second["difference"] == pytest.approx(evaluated["results"][1]["difference"], abs=1e-5)
    assert (tmp_path / "anna" / AUDIT_DIR / AUDIT_FILE).read_text() == sent
