"""`decentra revoke`: removes a peer from a run, or invalidates an invite."""

import os
from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer, print_note
from decentra.errors import ConfigError, InviteError
from decentra.protocol.auth.invite import is_invite
from decentra.runtime import activity
from decentra.runtime.system import shell_command
from decentra.runtime.units import format_truncated_list, pluralise
lazy from decentra.averaging.admin_commands import MAX_LISTED_NAMES
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.protocol.auth.credentials import get_token
lazy from decentra.protocol.names import Subject, SubjectKind
lazy from decentra.protocol.run_state import RunState
lazy from decentra.runs.run_dir import RunDir, read_invites
lazy from decentra.runtime.event_loop import run_once


@app.command()
def revoke(
    run_dir: RunDirArg,
    subject: Annotated[
        str,
        typer.Argument(
            help="name:NAME, id:PEER or invite:ID; or just a name, a full peer id, an invite, "
            "or a file containing an invite"
        ),
    ],
    is_confirmed: Annotated[
        bool, typer.Option("--yes", help="do not ask before removing the peers of a shared invite")
    ] = False,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Remove a peer from a run, or revoke an invite and all peers that joined with it.

    The command asks for confirmation before it removes the peers of a multi-use invite. To keep
    them, use 'decentra invite --close' instead.
    """
    target = parse_subject(subject)
    organiser = AdminClient(RunDir(run_dir), service)
    if target.kind is SubjectKind.INVITE and not is_confirmed:
        _confirm_removal(run_once(organiser.read_state), target.value, run_dir)
    answer = run_once(lambda: organiser.revoke(target))
    print_answer(answer, as_json=as_json)


def _confirm_removal(state: RunState, invite: str, run_dir: Path) -> None:
    """Raises ConfigError if a multi-use invite has peers, and the organiser wants to keep them."""
    names = sorted(
        member.name
        for member in state.peers_of_invite(invite)
        if any(each.invite == invite and not each.is_personal for each in member.all_rights)
    )
    if not names:
        return
    close_command = shell_command("decentra", "invite", run_dir, "--close", f"invite:{invite}")
    print_note(
        f"Revoking this invite permanently removes the {pluralise(len(names), 'peer')} that joined "
        f"with it: {format_truncated_list(names, MAX_LISTED_NAMES)}. To admit no more peers, and "
        f"keep these:\n    {close_command}"
    )
    if not activity.confirm("Remove them?"):
        raise ConfigError("nothing has changed; to remove them without confirmation, add --yes")


def parse_subject(text: str) -> Subject:
    """Parses a reference to a peer or an invite, which may also be the invite or its file."""
    subject = Subject.parse(text)
    is_bare_name = subject.kind is SubjectKind.NAME and not text.startswith("name:")
    if is_bare_name and (is_invite(text) or os.path.isfile(text)):
        invite, *others = read_invites(text)
        if others:
            raise InviteError(
                f"expected one invite, got {1 + len(others)}; "
                "pass a single invite, or the peer's name"
            )
        if not invite.token:
            raise InviteError(
                "the invite of an open run cannot be revoked or closed. Revoke a peer by its name, "
                "or keep new peers out with 'decentra admission RUN_DIR --close'"
            )
        return Subject(SubjectKind.INVITE, get_token(invite).id)
    return subject
