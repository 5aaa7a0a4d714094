"""Prints the results and errors of commands, as text or as JSON."""

import json
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

lazy from rich.console import Console
lazy from rich.table import Table

from decentra.errors import (
    DecentraError,
    ExitCode,
    describe_error,
    without_escapes,
    without_invites,
)


def print_json(value: Mapping[str, Any]) -> None:
    """Prints a command's result as one line of JSON. It must be the last line of stdout.

    JSON cannot represent NaN or infinity, so these values are written as null.
    """
    finite = json.loads(json.dumps(value, sort_keys=True), parse_constant=lambda _name: None)
    print(json.dumps(finite), flush=True)


def print_note(message: str) -> None:
    """Prints a message that is not part of the result, to stderr."""
    print(message, file=sys.stderr, flush=True)


def print_answer(answer: str, *, as_json: bool) -> None:
    """Prints the host's response to an admin command."""
    if as_json:
        print_json({"ok": True, "answer": answer})
    else:
        print(answer)


def print_table(rows: Mapping[str, object]) -> None:
    """Prints names and values in two columns."""
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    for name, value in rows.items():
        table.add_row(without_escapes(name), without_escapes(str(value)))
    Console(markup=False).print(table)


def print_error(error: DecentraError | OSError, *, as_json: bool = False) -> int:
    """Prints an error to stderr, and optionally as JSON to stdout. Returns its exit code."""
    exit_code = int(error.exit_code if isinstance(error, DecentraError) else ExitCode.FAILED)
    # An error may quote an invite, or untrusted text with terminal escape sequences.
    message = _printable(without_invites(describe_error(error)))

    print_note(f"decentra: {message}")
    if as_json:
        kind = type(error).__name__
        with suppress(OSError):  # The error may be that stdout cannot be written.
            print_json({"ok": False, "error": message, "kind": kind, "exit_code": exit_code})
    return exit_code


def format_join_command(invite: str, *, has_custom_loops: bool) -> str:
    """Returns the command that joins a run, or a line of Python for custom training loops."""
    if has_custom_loops:
        return f"with decentra.Swarm({invite!r}, model, optimizer):"
    return f"decentra join {shlex.quote(invite)}"


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() or char in "\n\t" else "?" for char in text)
