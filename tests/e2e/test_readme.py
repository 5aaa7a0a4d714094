"""Runs the commands of the documents word for word, with real processes on the default ports."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import peft
import pytest

from decentra.runs.run_dir import RunDir
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import REPOSITORY
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained
from tests.support.processes import STATUS_POLL_S, Command, LocalCluster

INVITE_PATTERN = re.compile(r"decentra2_[\w-]+")
INVITE_FILE = "INVITE"
GUIDE_SECTIONS = (
    ("docs/organising.md", "Fine-tuning a pretrained model"),
    ("docs/organising.md", "Training from scratch"),
    ("docs/experts.md", "Sharing out a pretrained MoE"),
)
SIMULATION_SECTION = ("docs/simulating.md", "With a file for each peer")


def commands_in(page: str, title: str) -> list[list[str]]:
    """Returns the arguments of each command in the code blocks of one section."""
    text = (REPOSITORY / page).read_text()
    section = text.split(f"\n## {title}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
    lines = "".join(blocks).splitlines()
    assert all(line.startswith("decentra ") for line in lines)
    return [shlex.split(line)[1:] for line in lines]


def start_host(cluster: LocalCluster, args: list[str]) -> Command:
    """Starts the host, and saves its invite as the README tells the reader to."""
    host = cluster.command(f"host-{len(cluster.commands)}", *args).start()
    invite = cluster.wait_for("an invite", lambda: INVITE_PATTERN.search(host.out))
    Path(INVITE_FILE).write_text(f"{invite.group()}\n")
    cluster.run("excuse", args[1])  # only the first of the invited friends will come
    return host


def start_trainer(cluster: LocalCluster, args: list[str]) -> Command:
    """Starts a trainer, and waits until one of its deltas is committed."""
    trainer = cluster.command(f"join-{len(cluster.commands)}", *args).start()
    cluster.wait_for(
        "a committed round",
        lambda: cluster.status(INVITE_FILE)["num_tokens"],
        deadline_s=120,
        poll_s=STATUS_POLL_S,
    )
    return trainer


def wait_for_end_of_run(cluster: LocalCluster, trainer: Command) -> None:
    trainer.wait_for_success(90)
    assert "The model is in" in trainer.err

    def have_all_left() -> bool:
        return not any(peer["is_live"] for peer in cluster.status(INVITE_FILE)["peers"])

    cluster.wait_for("all peers to leave", have_all_left, poll_s=STATUS_POLL_S)


def run_section(cluster: LocalCluster, page: str, title: str) -> None:
    for args in commands_in(page, title):
        verb = args[0]
        if verb == "host":
            host = start_host(cluster, args)
            has_epochs = RunDir(Path(args[1])).manifest().is_sync
        elif verb == "join":
            trainer = start_trainer(cluster, args)
        else:
            result = decentra(*args)
            assert result.code == 0, f"decentra {shlex.join(args)}: {result.err}"
        if verb == "stop":
            wait_for_end_of_run(cluster, trainer)
    if has_epochs:  # a signal could arrive while it saves the model
        trainer.wait_for_success(90)
    elif trainer.is_running:
        trainer.interrupt()
    host.interrupt()


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Works in a folder with the files that the documents name."""
    monkeypatch.chdir(tmp_path)
    # Folders with the names of Hub models take the place of those models.
    pretrained(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
    save_mixture(Path("ibm-granite/granite-3.1-1b-a400m-instruct"), "granitemoe")
    write_jsonl(Path("my-chats.jsonl"), [chat("a dog?", "lazy")])
    for name in ("train.csv", "test.csv"):
        Path(name).write_text("Question,Answer\na dog?,lazy\n")
    Path("my-texts").mkdir()
    Path("my-texts/letters.txt").write_text("All work and no play makes a dull letter.\n" * 200)

    with LocalCluster(tmp_path) as cluster:
        yield cluster
        cluster.assert_nothing_left()


def has_learnt(folder: str) -> bool:
    model = peft.AutoPeftModelForCausalLM.from_pretrained(folder)
    return any(value.any() for name, value in model.named_parameters() if "lora_B" in name)


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_the_commands_of_the_readme_work(cluster: LocalCluster) -> None:
    run_section(cluster, "README.md", "Train with friends")
    assert has_learnt("tuned-model")
    assert any("anna: has its state directory in" in command.err for command in cluster.commands)


@pytest.mark.parametrize(("page", "title"), [*GUIDE_SECTIONS, SIMULATION_SECTION])
def test_the_sections_that_trials_run_have_commands(page: str, title: str) -> None:
    assert commands_in(page, title)


@pytest.mark.trial
@pytest.mark.timeout(420)
def test_the_commands_of_the_docs_work(cluster: LocalCluster) -> None:
    for page, title in GUIDE_SECTIONS:
        run_section(cluster, page, title)
    assert has_learnt("tuned-model")
    assert has_learnt("moe-tuned")


@pytest.mark.trial
def test_the_commands_that_simulate_a_run_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    pretrained(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
    for name in ("anna", "ben", "test"):
        Path(f"{name}.csv").write_text(f"Question,Answer\n{name}?,lazy\n")
    for args in commands_in(*SIMULATION_SECTION):
        result = decentra(*args)
        assert result.code == 0, result.err
    assert "pooled" in result.out
