"""The model builders' commands: verify, upcycle, merge, soup, slice, add-expert, route, forget and
inspect.

Arguments in, one call out; what they do is in ``workshop``.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.cli.app import JsonOpt, TextOpt, model_app
from decentra.cli.output import print_json, print_table
from decentra.errors import ConfigError

SourceArg = Annotated[Path, typer.Argument(help="a Hugging Face model's folder", metavar="DIR")]
TargetArg = Annotated[Path, typer.Argument(help="folder to write", metavar="OUT")]
SeedOpt = Annotated[int, typer.Option(min=0)]


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _done(found: dict[str, Any], as_json: bool, *keys: str) -> None:
    """JSON, or a few of the values for people."""
    if as_json:
        print_json(found)
    else:
        print_table({key.replace("_", " "): _as_text(found[key]) for key in keys if key in found})


def _as_text(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, dict):
        return ", ".join(f"{k} {_as_text(v)}" for k, v in value.items())
    return ", ".join(map(_as_text, value)) if isinstance(value, list) else str(value)


@model_app.command()
def verify(source: SourceArg, as_json: JsonOpt = False) -> None:
    """Compare a checkpoint's files with the hashes in its card. Example: decentra model verify
    my-model
    """
    from decentra.models.folder import open_checkpoint
    from decentra.models.folder import verify as verified

    files = verified(source)
    open_checkpoint(source).weights.__exit__()
    _done({"ok": True, "dir": str(source), "files": files}, as_json, "dir", "files")


@model_app.command()
def upcycle(
    source: SourceArg,
    target: TargetArg,
    experts: Annotated[int, typer.Option(min=2, help="how many there are to be")] = 8,
    top_k: Annotated[
        int | None,
        typer.Option(min=1, help="experts per token; default: 2, or so many that nothing changes"),
    ] = None,
    others: Annotated[
        list[Path] | None,
        typer.Option(
            "--with", help="another model of the same shape, to take its experts in; repeatable"
        ),
    ] = None,
    noise: Annotated[
        float, typer.Option(min=0.0, help="added to copies, in units of each tensor's deviation")
    ] = 0.0,
    seed: SeedOpt = 0,
    as_json: JsonOpt = False,
) -> None:
    """Make a mixture of experts out of a dense model, or a larger one out of a mixture. Example:
    decentra model upcycle my-dense my-moe --experts 8
    """
    from decentra.tools import convert

    found = convert.upcycled(
        source, target, experts=experts, top_k=top_k, others=others or (), noise=noise, seed=seed
    )
    _done(found, as_json, "dir", "before", "after", "is_exact")


@model_app.command()
def merge(
    target: TargetArg,
    models: Annotated[
        list[Path], typer.Argument(help="checkpoints of one architecture", metavar="MODEL...")
    ],
    method: Annotated[
        str, typer.Option(help="linear, slerp, task_arithmetic, ties, dare_linear or dare_ties")
    ] = "linear",
    base: Annotated[Path | None, typer.Option(help="their common ancestor")] = None,
    weights: Annotated[str | None, typer.Option(help="one per model, such as 0.5,0.5")] = None,
    density: Annotated[
        float, typer.Option(min=0.0, max=1.0, help="share of each task vector that is kept")
    ] = 1.0,
    t: Annotated[
        float, typer.Option(min=0.0, max=1.0, help="slerp: 0 the first, 1 the second")
    ] = 0.5,
    scale: Annotated[float, typer.Option(help="factor for the merged task vector")] = 1.0,
    only: Annotated[
        list[str] | None,
        typer.Option(
            help="pattern of names, such as '*.experts.3.*'; the rest comes from the base or the first"
        ),
    ] = None,
    seed: SeedOpt = 0,
    as_json: JsonOpt = False,
) -> None:
    """Merge checkpoints, a tensor at a time. Example: decentra model merge both one two --method
    ties --base my-dense --density 0.2
    """
    from decentra.tools import merge as merging
    from decentra.tools.merge_methods import Recipe

    recipe = Recipe(method, _numbers(weights), density, t, scale, seed, tuple(only or ()))
    _done(
        merging.merge(models, target, recipe, base), as_json, "dir", "method", "num_models", "kind"
    )


def _numbers(text: str | None) -> tuple[float, ...]:
    try:
        return tuple(float(part) for part in text.split(",")) if text else ()
    except ValueError:
        raise ConfigError(f"weights: expected numbers such as 0.5,0.5, got {text!r}") from None


@model_app.command("soup")
def soup_(
    target: TargetArg,
    models: Annotated[
        list[Path], typer.Argument(help="checkpoints of one ancestor", metavar="MODEL...")
    ],
    text: TextOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Average those models whose average is no worse, best first, judged on held-out text. Example:
    decentra model soup best one two three --text code
    """
    from decentra.tools import merge as merging

    _done(
        merging.greedy_soup(models, target, text or _default_texts(models[0]), _say),
        as_json,
        "dir",
        "ingredients",
        "loss",
    )


