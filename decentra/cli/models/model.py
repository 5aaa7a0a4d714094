"""`decentra model`: the commands for model builders. `decentra.tools` does their work."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.cli.app import JsonOpt, model_app
from decentra.cli.output import print_json, print_note, print_table
from decentra.errors import ConfigError

SourceArg = Annotated[Path, typer.Argument(help="a Hugging Face model's folder", metavar="DIR")]
TargetArg = Annotated[Path, typer.Argument(help="folder to write", metavar="OUT")]
SeedOpt = Annotated[int, typer.Option(min=0, help="for the random choices")]
TextOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--text",
        help="a file or folder, NAME=PATH to give it a name, "
        "or an embedded domain (code, prose, headers, math); repeatable",
    ),
]


@model_app.command()
def upcycle(
    source: SourceArg,
    target: TargetArg,
    experts: Annotated[int, typer.Option(min=2, help="number of experts in the result")] = 8,
    top_k: Annotated[
        int | None,
        typer.Option(min=1, help="experts per token; default: 2, or what preserves the outputs"),
    ] = None,
    others: Annotated[
        list[Path] | None,
        typer.Option("--with", help="also take experts from this same-shaped model; repeatable"),
    ] = None,
    noise: Annotated[
        float,
        typer.Option(min=0.0, help="noise on copied experts, in standard deviations of the tensor"),
    ] = 0.0,
    seed: SeedOpt = 0,
    as_json: JsonOpt = False,
) -> None:
    """Turn a dense model into a mixture of experts, or a mixture into a larger one.

    Example: decentra model upcycle my-dense my-moe --experts 8
    """
    from decentra.tools import convert

    result = convert.upcycle_model(
        source,
        target,
        num_experts=experts,
        top_k=top_k,
        others=others or (),
        noise=noise,
        seed=seed,
    )
    _print_result(result, ("dir", "before", "after", "is_exact"), as_json=as_json)


@model_app.command("merge")
def merge_models(
    target: TargetArg,
    models: Annotated[
        list[Path],
        typer.Argument(help="checkpoints of one architecture", metavar="MODEL..."),
    ],
    method: Annotated[
        str,
        typer.Option(help="linear, slerp, task_arithmetic, ties, dare_linear or dare_ties"),
    ] = "linear",
    base: Annotated[Path | None, typer.Option(help="their common ancestor")] = None,
    weights: Annotated[str | None, typer.Option(help="one per model, such as 0.5,0.5")] = None,
    density: Annotated[
        float,
        typer.Option(min=0.0, max=1.0, help="fraction of each task vector that is kept"),
    ] = 1.0,
    t: Annotated[
        float,
        typer.Option(min=0.0, max=1.0, help="for slerp: 0 gives the first model, 1 the second"),
    ] = 0.5,
    scale: Annotated[float, typer.Option(help="factor for the merged task vector")] = 1.0,
    only: Annotated[
        list[str] | None,
        typer.Option(
            help="merge only tensors that match, such as '*.experts.3.*'; "
            "the rest comes from the base or the first model"
        ),
    ] = None,
    seed: SeedOpt = 0,
    as_json: JsonOpt = False,
) -> None:
    """Merge checkpoints, one tensor at a time.

    Example: decentra model merge both one two --method ties --base my-dense --density 0.2
    """
    from decentra.tools.merge import merge
    from decentra.tools.merge_methods import MergeConfig

    recipe = MergeConfig(
        method, _parse_weights(weights), density, t, scale, seed, tuple(only or ())
    )
    result = merge(models, target, recipe, base)
    _print_result(result, ("dir", "method", "num_models", "kind"), as_json=as_json)


@model_app.command()
def soup(
    target: TargetArg,
    models: Annotated[
        list[Path],
        typer.Argument(help="checkpoints with a common ancestor", metavar="MODEL..."),
    ],
    texts: TextOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Average models into a greedy soup, judged on held-out text.

    The best model comes first. Each other one is added if the average gets no worse.

    Example: decentra model soup best one two three --text code
    """
    from decentra.tools.merge import write_greedy_soup

    result = write_greedy_soup(models, target, texts or (), print_note)
    _print_result(result, ("dir", "ingredients", "loss"), as_json=as_json)


