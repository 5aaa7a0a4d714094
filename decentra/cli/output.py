"""Output of commands: one JSON object as the last line, tables, and errors, which end with their
exit code.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from decentra.auth.invite import without_invites
from decentra.errors import DecentraError, ExitCode, without_escapes


def print_json(value: dict[str, Any]) -> None:
    """One JSON object, the last line of stdout."""
    print(json.dumps(value, sort_keys=True), flush=True)


def fail(error: DecentraError | OSError, *, as_json: bool = False) -> int:
    """Print the error; returns its exit code."""
    code = error.exit_code if isinstance(error, DecentraError) else ExitCode.FAILED
    text = (
        str(error)
        if isinstance(error, DecentraError)
        else f"{error.strerror}: {error.filename}"
        if error.filename
        else str(error)
    )
    text = without_invites(text)  # an error may quote an argument
    # Errors quote files and messages of others, which may hold escapes for the terminal.
    text = "".join(char if char.isprintable() or char in "\n\t" else "?" for char in text)
    print(f"decentra: {text}", file=sys.stderr, flush=True)
    if as_json:
        print_json(
            {"ok": False, "error": text, "kind": type(error).__name__, "exit_code": int(code)}
        )
    return int(code)


def print_table(rows: dict[str, Any]) -> None:
    """Names and values, for people."""
    from rich.console import Console
    from rich.table import Table

    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    for key, value in rows.items():
        table.add_row(without_escapes(key), without_escapes(str(value)))
    Console(markup=False).print(table)
