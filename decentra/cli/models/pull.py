"""`decentra pull`: downloads a run's model. The hidden `fetch-model` gets its base model."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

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

if TYPE_CHECKING:
    from decentra.protocol.auth.invite import Invite

MAX_ROUND_DIGITS = 15


@app.command()
@activity.announce("getting the model")
def pull(
    source: Annotated[
        str,
        typer.Argument(
            help="the invite or a file that holds it; without a host, the run's folder "
            "or a peer's state directory",
            metavar="INVITE",
        ),
    ],
    target: Annotated[
        Path,
        typer.Argument(help="a new or empty folder, or that of an earlier pull", metavar="DIR"),
    ],
    merge: Annotated[
        bool,
        typer.Option("--merge", help="merge the adapter into its base model, to serve it"),
    ] = False,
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
            help="instead of the run's result: 'last', or an earlier round that the host keeps",
            metavar="ROUND",
        ),
    ] = None,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
) -> None:
    """Download and verify the model, as a folder that transformers or PEFT can load.

    A finished sync run gives its best round, by the peers' held-out losses. Other runs give their
    newest weights. A pretraining run whose learning rate has not decayed yet gives the mean of
    its last rounds.
    """
    round_number = _parse_round(round_text)
    configure_plain_logging(verbose)
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.protocol.removal import Removal
        from decentra.runs.exporting import export
        from decentra.runtime.event_loop import run_once

    invite_or_folder = _parse_source(source)
    result = run_once(
        lambda: export.pull(
            invite_or_folder,
            target,
            is_merged=merge,
            without=without or (),
            round_number=round_number,
            add_serving_files=_write_modelfile,
        )
    )
    if result["is_servable"]:
        from decentra.inference.serving import serving_commands

        result["serving"] = serving_commands(target)
    if as_json:
        print_json(result)
        return

    print(describe_model(result))
    if result["personal"]:
        print(
            f"each peer has to bring its own {', '.join(result['personal'])}; "
            "load the pulled tensors beside them with load_state_dict(..., strict=False)"
        )
    if without:
        print(Removal(**result["without"]).describe())
    if result.get("base") == "":
        print(
            "the run does not know where the adapter's base model is; "
            "load the adapter onto your copy with PeftModel.from_pretrained(BASE_MODEL, FOLDER)"
        )
    for way, commands in result.get("serving", {}).items():
        print(f"\nserve it {way}:", *commands, sep="\n    ")
    for line in result_lines(result, organiser_folder(source)):
        print(line)


def _write_modelfile(folder: Path) -> None:
    from decentra.inference.serving import write_modelfile  # it loads more than other pulls need

    write_modelfile(folder)


@app.command("fetch-model", hidden=True)
def fetch_model(
    invite_source: InviteArg,
    with_weights: Annotated[bool, typer.Option("--weights")] = False,
) -> None:
    """Fetch the model that a run fine-tunes, and print its folder.

    `decentra.train.fetch_run` calls this, so that a trainer's process needs no network code.
    """
    configure_plain_logging()
    from decentra.runs.reading import fetch
    from decentra.runtime.event_loop import die_with_parent, run_once

    die_with_parent()
    invite = parse_invite_argument(invite_source)
    retry_for_s = math.inf if with_weights else 0.0  # the host has given the small files before
    print(run_once(lambda: fetch.fetch_model(invite, retry_for_s, with_weights=with_weights)))


def _parse_round(text: str | None) -> int | Literal["last"] | None:
    if text is None:
        return None
    if text == "last":
        return "last"
    if not text.isdecimal() or len(text) > MAX_ROUND_DIGITS:
        raise ConfigError(f"--round: expected the number of a round, or 'last'; got {text!r:.40}")
    return int(text)


def _parse_source(text: str) -> Invite | Path:
    path = os.path.expanduser(text.strip())
    # Unlike `Path.is_dir`, this does not raise for an invite, which is too long for a name.
    if os.path.isdir(path):
        return Path(path)
    return parse_invite_argument(text)


def describe_model(result: Mapping[str, Any]) -> str:
    """Says which weights a pull has written, and where."""
    from decentra.runtime.units import format_count

    target = result["dir"]
    num_rounds = result["num_rounds"]
    rounds = "1 round" if num_rounds == 1 else f"{num_rounds} rounds"
    text = f"{format_count(result['num_parameters'])} parameters in {target}, after {rounds}"
    if result["num_averaged"] > 1:
        text += f", the mean over the last {result['num_averaged']}"
    return text


def result_lines(summary: Mapping[str, Any], run_dir: Path | None = None) -> list[str]:
    """Returns the last lines of `pull` and `join`: a sync run's result, and what it lacks."""
    from decentra.runs.coverage import describe_coverage, with_folder
    from decentra.runs.result import describe_result

    lines = [summary["unfinished"]]
    if summary["num_rounds"] and summary["result"] is not None:
        lines += [describe_result(summary["result"]), *summary["coverage_warnings"]]
    elif summary["num_rounds"]:
        lines += [describe_coverage(summary["coverage"]), *summary["coverage_warnings"]]
    lines.append(summary.get("loss_warning", ""))
    return [with_folder(line, run_dir) for line in lines if line]
