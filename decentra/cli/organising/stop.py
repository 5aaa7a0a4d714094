"""`decentra stop`: ends a run."""

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once


@app.command()
def stop(
    run_dir: RunDirArg,
    reason: Annotated[
        str,
        typer.Option(help="the reason shown to the peers"),
    ] = "the organiser ended the run",
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """End the run for all peers.

    A sync run ends at its last completed round, and waits for the peers' final validation losses.
    An async run waits for the peers' final deltas. Run 'stop' again to end the run without waiting.
    If the host is still missing the latest weights, 'stop' ends the run without those weights.
    """
    organiser = AdminClient(RunDir(run_dir), service)
    answer = run_once(lambda: organiser.stop(reason))
    print_answer(answer, as_json=as_json)
