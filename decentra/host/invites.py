"""Creates the tokens for a host's invites, and describes which peers the run will wait for.

A token is the part of an invite that authorises a peer to join. An invite is either named (for one
specific peer) or unnamed (for a given number of peers). An open run needs no token, so its default
invite has none and admits everyone.

In a synchronous run, each round waits for all participants, including named invitees that have not
joined yet. An asynchronous run only waits for a minimum number of trainers before its first round.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace

from decentra.config import Manifest
from decentra.errors import ConfigError
from decentra.host.expected_peers import is_head_count
from decentra.ids import compute_digest
from decentra.protocol import names, participation
from decentra.protocol.auth.credentials import Token
from decentra.protocol.coordination.progress_tracker import DEFAULT_PEERS
from decentra.protocol.run_state import RunState

INVITE_ID_CHARS = 16
MIN_CROWD = 10  # An invite for fewer peers is assumed to go to people whom the organiser knows.
TRUSTED_IGNORED_WARNING = "--trusted has no effect in a sync run: only the host merges its deltas."


@dataclass(frozen=True)
class Invitees:
    """The peers that the organiser invites.

    Attributes:
        names: The peers' names. Each name gets its own invite for one peer. If empty, a single
            unnamed invite is created.
        uses: The number of peers that the unnamed invite admits. By default, it admits one peer, or
            everyone in an open run.
        is_trusted: Whether the invited peers may aggregate other peers' deltas.

    Raises:
        ConfigError: A name is malformed or duplicated, or names are combined with `uses` > 1.
    """

    names: tuple[str, ...] = ()
    uses: int | None = None
    is_trusted: bool = False

    def __post_init__(self) -> None:
        if self.names and (self.uses or 1) > 1:
            raise ConfigError("a named invite is for one peer; pass either names or --uses")
        for name in self.names:
            if not name or names.clean(name) != name:
                raise ConfigError(
                    f"expected names such as anna,ben, got {name[:40]!r}; try {names.clean(name)!r}"
                )
        if len({names.skeleton(name) for name in self.names}) < len(self.names):
            raise ConfigError(f"names must be unique, got {', '.join(self.names)}")

    def is_open_invite(self, manifest: Manifest) -> bool:
        """Returns whether the invite is for everyone, and so has no token."""
        return manifest.admission.mode == "open" and self == Invitees()

    def is_shared(self, manifest: Manifest) -> bool:
        """Returns whether the invite is meant for a crowd, which may include strangers."""
        is_for_crowd = (self.uses or 1) >= MIN_CROWD and not self.is_trusted
        return is_for_crowd or self.is_open_invite(manifest)

    def tokens(self, expires_at_s: int = 0) -> list[Token]:
        """Returns a new token for each invite."""
        return [
            Token(self.uses or 1, expires_at_s, name=name, is_trusted=self.is_trusted)
            for name in self.names or ("",)
        ]


def parse_names(text: str | None) -> tuple[str, ...]:
    """Returns the names in a list such as "anna,ben"."""
    return () if text is None else tuple(name.strip() for name in text.split(","))


def describe_participants(invited: Invitees, state: RunState, invitees: Sequence[str] = ()) -> str:
    """Returns a message that lists the peers the run will wait for, or "" if there are none.

    `invitees` are the names that were invited while the host was offline.
    """
    rules = state.rules.admission
    if state.is_stopping:
        return ""
    command = "\n    decentra excuse RUN_DIR"
    if not state.rules.is_sync:
        start = f"The run begins when {rules.num_awaited} trainers have joined"
        return "" if state.may_merge else f"{start}. To begin with fewer:{command}"

    new_names = _new_names([*invited.names, *invitees], state)
    awaited = [participant.name for participant in participation.expected(state)] + new_names
    uses = invited.uses if is_head_count(invited.uses or 0, rules.max_peers) else None
    num_expected = rules.num_awaited or (0 if invited.names else uses or DEFAULT_PEERS)
    num_unnamed = num_expected - len(participation.eligible(state)) - len(new_names)
    if num_unnamed > 0 and not state.may_merge:
        trainers = "1 trainer" if num_unnamed == 1 else f"{num_unnamed} trainers"
        option = "init --peers" if rules.num_awaited or not uses else "--uses"
        awaited.append(f"{trainers} of any name ({option})")
    participants = (
        ", ".join([*awaited, "and any other peer that joins"])
        if awaited
        else "every peer that joins"
    )
    return f"Each round waits for {participants}. To continue without absent peers:{command}"


def participant_warnings(invitees: Invitees, manifest: Manifest, state: RunState) -> list[str]:
    """Returns warnings about conflicts between the invitees and the run's settings or state."""
    warnings = [TRUSTED_IGNORED_WARNING] if invitees.is_trusted and manifest.is_sync else []
    for member in filter(None, map(state.find_member, invitees.names)):
        if member.peer in state.revoked:
            warnings.append(
                f"{member.name} was revoked, so the invite for that name does not work."
            )
    if not invitees.names or state.num_rounds:
        return warnings
    num_names = len(participation.expected(state)) + len(_new_names(invitees.names, state))
    invited = "1 name is invited" if num_names == 1 else f"{num_names} names are invited"

    num_shares = manifest.placement.num_shares
    are_split = manifest.experts_per_peer < manifest.model.num_experts
    if are_split and num_shares is not None and num_shares != num_names:
        effect = "may stay untrained" if num_names < num_shares else "will have several owners"
        warnings.append(
            f"{invited}, but the experts are split into {num_shares} shares, so some {effect}. "
            f"For one share each, create the run with 'decentra init --peers {num_names}'."
        )
    num_peers = manifest.stop.peers
    if num_peers is not None and num_peers != num_names:
        num_awaited = max(num_names, num_peers) if manifest.is_sync else num_peers
        warnings.append(
            f"{invited}, but the run was created with --peers {num_peers}. "
            f"It waits for {num_awaited}."
        )
    return warnings


def _new_names(invited: Sequence[str], state: RunState) -> list[str]:
    known_skeletons = set(map(names.skeleton, state.participants))
    return [name for name in dict.fromkeys(invited) if names.skeleton(name) not in known_skeletons]


def host_tokens(invitees: Invitees, state: RunState) -> Sequence[Token]:
    """Returns the host's invite tokens. A valid token keeps its id across restarts."""
    return [_with_stable_id(token, state) for token in invitees.tokens()]


def _with_stable_id(token: Token, state: RunState) -> Token:
    def make_id(number: int) -> str:
        content = f"{token.name} {token.uses} {token.is_trusted} {number}"
        return compute_digest(content.encode())[:INVITE_ID_CHARS]

    def is_usable(invite: str) -> bool:
        # A named invite remains valid for the peer that has used it.
        has_capacity = bool(token.name) or state.invite_uses[invite] < token.uses
        return has_capacity and invite not in state.revoked | state.closed_invites

    return replace(token, id=next(filter(is_usable, map(make_id, itertools.count()))))
