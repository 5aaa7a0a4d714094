"""`decentra excuse` and `decentra allow`, which change how a run treats individual peers.

In a synchronous run, every round waits for all peers, and `excuse` skips a peer that is offline.
Unusually large deltas are clipped to protect the model, and `allow` exempts a trusted peer.
"""

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once


@app.command()
def excuse(
    run_dir: RunDirArg,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            help="peers to skip; default: all offline peers that the run is waiting for",
            metavar="[NAME]...",
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Let a sync run continue without offline peers until they reconnect.

    The model is not trained on their data for the skipped rounds. 'decentra status' reports this.
    """
    organiser = AdminClient(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.excuse(names or ())), as_json=as_json)


@app.command()
def allow(
    run_dir: RunDirArg,
    name: Annotated[str, typer.Argument(help="a peer that you trust", metavar="NAME")],
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Exempt a peer that you trust from relative norm clipping.

    Normally, a delta is clipped if it is an outlier compared with the other peers' deltas. Use this
    command for a peer with a much faster machine, far more data or different topics. An exempt
    peer can damage the model. If the run checks its guests, promote a guest first.
    """
    organiser = AdminClient(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.allow(name)), as_json=as_json)
