"""The `decentra generate` command, which generates an answer or a continuation for a prompt."""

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

InferenceBitsOpt = Annotated[
    Literal["32", "16", "8", "4"] | None,
    typer.Option(
        help="precision of the weights, for a model that does not fit otherwise; 8 is only for "
        "experts; default: 16 on a GPU, 32 on a CPU"
    ),
]


@app.command()
@activity.announce("loading the model")
def generate(
    model: ModelArg,
    prompt: Annotated[str, typer.Argument(help="a question, or a text to continue")] = "The ",
    system: Annotated[
        str | None,
        typer.Option(help="system prompt; use the one from the training data"),
    ] = None,
    adapter: Annotated[
        str | None,
        typer.Option(
            help="for an adapter library: the adapter to use, or 'base'; default: automatic"
        ),
    ] = None,
    kind: Annotated[
        Literal["chat", "completion", "text"] | None,
        typer.Option(
            "--format",
            help="prompt format; only chat applies the chat template; default: as in training",
        ),
    ] = None,
    num_tokens: Annotated[
        int,
        typer.Option(min=1, max=100_000, help="maximum number of tokens to generate"),
    ] = 200,
    temperature: Annotated[
        float | None,
        typer.Option(
            min=0.0, help="sampling temperature; default: 0 (greedy), 0.8 for base models"
        ),
    ] = None,
    top_k: Annotated[
        int | None,
        typer.Option(min=1, help="sample only from the k most likely tokens"),
    ] = 40,
    seed: Annotated[int, typer.Option(help="random seed for sampling")] = 0,
    bits: InferenceBitsOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Generate an answer or a text continuation, using the prompt format from training.

    Example: decentra generate my-model "Once upon a time"
    """
    if not prompt:
        raise ConfigError("the prompt is empty; provide at least one character")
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
            bits=None if bits is None else int(bits),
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
