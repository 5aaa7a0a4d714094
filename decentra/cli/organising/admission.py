"""`decentra admission` and `decentra promote`, which control a run's guests.

An invite makes either members or guests. Afterwards, only `promote` changes a peer's trust level.
"""

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer
from decentra.errors import ConfigError
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.protocol.names import Subject
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once


@app.command()
def admission(
    run_dir: RunDirArg,
    should_close: Annotated[
        bool, typer.Option("--close", help="admit no new peers with a shared or open invite")
    ] = False,
    should_open: Annotated[bool, typer.Option("--open", help="admit them again")] = False,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Close a run to new peers with a shared or open invite, or reopen it.

    While admission is closed, peers that have joined can stay and come back, and personal invites
    still work. Shared and open invites still give read access. The host must be running.
    """
    if should_close == should_open:
        raise ConfigError("admission: specify either --close or --open")
    organiser = AdminClient(RunDir(run_dir), service)
    answer = run_once(lambda: organiser.change_admission(is_closed=should_close))
    print_answer(answer, as_json=as_json)


@app.command()
def promote(
    run_dir: RunDirArg,
    name: Annotated[
        str, typer.Argument(help="a guest whom you know; NAME or id:ID", metavar="NAME")
    ],
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Make a guest a member. No other command changes a peer's trust level.

    A member's work always counts, and the guests' work is checked against it, so a member can
    damage the model. Anyone can choose any free name: ask the person which name their peer has.
    A promotion lasts until you revoke the peer.
    """
    organiser = AdminClient(RunDir(run_dir), service)
    print_answer(run_once(lambda: organiser.promote(Subject.parse(name))), as_json=as_json)
