"""The `decentra library` subcommands, which manage a set of adapters and route between them.

A library is a folder of LoRA adapters for one base model. Each adapter is stored with sentence
embeddings of sample prompts. At inference time, a router compares the prompt with these embeddings
and selects an adapter, or the base model if none matches.
"""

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
lazy from decentra.inference.routing.library import BASE_NAME

MAX_NAMED_RECEIVERS = 3  # maximum number of adapters in the "misrouted to" column
MAX_MISROUTED_FRACTION = 0.25  # warn if more of an adapter's prompts are routed to other adapters
EMBEDDINGS_WARNING = "the embeddings can reveal your prompts to anyone who receives them"

LibraryArg = Annotated[Path, typer.Argument(help="the library's folder", metavar="LIBRARY")]
EncoderOpt = Annotated[
    str | None,
    typer.Option(
        help="sentence encoder, as a local path or Hub ID; must be the same for all adapters; "
        "default: a multilingual encoder with 107M parameters"
    ),
]


@library_app.command()
@activity.announce("adding the adapters")
def add(
    library: LibraryArg,
    adapters: Annotated[
        list[str],
        typer.Argument(
            help="a local path, run or Hub ID; use NAME=ADAPTER to set the adapter's name",
            metavar="ADAPTER...",
        ),
    ],
    data: Annotated[
        list[str] | None,
        typer.Option(
            help="sample prompts for adapters without embeddings; once per adapter, in order"
        ),
    ] = None,
    columns: ColumnsOpt = None,
    base: Annotated[
        str | None,
        typer.Option(help="base model; default: the Hub model in the adapter configs"),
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
        typer.Argument(help="a prompt, or the user's messages in a chat", metavar="MESSAGE..."),
    ],
    as_json: JsonOpt = False,
) -> None:
    """Print the name of the adapter that a prompt is routed to, or 'base' for the base model.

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
    """Delete an adapter and all of its data from a library.

    Example: decentra library forget helpers anna
    """
    with loading_libraries():
        from decentra.modular.library import forget_adapter

    report = forget_adapter(library, name)
    if as_json:
        print_json(report)
    else:
        print(f"Deleted {name}. Remaining adapters: {', '.join(report['adapters']) or 'none'}")


@library_app.command()
@activity.announce("embedding")
def embed(
    adapter: Annotated[Path, typer.Argument(help="your adapter's folder")],
    data: Annotated[list[str], typer.Option(help="training data or sample prompts; repeatable")],
    columns: ColumnsOpt = None,
    encoder: EncoderOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Save prompt embeddings in an adapter folder, so you do not have to share the raw data.

    Existing embeddings are overwritten. Note that embeddings can reveal the original prompts.

    Example: decentra library embed anna --data anna.jsonl
    """
    check_locations(data)
    with loading_libraries():
        from decentra.hub.files import EMBEDDINGS_FILE
        from decentra.hub.sanitiser import ADAPTER_CONFIG
        from decentra.inference.routing.embeddings import embed_questions
        from decentra.inference.routing.encoder import SentenceEncoder
        from decentra.storage.output_folder import check_writable
    if not (adapter / ADAPTER_CONFIG).is_file():
        raise ConfigError(f"{adapter} is not an adapter folder; create one with 'decentra train'")
    check_writable(adapter)

    contents = embed_questions(SentenceEncoder(encoder), data, parse_columns(columns))
    path = adapter / EMBEDDINGS_FILE
    path.unlink(missing_ok=True)  # avoid writing through a link
    path.write_bytes(contents)
    print_note(EMBEDDINGS_WARNING)
    if as_json:
        print_json({"ok": True, "file": str(path)})
    else:
        print(f"Saved the embeddings to {path}")


def _print_library(report: Mapping[str, Any], *, as_json: bool) -> None:
    if as_json:
        print_json(report)
        return
    rows = [["adapter", "licence", "routing accuracy", "misrouted to"]]
    warnings = []
    for owner, fractions in report["confusion"].items():
        others = [name for name in fractions if name != owner]
        receivers = [f"{name} {fractions[name]:.0%}" for name in others[:MAX_NAMED_RECEIVERS]]
        licence = report["licences"].get(owner, "-")
        rows.append([owner, licence, f"{fractions.get(owner, 0):.0%}", ", ".join(receivers) or "-"])
        other_adapters = [name for name in others if name != BASE_NAME]
        if sum(fractions[name] for name in other_adapters) > MAX_MISROUTED_FRACTION:
            warnings.append(
                f"Many prompts for {owner} are misrouted, mostly to {other_adapters[0]}."
            )
    print(without_escapes(f"base model: {report['base']}\nencoder: {report['encoder']}"))
    print(format_table(rows))
    print("Accuracy is a leave-one-out estimate. The 'base' row uses general-purpose prompts.")
    if warnings:
        print(*warnings, sep="\n")
        print("If topics overlap, train one adapter in a federated run, or use generate --adapter.")
