"""`decentra invite`: creates more invites to a run, or closes an invite to new peers.

An invite contains the host's addresses and an access token. The token is signed with the
organiser's private key (run.key) and specifies the holder's permissions. A trainer trains the
model, a storage peer keeps a copy of the weights, and an observer has read-only access.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.organising.revoke import parse_subject
from decentra.cli.output import print_answer, print_json, print_note
from decentra.errors import ConfigError
from decentra.runtime.system import shell_command
from decentra.runtime.units import pluralise
lazy from decentra.config.resolve import resolve
lazy from decentra.host.admin_client import AdminClient
lazy from decentra.host.expected_peers import expect_uses
lazy from decentra.host.guests import describe_shared_invite, is_safe_to_post, note_members
lazy from decentra.host.invitees import register_invitees
lazy from decentra.host.invites import TRUSTED_IGNORED_WARNING, Invitees, parse_names
lazy from decentra.host.public_invite import admits_only_guests, note_public_invite
lazy from decentra.protocol.auth.credentials import Token
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.protocol.messages import Role
lazy from decentra.protocol.modes import new_run_state
lazy from decentra.runs.coverage import with_folder
lazy from decentra.runs.run_dir import RunDir, expiry_after
lazy from decentra.runtime.event_loop import run_once
lazy from decentra.runtime.transport.reachability import describe_limit

ROLES = ("trainer", "storage", "observer")
MAX_NUMBER = 1 << 20
DEFAULT_DAYS = 7.0

UsesOpt = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=MAX_NUMBER,
        help="create one invite that admits this many peers; default: 1, or all in an open run",
    ),
]
TrustedOpt = Annotated[
    bool,
    typer.Option(
        "--trusted",
        help="in an async run, let these peers aggregate deltas: they see other peers' deltas "
        "and can write arbitrary updates",
    ),
]


@app.command()
def invite(
    run_dir: RunDirArg,
    names: Annotated[
        str | None,
        typer.Argument(
            help="create an invite for each of these peers, such as anna,ben; a sync run waits for "
            "those that may train"
        ),
    ] = None,
    uses: UsesOpt = None,
    trusted: TrustedOpt = False,
    is_public: Annotated[
        bool | None,
        typer.Option(
            "--public/--no-public",
            help="show this multi-use or open invite on the run's web page; default: if it admits "
            "10 peers or more, and the run checks its guests against members",
        ),
    ] = None,
    max_experts: Annotated[
        int,
        typer.Option(min=0, max=MAX_NUMBER, help="let the peer choose up to this many experts"),
    ] = 0,
    replaced: Annotated[
        str | None,
        typer.Option(
            "--replace",
            metavar="NAME",
            help="transfer this peer's name and experts to a new key, and revoke the old key",
        ),
    ] = None,
    close: Annotated[
        str | None,
        typer.Option(
            metavar="INVITE",
            help="stop this invite from admitting new peers for good; admitted peers remain. "
            "Takes the invite, its id, or a file containing it",
        ),
    ] = None,
    days: Annotated[
        float | None,
        typer.Option(
            min=0.0,
            max=MAX_NUMBER,
            help=f"number of days until the invite expires; default: {DEFAULT_DAYS:g}",
        ),
    ] = None,
    role: Annotated[
        str | None,
        typer.Option(help="trainer, storage or observer; default: any"),
    ] = None,
    bootstrap: Annotated[
        list[str] | None,
        typer.Option(help="multiaddress of a bootstrap node; default: the host's"),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Create invites, by default one per peer. This needs run.key, but no running host."""
    if role is not None and role not in ROLES:
        raise ConfigError(f"--role expects trainer, storage or observer, got {role!r}")
    if sum(choice is not None for choice in (names, replaced, close)) > 1:
        raise ConfigError("peer names, --replace and --close are mutually exclusive")
    if close is not None:
        print_answer(_close(run_dir, close, service), as_json=as_json)
        return

    invitees = Invitees(parse_names(names or replaced), uses, trusted)
    manifest = RunDir(run_dir).manifest()
    sign = _signer(run_dir, bootstrap or (), service or ())
    if invitees.is_open_invite(manifest) and (days, role, max_experts) == (None, None, 0):
        risk = _offer_to_public(RunDir(run_dir), invitees, sign(None), is_public=is_public)
        _print_open_invite(sign(None), risk, as_json=as_json)
        return

    days = DEFAULT_DAYS if days is None else days
    tokens = [
        replace(
            token,
            role=None if role is None else Role(role),
            max_experts=max_experts,
            is_replacement=replaced is not None,
        )
        for token in invitees.tokens(expiry_after(days))
    ]
    if is_public and not admits_only_guests(tokens[0]):
        raise ConfigError(
            "--public needs an invite for several guests: pass --uses, and no names, --trusted, "
            "--max-experts or other --role than trainer"
        )
    invites = {token: sign(token) for token in tokens}
    may_train = role in (None, "trainer")
    if manifest.is_sync:  # its rounds wait for whoever is invited
        if trusted:
            print_note(TRUSTED_IGNORED_WARNING)
        if names and may_train:
            _register_invitees(run_dir, tokens, service)
        if (uses or 1) > 1 and may_train:
            expect_uses(RunDir(run_dir), tokens[0])
    if manifest.outer.judges_guests and names and may_train:
        note_members(RunDir(run_dir))
    risk = ""
    if admits_only_guests(tokens[0]):
        risk = _offer_to_public(RunDir(run_dir), invitees, invites[tokens[0]], is_public=is_public)
    _print_invites(run_dir, invites, days, risk, as_json=as_json)


