"""Real custom loops: the initial and final losses, rollbacks, and what a script gets at the end."""

import subprocess
import sys
import time
from collections.abc import Iterator

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn

from decentra import SidecarOptions, Swarm, SwarmCallback
from decentra.errors import ConfigError, DecentraError, ExitCode
from decentra.runs.run_dir import RunDir
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

SIDECAR = SidecarOptions(through_host=True)
HELD_OUT = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
QUICK_ROUNDS = {"rounds": {"min_interval_s": 0.2}}


@pytest.fixture
def cluster(tmp_path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path) as cluster:
        yield cluster


def host(cluster, model=None, host_options=(), **options):
    run = cluster.root / "run"
    Swarm.create(run, model or nn.Linear(8, 8), **options)
    invite = cluster.invite_of(cluster.host(RunDir(run), *host_options).start())
    return run, invite


def host_async(cluster, model=None, **options):
    return host(cluster, model, mode="async", inner_steps=5, settings=QUICK_ROUNDS, **options)[0]


def loss_of(model, batch=HELD_OUT):
    return (model(batch) - batch).square().mean()


def pulled_loss(run, *options):
    model = nn.Linear(8, 8)
    decentra("pull", run, run.with_name("model"), *options)
    model.load_state_dict(load_file(run.with_name("model") / "model.safetensors"))
    return pytest.approx(loss_of(model).item(), abs=2e-4)


def train(run, name, num_steps, lr=0.05, after_step=lambda swarm: None):
    """Calls `swarm.evaluate` only once, before the loop."""
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    with Swarm(run, model, optimizer, name=name, sidecar=SIDECAR) as swarm:
        batches = swarm.batches(range(num_steps))
        swarm.evaluate(torch.no_grad()(lambda: loss_of(model).item()))
        for _ in batches:
            time.sleep(0.02)
            loss_of(model, torch.randn(16, 8)).backward()
            optimizer.step()
            optimizer.zero_grad()
            after_step(swarm)


@pytest.mark.parametrize("mode", ["async", "sync"])
def test_a_finished_run_reports_the_losses_of_its_first_and_last_weights(cluster, mode):
    initial = nn.Linear(8, 8)
    if mode == "async":
        run = host_async(cluster, initial, rounds=6)
    else:
        run, _ = host(cluster, initial, rounds=6, peers=1)
    train(run, "anna", 10**6 if mode == "async" else 30)
    waited = decentra("status", run, "--wait", "--json")
    assert waited.code == 0
    assert waited.json["held_out_loss"] == pulled_loss(run)
    assert waited.json["initial_held_out_loss"] == pytest.approx(loss_of(initial).item(), abs=2e-4)


def test_late_and_restarted_peers_report_the_true_initial_loss(cluster):
    initial = nn.Linear(8, 8)
    run = host_async(cluster, initial)
    for name in ("anna", "anna", "ben"):
        train(run, name, 40)
    decentra("stop", run)
    assert decentra("status", run, "--wait", "--json").json["held_out_loss"] == pulled_loss(run)
    card = (run.with_name("model") / "README.md").read_text()
    for name in ("anna", "ben"):
        assert f"| {name} | {loss_of(initial).item():.3f} |" in card


def test_a_run_that_learned_nothing_has_no_result(cluster):
    run = host_async(cluster, rounds=4)
    train(run, "anna", 10**6, lr=1e-9)
    assert decentra("status", run, "--wait").code == ExitCode.NO_RESULT


def test_rounds_that_were_rolled_back_earn_no_credit_and_no_success(cluster):
    run = host_async(cluster)
    train(run, "anna", 80)
    train(run, "mallory", 40)
    decentra("revoke", run, "mallory")
    decentra("rollback", run, "--before", "mallory", "--yes")
    decentra("pull", run, run.with_name("model"))
    card = (run.with_name("model") / "README.md").read_text()
    (row,) = [line for line in card.splitlines() if line.startswith("| anna |")]
    assert 0 < int(row.split("|")[-2].replace(",", "")) <= 80 * 16
    assert "mallory" not in card + decentra("show", run.with_name("model")).out

    decentra("rollback", run, "--to", "0", "--yes")
    decentra("stop", run)
    assert decentra("status", run, "--wait").code == ExitCode.NO_RESULT


