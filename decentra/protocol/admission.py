"""Decides which peers may join a run or open a stream. No I/O, clock, randomness or keys.

The server has verified all signatures before these checks run.
"""

from __future__ import annotations

from dataclasses import dataclass

from decentra.errors import ConfigError, DuplicateProcess, NotAdmitted, Refused, Revoked, RunOver
from decentra.ids import PeerId, short
from decentra.protocol import log, names, placement
from decentra.protocol.ending import describe_over
from decentra.protocol.membership import Membership
from decentra.protocol.messages import NO_PEER, Hello, Role
from decentra.protocol.roster import PeerRecord
from decentra.protocol.run_state import RunState

# An absent peer counts towards `admission.max_peers` for this long. It may also come back later.
PLACE_KEPT_S = 600.0


@dataclass(frozen=True, slots=True)
class Applicant:
    """A peer that asks to be admitted.

    Attributes:
        peer: Its id.
        role: The role that it asks for.
        process: Differs each time the peer starts.
        name: The name that it asks for.
        token: The id of its invite; None if it has shown no valid one.
        max_uses: How many peers that invite admits.
    """

    peer: PeerId
    role: Role
    process: str
    name: str
    token: str | None
    max_uses: int


def admit(membership: Membership, applicant: Applicant, now: float) -> log.Admitted | None:
    """Decides whether a peer may join.

    Returns:
        The entry that admits a newcomer. If its name is taken, it gets one with a number. None
        for an observer, of which no record is kept, and for a peer that was admitted before,
        which keeps its name.

    Raises:
        Refused: The peer may not join.
    """
    state = membership.state
    record = state.roster.find(applicant.peer)
    is_observer = applicant.role is Role.OBSERVER
    is_host = applicant.peer == membership.host

    _check_not_revoked(state, applicant.peer)
    if state.is_over and not is_observer and not is_host:
        raise RunOver(describe_over(state.stop_reason or ""))
    # An admitted peer needs no valid invite. It stays in until it is revoked, or the invite that
    # it came with.
    token = applicant.token if record is None else record.token
    if token in state.revoked:
        raise Revoked("the organiser revoked this invite; ask for a new one")

    if record is not None:
        _check_single_process(state, record, applicant.process, now)
        if not is_observer:
            _check_role(record, applicant.role)
        return None

    if state.manifest.admission.mode == "invited":
        _check_invite(state, applicant)
    if is_observer:
        return None
    if not is_host:
        _check_not_full(state, now)
    name = _free_name(membership, applicant)
    return log.Admitted(applicant.peer, applicant.role, name, applicant.token or "")


def check_hello(state: RunState, hello: Hello, now: float) -> None:
    """Checks that a peer may open a stream with this hello.

    Raises:
        Refused: It may not.
    """
    _check_not_revoked(state, hello.peer)
    record = state.roster.find(hello.peer)
    if record is None:
        raise NotAdmitted(f"{short(hello.peer)} is not a peer of this run; join with an invite")
    check_invite_not_revoked(state, record)
    _check_role(record, hello.role)
    _check_single_process(state, record, hello.process, now)
    if hello.experts is not None:
        groups = state.manifest.expert_groups()
        try:
            placement.check_experts(hello.experts, groups, state.manifest.placement.frozen_experts)
        except ConfigError as error:
            raise Refused(str(error)) from None
    if hello.role is Role.TRAINER:
        check_share(state, hello)


def check_invite_not_revoked(state: RunState, record: PeerRecord) -> None:
    """Raises `Revoked` if the invite that a peer came with was revoked."""
    if record.token in state.revoked:
        raise Revoked("the organiser revoked the invite that this peer came with")


def check_share(state: RunState, hello: Hello) -> None:
    """Raises `Refused` for a trainer that would train nothing, or be one owner too many."""
    num_wanted = hello.num_experts if hello.experts is None else len(hello.experts)
    if num_wanted is not None and num_wanted <= 0:
        if log.has_dense_module(state.fragment_states):
            return
        raise Refused(
            "this run trains experts only, so a peer with 0 experts would train nothing;"
            " ask for at least one, or join as a storage peer"
        )
    max_owners = state.manifest.admission.max_peers
    if hello.peer not in state.shares and len(state.shares) >= max_owners:
        raise Refused(
            f"the run is full: {max_owners} peers own experts (admission.max_peers),"
            " and a share stays with its owner after it has left"
        )


def _check_not_revoked(state: RunState, peer: PeerId) -> None:
    if peer in state.revoked:
        raise Revoked(f"the organiser revoked {short(peer)}")


def _check_invite(state: RunState, applicant: Applicant) -> None:
    if applicant.token is None:
        raise Refused("this run admits invited peers only; ask its organiser for an invite")
    max_uses = applicant.max_uses
    if applicant.role is not Role.OBSERVER and state.invite_uses[applicant.token] >= max_uses:
        raise Refused(f"this invite is used up ({max_uses} of {max_uses} peers); ask for a new one")


def _check_not_full(state: RunState, now: float) -> None:
    num_places = 0
    for record in state.roster.peers.values():
        keeps_place = record.is_live or now - record.last_seen_at < PLACE_KEPT_S
        if keeps_place and record.peer not in state.revoked:
            num_places += 1
    max_peers = state.manifest.admission.max_peers
    if num_places >= max_peers:
        raise Refused(f"the run is full: {max_peers} peers")


def _check_role(record: PeerRecord, role: Role) -> None:
    if record.role is not role:
        raise Refused(
            f"{short(record.peer)} is {record.role.noun} of this run and asks to be {role.noun}; "
            "use another --name or --dir"
        )


def _check_single_process(state: RunState, record: PeerRecord, process: str, now: float) -> None:
    """Raises `DuplicateProcess` while another process with the same identity sends messages."""
    timeout_s = 2 * state.manifest.rounds.heartbeat_s
    has_other_process = record.is_live and record.process not in ("", process)
    if has_other_process and now - record.last_seen_at < timeout_s:
        raise DuplicateProcess(
            f"identity {short(record.peer)} is in use by a running process ({record.name}); "
            "every machine needs a state directory of its own (a copied key file shows like "
            f"this). If the old process was killed, this clears by itself in {timeout_s:g} s"
        )


def _free_name(membership: Membership, applicant: Applicant) -> str:
    """Returns the name that a newcomer keeps for good. Raises `Refused` if none is free."""
    state = membership.state
    if applicant.peer in state.shares:  # a host that was restored from an older copy lacks its row
        return state.shares[applicant.peer].name
    may_be_called_host = membership.host in (NO_PEER, applicant.peer)
    for name in names.candidates(applicant.name, applicant.peer):
        if names.skeleton(name) == names.HOST_NAME and not may_be_called_host:
            continue
        if not state.names_like(name):
            return name
    raise Refused(f"other peers have the name {applicant.name!r}; choose another one with --name")
