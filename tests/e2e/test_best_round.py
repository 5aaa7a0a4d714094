"""A sync run hands over its best round, and all commands show the same figures of it."""

import random
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from decentra import SidecarOptions, Swarm, SwarmCallback
from decentra.protocol import log
from decentra.runs.run_dir import RunDir
from tests.e2e.tuning import start_host
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster, read_log

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

NUM_ROUNDS = 6


def weights_of_round(run: RunDir, number: int) -> dict[str, str]:
    logged: dict[str, list[str]] = {}
    for numbered in read_log(run):
        for update, _ in log.get_updates(numbered.entry):
            logged.setdefault(update.fragment, []).append(update.weights)
    return {fragment: weights[number - 1] for fragment, weights in logged.items()}


@pytest.mark.parametrize("history_bytes", [10**9, pytest.param(0, marks=pytest.mark.trial)])
def test_a_run_that_overfits_hands_over_an_earlier_round(
    tmp_path: Path, history_bytes: int
) -> None:
    draw = random.Random(0)  # these answers can only be memorised
    rows = [chat(str(number), "".join(draw.choices("qrstuvwxyz", k=8))) for number in range(32)]
    data = write_jsonl(tmp_path / "rows.jsonl", rows[:8])
    validation = write_jsonl(tmp_path / "validation.jsonl", rows[8:])
    run = RunDir(tmp_path / "run")
    with LocalCluster(tmp_path) as cluster:
        options = ["--peers", "1", "--epochs", "12", "--rounds", str(NUM_ROUNDS)]
        options += ["--sft", "learning_rate=3e-3", "--set", f"rounds.history_bytes={history_bytes}"]
        options += ["--set", "inner.min_epoch_steps=15"]
        host = start_host(cluster, *options)
        invite = cluster.invite_of(host)
        files = ["--data", str(data), "--eval-data", str(validation)]
        joined = cluster.peer("join", invite, "anna", *files).start().wait_for_success(400)
        status = cluster.status(invite)
        pulled = cluster.run("pull", invite, tmp_path / "best")
        last = cluster.run("pull", invite, tmp_path / "last", "--round", "last")
        host.interrupt()
        from_folder = cluster.run("pull", run.root, tmp_path / "offline")

    result = status["result"]
    best = result["round"]
    assert 0 < best < NUM_ROUNDS
    assert joined["result"] == pulled["result"] == result
    assert pulled["weights"] == from_folder["weights"] == weights_of_round(run, best)
    assert last["weights"] == weights_of_round(run, NUM_ROUNDS)
    assert "not the run's result" in last["result"]["choice"]

    (anna,) = result["peers"]
    assert joined["held_out_loss"] == anna["loss"] < last["result"]["peers"][0]["loss"]
    assert status["held_out_loss"] == pytest.approx(anna["loss"], abs=1e-4)
    assert status["forgetting"] == pytest.approx(anna["forgetting"], abs=1e-4)
    assert f"; round {best})" in status["headline"]
    assert not any(peer["absence"] for peer in status["peers"])
    card = (Path(joined["model"]) / "README.md").read_text()
    assert f"| anna | {anna['initial_loss']:.3f} | {anna['loss']:.3f} | 100% |" in card
    scored = decentra("eval", joined["model"], "--data", validation, "--json", "--examples", "0")
    assert scored.json["loss"] == pytest.approx(anna["loss"], rel=1e-3)

    pull_from_peer = ("pull", joined["state_dir"], tmp_path / "own")
    decentra(*pull_from_peer).refused(2, f"result is round {best}", "--round last")
    from_peer = decentra(*pull_from_peer, "--round", "last", "--json")
    assert from_peer.json["weights"] == last["weights"]


@pytest.mark.parametrize("skips_last_score", [False, True])
def test_an_own_loop_validates_the_runs_rounds(tmp_path: Path, skips_last_score: bool) -> None:
    """Each slice has one step, so no step lies between a round and the next."""
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    Swarm.create(tmp_path / "run", model, rounds=NUM_ROUNDS, peers=1)
    losses = {0: 3.0, 2: 2.0, 4: 1.0, 6: 2.5}
    with LocalCluster(tmp_path) as cluster:
        invite = cluster.invite_of(cluster.host(RunDir(tmp_path / "run")).start())
        sidecar = SidecarOptions(dir=tmp_path / "peer", through_host=True)
        with Swarm(invite, model, optimizer, sidecar=sidecar) as swarm:
            swarm.evaluate(lambda: losses[swarm.num_rounds])
            batches = swarm.batches(list(torch.randn(NUM_ROUNDS, 4, 8)))
            for number, x_BD in enumerate(batches, start=1):
                model(x_BD).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if not (skips_last_score and number == NUM_ROUNDS):
                    swarm.evaluate(lambda: losses[swarm.num_rounds])
    assert swarm.metrics()["swarm/evaluations"] == 4, "the block's end adds a skipped last one"
    assert swarm.metrics()["swarm/held_out_loss"] == losses[6]
    assert swarm.result["result"]["round"] == 4


def test_a_trainer_with_evaluations_of_its_own_also_validates(tmp_path: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(pretrained(tmp_path / "model"))
    rows = [{"input_ids": [token] * 8, "labels": [token] * 8} for token in range(3 * NUM_ROUNDS)]
    run = RunDir(tmp_path / "run")
    Swarm.create(run.root, model, rounds=NUM_ROUNDS, peers=1)
    args = TrainingArguments(
        str(tmp_path / "out"),
        num_train_epochs=2,
        per_device_train_batch_size=1,
        eval_strategy="epoch",
        use_cpu=True,
    )
    with LocalCluster(tmp_path) as cluster:
        invite = cluster.invite_of(cluster.host(run).start())
        sidecar = SidecarOptions(dir=tmp_path / "peer", through_host=True)
        callback = SwarmCallback(invite, sidecar=sidecar)
        trainer = Trainer(model, args, train_dataset=rows, eval_dataset=rows, callbacks=[callback])
        trainer.train()
    entries = [numbered.entry for numbered in read_log(run)]
    assert {entry.round for entry in entries if isinstance(entry, log.Score)} == {0, 2, 4, 6}
    assert len(rows) in [row["step"] for row in trainer.state.log_history if "eval_loss" in row]
