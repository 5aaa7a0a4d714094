"""The observers' commands: show, status, history, pull, generate, eval, demo. Arguments in, one call
out.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    TextOpt,
    VerboseOpt,
    app,
    invite_of,
    join_line,
    logging_to,
    model_app,
)
from decentra.cli.output import print_json, print_table
from decentra.errors import ConfigError, ExitCode, without_escapes


@app.command()
def show(invite: InviteArg, as_json: JsonOpt = False) -> None:
    """Show a run before joining it: model, data, licence, sizes, organiser, and what others can learn
    about your data.
    """
    logging_to(False, False)
    from decentra.cli import look
    from decentra.runtime.event_loop import run_once

    line = invite_of(invite)
    run = run_once(lambda: look.show(line))
    if as_json:
        print_json(run)
        return
    data = run["data"]
    texts = "each peer's own"
    if run["recipe"] == "pretrain":
        unit = "tokens" if data["tokenizer"] else "bytes"
        texts = (
            f"{', '.join(data['domains'])}; windows of {data['seq_len']} {unit}, "
            f"{data['shared_fraction']:.0%} of them common text"
        )
    ends = [f"{key} {value}" for key, value in run["stop"].items() if value is not None]
    print_table(
        {
            "run": f"{run['name']}  {run['run'][:12]}",
            "about": run["description"] or "-",
            "run by": run["organiser"],
            "licence": run["licence"],
            "model": run["summary"],
            "data": texts,
            **run["needs"],
            "ends": ", ".join(ends) or "when the organiser says so",
            "leaves your machine": run["leaves_your_machine"],
            **run["who_learns_what"],
        }
    )
    # not in the table, which would break it where the terminal ends
    print(f"\njoin with:\n\n{join_line(line.encode(), run['recipe'] == 'custom')}")


@app.command()
def status(
    invite: InviteArg,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="redraw until Ctrl-C")] = False,
    period_s: Annotated[
        float, typer.Option("--every", min=0.2, help="seconds between two looks")
    ] = 2.0,
    details: Annotated[bool, typer.Option("--details", help="also each part of the model")] = False,
    as_json: JsonOpt = False,
) -> None:
    """How the run is: its loss, its peers, and what it waits for."""
    logging_to(False, False)
    from decentra.cli import look
    from decentra.runtime.event_loop import run_main, run_once

    line = invite_of(invite)
    if watch and not as_json:
        run_main(lambda stop: look.watch_status(line, stop, period_s, with_modules=details))
        return
    snap = run_once(lambda: look.status_once(line))
    if as_json:
        print_json(snap)
        return
    from rich.console import Console

    from decentra.monitoring.terminal import render

    Console(markup=False).print(render(snap, with_modules=details))


@app.command()
def history(
    invite: InviteArg,
    csv_file: Annotated[
        Path | None,
        typer.Option("--csv", help="write loss, tokens and steps of each peer over time"),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """The past of a run: the loss of each peer over time, and rounds and contributors from its
    log, which is checked.
    """
    logging_to(False, False)
    from decentra.monitoring import reader
    from decentra.runtime.event_loop import run_once

    line = invite_of(invite)
    past = run_once(lambda: reader.read(line))
    found = reader.summary(past, csv_file)
    print_json(found) if as_json else print(reader.describe_history(past, found))


@app.command()
def pull(
    invite: InviteArg,
    target: Annotated[
        Path,
        typer.Argument(help="a new or empty folder, or that of an earlier pull", metavar="DIR"),
    ],
    merge: Annotated[
        bool, typer.Option("--merge", help="write one whole model instead of an adapter")
    ] = False,
    peer: Annotated[
        str | None,
        typer.Option(
            help="this peer's version: the common model and what sets it apart; NAME or id:ID",
            metavar="PEER",
        ),
    ] = None,
    whole: Annotated[
        bool,
        typer.Option(
            "--ensemble",
            help="also the versions of all peers; 'generate' chooses between their experts",
        ),
    ] = False,
    without: Annotated[
        list[str] | None,
        typer.Option(
            help="set back the experts that this peer trained; NAME or id:ID; repeatable",
            metavar="PEER",
        ),
    ] = None,
    last: Annotated[
        bool, typer.Option("--last", help="the newest weights, not the mean of the last ones")
    ] = False,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
) -> None:
    """Fetch the model, verified, as a folder that transformers or PEFT load."""
    logging_to(verbose, False)
    from decentra.models.ensemble import PEERS
    from decentra.monitoring.terminal import count
    from decentra.protocol.removal import Removal
    from decentra.runs import export as pulling
    from decentra.runtime.event_loop import run_once

    line = invite_of(invite)
    result = run_once(
        lambda: pulling.pull(
            line,
            target,
            is_merged=merge,
            is_last=last,
            peer=peer,
            is_whole=whole,
            without=without or (),
        )
    )
    if as_json:
        print_json(result)
    else:
        mean = (
            f", the mean over the last {result['num_averaged']}"
            if result["num_averaged"] > 1
            else ""
        )
        num = result["num_rounds"]
        whose = f"{peer}'s version, " if peer else ""
        if whole:
            whose = f"the common model and the versions of {', '.join(result['versions']) or 'no peer, since none has left'}, "
        print(
            f"{whose}{count(result['num_parameters'])} parameters in {target}, after {num} merge{'' if num == 1 else 's'}{mean}"
        )
        if whole and result["versions"]:
            folder = target / PEERS / result["versions"][0]
            if result["is_adapter"]:
                load = f"model.load_adapter({str(folder)!r}, {folder.name!r})"
                print(f"each version is an adapter: PEFT loads one with {load}")
            elif "base" in result:
                print(f"each version is a whole model, such as {folder}")
            else:
                print(f"'decentra generate {target} TEXT' takes the experts that fit the text best")
        if without:
            print(Removal(**result["without"]).describe())
        if result.get("base") == "":
            print(
                "the run does not know where the adapter's base model is: PeftModel.from_pretrained(BASE_MODEL, FOLDER) puts it on yours"
            )


@app.command("fetch-model", hidden=True)
def fetch_model(
    invite: InviteArg, weights: Annotated[bool, typer.Option("--weights")] = False
) -> None:
    """Fetch what peers need of the model that a run fine-tunes. For
    ``decentra.recipes.fetch_run``.
    """
    logging_to(False, False)
    from decentra.runs import fetch
    from decentra.runtime.event_loop import run_once

    line = invite_of(invite)
    print(run_once(lambda: fetch.fetch_model(line, with_weights=weights)))


CheckpointArg = Annotated[
    Path, typer.Argument(help="checkpoint folder made by 'decentra pull'", metavar="DIR")
]


@app.command()
def generate(
    checkpoint: CheckpointArg,
    prompt: Annotated[str, typer.Argument(help="text to continue")] = "The ",
    num_tokens: Annotated[int, typer.Option(min=1, max=100_000)] = 200,
    temperature: Annotated[float, typer.Option(min=0.0)] = 0.8,
    top_k: Annotated[int | None, typer.Option(min=1)] = 40,
    seed: Annotated[int, typer.Option()] = 0,
    as_json: JsonOpt = False,
) -> None:
    """Continue a text with a model, or ask one that knows chats. Example: decentra generate my-model "Once upon a time\""""
    from decentra.cli import look

    if not prompt:
        raise ConfigError("the prompt is empty; give at least one character")
    text = look.generate_text(checkpoint, prompt, num_tokens, temperature, top_k, seed)
    if as_json:
        print_json({"ok": True, "prompt": prompt, "text": text})
    else:
        print(prompt + without_escapes(text))


