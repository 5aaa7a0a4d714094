"""The documents agree with the code, and the Makefile sets itself up."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from tests.documents.generate import render_documents
from tests.unit.cli_lines import commands_in_markdown, find_problem, read

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef

ROOT = Path(__file__).parents[2]
ARCHITECTURE = ROOT / "decentra/ARCHITECTURE.md"
DOCUMENTS = (
    "README.md",
    "decentra/ARCHITECTURE.md",
    "peers/README.md",
    ".github/SECURITY.md",
    *(f"docs/{path.name}" for path in sorted((ROOT / "docs").glob("*.md"))),
)
LINKED_DOCUMENTS = (*DOCUMENTS, ".github/CONTRIBUTING.md", "tests/bench/LOG.md")
TEXT_SUFFIXES = {".py", ".md", ".toml", ".proto", ".yaml", ".yml", ".html", ".js", ".css", ""}
needs_make = pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")


def text_files() -> list[Path]:
    """Returns the text files of the repository. A checkout without git is walked instead."""
    if shutil.which("git") and (ROOT / ".git").exists():
        command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
        listing = subprocess.check_output(command, cwd=ROOT, timeout=30)
        paths = [ROOT / os.fsdecode(name) for name in listing.split(b"\0") if name]
    else:
        paths = [ROOT / "README.md", ROOT / "Makefile", ROOT / "pyproject.toml"]
        for folder in ("decentra", "proto", "peers", "tests", "deploy", ".ci", ".github"):
            paths.extend((ROOT / folder).rglob("*"))
    return [path for path in paths if path.is_file() and path.suffix in TEXT_SUFFIXES]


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


# ---------------------------------------------------------------- trees and names


def test_architecture_names_every_package_and_only_existing_files() -> None:
    text = read(ARCHITECTURE)
    packages = [path.parent for path in (ROOT / "decentra").glob("*/__init__.py")]
    for package in packages:
        if package.name == "pb":
            continue
        row = re.search(rf"^\| `{package.name}/` \|(.*)$", text, re.MULTILINE)
        assert row is not None, f"{package.name} has no row"
        for name in re.findall(r"`(\w+\.py)`", row.group(1)):
            assert (package / name).is_file(), f"{package.name}/{name}"
    for path in re.findall(r"`((?!tests/)(?:\w+/)+\w+\.py)`", text):
        assert (ROOT / "decentra" / path).is_file(), path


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


def test_the_layers_of_the_architecture_are_those_that_are_checked() -> None:
    drawing = read(ARCHITECTURE).split("## The packages")[1].split("```")[1]
    contracts = tomllib.loads(read(ROOT / "pyproject.toml"))["tool"]["importlinter"]["contracts"]
    layers = next(contract["layers"] for contract in contracts if contract["type"] == "layers")
    documented = [line.split() for line in drawing.strip().splitlines()]
    assert documented == [layer.split(" | ") for layer in layers]


def test_no_two_classes_have_the_same_name() -> None:
    names = Counter[str]()
    for path in (ROOT / "decentra").rglob("*.py"):
        names.update(re.findall(r"^class ([A-Z]\w*)", read(path), re.MULTILINE))
    assert [name for name, count in names.items() if count > 1] == []


def unknown_names_in_docstring(definition: Definition) -> set[str]:
    """Returns the arguments and attributes that a docstring describes and its code lacks."""
    docstring = ast.get_docstring(definition) or ""
    names = set()
    for section in re.findall(r"(?:Args|Attributes):\n((?:    .*\n?)+)", docstring):
        names.update(re.findall(r"^    \**(\w+):", section, re.MULTILINE))
    if not names:
        return names
    for node in ast.walk(definition):
        for field in ("arg", "attr", "id", "name"):
            names.discard(getattr(node, field, None))
    return names


def test_docstrings_describe_only_arguments_and_attributes_that_exist() -> None:
    unknown = []
    for path in (ROOT / "decentra").rglob("*.py"):
        for node in ast.walk(ast.parse(read(path))):
            if isinstance(node, Definition):
                unknown += [(path.name, name) for name in unknown_names_in_docstring(node)]
    assert unknown == []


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
def test_a_python_without_venv_is_told_what_to_install(checkout: Path) -> None:
    python = checkout / "bare-python"
    python.write_text(
        "#!/bin/sh\n"
        'case "$2" in *ensurepip*) exit 1;; *version_info\\[1\\]*) echo python3.11-venv;; esac\n'
    )
    python.chmod(0o755)
    command = ["make", "demo", f"PYTHON={python}"]
    result = subprocess.run(command, cwd=checkout, capture_output=True, text=True, timeout=30)
    assert result.returncode != 0
    assert "sudo apt install python3.11-venv" in result.stderr
    assert not (checkout / ".venv").exists()


# ---------------------------------------------------------------- leftovers


def test_no_file_names_a_place_of_one_machine_or_leaves_a_conflict() -> None:
    private = re.compile(
        r"(?<![\w.~$-])/(?:work|root|home/[a-z]\w*|Users/\w+)/[\w.-]|^(?:<{7}|>{7}) ", re.MULTILINE
    )
    for path in text_files():
        assert private.search(path.read_text(errors="replace")) is None, path
