"""`decentra invite`: creates more invites to a run, or closes an invite to new peers.

An invite contains the host's addresses and an access token. The token is signed with the
organiser's private key (run.key) and specifies the holder's permissions. A trainer trains the
model, a storage peer keeps a copy of the weights, and an observer has read-only access. The token
also states whether it makes members or guests.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.organising.revoke import parse_subject
from decentra.cli.output import print_answer, print_json, print_note
from decentra.errors import ConfigError
from decentra.runtime.system import shell_command
from decentra.runtime.units import pluralise
lazy from decentra.config import Manifest
lazy from decentra.config.resolve import resolve
lazy from decentra.host.admin_client import AdminClient, find_state
lazy from decentra.host.expected_peers import expect_uses
lazy from decentra.host.guests import (
    describe_level,
    expect_members,
    has_members,
    is_safe_to_post,
    level_warnings,
)
lazy from decentra.host.invitees import register_invitees
lazy from decentra.host.invites import (
    MAX_USES,
    TRUSTED_IGNORED_WARNING,
    Invitees,
    parse_level,
    parse_names,
)
lazy from decentra.host.public_invite import (
    admits_only_guests,
    is_shown_by_default,
    note_public_invite,
)
lazy from decentra.protocol.auth.credentials import Token
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.protocol.log import TrustLevel
lazy from decentra.protocol.messages import Role
lazy from decentra.protocol.modes import new_run_state
lazy from decentra.protocol.run_state import RunState
lazy from decentra.runs.coverage import with_folder
lazy from decentra.runs.run_dir import LOG_FILE, RunDir, expiry_after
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
MembersOpt = Annotated[
    bool,
    typer.Option(
        "--members",
        help="make members, who can damage the model; default: for a personal invite, and for one "
        "with fewer than 10 uses while the run has no member",
    ),
]
TrustedOpt = Annotated[
    bool,
    typer.Option(
        "--trusted",
        help="in an async run, let these peers aggregate deltas: they are members, see other "
        "peers' deltas and can write arbitrary updates",
    ),
]


@dataclass(frozen=True)
class _Notes:
    """What the organiser is told about new invites.

    Attributes:
        level: The trust level that they give. None for an observer, or if it is not known.
        level_note: A sentence that explains the level.
        warnings: The risks of the invites.
    """

    level: str | None
    level_note: str
    warnings: Sequence[str] = ()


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
    is_for_members: MembersOpt = False,
    trusted: TrustedOpt = False,
    is_public: Annotated[
        bool | None,
        typer.Option(
            "--public/--no-public",
            help="make guests, and show a multi-use or open invite on the run's web page; by "
            "default, the page shows one for 10 guests or more if the run checks their work",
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
            help="transfer this peer's name, experts and trust level to a new key, and revoke the "
            "old key",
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
    """Create invites, by default one per peer. This needs run.key, but no running host.

    An invite makes either members, whom the run trusts, or guests, whose work it checks where it
    can. An unnamed invite of an open run always makes guests.
    """
    if role is not None and role not in ROLES:
        raise ConfigError(f"--role expects trainer, storage or observer, got {role!r}")
    if sum(choice is not None for choice in (names, replaced, close)) > 1:
        raise ConfigError("peer names, --replace and --close are mutually exclusive")
    if close is not None:
        print_answer(_close(run_dir, close, service), as_json=as_json)
        return

    level = parse_level(is_for_members=is_for_members, is_public=bool(is_public))
    if replaced is not None and level is not None:
        raise ConfigError(
            "a replacement key keeps the peer's trust level, so --replace takes neither --members "
            "nor --public. 'decentra promote' makes a guest a member"
        )
    invitees = Invitees(parse_names(names or replaced), uses, trusted, level)
    run = RunDir(run_dir)
    manifest = run.manifest()
    sign = _signer(run_dir, bootstrap or (), service or ())
    known_state = run_once(lambda: find_state(run, service))
    state = known_state or new_run_state(resolve(manifest))
    # A run whose state is unknown may have members, and guests are the safe choice.
    level = invitees.choose_level(manifest, has_members=not known_state or has_members(run, state))

    is_tokenless = invitees.is_open_invite(manifest) and (days, role, max_experts) == (
        None,
        None,
        0,
    )
    days = DEFAULT_DAYS if days is None else days
    tokens = [
        replace(token, role=None if role is None else Role(role), max_experts=max_experts)
        for token in invitees.tokens(manifest, level, expiry_after(days))
    ]
    if is_public and tokens[0].uses > 1 and not admits_only_guests(tokens[0]):
        raise ConfigError(
            "--public shows a multi-use invite on the run's page, so it takes no --max-experts, "
            "and no other --role than trainer"
        )
    if replaced is not None:
        tokens = [_as_replacement(token, state) for token in tokens]
    invites = {token: sign(None if is_tokenless else token) for token in tokens}

    if manifest.is_sync and trusted:
        print_note(TRUSTED_IGNORED_WARNING)
    if manifest.is_sync and role in (None, "trainer"):  # its rounds wait for whoever is invited
        if names:
            _register_invitees(run_dir, tokens, service)
        if (uses or 1) > 1:
            expect_uses(run, tokens[0])
    if names and (run.host / LOG_FILE).exists():  # a host on another machine would miss the note
        expect_members(run, manifest, state, tokens)
    _offer_on_page(run, state, tokens[0], invites[tokens[0]], is_public=is_public)

    notes = _describe_trust(run, manifest, state, tokens)
    if is_tokenless:
        _print_open_invite(invites[tokens[0]], notes, as_json=as_json)
    else:
        _print_invites(run_dir, invites, days, notes, as_json=as_json)


def _as_replacement(token: Token, state: RunState) -> Token:
    """Returns a token that replaces the peer of its name, whose level the host then transfers."""
    previous = state.find_member(token.name)
    level = TrustLevel.GUEST if previous is None else state.get_level(previous.peer)
    if token.is_trusted and previous is not None and level is TrustLevel.GUEST:
        raise ConfigError(
            f"{previous.name} is a guest, and a guest cannot be --trusted. First make it a member "
            "with 'decentra promote'"
        )
    stated_level = token.stated_level and (TrustLevel.MEMBER if token.is_trusted else level)
    return replace(token, is_replacement=True, stated_level=stated_level)


def _describe_trust(
    run: RunDir, manifest: Manifest, state: RunState, tokens: Sequence[Token]
) -> _Notes:
    first = tokens[0]
    if first.is_replacement:
        return _describe_replacements(state, tokens)
    return _Notes(
        None if first.role is Role.OBSERVER else first.rights.level,
        describe_level(first, is_checked=is_safe_to_post(run, manifest, state)),
        [with_folder(text, run.root) for text in level_warnings(run, manifest, state, tokens)],
    )


def _describe_replacements(state: RunState, tokens: Sequence[Token]) -> _Notes:
    levels = []
    sentences = []
    for token in tokens:
        if previous := state.find_member(token.name):
            levels.append(state.get_level(previous.peer))
            sentences.append(f"With the new key, {previous.name} remains a {levels[-1]}.")
        else:
            levels.append(token.rights.level)
            sentences.append(
                f"No peer is known as {token.name}. If there is none, it makes a {levels[-1]}."
            )
    return _Notes(levels[0], " ".join(sentences))


def _offer_on_page(
    run: RunDir, state: RunState, token: Token, invite: Invite, *, is_public: bool | None
) -> None:
    """Notes an invite for the run's page if it belongs there, or hides that of an open run."""
    is_default = is_public is None and is_shown_by_default(run, run.manifest(), state, token)
    is_shown = is_default or (is_public and admits_only_guests(token))
    is_hidden = is_public is False and not invite.token
    if not (is_shown or is_hidden) or not run.public_services():
        return
    note_public_invite(run, invite, is_shown=is_public)
    if is_shown:
        print_note("the run's page shows this invite to everyone who can open the page")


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


