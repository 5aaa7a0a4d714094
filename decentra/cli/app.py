"""The Typer app, and the arguments and parsers that several commands share."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer
lazy from transformers.utils import logging

from decentra import __version__
from decentra.cli.help import INTRODUCTION, CommandGroup, RootCommandGroup
from decentra.errors import ConfigError
from decentra.runtime import activity
lazy from decentra.config import ColumnMap, parse_config
lazy from decentra.config.formats import describe_supported_formats
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.runs.model_names import check_model_source
lazy from decentra.runs.run_dir import RunDir, read_invite
lazy from decentra.runtime.logs import set_up_logging, set_up_plain_logging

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
    help="Merge or truncate models, convert them to MoE, or inspect routing.",
)
app.add_typer(model_app, name="model")
library_app = typer.Typer(
    cls=CommandGroup,
    rich_markup_mode=None,
    help="Collect adapters from several owners, and route each prompt to one of them.",
)
app.add_typer(library_app, name="library")


def _checked_model(context: typer.Context, source: str) -> str:
    if not context.resilient_parsing:  # true during shell completion
        check_model_source(source)
    return source


InviteArg = Annotated[
    str,
    typer.Argument(
        help="the invite from the organiser, a file containing it, or the run directory",
        metavar="INVITE",
    ),
]
RunDirArg = Annotated[
    Path,
    typer.Argument(help="run directory created by 'decentra init'", metavar="RUN_DIR"),
]
ModelArg = Annotated[
    str,
    typer.Argument(
        help="a model folder, a Hub ID, an invite, or a file containing an invite",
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
    typer.Option(help="host:port of the run's coordinator; default: the host's last address"),
]
AnswersOpt = Annotated[
    Path | None,
    typer.Option(
        "--answers",
        help="generate an answer for every test row, and write the full answers to this new file "
        "as JSON lines",
    ),
]
ChrfOpt = Annotated[
    bool,
    typer.Option(
        "--chrf",
        help="generate an answer for every test row and compute chrF, a metric for free text",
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
        help="map roles to the columns of a table, such as prompt=Question,answer=Answer; "
        "the other roles are system, messages and text. For rows that fail a check, add "
        "ignore=KEY, nulls=keep|drop or bad_rows=skip",
    ),
]

_PYTHON_LITERALS = {"True": True, "False": False, "None": None}


def _print_version(is_requested: bool) -> None:
    if is_requested:
        print(f"decentra {__version__} ({describe_supported_formats()})")
        raise typer.Exit


@app.callback()
def _global_options(
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            callback=_print_version,
            is_eager=True,
            help="print the version and the run formats that it reads",
        ),
    ] = False,
) -> None:
    pass


def configure_logging(verbose: bool = False, log_json: bool = False) -> None:
    """Configures structured logging according to `--verbose` and `--log-json`."""
    set_up_logging(is_verbose=verbose, is_json=log_json)


def configure_plain_logging(verbose: bool = False, log_json: bool = False) -> None:
    """Configures plain-text messages, or structured logging with `--verbose` or `--log-json`."""
    if verbose or log_json:
        configure_logging(verbose, log_json)
    else:
        set_up_plain_logging()


def disable_progress_bars() -> None:
    """Turns off the progress bars of transformers."""
    logging.disable_progress_bar()


@contextmanager
def loading_libraries() -> Iterator[None]:
    """Shows a progress message while the enclosed block imports torch and transformers."""
    configure_plain_logging()
    with activity.step(activity.LOADING_LIBRARIES):
        yield
        disable_progress_bars()


def parse_invite_argument(text: str) -> Invite:
    """Parses the value of an `InviteArg`.

    Raises:
        ConfigError: `text` is not an invite, or a file or run directory that contains one.
    """
    return read_invite(text)


def organiser_folder(text: str) -> Path | None:
    """Returns `text` as a path if it is the organiser's run directory, otherwise None.

    That directory is recognised by run.key, the organiser's private signing key.
    """
    root = Path(os.path.expanduser(text.strip()))
    # `text` may be an invite. Invites are too long for a file name, so `Path.is_file` would raise.
    return root if os.path.isfile(RunDir(root).run_key_file) else None


def parse_sft_arguments(assignments: list[str] | None) -> dict[str, Any]:
    """Parses the KEY=VALUE assignments of `--sft`.

    Each value is parsed as JSON or as True, False or None. Any other value is kept as a string.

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
    return None if text is None else parse_config(ColumnMap, text, f"--columns {text:.200}")


def parse_integers(text: str | None, option: str) -> tuple[int, ...]:
    """Parses the comma-separated integers given for `option`. Returns () if `text` is None.

    Raises:
        ConfigError: An item is not an integer.
    """
    items = (text or "").split(",")
    try:
        return tuple(int(item) for item in items if item.strip())
    except ValueError:
        raise ConfigError(f"{option} expects numbers such as 0,3, got {text!r}") from None
