"""The documents agree with the code, and the Makefile sets itself up."""

import ast
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.documents.generate import render_documents
from tests.support.cli_lines import commands_in_markdown, find_problem, read

ROOT = Path(__file__).parents[2]
DOCUMENTS = (
    "README.md",
    "peers/README.md",
    ".github/SECURITY.md",
    *(str(path.relative_to(ROOT)) for path in sorted((ROOT / "decentra").rglob("*.md"))),
    *(str(path.relative_to(ROOT)) for path in sorted((ROOT / "docs").rglob("*.md"))),
)
LINKED_DOCUMENTS = (*DOCUMENTS, ".github/CONTRIBUTING.md", "proto/README.md")
needs_make = pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")


# ---------------------------------------------------------------- commands


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_quoted_command_exists_with_its_options(name: str) -> None:
    for line in commands_in_markdown(read(ROOT / name)):
        assert find_problem(line) is None


@pytest.mark.parametrize(
    ("line", "word"),
    [
        ("decentra jion INVITE", "jion"),
        ("decentra join INVITE --experst 3", "--experst"),
        ("decentra join ONE TWO", "2 arguments"),
        ("decentra --verson", "--verson"),
    ],
)
def test_wrong_command_lines_are_noticed(line: str, word: str) -> None:
    assert word in (find_problem(line) or "")
    assert list(commands_in_markdown(f"text\n\n    {line}\n\nmore")) == [line]
    assert list(commands_in_markdown(f"text `{line}` more")) == [line]
    assert list(commands_in_markdown(f"```\n{line}  # a comment\n```")) == [line]


def test_the_generated_documents_are_up_to_date() -> None:
    for path, text in render_documents().items():
        assert read(path) == text, f"run 'make docs' for {path.name}"


def test_the_messages_of_the_troubleshooting_page_exist() -> None:
    texts = []
    for path in (ROOT / "decentra").rglob("*.py"):
        nodes = ast.walk(ast.parse(read(path)))
        texts += [str(node.value) for node in nodes if isinstance(node, ast.Constant)]
    messages = re.findall(r'^\| "(.*?)" \|', read(ROOT / "docs/troubleshooting.md"), re.MULTILINE)
    assert len(messages) > 20
    assert [message for message in messages if not any(message in text for text in texts)] == []


def test_the_contributing_guide_has_a_test_command_for_each_package() -> None:
    guide = read(ROOT / ".github/CONTRIBUTING.md")
    commands = dict(re.findall(r'^\| `(\w+)` \| `make test ARGS="(.*)"` \|$', guide, re.MULTILINE))
    packages = {path.parent.name for path in ROOT.glob("decentra/*/__init__.py")}
    assert commands.keys() == packages - {"pb"}
    for path in " ".join(commands.values()).split():
        assert (ROOT / path).exists(), path


# ---------------------------------------------------------------- links


def anchors_of(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)$", read(page).lower(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("name", LINKED_DOCUMENTS)
def test_links_and_paths_in_a_document_exist(name: str) -> None:
    text = read(ROOT / name)
    for target, anchor in re.findall(r"\]\(([^)#:]*)#?([\w-]*)\)", text):
        page = (ROOT / name).parent / target if target else ROOT / name
        assert page.exists(), target
        assert not anchor or anchor in anchors_of(page), f"{target}#{anchor}"
    repository_path = r"`((?:decentra|peers|deploy|tests|proto|\.github|\.ci)/[\w./-]+)`"
    for path in re.findall(repository_path, text):
        assert (ROOT / path).exists(), path


# ---------------------------------------------------------------- make


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A folder with the Makefile and no environment."""
    shutil.copy(ROOT / "Makefile", tmp_path)
    (tmp_path / "pyproject.toml").touch()
    return tmp_path


def dry_run(checkout: Path, *arguments: str) -> str:
    """Returns the commands that make would run."""
    return subprocess.check_output(["make", "-n", *arguments], cwd=checkout, text=True, timeout=30)


@needs_make
def test_an_environment_is_made_again_only_for_new_dependencies(checkout: Path) -> None:
    for name in (".venv/bin/python", ".venv/.run", ".venv/.dev"):
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).touch()
    for verb in ("demo", "test", "check", "docs"):
        assert "pip" not in dry_run(checkout, verb), verb

    future_s = 4e9
    os.utime(checkout / "pyproject.toml", (future_s, future_s))
    assert "pip install" in dry_run(checkout, "test")


@needs_make
@pytest.mark.parametrize(
    ("names", "needs_torchft"),
    [("", True), ("capacity round", True), ("pretraining.links", False)],
)
def test_the_report_installs_torchft_only_for_the_round_benchmark(
    checkout: Path, names: str, needs_torchft: bool
) -> None:
    (checkout / "deploy").mkdir()
    (checkout / "deploy/requirements.lock").touch()
    assert ("torchft" in dry_run(checkout, "report", f"ARGS={names}")) == needs_torchft


@needs_make
def test_a_new_environment_gets_the_locked_torch(checkout: Path) -> None:
    (checkout / "deploy").mkdir()
    shutil.copy(ROOT / "deploy/requirements.lock", checkout / "deploy")
    for verb in ("demo", "test"):
        assert "torch==" in dry_run(checkout, verb), verb
        assert "torch==" not in dry_run(checkout, verb, "TORCH=torch"), verb


@needs_make
def test_a_python_without_venv_is_told_what_to_install(checkout: Path) -> None:
    python = checkout / "bare-python"
    python.write_text(
        "#!/bin/sh\n"
        'case "$2" in *ensurepip*) exit 1;; *version_info\\[1\\]*) echo python3.15-venv;; esac\n'
    )
    python.chmod(0o755)
    command = ["make", "demo", f"PYTHON={python}"]
    result = subprocess.run(command, cwd=checkout, capture_output=True, text=True, timeout=30)
    assert result.returncode != 0
    assert "sudo apt install python3.15-venv" in result.stderr
    assert not (checkout / ".venv").exists()
