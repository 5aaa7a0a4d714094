"""`decentra rollback`: continues a run from earlier weights."""

from __future__ import annotations

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer
from decentra.errors import ConfigError


@app.command()
def rollback(
    run_dir: RunDirArg,
    to_round: Annotated[
        int | None,
        typer.Option("--to", min=0, help="go back to the end of this round", metavar="ROUND"),
    ] = None,
    before_peer: Annotated[
        str | None,
        typer.Option(
            "--before",
            help="go back to before this peer's first delta; NAME or id:ID",
            metavar="PEER",
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Continue from earlier weights: the newest from that time that the host still has.

    With epochs the later rounds are trained again, also if the run has ended. Its host must run.
    If a peer did the damage, shut it out first with 'decentra revoke RUN_DIR PEER'.
    """
    from decentra.host.orders import Organiser
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    if (to_round is None) == (before_peer is None):
        raise ConfigError("rollback: say where to, with either --to ROUND or --before PEER")
    organiser = Organiser(RunDir(run_dir), service)
    answer = run_once(lambda: organiser.roll_back(to_round=to_round, before_peer=before_peer))
    print_answer(answer, as_json=as_json)