def _offer_to_public(
    run: RunDir, invitees: Invitees, invite: Invite, *, is_public: bool | None
) -> str:
    """Notes an invite for the run's page if it belongs there, and returns any warning about it."""
    manifest = run.manifest()
    # The host has noted in the directory whether the run has members.
    state = new_run_state(resolve(manifest))
    is_shared = invitees.is_shared(manifest)
    # The page of an open run has its invite by default, and keeps it unless told otherwise.
    may_replace = manifest.outer.judges_guests and manifest.admission.mode != "open"
    is_default = (
        is_public is None and is_shared and may_replace and is_safe_to_post(run, manifest, state)
    )
    is_hidden = is_public is False and not invite.token
    is_on_page = False
    if (is_public or is_default or is_hidden) and run.public_services():
        note_public_invite(run, invite, is_shown=is_public)
        is_on_page = is_default or bool(is_public)
    warning = describe_shared_invite(run, manifest, state) if is_shared or is_public else ""
    if is_on_page:
        print_note("the run's page shows this invite to everyone who can open the page")
    return with_folder(warning, run.root)


def _register_invitees(
    run_dir: Path, tokens: Sequence[Token], services: Sequence[str] | None
) -> None:
    for answer in run_once(lambda: register_invitees(RunDir(run_dir), tokens, services)):
        print_note(answer)


def _close(run_dir: Path, text: str, services: Sequence[str] | None) -> str:
    invite_id = parse_subject(text).value
    organiser = AdminClient(RunDir(run_dir), services)
    return run_once(lambda: organiser.close_invite(invite_id))


def _signer(
    run_dir: Path, bootstrap: Sequence[str], services: Sequence[str]
) -> Callable[[Token | None], Invite]:
    run = RunDir(run_dir)
    if not bootstrap or not services:
        host_bootstrap, host_services = run.addresses()
        bootstrap = bootstrap or host_bootstrap
        services = services or host_services
    if not bootstrap:
        raise ConfigError(
            "no bootstrap node is known; "
            "pass the address printed by 'decentra bootstrap' as --bootstrap"
        )
    return lambda token: run.make_invite(token, bootstrap=bootstrap, services=services).for_others()


def _describe_problems(invite: Invite, risk: str) -> str:
    limit = describe_limit(invite.services)
    problems = [limit and f"This invite {limit}; 'decentra host' explains how to change that."]
    problems.append(risk and f"Warning: {risk}")
    return "\n".join(filter(None, problems))


def _print_open_invite(invite: Invite, risk: str, *, as_json: bool) -> None:
    warning = _describe_problems(invite, risk)
    if as_json:
        result = {"ok": True, "invite": invite.encode(), "invites": {}, "token": None}
        print_json({**result, "uses": None, "days": None, "warning": warning})
        return
    print_note("this run is open, so this invite admits everyone who has it")
    print(invite.encode(), flush=True)
    if warning:
        print_note(warning)


def _print_invites(
    run_dir: Path, invites: dict[Token, Invite], days: float, risk: str, *, as_json: bool
) -> None:
    first_token, first = next(iter(invites.items()))
    warning = _describe_problems(first, risk)
    if as_json:
        invites_by_name = {
            token.name: invite.encode() for token, invite in invites.items() if token.name
        }
        result = {
            "ok": True,
            "invite": first.encode(),
            "invites": invites_by_name,
            "token": first_token.id,
        }
        print_json({**result, "uses": first_token.uses, "days": days, "warning": warning})
        return
    for token, created in invites.items():
        peers = token.name or pluralise(token.uses, "peer")
        revoke_command = shell_command("decentra", "revoke", run_dir, f"invite:{token.id}")
        print_note(f"valid for {peers} and {days:g} days; revoke it with: {revoke_command}")
        print(created.encode(), flush=True)
    if warning:
        print_note(warning)
