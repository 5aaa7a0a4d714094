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
        typer.Argument(help="default: all that are awaited and absent", metavar="[NAME]..."),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Go on without peers that the run waits for, until they connect again.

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
    """Let a peer with a faster machine, many rows or other topics count in full.

    Its deltas are no longer compared with the others', so it could also spoil the model.
    """
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    organiser = Organiser(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.allow(name)), as_json=as_json)
