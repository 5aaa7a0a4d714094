"""`decentra stop`: ends a run."""

from __future__ import annotations

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer


@app.command()
def stop(
    run_dir: RunDirArg,
    reason: Annotated[
        str,
        typer.Option(help="the reason that peers see"),
    ] = "the organiser ended the run",
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """End the run. In a sync run it ends at its last closed round; else peers send last deltas.

    The end waits for those deltas, or for the peers' last scores. A second 'stop' ends that wait.
    If the run waits for its host to get the last weights, 'stop' ends it without them.
    """
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    organiser = Organiser(RunDir(run_dir), service)
    answer = run_once(lambda: organiser.stop(reason))
    print_answer(answer, as_json=as_json)