def _describe_problems(invite: Invite, risks: Sequence[str]) -> str:
    limit = describe_limit(invite.services)
    problems = [limit and f"This invite {limit}; 'decentra host' explains how to change that."]
    problems += [f"Warning: {risk}" for risk in risks]
    return "\n".join(filter(None, problems))


def _print_open_invite(invite: Invite, notes: _Notes, *, as_json: bool) -> None:
    warning = _describe_problems(invite, notes.warnings)
    if as_json:
        result = {"ok": True, "invite": invite.encode(), "invites": {}, "token": None}
        print_json({**result, "uses": None, "days": None, "level": notes.level, "warning": warning})
        return
    print_note(f"this run is open, so this invite admits everyone who has it. {notes.level_note}")
    print(invite.encode(), flush=True)
    if warning:
        print_note(warning)


def _print_invites(
    run_dir: Path, invites: dict[Token, Invite], days: float, notes: _Notes, *, as_json: bool
) -> None:
    first_token, first = next(iter(invites.items()))
    warning = _describe_problems(first, notes.warnings)
    if as_json:
        invites_by_name = {
            token.name: invite.encode() for token, invite in invites.items() if token.name
        }
        result = {
            "ok": True,
            "invite": first.encode(),
            "invites": invites_by_name,
            "token": first_token.id,
            "uses": first_token.uses,
        }
        print_json({**result, "days": days, "level": notes.level, "warning": warning})
        return
    for token, created in invites.items():
        crowd = "everyone" if token.uses == MAX_USES else pluralise(token.uses, "peer")
        revoke_command = shell_command("decentra", "revoke", run_dir, f"invite:{token.id}")
        print_note(
            f"valid for {token.name or crowd} and {days:g} days. {notes.level_note} "
            f"To revoke it: {revoke_command}"
        )
        print(created.encode(), flush=True)
    if warning:
        print_note(warning)
