"""The Typer app and what all its commands share: arguments, logging, reading an invite. Imports
nothing heavy.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra import __version__
from decentra.cli.help import Commands, GroupedCommands
from decentra.errors import ConfigError

app = typer.Typer(
    name="decentra",
    cls=GroupedCommands,
    context_settings={"help_option_names": ["-h", "--help"]},
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="People who share no cluster train one mixture-of-experts model together over ordinary internet links.",
)

model_app = typer.Typer(
    cls=Commands,
    rich_markup_mode=None,
    help="For model builders: make, merge, measure and take apart models.",
)
app.add_typer(model_app, name="model")

InviteArg = Annotated[
    str,
    typer.Argument(
        help="the line the organiser sent, a file that holds it, or the run's folder",
        metavar="INVITE",
    ),
]
RunDirArg = Annotated[
    Path, typer.Argument(help="run directory made by 'decentra init'", metavar="RUN_DIR")
]
JsonOpt = Annotated[bool, typer.Option("--json", help="one JSON object as the last line of stdout")]
VerboseOpt = Annotated[bool, typer.Option("--verbose", "-v", help="every protocol message")]
LogJsonOpt = Annotated[bool, typer.Option("--log-json", help="log lines as JSON")]


def _version(asked: bool) -> None:
    if asked:
        print(f"decentra {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="print the version")
    ] = False,
) -> None:
    pass


def join_line(invite: str, is_brought: bool) -> str:
    """``is_brought``: peers bring their models and training loops."""
    return (
        f"with decentra.Swarm({invite!r}, model, optimizer):"
        if is_brought
        else f"decentra join {invite}"
    )


def logging_to(verbose: bool, log_json: bool) -> None:
    from decentra.monitoring.logs import set_up_logging

    set_up_logging(is_verbose=verbose, is_json=log_json)


TextOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--text",
        help="file or folder, NAME=PATH to give it a name, or embedded domain (code, prose, headers, math); repeatable",
    ),
]


SftOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--sft",
        help="argument of trl.SFTConfig, such as learning_rate=1e-4; repeatable; for fine-tuning runs",
    ),
]


def sft_arguments(given: list[str] | None) -> dict[str, Any]:
    """KEY=VALUE as arguments; a value is JSON, or else text. Raises ConfigError."""
    found: dict[str, Any] = {}
    for one in given or ():
        key, is_pair, value = one.partition("=")
        if not is_pair:
            raise ConfigError(
                f"--sft expects KEY=VALUE, such as learning_rate=1e-4, got {one[:80]!r}"
            )
        try:
            found[key.strip()] = json.loads(value)
        except ValueError:
            found[key.strip()] = {"True": True, "False": False, "None": None}.get(value, value)
    return found


def numbers_of(text: str | None, option: str) -> tuple[int, ...]:
    """Numbers with commas between them; none where nothing was given. Raises ConfigError."""
    try:
        return tuple(int(part) for part in (text or "").split(",") if part.strip())
    except ValueError:
        raise ConfigError(f"{option} expects numbers such as 0,3, got {text!r}") from None


def invite_of(text: str) -> Any:
    """Read the value of an ``InviteArg``. Raises InviteError, ConfigError."""
    from decentra.runs.run_dir import read_invite

    return read_invite(text)