@model_app.command()
def add_expert(
    base: Annotated[
        str,
        typer.Argument(
            help="the pretrained model: a folder, or a name on the Hugging Face Hub",
            metavar="BASE",
        ),
    ],
    target: TargetArg,
    adapters: Annotated[
        list[str],
        typer.Option(
            "--expert",
            help="a PEFT adapter: a folder, or a name on the Hub; "
            "NAME=ADAPTER names its owner; repeatable",
        ),
    ],
    texts: Annotated[
        list[str],
        typer.Option(
            "--text",
            help="NAME=FILE with example questions for this adapter, or a description; one each",
        ),
    ],
    as_json: JsonOpt = False,
) -> None:
    """Combine a pretrained model and several owners' adapters, without training.

    Example: decentra model add-expert BASE out --expert a --text a=FILE
    """
    from decentra.runs.loading import load_for_inference
    from decentra.tools import adapter_routing

    result = adapter_routing.combine_adapters(base, target, adapters, texts, load_for_inference)
    _print_result(result, ("dir", "base", "parts"), as_json=as_json)


@model_app.command()
def route(
    source: SourceArg,
    text: Annotated[str, typer.Argument(help="text to send through the model")],
    as_json: JsonOpt = False,
) -> None:
    """Show which expert gets each token of a text, or whose adapter answers it.

    Example: decentra model route my-model "def area(r): return 3.14"
    """
    from rich.console import Console

    from decentra.cli.models.expert_colours import colour_by_expert
    from decentra.runs.loading import load_for_inference
    from decentra.tools import adapter_routing, expert_routing

    if adapter_routing.has_routed_adapters(source):
        result = adapter_routing.route_question(source, text, load_for_inference)
        _print_result(result, ("part", "above_threshold"), as_json=as_json)
        return
    result = expert_routing.route_text(source, text)
    if not as_json:
        Console(markup=False).print(colour_by_expert(result["pieces"]))
    _print_result(result, ("loss", "share_per_expert"), as_json=as_json)


@model_app.command("slice")
def slice_model(
    source: SourceArg,
    target: TargetArg,
    layers: Annotated[int, typer.Option(min=1, help="how many of the first layers to keep")],
    as_json: JsonOpt = False,
) -> None:
    """Write a smaller model that has only the first layers of a model.

    Example: decentra model slice my-model small --layers 2
    """
    from decentra.tools import convert

    result = convert.slice_model(source, target, layers)
    _print_result(result, ("dir", "kind", "layers"), as_json=as_json)


@model_app.command()
def forget(
    source: SourceArg,
    target: TargetArg,
    owner: Annotated[str, typer.Option(help="whose adapter to remove")],
    as_json: JsonOpt = False,
) -> None:
    """Remove an owner's adapter, without a trace, from a model that 'add-expert' made.

    Example: decentra model forget my-model without --owner alice
    """
    from decentra.tools import adapter_routing

    result = adapter_routing.remove_adapter(source, target, owner)
    _print_result(result, ("dir", "forgotten", "parts"), as_json=as_json)


def _parse_weights(text: str | None) -> tuple[float, ...]:
    if not text:
        return ()
    try:
        return tuple(float(item) for item in text.split(","))
    except ValueError:
        raise ConfigError(f"--weights: expected numbers such as 0.5,0.5, got {text!r}") from None


def _print_result(result: Mapping[str, Any], table_keys: Sequence[str], *, as_json: bool) -> None:
    """Prints the whole result as JSON, or those of `table_keys` that it has as a table."""
    if as_json:
        print_json(result)
        return
    keys = [key for key in table_keys if key in result]
    print_table({key.replace("_", " "): _format_value(result[key]) for key in keys})


def _format_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, dict):
        return ", ".join(f"{key} {_format_value(item)}" for key, item in value.items())
    if isinstance(value, list):
        return ", ".join(_format_value(item) for item in value)
    return str(value)
