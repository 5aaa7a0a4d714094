"""`decentra revoke`: removes a peer from a run, or invalidates an invite."""

import os
from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_answer
from decentra.errors import InviteError
from decentra.protocol.auth.invite import is_invite
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.protocol.auth.credentials import get_token
lazy from decentra.protocol.names import Subject, SubjectKind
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
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Revoke a peer's access. Revoking an invite also removes everyone who joined with it."""
    target = _parse_subject(subject)
    organiser = AdminClient(RunDir(run_dir), service)
    answer = run_once(lambda: organiser.revoke(target))
    print_answer(answer, as_json=as_json)


def _parse_subject(text: str) -> Subject:
    subject = Subject.parse(text)
    is_bare_name = subject.kind is SubjectKind.NAME and not text.startswith("name:")
    if is_bare_name and (is_invite(text) or os.path.isfile(text)):
        invite, *others = read_invites(text)
        if others:
            raise InviteError(
                f"expected one invite to revoke, got {1 + len(others)}; "
                "pass a single invite, or the peer's name"
            )
        if not invite.token:
            raise InviteError(
                "this invite cannot be revoked, because an open run admits everyone; "
                "pass a peer's name instead"
            )
        return Subject(SubjectKind.INVITE, get_token(invite).id)
    return subject
