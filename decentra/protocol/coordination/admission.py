"""Access control: decides which peers may join a run and connect to its host.

A peer joins once, usually with an invite, and then remains a *member* of the run until it is
revoked (`admit`). Each time a member connects, it opens a gRPC stream to the host and sends a
`Hello` message (`check_hello`). New members are recorded in the run log. Observers are read-only
clients and are not recorded. An invite that admits no more peers admits no observers either.

The server verifies all signatures before these checks run. This module performs no I/O.
"""

import shlex
from collections.abc import Collection
from dataclasses import dataclass, replace

from decentra.errors import (
    ConfigError,
    DuplicateProcess,
    HostBusy,
    NotAdmitted,
    Refused,
    Revoked,
    RunOver,
)
from decentra.ids import PeerId, short
from decentra.protocol import fragment_progress, log, names, placement
from decentra.protocol.coordination.ending import describe_ended_run
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.messages import Hello, Role
from decentra.protocol.run_state import RunState


@dataclass(frozen=True, slots=True)
class Applicant:
    """A peer that asks to join the run.

    Attributes:
        peer: The peer's id.
        role: The requested role.
        process: The id of the peer's process, which changes each time the peer starts.
        name: The name on the peer's invite, or the requested name if the invite has none.
        rights: The permissions that the invite grants.
        max_uses: The number of peers that the invite admits; None if the peer was already admitted.
        is_replacement: Whether the invite lets the peer replace the member with this name.
        is_named: Whether `name` comes from the invite.
        was_admitted: Whether the peer has this host's credentials, although the log has lost it.
    """

    peer: PeerId
    role: Role
    process: str
    name: str
    rights: log.Rights = log.NO_RIGHTS
    max_uses: int | None = None
    is_replacement: bool = False
    is_named: bool = False
    was_admitted: bool = False


def admit(membership: Membership, applicant: Applicant, now: float) -> log.Admitted | None:
    """Decides whether a peer may join.

    Returns:
        The log entry that admits the peer. If the requested name is taken, a number is appended.
        None if there is nothing to record, i.e. for an observer or for an existing member without a
            new invite.

    Raises:
        Refused: The peer may not join.
    """
    state = membership.state
    member = state.members.get(applicant.peer)
    is_observer = applicant.role is Role.OBSERVER

    # An existing member does not need a valid invite. Its revocation status is checked against the
    # invite on record instead.
    rights = applicant.rights if member is None else member.rights
    _check_not_revoked(state, applicant.peer, rights)
    if state.is_over and not is_observer:
        raise RunOver(describe_ended_run(state.stop_reason or ""))
    if member is not None:
        _check_single_process(membership, member, applicant.process, now)
        if is_observer:
            return None
        _check_role(member, applicant.role)
        return _record_new_invite(state, member, applicant)

    if not state.rules.admission.is_open and not rights.invite:
        raise Refused("this run admits invited peers only; ask its organiser for an invite")
    if is_observer:
        if applicant.max_uses is not None:
            check_may_read(state, rights.invite, applicant.max_uses)
        return None
    _check_invite_capacity(state, applicant)
    previous = state.find_member(applicant.name) if applicant.is_replacement else None
    if previous is not None and previous.peer != state.host:
        _check_role(previous, applicant.role)
        rights = _with_level_of(state, previous, applicant)
        return log.Admitted(applicant.peer, previous.role, previous.name, rights, previous.peer)
    is_shared = not (rights.is_personal or rights.is_trusted)
    if is_shared and state.is_admission_closed and not applicant.was_admitted:
        raise Refused(
            "the organiser has closed this run to new peers; try again later, or ask for a "
            "personal invite. If you have joined before, use the same --name and --dir as then"
        )
    _check_not_duplicate(membership, applicant)
    is_guest = rights.level is log.TrustLevel.GUEST
    if _is_full(state, membership.slot_holders(now, with_expected=True), is_guest=is_guest):
        raise Refused(_describe_full(state))
    return log.Admitted(applicant.peer, applicant.role, _unique_name(state, applicant), rights)


