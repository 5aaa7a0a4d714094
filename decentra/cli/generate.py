"""`decentra generate`: continues a text with a model in a folder."""

from __future__ import annotations

from typing import Annotated

import typer

from decentra.cli.app import CheckpointArg, JsonOpt, app
from decentra.cli.output import print_json, print_note
from decentra.errors import ConfigError, without_escapes
from decentra.runtime import activity


@app.command()
@activity.announce("loading the model")
def generate(
    checkpoint: CheckpointArg,
    prompt: Annotated[str, typer.Argument(help="text to continue")] = "The ",
    num_tokens: Annotated[
        int,
        typer.Option(min=1, max=100_000, help="the most tokens to add"),
    ] = 200,
    temperature: Annotated[
        float,
        typer.Option(min=0.0, help="0 always takes the likeliest token"),
    ] = 0.8,
    top_k: Annotated[
        int | None,
        typer.Option(min=1, help="sample from this many of the likeliest tokens"),
    ] = 40,
    seed: Annotated[int, typer.Option(help="for sampling")] = 0,
    as_json: JsonOpt = False,
) -> None:
    """Continue a text with a model, or ask a chat model a question.

    Example: decentra generate my-model "Once upon a time"
    """
    if not prompt:
        raise ConfigError("the prompt is empty; give at least one character")
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.tools.inference import generate_text

    text = generate_text(
        checkpoint,
        prompt,
        num_tokens=num_tokens,
        temperature=temperature,
        top_k=top_k,
        seed=seed,
        report=print_note,
    )
    if as_json:
        print_json({"ok": True, "prompt": prompt, "text": text})
    else:
        print(prompt + without_escapes(text))
