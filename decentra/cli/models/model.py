"""The `decentra model` subcommands `upcycle`, `slice`, `route` and `gguf`.

`upcycle` converts a dense model to a mixture of experts (MoE), `slice` truncates a model to its
first layers, `route` shows which expert each token is routed to, and `gguf` converts a model for
llama.cpp and Ollama.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
lazy from rich.console import Console

from decentra.cli.app import JsonOpt, ModelArg, loading_libraries, model_app
from decentra.cli.output import print_json, print_table
from decentra.runtime import activity
lazy from decentra.cli.models.expert_colours import colour_by_expert

TargetArg = Annotated[Path, typer.Argument(help="output folder", metavar="OUT")]
SeedOpt = Annotated[int, typer.Option(min=0, help="random seed")]


@model_app.command()
@activity.announce("upcycling")
def upcycle(
    source: ModelArg,
    target: TargetArg,
    experts: Annotated[int, typer.Option(min=2, help="number of experts in the result")] = 8,
    top_k: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="experts per token; default: 2 for a dense model; for an MoE model, scaled with "
            "the number of experts",
        ),
    ] = None,
    others: Annotated[
        list[str] | None,
        typer.Option("--with", help="another same-shaped model to copy experts from; repeatable"),
    ] = None,
    noise: Annotated[
        float | None,
        typer.Option(
            min=0.0,
            help="noise added to copied experts, relative to each tensor's standard deviation; "
            "default: 0.01 for an MoE model and 0 for a dense model",
        ),
    ] = None,
    seed: SeedOpt = 0,
    as_json: JsonOpt = False,
) -> None:
    """Convert a dense model to a mixture of experts (MoE), or add experts to an MoE model.

    Example: decentra model upcycle my-dense my-moe --experts 8
    """
    with loading_libraries():
        from decentra.modular import convert

    result = convert.upcycle_model(
        source,
        target,
        num_experts=experts,
        top_k=top_k,
        others=others or (),
        noise=noise,
        seed=seed,
    )
    _print_result(result, ("dir", "before", "after", "noise", "is_exact"), as_json=as_json)


@model_app.command()
@activity.announce("routing")
def route(
    source: ModelArg,
    text: Annotated[str, typer.Argument(help="input text for the model")],
    as_json: JsonOpt = False,
) -> None:
    """Show which expert each token of a text is routed to.

    Example: decentra model route my-model "def area(r): return 3.14"
    """
    with loading_libraries():
        from decentra.inference.expert_routing import route_text
        from decentra.inference.model_source import open_model

    with open_model(source) as folder:
        result = route_text(folder, text)
    if not as_json:
        Console(markup=False).print(colour_by_expert(result["pieces"]))
    _print_result(result, ("loss", "share_per_expert"), as_json=as_json)


@model_app.command("slice")
@activity.announce("slicing")
def slice_model(
    source: ModelArg,
    target: TargetArg,
    layers: Annotated[int, typer.Option(min=1, help="number of leading layers to keep")],
    as_json: JsonOpt = False,
) -> None:
    """Save a copy of a model that is truncated to its first layers.

    Example: decentra model slice my-model small --layers 2
    """
    with loading_libraries():
        from decentra.modular import convert

    result = convert.slice_model(source, target, layers)
    _print_result(result, ("dir", "kind", "layers"), as_json=as_json)


@model_app.command()
@activity.announce("converting")
def gguf(
    source: ModelArg,
    target: Annotated[Path, typer.Argument(help="output file", metavar="OUT")],
    llama_cpp: Annotated[
        Path, typer.Option(help="a clone of llama.cpp, whose converter is run", metavar="DIR")
    ],
    dtype: Annotated[
        str | None,
        typer.Option(help="float32, float16 or bfloat16; default: the converter chooses 16 bits"),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Convert a full model to GGUF, for llama.cpp and Ollama.

    Unlike llama.cpp's own script, this stores the trained prompt format as the chat template, and
    also converts models that were trained from scratch.

    Example: decentra model gguf my-model my-model/model.gguf --llama-cpp llama.cpp
    """
    with loading_libraries():
        from decentra.inference.gguf import convert_to_gguf
        from decentra.inference.model_source import open_model

    with open_model(source) as folder:
        convert_to_gguf(folder, target, llama_cpp, dtype)
    _print_result({"ok": True, "file": str(target)}, ("file",), as_json=as_json)


def _print_result(result: Mapping[str, Any], table_keys: Sequence[str], *, as_json: bool) -> None:
    """Prints the full result as JSON, or only the entries in `table_keys` as a table."""
    if as_json:
        print_json(result)
        return
    keys = [key for key in table_keys if key in result]
    print_table({key.replace("_", " "): _format_value(result[key]) for key in keys})


def _format_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, list):
        return ", ".join(_format_value(item) for item in value)
    return str(value)