def _default_texts(folder: Path) -> tuple[str, ...]:
    from decentra.data.domains import embedded_domains
    from decentra.models.folder import open_checkpoint

    with open_checkpoint(folder) as opened:
        return tuple(d for d in opened.manifest.data.domains if d in embedded_domains())


@model_app.command("add-expert")
def expert_add(
    base: Annotated[
        str,
        typer.Argument(
            help="the pretrained model, a folder or a name on the Hugging Face Hub", metavar="BASE"
        ),
    ],
    target: TargetArg,
    expert: Annotated[
        list[str],
        typer.Option(
            "--expert",
            help="an adapter of PEFT, a folder or a name on the Hub; NAME=ADAPTER says whose; repeatable",
        ),
    ],
    text: Annotated[
        list[str],
        typer.Option("--text", help="NAME=FILE: questions to this one, or a description; for each"),
    ],
    as_json: JsonOpt = False,
) -> None:
    """One model of a pretrained one and several owners' adapters, without training. Example:
    decentra model add-expert BASE out --expert a --text a=FILE
    """
    from decentra.cli.look import load_fitting
    from decentra.tools import adapter_routing

    _done(
        adapter_routing.add(base, target, expert, text, load_fitting),
        as_json,
        "dir",
        "base",
        "parts",
    )


@model_app.command()
def route(
    source: SourceArg,
    text: Annotated[str, typer.Argument(help="text to send through the model")],
    as_json: JsonOpt = False,
) -> None:
    """Show which expert serves which part of a text, or whose adapter answers it. Example: decentra
    model route my-model "def area(r): return 3.14"
    """
    from decentra.cli.look import load_fitting
    from decentra.tools import adapter_routing, inspection

    if adapter_routing.is_parts(source):
        _done(
            adapter_routing.routed(source, text, load_fitting), as_json, "part", "above_threshold"
        )
        return
    found = inspection.routed(source, text)
    if not as_json:
        from rich.console import Console

        from decentra.tools.colours import coloured

        Console(markup=False).print(coloured(found["pieces"]))
    _done(found, as_json, "loss", "share_per_expert")


@model_app.command("slice")
def slice_(
    source: SourceArg,
    target: TargetArg,
    layers: Annotated[int, typer.Option(min=1, help="how many stay, the first ones")],
    as_json: JsonOpt = False,
) -> None:
    """Write the smaller model inside a model, which answers after its first layers. Example:
    decentra model slice my-model small --layers 2
    """
    from decentra.tools import convert

    _done(convert.sliced(source, target, layers), as_json, "dir", "kind", "layers")


@model_app.command()
def forget(
    source: SourceArg,
    target: TargetArg,
    owner: Annotated[str, typer.Option(help="whose adapter goes")],
    as_json: JsonOpt = False,
) -> None:
    """Take an owner's adapter out of a model that 'add-expert' made, exactly. Example: decentra
    model forget my-model without --owner alice
    """
    from decentra.tools import adapter_routing

    _done(adapter_routing.forget(source, target, owner), as_json, "dir", "forgotten", "parts")


@model_app.command()
def inspect(source: SourceArg, text: TextOpt = None, as_json: JsonOpt = False) -> None:
    """Size, lineage and, with texts, losses, expert load by domain, MaxVio, router entropy, dead
    experts. Example: decentra model inspect my-moe --text code
    """
    from decentra.tools import adapter_routing, inspection

    if adapter_routing.is_parts(source):
        _done(adapter_routing.inspect(source), as_json, "dir", "base", "parts")
        return
    found = inspection.inspect(source, text or ())
    keys = (
        "dir",
        "kind",
        "num_parameters",
        "loss_per_domain",
        "loss_after_layers",
        "max_violation",
        "router_entropy",
        "dead_experts",
    )
    _done(found, as_json, *keys)
    if not as_json and "experts_by_domain" in found:
        from rich.console import Console

        from decentra.tools.colours import heat_map

        Console(markup=False).print(heat_map(found["experts_by_domain"]))
