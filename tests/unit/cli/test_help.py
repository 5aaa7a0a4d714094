"""The command line's face: help without heavy imports, help text everywhere, and JSON wherever a
command reads or measures.
"""

from __future__ import annotations

import resource
import subprocess
import sys
from typing import Any

import pytest
import typer.main
from cli_world import decentra

from decentra.cli.commands import app
from decentra.cli.help import GROUPS
from tests.unit.cli_lines import problem_of

HEAVY = ("torch", "hivemind", "grpc", "sympy", "matplotlib", "uvloop", "cryptography")
LONG_RUNNING = {"bootstrap"}  # prints addresses and serves


# Typer brings its own copy of click in some versions: only attributes are used here, no classes.
ROOT: Any = typer.main.get_command(app)
COMMANDS: dict[str, Any] = {
    n: c for n, c in ROOT.commands.items() if not hasattr(c, "commands") and not c.hidden
}
COMMANDS |= {
    f"{g} {n}": c
    for g, group in ROOT.commands.items()
    if hasattr(group, "commands")
    for n, c in group.commands.items()
}
NAMES = sorted(COMMANDS)


@pytest.mark.parametrize(
    "args", [["--help"], ["join", "--help"], ["status", "--help"], ["--version"]], ids=" ".join
)
def test_help_imports_nothing_heavy(args: list[str]) -> None:
    code = (
        f"import sys; sys.argv[1:] = {args!r}\n"
        "from decentra.cli.main import main\n"
        "try: main()\n"
        f"finally: print('HEAVY', [m for m in {HEAVY!r} if m in sys.modules], file=sys.stderr)"
    )
    before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    print(
        f"decentra {' '.join(args)}: {resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime - before:.2f} s of CPU"
    )
    assert done.returncode == 0, done.stderr
    assert "HEAVY []" in done.stderr
    assert "decentra" in done.stdout.lower()


@pytest.mark.parametrize("args", [(), ("-h",), ("--help",)], ids=" ".join)
def test_the_help_is_one_screen(args: tuple[str, ...]) -> None:
    said = decentra(*args)
    lines = said.out.splitlines()
    assert (said.code, said.err) == (0, "")
    assert len(lines) <= 45
    assert max(map(len, lines)) <= 80
    assert "..." not in said.out.partition("\n")[2], "a line is cut"


def test_every_command_is_in_one_group_and_six_come_first() -> None:
    rows = [names.split(", ") for group in GROUPS.values() for names in group]
    assert sorted(name for row in rows for name in row) == sorted(
        name for name, command in ROOT.commands.items() if not command.hidden
    )
    assert len(GROUPS["Start here"]) == 6


@pytest.mark.parametrize("name", ["join", "model", "model add-expert"])
def test_h_is_help_everywhere(name: str) -> None:
    said = decentra(*name.split(), "-h")
    assert (said.code, said.err) == (0, "")
    assert said.out.startswith(f"Usage: decentra {name}")


def test_a_group_alone_shows_its_help() -> None:
    assert decentra("model") == decentra("model", "--help")


def test_the_promised_commands_exist() -> None:
    promised = "init host bootstrap keep join invite revoke stop rollback status show pull generate demo history doctor"
    modular = "verify eval upcycle merge soup slice route forget inspect add-expert"
    assert {*promised.split()} | {f"model {name}" for name in modular.split()} <= set(NAMES)
    assert len(ROOT.commands) <= 20


@pytest.mark.parametrize("name", [n for n in NAMES if "Example:" in (COMMANDS[n].help or "")])
def test_examples_are_commands(name: str) -> None:
    words = COMMANDS[name].help.partition("Example:")[2].split()  # the help wraps lines anew
    line = " ".join(words)
    assert line.startswith(f"decentra {name} ")
    assert problem_of(line) is None


@pytest.mark.parametrize("name", NAMES)
def test_every_command_says_what_it_does(name: str) -> None:
    command = COMMANDS[name]
    assert command.help
    assert len(command.help.split()) >= 5
    for parameter in command.params:
        options = parameter.opts
        assert all(not o.startswith("-") or o == o.lower() for o in options), (
            f"{name}: {options} is not lower case"
        )


@pytest.mark.parametrize("name", [n for n in NAMES if n not in LONG_RUNNING])
def test_every_command_that_reads_or_measures_takes_json(name: str) -> None:
    flags = {option for parameter in COMMANDS[name].params for option in parameter.opts}
    assert "--json" in flags