def test_a_script_does_not_go_on_with_its_local_weights(cluster):
    run = host_async(cluster)

    def revoke(swarm):
        if swarm.num_steps == 10:
            decentra("revoke", run, "anna")

    with pytest.raises(DecentraError, match=r"revoked.*local weights") as raised:
        train(run, "anna", 10**6, after_step=revoke)
    assert raised.value.exit_code == ExitCode.REFUSED


def make_trainer(base, run, tokenizer, **arguments):
    rows = [{"input_ids": [5, 6, 7, 8], "labels": [5, 6, 7, 8]}] * 16
    arguments = transformers.TrainingArguments(
        run.with_name("out"), learning_rate=3e-3, save_strategy="no", use_cpu=True, **arguments
    )
    return transformers.Trainer(
        transformers.AutoModelForCausalLM.from_pretrained(base),
        arguments,
        train_dataset=rows,
        eval_dataset=rows[:2],
        processing_class=tokenizer,
        callbacks=[SwarmCallback(run, sidecar=SIDECAR)],
    )


@pytest.mark.parametrize(
    ("num_rounds", "arguments"),
    [
        (3, {"max_steps": 10**5, "do_eval": True}),
        (None, {"max_steps": 30, "eval_strategy": "epoch"}),
    ],
)
def test_a_trainer_reports_the_losses_of_the_first_and_last_weights(cluster, num_rounds, arguments):
    base = pretrained(cluster.root / "base", "llama")
    run = host_async(
        cluster, transformers.AutoModelForCausalLM.from_pretrained(base), rounds=num_rounds
    )
    trainer = make_trainer(base, run, None, **arguments)
    initial_loss = trainer.evaluate()["eval_loss"]
    trainer.train()
    decentra("stop", run)
    status = decentra("status", run, "--wait", "--json").json
    assert status["initial_held_out_loss"] == pytest.approx(initial_loss, abs=2e-4)
    assert status["held_out_loss"] == pytest.approx(trainer.evaluate()["eval_loss"], abs=2e-4)


def test_a_trainer_with_another_tokenizer_is_refused(cluster):
    base = pretrained(cluster.root / "base", "llama")

    def load(tokens=("<calm>", "<angry>"), template="{{ messages }}"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(base)
        tokenizer.add_tokens(list(tokens))
        tokenizer.chat_template = template
        tokenizer.pad_token = tokenizer.eos_token
        return tokenizer

    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    run, _ = host(cluster, model, rounds=2, peers=1, tokenizer=load())
    with pytest.raises(ConfigError, match="same order"):
        make_trainer(base, run, load(tokens=("<angry>", "<calm>")), max_steps=2).train()
    with pytest.raises(ConfigError, match="chat template"):
        make_trainer(base, run, load(template="{{ messages[0] }}"), max_steps=2).train()
    assert make_trainer(base, run, load(), max_steps=2).train().global_step == 2


UNGUARDED = """
import sys, decentra, torch
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters())
rows = torch.randn(64, 8)
loader = torch.utils.data.DataLoader(rows, num_workers=1, multiprocessing_context="spawn")
sidecar = decentra.SidecarOptions(through_host=True)
with decentra.Swarm(sys.argv[1], model, optimizer, sidecar=sidecar) as swarm:
    next(swarm.batches(loader))
"""


def test_a_script_without_a_main_guard_is_told_so(cluster):
    run = host_async(cluster)
    script = cluster.root / "train.py"
    script.write_text(UNGUARDED)
    ended = subprocess.run([sys.executable, script, run], capture_output=True, text=True)
    assert 'if __name__ == "__main__"' in ended.stderr
    assert "already running" not in ended.stderr


@pytest.mark.parametrize("is_from_host", [True, False])
def test_a_sync_run_waits_for_all_peers_of_a_multi_use_invite(cluster, is_from_host):
    run, invite = host(cluster, host_options=("--uses", "3" if is_from_host else "1"), rounds=2)
    if not is_from_host:
        invite = decentra("invite", run, "--uses", "3", "--json").json["invite"]
    cluster.wait_for("the wait", lambda: "3 more" in cluster.status(invite)["waits_for"])