@model_app.command("eval")
def evaluate(checkpoint: CheckpointArg, text: TextOpt = None, as_json: JsonOpt = False) -> None:
    """Loss of a model on texts of yours, or on what the run's embedded domains held out. Example:
    decentra model eval my-model --text notes=NOTES
    """
    from decentra.cli import look

    result = look.evaluate_checkpoint(checkpoint, text or ())
    if as_json:
        print_json(result)
    else:
        mean = f"{result['loss']:.4f} nats per token, {result['nats_per_byte']:.4f} per byte"
        common = (
            {"common model alone": f"{result['loss_of_common']:.4f}"}
            if "loss_of_common" in result
            else {}
        )
        print_table(
            {**{k: f"{v:.4f}" for k, v in result["loss_per_domain"].items()}, "mean": mean} | common
        )


@app.command()
def demo(
    source: Annotated[
        Path | None,
        typer.Argument(help="a run.toml; default: the built-in demo", metavar="[RUN.toml]"),
    ] = None,
    num_peers: Annotated[int, typer.Option("--peers", min=2, max=16)] = 4,
    num_rounds: Annotated[
        int,
        typer.Option("--rounds", min=5, help="number of merges, where the run.toml sets no end"),
    ] = 32,
    settings: Annotated[
        list[str] | None, typer.Option("--set", help="section.key=value; repeatable")
    ] = None,
    root: Annotated[
        Path, typer.Option("--dir", help="where everything goes; an earlier demo there is replaced")
    ] = Path("demo-out"),
    as_json: JsonOpt = False,
) -> None:
    """A real swarm on this machine: host and peers, one is killed and comes back, and the model
    they made.
    """
    logging_to(False, False)
    from transformers.utils import logging

    from decentra.cli.demo import Demo, report
    from decentra.cli.look import generate_text
    from decentra.runtime.event_loop import run_main

    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    show = Demo(root.resolve(), num_peers, num_rounds)
    result = run_main(lambda stop: show.run(source, settings or (), stop))
    result["sample"] = generate_text(root / "model", "def ", 240, 0.7, 20, 0)
    if as_json:
        print_json(result)
    else:
        report(result)
    if not result["ok"]:
        raise typer.Exit(int(ExitCode.FAILED))
