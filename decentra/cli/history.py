"""`decentra history`: shows a run's loss curves and each peer's contribution.

The command downloads and verifies the run log.
"""

from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import InviteArg, JsonOpt, app, configure_logging, parse_invite_argument
from decentra.cli.output import print_json
lazy from decentra.monitoring.history_report import describe_history, summarise_history
lazy from decentra.runs.reading.sources import fetch_history
lazy from decentra.runtime.event_loop import run_once


@app.command()
def history(
    invite_source: InviteArg,
    csv_file: Annotated[
        Path | None,
        typer.Option("--csv", help="write each peer's metrics per round to this CSV file"),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Plot each peer's losses, show token counts, and verify the signed record of all updates."""
    configure_logging()
    invite = parse_invite_argument(invite_source)
    run_history = run_once(lambda: fetch_history(invite))
    totals = summarise_history(run_history, csv_file)
    if as_json:
        print_json(totals)
    else:
        print(describe_history(run_history, totals))