def check_may_read(state: RunState, invite: str, max_uses: int) -> None:
    """Raises `Refused` if an invite no longer lets anyone but a member read the run."""
    is_exhausted = state.invite_uses[invite] >= max_uses
    if state.rules.admission.is_open or not (is_exhausted or invite in state.closed_invites):
        return
    raise Refused(
        f"this invite is {'used up' if is_exhausted else 'closed'}, and works only on the machine "
        "of a peer that has joined with it. If this is that peer, upgrade decentra and pass its "
        "--dir. To read the run from here, ask the organiser for an observer invite: decentra "
        "invite RUN_DIR --role observer"
    )


def _record_new_invite(
    state: RunState, member: log.Member, applicant: Applicant
) -> log.Admitted | None:
    """Returns the entry that records a member's use of a new invite, or None if there is none.

    Revoking a member also revokes its personal invites, so the log must list all of them.
    """
    if applicant.max_uses is None or member.has_used(applicant.rights.invite):
        return None
    if applicant.is_named and state.find_member(applicant.name) != member:
        raise Refused(
            f"this invite is for {applicant.name}, but this state directory belongs to "
            f"{member.name}; use a different --dir"
        )
    try:
        _check_invite_capacity(state, applicant)
    except Refused:
        return None  # the invite is closed or used up, but a member does not need one
    return log.Admitted(
        member.peer, member.role, member.name, _with_level_of(state, member, applicant)
    )


def _with_level_of(state: RunState, member: log.Member, applicant: Applicant) -> log.Rights:
    """Returns the rights of the applicant's invite, at the trust level that `member` has now."""
    level = state.get_level(member.peer)
    rights = applicant.rights
    is_guest = level is log.TrustLevel.GUEST
    if state.rules.admission.has_fixed_levels:
        return replace(rights, stated_level=level, is_trusted=rights.is_trusted and not is_guest)
    if is_guest and applicant.is_replacement and state.rules.aggregation.judges_guests:
        # This log cannot state a level, and either right would imply a member.
        return replace(rights, is_personal=False, is_trusted=False)
    return rights


def check_hello(membership: Membership, hello: Hello, now: float) -> None:
    """Checks that a peer may open a stream with this `Hello` message.

    Raises:
        Refused: The peer may not connect.
        HostBusy: All peer slots are taken, so the peer has to wait.
    """
    state = membership.state
    member = state.members.get(hello.peer)
    _check_not_revoked(state, hello.peer, log.NO_RIGHTS if member is None else member.rights)
    if member is None:
        raise NotAdmitted(f"{short(hello.peer)} is not a peer of this run; join with an invite")
    _check_role(member, hello.role)
    _check_single_process(membership, member, hello.process, now)
    if hello.experts is not None:
        groups = state.rules.experts.groups
        try:
            placement.check_experts(hello.experts, groups)
        except ConfigError as error:
            raise Refused(str(error)) from None
    if hello.role is Role.TRAINER:
        _check_share(state, member, hello)
    others = membership.slot_holders(now, with_expected=False) - {hello.peer}
    if _is_full(state, others, is_guest=state.is_guest(hello.peer)) and hello.peer != state.host:
        raise HostBusy(
            f"{_describe_full(state)}; this peer will be admitted when another one leaves"
        )


def _check_share(state: RunState, member: log.Member, hello: Hello) -> None:
    """Raises `Refused` if a trainer would train nothing, or too many peers would own experts."""
    num_requested = hello.num_experts if hello.experts is None else len(hello.experts)
    if num_requested is not None and num_requested <= 0:
        if fragment_progress.has_dense_module(state.fragment_states):
            return
        raise Refused(
            "this run trains experts only, so a peer with 0 experts would train nothing;"
            " ask for at least one, or join as a storage peer"
        )
    max_owners = state.rules.admission.max_peers
    if not member.experts and len(state.shares()) >= max_owners:
        raise Refused(
            f"the run is full: {max_owners} peers own experts (admission.max_peers),"
            " and experts stay assigned to a peer after it has left"
        )


