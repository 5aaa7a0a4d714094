"""The Typer app, and the arguments and parsers that several commands share."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentra import __version__
from decentra.cli.help import INTRODUCTION, CommandGroup, RootCommandGroup
from decentra.errors import ConfigError
from decentra.runtime import activity

if TYPE_CHECKING:
    from decentra.config import ColumnMap
    from decentra.protocol.auth.invite import Invite

app = typer.Typer(
    name="decentra",
    cls=RootCommandGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help=INTRODUCTION,
)
model_app = typer.Typer(
    cls=CommandGroup,
    rich_markup_mode=None,
    help="For model builders: merge, upcycle, slice and inspect models.",
)
app.add_typer(model_app, name="model")
library_app = typer.Typer(
    cls=CommandGroup,
    rich_markup_mode=None,
    help="Keep several owners' adapters side by side, and route each question to one.",
)
app.add_typer(library_app, name="library")


def _checked_model(context: typer.Context, source: str) -> str:
    from decentra.runs.model_names import check_model_source

    if not context.resilient_parsing:  # as in the shell's completion
        check_model_source(source)
    return source


InviteArg = Annotated[
    str,
    typer.Argument(
        help="the invite that the organiser sent, a file that holds it, or the run's folder",
        metavar="INVITE",
    ),
]
RunDirArg = Annotated[
    Path,
    typer.Argument(help="run directory made by 'decentra init'", metavar="RUN_DIR"),
]
ModelArg = Annotated[
    str,
    typer.Argument(
        help="a model's folder, an invite or a file that holds it, or owner/name on the Hub",
        metavar="MODEL",
        callback=_checked_model,
    ),
]
JsonOpt = Annotated[
    bool,
    typer.Option("--json", help="print one JSON object as the last line of stdout"),
]
VerboseOpt = Annotated[bool, typer.Option("--verbose", "-v", help="log every protocol event")]
LogJsonOpt = Annotated[bool, typer.Option("--log-json", help="write log lines as JSON")]
ServiceOpt = Annotated[
    list[str] | None,
    typer.Option(help="host:port of the averaging service; default: where the host last listened"),
]
AnswersOpt = Annotated[
    Path | None,
    typer.Option(
        "--answers",
        help="answer all test rows, and write the whole answers to this new file, as JSON lines. "
        "Most chat templates give one row for a chat, whose first question is answered",
    ),
]
ChrfOpt = Annotated[
    bool,
    typer.Option(
        "--chrf", help="answer all test rows, and score the answers with chrF: for free text"
    ),
]
SftOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--sft",
        help="an argument of trl.SFTConfig, such as learning_rate=1e-4; repeatable",
    ),
]
ColumnsOpt = Annotated[
    str | None,
    typer.Option(
        "--columns",
        help="what the columns of a table mean, such as prompt=Question,answer=Answer; "
        "the other roles are system, messages and text",
    ),
]

_PYTHON_LITERALS = {"True": True, "False": False, "None": None}


def _print_version(is_requested: bool) -> None:
    if is_requested:
        print(f"decentra {__version__}")
        raise typer.Exit


@app.callback()
def _global_options(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="print the version"),
    ] = False,
) -> None:
    pass


def configure_logging(verbose: bool = False, log_json: bool = False) -> None:
    """Sets up logging as `--verbose` and `--log-json` ask."""
    from decentra.runtime.logs import set_up_logging

    set_up_logging(is_verbose=verbose, is_json=log_json)


def configure_plain_logging(verbose: bool = False, log_json: bool = False) -> None:
    """Sets up sentences for people, unless `--verbose` or `--log-json` asks for the log."""
    from decentra.runtime.logs import set_up_plain_logging

    if verbose or log_json:
        configure_logging(verbose, log_json)
    else:
        set_up_plain_logging()


def disable_progress_bars() -> None:
    """Turns off the progress bars of transformers."""
    from transformers.utils import logging

    logging.disable_progress_bar()


@contextmanager
def loading_libraries() -> Iterator[None]:
    """Is the step in which a command imports torch and transformers."""
    configure_plain_logging()
    with activity.step(activity.LOADING_LIBRARIES):
        yield
        disable_progress_bars()


def parse_invite_argument(text: str) -> Invite:
    """Parses the value of an `InviteArg`.

    Raises:
        ConfigError: It is neither an invite nor a file or run directory that holds one.
    """
    from decentra.runs.run_dir import read_invite

    return read_invite(text)


def organiser_folder(text: str) -> Path | None:
    """Returns the value of an `InviteArg` as a path, if it is a run's folder with its key."""
    from decentra.runs.run_dir import RunDir

    root = Path(os.path.expanduser(text.strip()))
    # Unlike `Path.is_file`, this does not raise for an invite, which is too long for a name.
    return root if os.path.isfile(RunDir(root).run_key_file) else None


def parse_sft_arguments(assignments: list[str] | None) -> dict[str, Any]:
    """Parses the KEY=VALUE of `--sft`. A value is JSON, True, False, None, or else a string.

    Raises:
        ConfigError: An assignment has no "=".
    """
    arguments = {}
    for assignment in assignments or ():
        key, separator, value = assignment.partition("=")
        if not separator:
            raise ConfigError(
                f"--sft expects KEY=VALUE, such as learning_rate=1e-4, got {assignment[:80]!r}"
            )
        try:
            arguments[key.strip()] = json.loads(value)
        except ValueError:
            arguments[key.strip()] = _PYTHON_LITERALS.get(value, value)
    return arguments


def parse_columns(text: str | None) -> ColumnMap | None:
    """Parses the value of a `ColumnsOpt`.

    Raises:
        ConfigError: A role is unknown or missing.
    """
    from decentra.config import ColumnMap, parse_config

    return None if text is None else parse_config(ColumnMap, text, f"--columns {text:.200}")


def parse_integers(text: str | None, option: str) -> tuple[int, ...]:
    """Parses the value of `option`: integers separated by commas. None gives no integers.

    Raises:
        ConfigError: An item is no integer.
    """
    items = (text or "").split(",")
    try:
        return tuple(int(item) for item in items if item.strip())
    except ValueError:
        raise ConfigError(f"{option} expects numbers such as 0,3, got {text!r}") from None
