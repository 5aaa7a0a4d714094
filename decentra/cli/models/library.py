"""`decentra library`: keeps several owners' adapters side by side, and routes among them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.cli.app import ColumnsOpt, JsonOpt, library_app, loading_libraries, parse_columns
from decentra.cli.output import print_json, print_note
from decentra.data.files import check_locations
from decentra.errors import ConfigError, without_escapes
from decentra.runtime import activity
from decentra.runtime.units import format_table

MAX_NAMED_RECEIVERS = 3
MAX_TAKEN_FRACTION = 0.25
EMBEDDINGS_WARNING = "the embeddings can reveal your questions to anyone who receives them"

LibraryArg = Annotated[Path, typer.Argument(help="the library's folder", metavar="LIBRARY")]
EncoderOpt = Annotated[
    str | None,
    typer.Option(
        help="the sentence encoder, the same for all owners: a folder, or a name on the Hub; "
        "default: a multilingual one of 107 million parameters"
    ),
]


@library_app.command()
@activity.announce("adding the adapters")
def add(
    library: LibraryArg,
    adapters: Annotated[
        list[str],
        typer.Argument(
            help="a folder, a run, or a name on the Hub; NAME=ADAPTER gives it another name",
            metavar="ADAPTER...",
        ),
    ],
    data: Annotated[
        list[str] | None,
        typer.Option(help="for adapters without embeddings: the questions of each, in order"),
    ] = None,
    columns: ColumnsOpt = None,
    base: Annotated[
        str | None,
        typer.Option(help="the base model; default: the one on the Hub that the adapters name"),
    ] = None,
    encoder: EncoderOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Copy adapters into a library, which is created if it does not exist.

    Example: decentra library add helpers anna ben
    """
    check_locations(data or ())
    with loading_libraries():
        from decentra.modular.library import add_adapters

    report = add_adapters(
        library,
        adapters,
        data or (),
        base=base,
        encoder_name=encoder,
        columns=parse_columns(columns),
    )
    _print_library(report, as_json=as_json)


@library_app.command()
@activity.announce("reading the library")
def show(library: LibraryArg, as_json: JsonOpt = False) -> None:
    """List the adapters, with the estimated routing accuracy of each.

    Example: decentra library show helpers
    """
    with loading_libraries():
        from decentra.inference.routing.router import Router
        from decentra.modular.library import describe

    _print_library(describe(Router(library)), as_json=as_json)


@library_app.command()
@activity.announce("routing")
def route(
    library: LibraryArg,
    messages: Annotated[
        list[str],
        typer.Argument(help="a question, or the user's messages in a chat", metavar="MESSAGE..."),
    ],
    as_json: JsonOpt = False,
) -> None:
    """Print the name of the adapter that answers a question, or 'base'.

    Example: decentra library route helpers "What causes gout?"
    """
    with loading_libraries():
        from decentra.inference.routing.library import BASE_NAME
        from decentra.inference.routing.router import Router

    name = Router(library).choose([{"role": "user", "content": text} for text in messages])
    if as_json:
        print_json({"ok": True, "adapter": name})
    else:
        print(name or BASE_NAME)


@library_app.command()
@activity.announce("deleting the adapter")
def forget(
    library: LibraryArg,
    name: Annotated[str, typer.Argument(help="the adapter's name")],
    as_json: JsonOpt = False,
) -> None:
    """Delete an adapter, so that the library is as if it had never been added.

    Example: decentra library forget helpers anna
    """
    with loading_libraries():
        from decentra.modular.library import forget_adapter

    report = forget_adapter(library, name)
    if as_json:
        print_json(report)
    else:
        print(f"deleted {name}; the library has {', '.join(report['adapters']) or 'no adapter'}")


@library_app.command()
@activity.announce("embedding")
def embed(
    adapter: Annotated[Path, typer.Argument(help="your adapter's folder")],
    data: Annotated[list[str], typer.Option(help="its rows, or only questions; repeatable")],
    columns: ColumnsOpt = None,
    encoder: EncoderOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Write the embeddings of your questions into an adapter, so that you send no rows.

    They replace earlier ones, and can reveal the questions.

    Example: decentra library embed anna --data anna.jsonl
    """
    check_locations(data)
    with loading_libraries():
        from decentra.hub.files import EMBEDDINGS_FILE
        from decentra.hub.sanitiser import ADAPTER_CONFIG
        from decentra.inference.routing.embeddings import embed_questions
        from decentra.inference.routing.encoder import SentenceEncoder
    if not (adapter / ADAPTER_CONFIG).is_file():
        raise ConfigError(f"{adapter} is not the folder of an adapter; 'decentra train' makes one")

    contents = embed_questions(SentenceEncoder(encoder), data, parse_columns(columns))
    path = adapter / EMBEDDINGS_FILE
    path.unlink(missing_ok=True)  # it may be a link
    path.write_bytes(contents)
    print_note(EMBEDDINGS_WARNING)
    if as_json:
        print_json({"ok": True, "file": str(path)})
    else:
        print(f"wrote {path}")


def _print_library(report: Mapping[str, Any], *, as_json: bool) -> None:
    from decentra.inference.routing.library import BASE_NAME

    if as_json:
        print_json(report)
        return
    rows = [["adapter", "licence", "gets its questions", "the others go to"]]
    warnings = []
    for owner, fractions in report["confusion"].items():
        others = [name for name in fractions if name != owner]
        receivers = [f"{name} {fractions[name]:.0%}" for name in others[:MAX_NAMED_RECEIVERS]]
        licence = report["licences"].get(owner, "-")
        rows.append([owner, licence, f"{fractions.get(owner, 0):.0%}", ", ".join(receivers) or "-"])
        takers = [name for name in others if name != BASE_NAME]
        if sum(fractions[name] for name in takers) > MAX_TAKEN_FRACTION:
            warnings.append(f"Many questions of {owner} go to others, most of all to {takers[0]}.")
    print(without_escapes(f"base model {report['base']}\nencoder {report['encoder']}"))
    print(format_table(rows))
    print("Each example was routed as if it were new. Those of base are general questions.")
    if warnings:
        print(*warnings, sep="\n")
        print("Owners of the same topic do better in a run; or name the adapter with --adapter.")
