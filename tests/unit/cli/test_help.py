"""The help is fast and complete, and every command that has a result can print it as JSON."""

import re
import subprocess
import sys
from typing import Any

import pytest

from decentra.cli.help import GROUPS
from tests.support.cli_lines import find_problem, root_command
from tests.support.in_process import decentra

HEAVY_MODULES = ("torch", "hivemind", "grpc", "sympy", "matplotlib", "uvloop", "cryptography")
LIST_HEAVY_IMPORTS = f"""
import sys
from decentra.cli.main import main
try:
    main()
finally:
    print("HEAVY", [name for name in {HEAVY_MODULES!r} if name in sys.modules], file=sys.stderr)
"""


def visible_commands() -> dict[str, Any]:
    """Returns the commands by their full name, such as "model merge"."""
    # Some versions of Typer bring their own copy of Click, so this cannot test for classes.
    commands = {}
    for name, command in root_command().commands.items():
        if hasattr(command, "commands"):
            for subname, subcommand in command.commands.items():
                commands[f"{name} {subname}"] = subcommand
        elif not command.hidden:
            commands[name] = command
    return commands


def options_of(command: Any) -> list[str]:
    names = []
    for parameter in command.params:
        names += parameter.opts
    return [name for name in names if name.startswith("-")]


COMMANDS = visible_commands()
NAMES = sorted(COMMANDS)


@pytest.mark.slow_variants
@pytest.mark.parametrize("arguments", ["--help", "join --help", "status --help", "--version"])
def test_help_imports_nothing_heavy(arguments: str) -> None:
    command = [sys.executable, "-c", LIST_HEAVY_IMPORTS, *arguments.split()]
    process = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert process.returncode == 0, process.stderr
    assert "HEAVY []" in process.stderr
    assert "decentra" in process.stdout.lower()


@pytest.mark.parametrize("arguments", ["", "-h", "--help"])
def test_the_help_fits_one_screen(arguments: str) -> None:
    result = decentra(*arguments.split())
    assert result.code == 0
    assert result.err == ""
    lines = result.out.splitlines()
    assert len(lines) <= 47
    assert max(map(len, lines)) <= 80
    assert "..." not in "\n".join(lines[1:]), "a line below the usage line is truncated"


def test_the_help_opens_with_fine_tuning_and_valid_commands() -> None:
    text = decentra("--help").out
    assert text.index("Fine-tune") < text.index("experts") < text.index("from scratch")
    lines = [line.strip() for line in text.splitlines()]
    examples = [line for line in lines if line.startswith("decentra ")]
    assert [find_problem(example) for example in examples] == [None] * 4


def test_every_command_is_in_one_group_and_seven_come_first() -> None:
    listed = []
    for group in GROUPS.values():
        for row in group:
            listed += row.split(", ")
    visible = [name for name, command in root_command().commands.items() if not command.hidden]
    assert sorted(listed) == sorted(visible)
    assert len(GROUPS["Start here"]) == 7


@pytest.mark.parametrize("name", ["join", "model", "library add"])
def test_h_is_short_for_help(name: str) -> None:
    result = decentra(*name.split(), "-h")
    assert result.code == 0
    assert result.err == ""
    assert result.out.startswith(f"Usage: decentra {name}")


@pytest.mark.parametrize(
    ("name", "first"), [("init", "--model"), ("host", "--invite"), ("join", "--data")]
)
def test_a_long_help_has_all_options_and_the_usual_ones_first(name: str, first: str) -> None:
    text = decentra(name, "--help").out
    assert f"Common options:\n  {first} " in text
    listed = re.findall(r"^  (?:-\w, )?(--[\w-]+)", text, re.MULTILINE)
    expected = {"--help", *options_of(COMMANDS[name])} - {
        "--after-run",
        "--attach",
        "--for-recipe",
        "-v",
    }
    assert sorted(listed) == sorted(expected)


def test_a_group_without_a_command_shows_its_help() -> None:
    assert decentra("model") == decentra("model", "--help")


def test_the_documented_commands_exist() -> None:
    for_peers = {"join", "store", "status", "show", "pull", "generate", "history", "doctor"}
    for_organisers = {"init", "host", "bootstrap", "invite", "revoke", "stop", "rollback", "demo"}
    assert for_peers | for_organisers <= COMMANDS.keys()
    for name in ("upcycle", "merge", "slice", "route"):
        assert f"model {name}" in COMMANDS
    assert len(root_command().commands) <= 28


@pytest.mark.parametrize("name", [name for name in NAMES if "Example:" in COMMANDS[name].help])
def test_the_examples_in_the_help_are_valid(name: str) -> None:
    _, _, example = COMMANDS[name].help.partition("Example:")
    command_line = " ".join(example.split())
    assert command_line.startswith(f"decentra {name} ")
    assert find_problem(command_line) is None


@pytest.mark.parametrize("name", NAMES)
def test_every_command_has_help_and_lower_case_options(name: str) -> None:
    command = COMMANDS[name]
    assert len(command.help.split()) >= 5
    for option in options_of(command):
        assert option == option.lower()


# `bootstrap` has no result: it prints its addresses and serves.
@pytest.mark.parametrize("name", [name for name in NAMES if name != "bootstrap"])
def test_every_command_with_a_result_takes_json(name: str) -> None:
    assert "--json" in options_of(COMMANDS[name])
