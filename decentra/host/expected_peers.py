"""Makes a synchronous run wait for the peers of a multi-use invite before its first round.

The log has no place for a peer without a name. Each such invite is therefore noted in the run's
directory, which also reaches a host that is offline or restarts before the run has begun.
"""

from contextlib import suppress
from dataclasses import dataclass

from decentra.errors import RejectedPayload
from decentra.protocol import participation, serialization
from decentra.protocol.auth.credentials import Token
from decentra.protocol.bounds import Count, Label
from decentra.protocol.messages import Role
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import RunDir
from decentra.storage.files import Folder

SUFFIX = ".uses"
HOST_INVITE = "host"  # each start of the host replaces the note of its own invite


@dataclass(frozen=True)
class _Note:
    invite: Label
    uses: Count
    expires_at_s: Count


def expect_uses(run: RunDir, token: Token, *, is_from_host: bool = False) -> None:
    """Notes an invite without a name, for as many trainers as it admits."""
    note = _Note(token.id, token.uses, token.expires_at_s)
    name = HOST_INVITE if is_from_host else token.id
    Folder(run.invitees).replace(name + SUFFIX, serialization.to_bytes(note))


def is_head_count(uses: int, max_peers: int) -> bool:
    """Returns whether an invite's uses say how many peers will come.

    An invite that can fill the run only means that everybody is welcome.
    """
    return 1 < uses < max_peers


def count_expected(run: RunDir, state: RunState, wall_s: float) -> int:
    """Returns the number of trainers for which the noted invites make round 1 wait, or 0.

    Only the largest invite counts, because a second one may merely replace the first.
    """
    if not state.rules.is_sync or state.may_merge:
        return 0
    counts = []
    for path in run.invitees.glob(f"*{SUFFIX}"):
        with suppress(OSError, RejectedPayload):
            note = serialization.from_bytes(_Note, path.read_bytes())
            is_closed = note.invite in state.revoked | state.closed_invites
            is_usable = not is_closed and not 0 < note.expires_at_s < wall_s
            if is_usable and is_head_count(note.uses, state.rules.admission.max_peers):
                counts.append(_count_with(note, state))
    return max(counts, default=0)


def _count_with(note: _Note, state: RunState) -> int:
    """Counts an invite's trainers, and those with personal invites.

    A storage peer or a revoked one has taken a use, so nobody can come in its place.
    """
    names = {
        member.name
        for member in state.members.values()
        if member.has_used(note.invite)
        and member.role is Role.TRAINER
        and member.peer not in state.revoked
    }
    for participant in participation.eligible(state):
        member = state.find_member(participant.name)
        if participant.invite or (member is not None and member.rights.is_personal):
            names.add(participant.name)
    return len(names) + note.uses - state.invite_uses[note.invite]
