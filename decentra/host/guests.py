"""Decides when a run begins to judge its guests, and tells the organiser what an invite means.

A run that can judge its guests does so from the time that its first member joins. If no guest has
joined yet, it begins as soon as members are invited by name, so that no delta is merged unchecked.
`decentra invite` may run while the host is offline, so it leaves a note in the run's directory.
"""

from collections.abc import Sequence

from decentra.config import Manifest
from decentra.config.formats import Feature
from decentra.protocol.auth.credentials import Token
from decentra.protocol.log import TrustLevel
from decentra.protocol.messages import Role
from decentra.protocol.placement import num_needed_members
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import RunDir
from decentra.runtime.units import format_truncated_list
from decentra.storage.files import Folder

MAX_LISTED_GUESTS = 8


def note_members(run: RunDir) -> None:
    """Notes that the run has members, or that the organiser has invited some by name."""
    Folder(run.invitees).replace(run.members_note.name, b"")


def has_members(run: RunDir, state: RunState) -> bool:
    """Returns whether the run has members, or has invited some by name before any guest came."""
    return bool(
        state.judges_guests or run.members_note.exists() or state.trainers_at(TrustLevel.MEMBER)
    )


def expect_members(
    run: RunDir, manifest: Manifest, state: RunState, tokens: Sequence[Token]
) -> None:
    """Notes that members are invited by name, unless that would halt the guests who train now."""
    is_relevant = manifest.outer.judges_guests or manifest.has(Feature.TRUST_LEVELS)
    is_named = any(token.name and _makes_member(token, state) for token in tokens)
    if is_relevant and is_named and not _unjudged_guests(run, state):
        note_members(run)


def _makes_member(token: Token, state: RunState) -> bool:
    """Returns whether a token makes a trainer a member."""
    has_joined = token.name and state.find_member(token.name)
    if has_joined and state.rules.admission.has_fixed_levels:
        return False
    return token.role in (None, Role.TRAINER) and token.rights.level is TrustLevel.MEMBER


def _unjudged_guests(run: RunDir, state: RunState) -> list[str]:
    """Returns the names of the guests who will be judged once the first member joins."""
    if not state.rules.aggregation.judges_guests or _is_judging(run, state):
        return []
    return sorted(guest.name for guest in state.trainers_at(TrustLevel.GUEST))


def _is_judging(run: RunDir, state: RunState) -> bool:
    """Returns whether the run judges its guests, or will once its host has read the note."""
    is_due = state.rules.aggregation.judges_guests and run.members_note.exists()
    return state.judges_guests or is_due


def is_safe_to_post(run: RunDir, manifest: Manifest, state: RunState) -> bool:
    """Returns whether the run checks the work of strangers with an invite for guests."""
    return _is_judging(run, state) and not manifest.accepts_own_data


def describe_level(token: Token, *, is_checked: bool) -> str:
    """Returns a sentence that says what an invite makes of a new peer.

    Args:
        token: The invite's token.
        is_checked: The result of `is_safe_to_post`.
    """
    if token.role is Role.OBSERVER:
        return "It gives read access only."
    is_single = token.uses == 1
    if token.rights.level is TrustLevel.MEMBER:
        if is_single:
            return "It makes a member, so give it only to someone whom you trust."
        return "It makes members, so give it only to people whom you trust."
    guests = "a guest" if is_single else "guests"
    if is_checked and token.role is not Role.STORAGE:
        return f"It makes {guests}, whose work counts only while a member trains and confirms it."
    return f"It makes {guests}."


def level_warnings(
    run: RunDir, manifest: Manifest, state: RunState, tokens: Sequence[Token]
) -> list[str]:
    """Returns warnings about the trust that new invites give. Their commands have RUN_DIR."""
    first = tokens[0]
    if first.role not in (None, Role.TRAINER):
        return []
    if first.rights.level is TrustLevel.GUEST:
        is_risky = not (first.is_replacement or is_safe_to_post(run, manifest, state))
        return [_describe_risk(manifest, state)] if is_risky else []
    warnings = [_describe_existing_guest(token, state) for token in tokens]
    guests = _unjudged_guests(run, state)
    makes_members = any(_makes_member(token, state) for token in tokens)
    awaits_member = _is_judging(run, state) and not state.trainers_at(TrustLevel.MEMBER)
    if makes_members and awaits_member and run.host_guest_invite():
        warnings.append(
            "the host's invite makes guests, so no round completes until a member joins. To make "
            "a guest whom you know a member: decentra promote RUN_DIR NAME"
        )
    if makes_members and guests:
        warnings.append(
            "once a member joins, rounds need a member, and the work of these guests is checked "
            f"against the members': {format_truncated_list(guests, MAX_LISTED_GUESTS)}. To make "
            "one whom you know a member too: decentra promote RUN_DIR NAME"
        )
    return list(filter(None, warnings))


def _describe_risk(manifest: Manifest, state: RunState) -> str:
    risk = "guests can damage the model, so this invite is unsafe to post in public"
    if manifest.is_sync:
        return f"{risk}. A sync run cannot check their work."
    if manifest.dataset is None or manifest.allow_own_data:
        check = "is checked unreliably" if manifest.outer.judges_guests else "cannot be checked"
        return f"{risk}. Their work {check}, because peers train on their own data."
    if not manifest.outer.judges_guests:
        return f"{risk}. This run was created without a check of their work (outer.judges_guests)."
    return (
        f"{risk}. The run has no members yet to check their work against. Once it has, rounds need "
        f"a member online. Invite {num_needed_members(state.rules)} people whom you know by name: "
        "decentra invite RUN_DIR NAME,NAME"
    )


def _describe_existing_guest(token: Token, state: RunState) -> str:
    """Returns a warning if a member's invite names a guest that keeps its level, or ""."""
    guest = state.find_member(token.name) if token.name else None
    if guest is None or guest.peer in state.revoked or not state.rules.admission.has_fixed_levels:
        return ""
    if state.get_level(guest.peer) is TrustLevel.MEMBER:
        return ""
    return (
        f"a guest has already joined as {guest.name}, and remains a guest with this invite. If it "
        "is the person whom you mean, make it a member: decentra promote RUN_DIR NAME"
    )
