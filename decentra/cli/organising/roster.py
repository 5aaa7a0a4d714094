"""`decentra excuse` and `decentra allow`: skip an absent peer, or exempt a peer from clipping."""

from __future__ import annotations

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer


@app.command()
def excuse(
    run_dir: RunDirArg,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            help="peers to skip; default: all absent peers that the run is waiting for",
            metavar="[NAME]...",
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Let a sync run continue without absent peers until they reconnect.

    The model is not trained on their data for the skipped rounds. 'decentra status' reports this.
    """
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    organiser = Organiser(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.excuse(names or ())), as_json=as_json)


@app.command()
def allow(
    run_dir: RunDirArg,
    name: Annotated[str, typer.Argument(help="a peer that you trust", metavar="NAME")],
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Exempt a peer that you trust from relative clipping.

    Use this for a peer with a much faster machine, far more data or different topics. Its deltas
    are no longer compared with those of other peers, so it could also damage the model.
    """
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    organiser = Organiser(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.allow(name)), as_json=as_json)