def _check_not_revoked(state: RunState, peer: PeerId, rights: log.Rights) -> None:
    if peer in state.revoked:
        raise Revoked(f"the organiser revoked {short(peer)}")
    if rights.invite in state.revoked:
        raise Revoked("the organiser revoked this invite; ask for a new one")


def _check_invite_capacity(state: RunState, applicant: Applicant) -> None:
    invite = applicant.rights.invite
    max_uses = applicant.max_uses
    if max_uses is None:
        return
    if invite in state.closed_invites:
        raise Refused("the organiser has closed this invite; ask for a new one")
    if state.invite_uses[invite] >= max_uses:
        users = [member for member in state.members.values() if member.has_used(invite)]
        hint = _replace_hint(state, users[0]) if len(users) == 1 else ""
        raise Refused(
            f"this invite is used up ({max_uses} of {max_uses} peers); ask for a new one.{hint}"
        )


def _check_not_duplicate(membership: Membership, applicant: Applicant) -> None:
    """Raises `Refused` if the applicant appears to be an existing member that has lost its key.

    With a new key, the member would join under a second identity, and a synchronous run would keep
    waiting for the old one.
    """
    state = membership.state
    existing = state.find_member(applicant.name)
    if existing is None or existing.peer == state.host:
        return
    # A guest can choose any free name, which must not keep out the person who is invited by it.
    is_guest = state.get_level(existing.peer) is log.TrustLevel.GUEST
    if is_guest and state.rules.aggregation.judges_guests:
        return
    is_missed = existing.name in state.participants and not membership.has_stream(existing.peer)
    if applicant.is_named or is_missed:
        hint = "an invite for another name" if applicant.is_named else "another --name"
        raise Refused(
            f"the run already has a peer named {existing.name}, so a new peer needs {hint}."
            f"{_replace_hint(state, existing)}"
        )


def _replace_hint(state: RunState, member: log.Member) -> str:
    """Returns a sentence to append, which is empty if it would invite a revoked peer again."""
    if member.peer in state.revoked:
        return ""
    name = member.name
    command = shlex.join(["decentra", "invite", "RUN_DIR", "--replace", name])
    return (
        f" If you are {name} and have lost your state directory, ask the organiser for an invite "
        f"that restores your membership: {command}"
    )


def _is_full(state: RunState, holders: Collection[PeerId], *, is_guest: bool) -> bool:
    """Returns whether a peer finds no free slot. Guests never take the slot of another peer."""
    rivals = [peer for peer in holders if is_guest or not state.is_guest(peer)]
    return len(rivals) >= state.rules.admission.max_peers


def _describe_full(state: RunState) -> str:
    return f"the run is full: {state.rules.admission.max_peers} peers (admission.max_peers)"


def _check_role(member: log.Member, role: Role) -> None:
    if member.role is not role:
        raise Refused(
            f"{short(member.peer)} is {member.role.noun} of this run and cannot join as "
            f"{role.noun}; use another --name or --dir"
        )


def _check_single_process(
    membership: Membership, member: log.Member, process: str, now: float
) -> None:
    """Raises `DuplicateProcess` if another process with the same identity is still active."""
    if not membership.has_stream(member.peer):
        return
    record = membership.peers[member.peer]
    timeout_s = 2 * membership.state.rules.timeouts.heartbeat_s
    if record.is_live and record.process != process and now - record.last_seen_at < timeout_s:
        raise DuplicateProcess(
            f"identity {short(record.peer)} is in use by a running process ({record.name}); every "
            "machine needs its own state directory (was the key file copied?). If the old process "
            f"was killed, try again in {timeout_s:g} s"
        )


def _unique_name(state: RunState, applicant: Applicant) -> str:
    """Returns an unused, permanent name for a new peer. Raises `Refused` if there is none."""
    invited = {names.skeleton(name): each for name, each in state.participants.items()}
    for name in names.candidates(applicant.name, applicant.peer):
        existing = invited.get(names.skeleton(name))
        is_reserved = (
            existing and existing.invite != applicant.rights.invite and not applicant.is_named
        )
        if state.find_member(name) is None and not is_reserved:
            return name if existing is None else existing.name
    raise Refused(f"the name {applicant.name!r} is taken; choose another one with --name")
