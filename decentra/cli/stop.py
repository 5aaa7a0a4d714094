"""`decentra stop`: ends a run."""

from __future__ import annotations

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app, parse_invite_argument
from decentra.cli.output import print_answer


@app.command()
def stop(
    run_dir: RunDirArg,
    reason: Annotated[
        str,
        typer.Option(help="the reason that peers see"),
    ] = "the organiser ended the run",
    next_run: Annotated[
        str | None,
        typer.Option(
            "--next",
            help="folder or invite of the run that continues this one; "
            "peers with their own data follow only if they joined with --follow",
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """End the run. Peers send their last deltas, and then leave."""
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    organiser = Organiser(RunDir(run_dir), service)
    if next_run is None:
        answer = run_once(lambda: organiser.stop(reason))
    else:
        next_invite = parse_invite_argument(next_run)
        answer = run_once(lambda: organiser.continue_as(next_invite))
    print_answer(answer, as_json=as_json)
