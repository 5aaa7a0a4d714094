"""`decentra pull`: downloads a run's trained model.

This module also defines the internal `fetch-model` command, which downloads a run's base model.
"""

import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    VerboseOpt,
    app,
    configure_plain_logging,
    organiser_folder,
    parse_invite_argument,
)
from decentra.cli.output import print_json
from decentra.errors import ConfigError
from decentra.runtime import activity
lazy from decentra.inference.serving import serving_commands, write_serving_files
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.runs.coverage import describe_coverage, with_folder
lazy from decentra.runs.reading import fetch
lazy from decentra.runs.result import describe_result
lazy from decentra.runtime.event_loop import die_with_parent, run_once
lazy from decentra.runtime.units import format_count

MAX_ROUND_DIGITS = 15

DtypeOpt = Annotated[
    str | None,
    typer.Option(
        help="dtype of a full model: float32 (default), or bfloat16 or float16, which halve the "
        "size but round small weight changes away"
    ),
]


@app.command()
@activity.announce("getting the model")
def pull(
    source: Annotated[
        str,
        typer.Argument(
            help="the invite or a file containing it; if the host is offline, the run directory "
            "or a peer's state directory",
            metavar="INVITE",
        ),
    ],
    target: Annotated[
        Path,
        typer.Argument(
            help="a new or empty folder, or a previous download of the same run", metavar="DIR"
        ),
    ],
    merge: Annotated[
        bool,
        typer.Option("--merge", help="merge the adapter into its base model, for inference"),
    ] = False,
    dtype: DtypeOpt = None,
    without: Annotated[
        list[str] | None,
        typer.Option(
            help="reset the experts that this peer trained; NAME or id:ID; repeatable",
            metavar="PEER",
        ),
    ] = None,
    round_text: Annotated[
        str | None,
        typer.Option(
            "--round",
            help="download this round instead: 'last', or a round with a checkpoint on the host",
            metavar="ROUND",
        ),
    ] = None,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
) -> None:
    """Download and verify the model, as a folder that transformers or PEFT can load.

    For a finished sync run, this downloads the round with the best validation loss. Otherwise it
    downloads the latest weights. In pretraining, the weights of the last few rounds are averaged
    if the learning rate has not decayed yet.
    """
    round_number = _parse_round(round_text)
    configure_plain_logging(verbose)
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.runs.exporting import export
        from decentra.runs.removal import Removal
        from decentra.runtime.event_loop import run_once

    invite_or_folder = _parse_source(source)
    result = run_once(
        lambda: export.pull(
            invite_or_folder,
            target,
            is_merged=merge,
            dtype=dtype,
            without=without or (),
            round_number=round_number,
            add_serving_files=write_serving_files,
        )
    )
    if result["is_servable"]:
        result["serving"] = serving_commands(target)
    if as_json:
        print_json(result)
        return

    print(describe_model(result))
    if result["personal"]:
        print(
            "Personal tensors stay on each peer and are not included: "
            f"{', '.join(result['personal'])}. Load the downloaded weights with "
            "load_state_dict(..., strict=False)"
        )
    if without:
        print(Removal(**result["without"]).describe())
    if result.get("base") == "":
        print(
            "The run does not record where the adapter's base model is. "
            "Load the adapter onto your copy with PeftModel.from_pretrained(BASE_MODEL, FOLDER)"
        )
    for backend, commands in result.get("serving", {}).items():
        print(f"\nServe the model {backend}:", *commands, sep="\n    ")
    for line in result_lines(result, organiser_folder(source)):
        print(line)


@app.command("fetch-model", hidden=True)
def fetch_model(
    invite_source: InviteArg,
    with_weights: Annotated[bool, typer.Option("--weights")] = False,
) -> None:
    """Download a run's base model, and print its folder.

    `decentra.train.fetch_run` runs this in a subprocess, to keep network code out of the trainer.
    """
    configure_plain_logging()
    die_with_parent()
    invite = parse_invite_argument(invite_source)
    # Weights are requested after the config and tokenizer. The host was reachable then, so an
    # outage is probably temporary and is retried indefinitely.
    retry_for_s = math.inf if with_weights else 0.0
    print(run_once(lambda: fetch.fetch_model(invite, retry_for_s, with_weights=with_weights)))


def _parse_round(text: str | None) -> int | Literal["last"] | None:
    if text is None:
        return None
    if text == "last":
        return "last"
    if not text.isdecimal() or len(text) > MAX_ROUND_DIGITS:
        raise ConfigError(f"--round: expected a round number or 'last', got {text!r:.40}")
    return int(text)


def _parse_source(text: str) -> Invite | Path:
    path = os.path.expanduser(text.strip())
    # `text` may be an invite. Invites are too long for a file name, so `Path.is_dir` would raise.
    if os.path.isdir(path):
        return Path(path)
    return parse_invite_argument(text)


def describe_model(result: Mapping[str, Any]) -> str:
    """Returns a line with the saved model's folder, parameter count and number of rounds."""
    target = result["dir"]
    num_rounds = result["num_rounds"]
    rounds = "1 round" if num_rounds == 1 else f"{num_rounds} rounds"
    text = (
        f"Saved the model to {target}: {format_count(result['num_parameters'])} parameters "
        f"after {rounds}"
    )
    if result["num_averaged"] > 1:
        text += f", averaged over the last {result['num_averaged']} rounds"
    return text


def result_lines(summary: Mapping[str, Any], run_dir: Path | None = None) -> list[str]:
    """Returns the final lines that `pull` and `join` print.

    For a synchronous run, these show the validation results or the fraction of each peer's
    training that was merged (its coverage), followed by any warnings.
    """
    lines = [summary["unfinished"]]
    if summary["num_rounds"] and summary["result"] is not None:
        lines += [describe_result(summary["result"]), *summary["coverage_warnings"]]
    elif summary["num_rounds"]:
        lines += [describe_coverage(summary["coverage"]), *summary["coverage_warnings"]]
    lines.append(summary.get("loss_warning", ""))
    return [with_folder(line, run_dir) for line in lines if line]
