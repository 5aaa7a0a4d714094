"""Runs the commands of the documents word for word, with real processes on the default ports."""

import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import peft
import pytest

from decentra.inference.routing.encoder import DEFAULT_ENCODER
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import REPOSITORY
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.owners import save_encoder
from tests.support.pretrained import pretrained
from tests.support.processes import Command, LocalCluster

INVITE_PATTERN = re.compile(r"decentra2_[\w-]+")
INVITE_FILE = "INVITE"
TUTORIALS = ("fine-tune", "pretrain", "own-loop")
TRAINING_S = 600.0


def commands_in(page: str) -> list[list[str]]:
    """Returns the words of each command in a page's blocks of bash."""
    blocks = re.findall(r"```bash\n(.*?)```", (REPOSITORY / page).read_text(), re.DOTALL)
    commands = [shlex.split(line) for line in "".join(blocks).splitlines()]
    assert commands
    assert {command[0] for command in commands} <= {"decentra", "python"}
    return commands


def write_files_of(page: str) -> None:
    """Saves the blocks of Python that begin with the name of a file."""
    text = (REPOSITORY / page).read_text()
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL):
        Path(name).write_text(code)


def start(cluster: LocalCluster, program: str, args: list[str]) -> Command:
    """Starts a command in a terminal of its own."""
    name = f"terminal-{len(cluster.commands)}"
    if program == "python":
        return cluster.script(Path(args[0]).absolute(), name, *args[1:]).start()
    return cluster.command(name, *args).start()


def start_host(cluster: LocalCluster, args: list[str]) -> Command:
    """Starts the host, and saves its first invite as a friend would."""
    host = start(cluster, "decentra", args)
    invite = cluster.wait_for("an invite", lambda: INVITE_PATTERN.search(host.out))
    Path(INVITE_FILE).write_text(f"{invite.group()}\n")
    return host


def wait_for_joining(cluster: LocalCluster, peers: list[Command]) -> None:
    def have_all_joined() -> bool:
        return all("takes part in the run" in peer.err for peer in peers)

    cluster.wait_for("the peers to join", have_all_joined, TRAINING_S)


def wait_for_training(cluster: LocalCluster, peers: list[Command]) -> None:
    wait_for_joining(cluster, peers)
    for peer in peers:
        peer.wait_for_success(TRAINING_S)


def follow(cluster: LocalCluster, page: str) -> None:
    """Runs a page's commands. Like a reader, it lets the peers finish before it pulls."""
    write_files_of(page)
    peers = []
    for program, *args in commands_in(page):
        if args[0] == "host":
            host = start_host(cluster, args)
            run_folder = args[1]
        elif program == "python" and "create" in args:
            start(cluster, program, args).wait_for_success()
        elif program == "python" or args[0] == "join":
            peers.append(start(cluster, program, args))
            if INVITE_FILE in args:  # the page shows one friend, and no others come
                cluster.run("excuse", run_folder)
        else:
            if args[0] == "stage":
                wait_for_joining(cluster, peers)
            if args[0] == "pull":
                wait_for_training(cluster, peers)
            result = decentra(*args)
            assert result.code == 0, f"decentra {shlex.join(args)}: {result.err}"
    host.interrupt()


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Works in a folder with the files that the documents name."""
    monkeypatch.chdir(tmp_path)
    # Folders with the names of Hub models take the place of those models.
    pretrained(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
    save_mixture(Path("ibm-granite/granite-3.1-1b-a400m-instruct"), "granitemoe")
    write_jsonl(Path("my-chats.jsonl"), [chat("a dog?", "lazy")])
    for folder in ("peers", "decentra"):  # a part of the package would hide the installed one
        shutil.copytree(REPOSITORY / folder, folder)

    with LocalCluster(tmp_path) as cluster:
        yield cluster
        cluster.assert_nothing_left()


def has_learnt(folder: str) -> bool:
    model = peft.AutoPeftModelForCausalLM.from_pretrained(folder)
    return any(value.any() for name, value in model.named_parameters() if "lora_B" in name)


@pytest.mark.timeout(400)
@pytest.mark.slow
def test_the_commands_of_the_readme_work(cluster: LocalCluster) -> None:
    follow(cluster, "README.md")
    assert has_learnt("tuned-model")
    assert any("tutor: has its state directory in" in command.err for command in cluster.commands)


@pytest.mark.trial
@pytest.mark.timeout(1200)
def test_the_commands_of_the_tutorials_and_guides_work(cluster: LocalCluster) -> None:
    """They share the default ports, so they are one test."""
    for name in TUTORIALS:
        follow(cluster, f"docs/tutorials/{name}.md")
    follow(cluster, "docs/fine-tuning.md")
    follow(cluster, "docs/coming-from-flower.md")
    assert has_learnt("tuned-model")
    assert has_learnt("moe-tuned")
    for folder in ("community-model", "letters-model", "digits-model"):
        assert Path(folder, "model.safetensors").is_file()
    printed = "".join(command.out for command in cluster.commands)
    accuracies = re.findall(r"(\d+)% of (?:serif|sans)", printed)
    assert min(map(int, accuracies)) >= 85


@pytest.mark.trial
def test_the_commands_that_simulate_a_run_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    pretrained(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
    for name in ("anna", "ben", "test"):
        Path(f"{name}.csv").write_text(f"Question,Answer\n{name}?,lazy\n")
    for _, *args in commands_in("docs/simulating.md"):
        result = decentra(*args)
        assert result.code == 0, result.err
    assert "pooled" in result.out


@pytest.mark.trial
@pytest.mark.timeout(600)
def test_the_commands_that_train_apart_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    pretrained(Path("base"))
    save_encoder(Path(DEFAULT_ENCODER))
    shutil.copytree(REPOSITORY / "peers", "peers")
    for _, *args in commands_in("docs/tutorials/train-apart.md"):
        if args[0] == "train":
            args.append("--model=base")
        if args[:2] == ["library", "add"]:  # it takes a folder only from the user
            args.append("--base=base")
        result = decentra(*args)
        assert result.code == 0, result.err
    assert has_learnt("both")
    assert sorted(path.name for path in Path("helpers/adapters").iterdir()) == ["guide", "tutor"]
