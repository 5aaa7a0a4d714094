"""`decentra generate`: asks a model a question, or continues a text."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from decentra.cli.app import (
    JsonOpt,
    ModelArg,
    app,
    loading_libraries,
)
from decentra.cli.output import print_json, print_note
from decentra.errors import ConfigError, without_escapes
from decentra.runtime import activity


@app.command()
@activity.announce("loading the model")
def generate(
    model: ModelArg,
    prompt: Annotated[str, typer.Argument(help="a question, or a text to continue")] = "The ",
    system: Annotated[
        str | None,
        typer.Option(help="the system prompt that your chats had"),
    ] = None,
    adapter: Annotated[
        str | None,
        typer.Option(help="for a library: the adapter that answers, or 'base'; default: routed"),
    ] = None,
    kind: Annotated[
        Literal["chat", "completion", "text"] | None,
        typer.Option("--format", help="only chat uses the template; default: as it was trained"),
    ] = None,
    num_tokens: Annotated[
        int,
        typer.Option(min=1, max=100_000, help="the most tokens to add"),
    ] = 200,
    temperature: Annotated[
        float | None,
        typer.Option(min=0.0, help="default: 0, the likeliest token; for base models 0.8"),
    ] = None,
    top_k: Annotated[
        int | None,
        typer.Option(min=1, help="sample from this many of the likeliest tokens"),
    ] = 40,
    seed: Annotated[int, typer.Option(help="for sampling")] = 0,
    as_json: JsonOpt = False,
) -> None:
    """Ask a model a question or continue a text, in the format that it was trained on.

    Example: decentra generate my-model "Once upon a time"
    """
    if not prompt:
        raise ConfigError("the prompt is empty; give at least one character")
    with loading_libraries():
        from decentra.inference.generation import generate_text
        from decentra.inference.model_source import open_model

    with open_model(model) as folder:
        generation = generate_text(
            folder,
            prompt,
            num_tokens=num_tokens,
            temperature=temperature,
            top_k=top_k,
            seed=seed,
            kind=kind,
            system=system,
            adapter=adapter,
            report=print_note,
        )
    if as_json:
        print_json(
            {
                "ok": True,
                "prompt": prompt,
                "format": generation.kind,
                "text": generation.text,
                "adapter": generation.adapter,
            }
        )
    else:
        separator = "\n" if generation.kind == "chat" else ""
        print(prompt + separator + without_escapes(generation.text))
