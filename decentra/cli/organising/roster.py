"""`decentra excuse` and `decentra allow`: the orders about whose training a round takes."""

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
            help="default: all absent peers that the run waits for", metavar="[NAME]..."
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Skip peers that a sync run waits for, until they connect again.

    The model lacks their rows of the rounds in between, and 'decentra status' says so.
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

    Use it for a peer with a much faster machine, far more rows or other topics.
    Its deltas are no longer compared with the others', so it could also spoil the model.
    """
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    organiser = Organiser(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.allow(name)), as_json=as_json)
