"""`decentra train` writes the best adapter of one machine, also after an interruption."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from decentra.hub.files import read_json
from decentra.models.hf.card import read_licence
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.owners import run_command, save_adapter, weights_of
from tests.support.pretrained import pretrained

# Python runs a module `sitecustomize` at its start.
SMALL_DEVICE = """
import torch

def limit_memory(module, inputs):
    if isinstance(module, torch.nn.Embedding) and module.training and len(inputs[0]) > 2:
        raise torch.OutOfMemoryError("CUDA out of memory")

torch.nn.modules.module.register_module_forward_pre_hook(limit_memory)
"""


def write_rows(path: Path, answer: str) -> Path:
    return write_jsonl(path, [chat(f"hive {number}?", answer) for number in range(7)])


@pytest.mark.slow
def test_an_interrupted_training_continues_to_the_same_adapter(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", "lazy dog")
    checks = write_jsonl(tmp_path / "checks.jsonl", [chat("hive 9?", "lazy dog")])
    options = ("--model", pretrained(tmp_path / "base"), "--data", data, "--eval-data", checks)
    expected = run_command("train", tmp_path / "whole", *options)["result"]["peers"][0]
    evaluated = run_command("eval", tmp_path / "whole", "--data", checks, "--examples=0")
    assert evaluated["loss"] == pytest.approx(expected["loss"])
    assert evaluated["loss"] < expected["initial_loss"]

    def interrupt(optimizer: torch.optim.Optimizer, *_: object) -> None:
        if any(state["step"] == 20 for state in optimizer.state.values()):
            raise KeyboardInterrupt

    with register_optimizer_step_post_hook(interrupt):
        assert decentra("train", tmp_path / "anna", *options).code == 130
    assert not (tmp_path / "anna").exists()
    continued = decentra("train", tmp_path / "anna", *options)
    [checkpoint] = re.findall(r"resuming after step (\d+)", continued.err)
    printed_steps = re.findall(r"step (\d+): loss", continued.err)
    assert int(printed_steps[0]) == int(checkpoint) + 1
    torch.testing.assert_close(weights_of(tmp_path / "anna"), weights_of(tmp_path / "whole"))
    assert not list(tmp_path.glob(".*unfinished"))


@pytest.mark.slow
def test_the_adapters_of_a_mixture_merge_at_their_own_rank(tmp_path: Path) -> None:
    base = save_mixture(tmp_path / "base")
    owners = [tmp_path / "anna", tmp_path / "ben"]
    for owner in owners:
        data = write_rows(owner.with_suffix(".jsonl"), owner.name)
        options = ("--epochs=1", "--set=inner.replay=false")
        run_command("train", owner, "--model", base, "--data", data, *options)
    run_command("model", "merge", tmp_path / "both", *owners)
    torch.testing.assert_close(weights_of(tmp_path / "both"), sum(map(weights_of, owners)) / 2)
    assert not torch.equal(*map(weights_of, owners))
    assert read_json(tmp_path / "both" / "adapter_config.json")["r"] == 8


@pytest.mark.trial
def test_a_training_that_runs_out_of_memory_goes_on_with_less(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SMALL_DEVICE)
    data = write_rows(tmp_path / "rows.jsonl", "lazy dog")
    options = ("--model", pretrained(tmp_path / "base"), "--data", data, "--epochs=1")
    command = [sys.executable, "-m", "decentra.cli.main", "train", tmp_path / "anna", *options]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    process = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert "restarting with a device plan that needs less memory" in process.stderr
    assert weights_of(tmp_path / "anna").any()


@pytest.mark.parametrize(("options", "num_passes"), [(["--epochs=2"], 2), ([], 36)])
def test_the_announced_passes_are_the_real_ones(
    options: list[str], num_passes: int, tmp_path: Path
) -> None:
    data = write_jsonl(tmp_path / "rows.jsonl", [chat(f"{number}?", "yes") for number in range(5)])
    base = pretrained(tmp_path / "base")
    trained: Counter[str] = Counter()

    def count_rows(module: torch.nn.Module, inputs: tuple[torch.Tensor]) -> None:
        if isinstance(module, torch.nn.Embedding) and torch.is_grad_enabled():
            trained.update(map(str, inputs[0].tolist()))

    with torch.nn.modules.module.register_module_forward_pre_hook(count_rows):
        arguments = ("--model", base, "--data", data, "--set=inner.replay=false", *options)
        assert decentra("train", tmp_path / "anna", *arguments).code == 0

    assert list(trained.values()) == [num_passes] * 5
    card = (tmp_path / "anna" / "README.md").read_text()
    assert ("last epoch, 2. Coverage" if options else "passes is 36 for anna.") in card


def test_the_trainers_own_files_are_kept_beside_the_adapter(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", "yes")
    options = (
        "--data",
        data,
        "--epochs=1",
        "--set=inner.replay=false",
        "--sft=save_strategy=steps",
    )
    run_command("train", tmp_path / "anna", "--model", pretrained(tmp_path / "base"), *options)
    assert list(tmp_path.glob("anna-logs/checkpoint-*"))


def test_a_refused_training_leaves_nothing(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", "yes")
    command = ("train", tmp_path / "anna", "--model", pretrained(tmp_path / "base"), "--data", data)
    decentra(*command, "--encoder=other").refused(2, "without --embed")
    decentra(*command, "--set=codec.name=int4").refused(2, "no effect")
    decentra(*command, "--sft=num_train_epochs=2").refused(2, "epochs")
    decentra(*command, "--sft=report_to=tensorbored").refused(2, "install its package")
    assert not list(tmp_path.glob("*anna*"))


@pytest.mark.slow
def test_a_continued_adapter_keeps_its_licence_and_stop_tokens(tmp_path: Path) -> None:
    anna = save_adapter(tmp_path / "anna", pretrained(tmp_path / "base"))
    for name, licence in {"base": "apache-2.0", "anna": "cc-by-nc-4.0"}.items():
        (tmp_path / name / "README.md").write_text(f"---\nlicense: {licence}\n---\n")
        (tmp_path / name / "LICENSE").write_text(licence)
    (anna / "generation_config.json").write_text('{"eos_token_id": 77}')
    out = tmp_path / "out"
    data = write_rows(tmp_path / "rows.jsonl", "yes")
    run_command("train", out, "--model", anna, "--data", data, "--epochs=1")
    assert read_licence(out) == "apache-2.0, cc-by-nc-4.0"
    assert {file.read_text() for file in out.glob("LICENSE*")} == {"apache-2.0", "cc-by-nc-4.0"}
    assert 77 in read_json(out / "generation_config.json")["eos_token_id"]


@pytest.mark.slow
def test_the_best_epoch_is_the_result(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", "lazy dog")
    unlike = write_rows(tmp_path / "unlike.jsonl", "QXZJ#%" * 8)
    options = ("--data", data, "--eval-data", unlike, "--set=inner.replay=false")
    trained = decentra(
        "train", tmp_path / "anna", "--model", pretrained(tmp_path / "base"), *options
    )
    losses = list(map(float, re.findall(r"epoch [1-3]: held-out loss (.*)", trained.err)))
    evaluated = run_command("eval", tmp_path / "anna", "--data", unlike, "--examples=0")
    assert min(losses) < losses[-1]
    assert evaluated["loss"] == pytest.approx(min(losses), abs=1e-3)
