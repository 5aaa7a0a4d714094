"""Selects the invite that the run's web page shows to everyone who can open it.

The page shows only invites that make guests, by default one for a crowd if that was safe to post
when it was created. `decentra invite` may run while the host is offline, so it notes its invite in
the run's directory. The note has only the token, because the host's addresses can change.
"""

from contextlib import suppress
from dataclasses import dataclass, replace

from decentra.config import Manifest
from decentra.errors import Refused, RejectedPayload
from decentra.host.guests import is_safe_to_post
from decentra.protocol import serialization
from decentra.protocol.auth.credentials import Token, get_token
from decentra.protocol.auth.invite import Invite
from decentra.protocol.bounds import Signed
from decentra.protocol.log import TrustLevel
from decentra.protocol.messages import Role
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import MIN_CROWD, RunDir
from decentra.storage.files import Folder

NOTE_FILE = "public-invite"


@dataclass(frozen=True)
class _Note:
    token: Signed = b""  # empty for the invite of an open run
    is_shown: bool | None = None  # the organiser's choice; by default, once it is safe


def note_public_invite(run: RunDir, invite: Invite, *, is_shown: bool | None = None) -> None:
    """Makes this the page's invite. If `is_shown` is None, it is shown once it is safe to post."""
    Folder(run.host).replace(NOTE_FILE, serialization.to_bytes(_Note(invite.token, is_shown)))


def has_public_invite(run: RunDir) -> bool:
    """Returns whether an invite was ever noted, even if it is no longer valid."""
    return (run.host / NOTE_FILE).exists()


def admits_only_guests(token: Token) -> bool:
    """Returns whether a token lets several guests train, and grants them no further rights."""
    has_rights = (
        token.rights.level is TrustLevel.MEMBER or token.max_experts or token.is_replacement
    )
    return token.uses > 1 and token.role in (None, Role.TRAINER) and not has_rights


def is_shown_by_default(run: RunDir, manifest: Manifest, state: RunState, token: Token) -> bool:
    """Returns whether a new invite belongs on the page. An open run's page keeps its own."""
    is_for_crowd = token.uses >= MIN_CROWD and admits_only_guests(token)
    is_open = manifest.admission.mode == "open"
    return is_for_crowd and not is_open and is_safe_to_post(run, manifest, state)


def get_public_invite(
    run: RunDir, manifest: Manifest, state: RunState, open_invite: Invite, wall_s: float
) -> str:
    """Returns the invite for the page, or "" if there is none that may be shown and would work.

    Args:
        run: The run's directory.
        manifest: The run's configuration.
        state: The run's state.
        open_invite: An invite with the host's current addresses, and no token.
        wall_s: The Unix time.
    """
    with suppress(OSError, RejectedPayload, Refused):
        saved = Folder(run.host).read(NOTE_FILE)
        note = _Note() if saved is None else serialization.from_bytes(_Note, saved)
        is_shown = is_safe_to_post(run, manifest, state) if note.is_shown is None else note.is_shown
        invite = replace(open_invite, token=note.token)
        if is_shown and _admits_guest(invite, state, wall_s):
            return invite.encode()
    return ""


def _admits_guest(invite: Invite, state: RunState, wall_s: float) -> bool:
    if state.is_admission_closed:
        return False
    if not invite.token:
        return state.rules.admission.is_open
    token = get_token(invite)
    is_withdrawn = token.id in state.revoked or token.id in state.closed_invites
    is_spent = state.invite_uses[token.id] >= token.uses or 0 < token.expires_at_s < wall_s
    return admits_only_guests(token) and not (is_withdrawn or is_spent)
