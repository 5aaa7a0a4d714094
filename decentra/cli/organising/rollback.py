"""`decentra rollback`: reverts a run to an earlier checkpoint."""

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer, print_note
from decentra.errors import ConfigError
from decentra.runtime import activity
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once


@app.command()
def rollback(
    run_dir: RunDirArg,
    to_round: Annotated[
        int | None,
        typer.Option("--to", min=0, help="roll back to exactly this round", metavar="ROUND"),
    ] = None,
    before_peer: Annotated[
        str | None,
        typer.Option(
            "--before",
            help="roll back to the last checkpoint before this peer's first delta; NAME or id:ID",
            metavar="PEER",
        ),
    ] = None,
    lr_factor: Annotated[
        float | None,
        typer.Option(
            help="from now on, peers train with this fraction of the run's learning rate",
            metavar="FACTOR",
        ),
    ] = None,
    is_confirmed: Annotated[
        bool, typer.Option("--yes", help="do not ask for confirmation")
    ] = False,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Discard the latest rounds, and continue from earlier weights.

    The command asks for confirmation, and the host must be running. A sync run repeats the
    discarded rounds, even if it has ended. After a loss spike, also lower the learning rate, for
    example with '--lr-factor 0.5'. If a peer caused the problem, first remove it with
    'decentra revoke RUN_DIR PEER'.
    """
    targets = [target for target in (to_round, before_peer) if target is not None]
    if len(targets) != 1:
        raise ConfigError("rollback: specify either --to ROUND or --before PEER")
    if lr_factor is not None and not 0 < lr_factor <= 1:
        raise ConfigError(f"--lr-factor must be in (0, 1], got {lr_factor:g}")
    organiser = AdminClient(RunDir(run_dir), service)
    with activity.announce("fetching the list of checkpoints from the host"):
        plan = run_once(lambda: organiser.plan_rollback(targets[0], lr_factor))
    print_note(plan.description)
    if not (is_confirmed or activity.confirm("Roll back?")):
        raise ConfigError("nothing has changed; to roll back without confirmation, add --yes")
    with activity.announce("restoring the weights on the host"):
        answer = run_once(lambda: organiser.roll_back(plan))
    print_answer(answer, as_json=as_json)
