"""Creates the tokens for a host's invites, and describes which peers the run will wait for.

A token is the part of an invite that authorises a peer to join. An invite is either named (for one
specific peer) or unnamed (for a given number of peers). An open run needs no token, so its default
invite has none and admits everyone. `Invitees.choose_level` decides whether an invite makes members
or guests.

In a synchronous run, each round waits for all participants, including named invitees that have not
joined yet. An asynchronous run only waits for a minimum number of trainers before its first round.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace

from decentra.config import Manifest
from decentra.config.formats import Feature
from decentra.errors import ConfigError
from decentra.host.expected_peers import is_head_count
from decentra.host.guests import has_members
from decentra.ids import compute_digest
from decentra.protocol import names, participation
from decentra.protocol.auth.credentials import Token
from decentra.protocol.coordination.progress_tracker import DEFAULT_PEERS
from decentra.protocol.log import TrustLevel
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import MIN_CROWD, RunDir

INVITE_ID_CHARS = 16
MAX_USES = 1 << 20  # stands for everyone
TRUSTED_IGNORED_WARNING = "--trusted has no effect in a sync run: only the host merges its deltas."
# How to get each level in a run whose tokens state none.
_EARLIER_ADVICE = frozendict(
    {
        TrustLevel.MEMBER: "Its multi-use invites make guests, so invite members by name",
        TrustLevel.GUEST: "Its single-use invites make members, so for guests pass --uses N",
    }
)


@dataclass(frozen=True)
class Invitees:
    """The peers that the organiser invites.

    Attributes:
        names: The peers' names. Each name gets its own invite for one peer. If empty, a single
            unnamed invite is created.
        uses: The number of peers that the unnamed invite admits. By default, it admits one peer, or
            everyone in an open run.
        is_trusted: Whether the invited peers may aggregate other peers' deltas.
        level: The trust level that the organiser asks for, or None for the default.

    Raises:
        ConfigError: A name is malformed or duplicated, or the options contradict each other.
    """

    names: tuple[str, ...] = ()
    uses: int | None = None
    is_trusted: bool = False
    level: TrustLevel | None = None

    def __post_init__(self) -> None:
        if self.names and (self.uses or 1) > 1:
            raise ConfigError("a named invite is for one peer; pass either names or --uses")
        if self.is_trusted and self.level is TrustLevel.GUEST:
            raise ConfigError("--public makes guests, and a guest cannot be --trusted; omit one")
        for name in self.names:
            if not name or names.clean(name) != name:
                raise ConfigError(
                    f"expected names such as anna,ben, got {name[:40]!r}; try {names.clean(name)!r}"
                )
        if len({names.skeleton(name) for name in self.names}) < len(self.names):
            raise ConfigError(f"names must be unique, got {', '.join(self.names)}")

    def is_open_invite(self, manifest: Manifest) -> bool:
        """Returns whether the invite is for everyone, and so needs no token."""
        is_unlimited = not (self.names or self.uses or self.is_trusted)
        return manifest.admission.mode == "open" and is_unlimited

    def count_uses(self, manifest: Manifest) -> int:
        """Returns the number of peers that each invite admits."""
        return MAX_USES if self.is_open_invite(manifest) else self.uses or 1

    def choose_level(self, manifest: Manifest, *, has_members: bool) -> TrustLevel:
        """Returns the trust level of the peers that join with these invites.

        Args:
            manifest: The run's configuration.
            has_members: Whether the run has members, or has invited some by name.

        Raises:
            ConfigError: The run cannot give these invites the level that was asked for.
        """
        uses = self.count_uses(manifest)
        is_for_anyone = manifest.admission.mode == "open" and not self.names
        if refusal := manifest.describe_missing(Feature.TRUST_LEVELS):
            implied = Token(uses, 0, is_trusted=self.is_trusted).rights.level
            needs_guests = is_for_anyone and manifest.outer.judges_guests and not self.is_trusted
            wanted = self.level or (TrustLevel.GUEST if needs_guests else implied)
            if wanted is not implied:
                raise ConfigError(f"{refusal}. {_EARLIER_ADVICE[wanted]}")
            return implied
        asks_for_members = self.is_trusted or self.level is TrustLevel.MEMBER
        if is_for_anyone and asks_for_members:
            raise ConfigError(
                "an unnamed invite of an open run always makes guests, so it cannot have "
                f"{'--trusted' if self.is_trusted else '--members'}. Invite these peers by name"
            )
        if is_for_anyone or self.level is TrustLevel.GUEST:
            return TrustLevel.GUEST
        is_for_friends = uses == 1 or (uses < MIN_CROWD and not has_members)
        return TrustLevel.MEMBER if asks_for_members or is_for_friends else TrustLevel.GUEST

    def tokens(self, manifest: Manifest, level: TrustLevel, expires_at_s: int = 0) -> list[Token]:
        """Returns a new token for each invite. `level` is the result of `choose_level`."""
        return [
            Token(
                self.count_uses(manifest),
                expires_at_s,
                name=name,
                is_trusted=self.is_trusted,
                stated_level=level if manifest.has(Feature.TRUST_LEVELS) else None,
            )
            for name in self.names or ("",)
        ]


def parse_level(*, is_for_members: bool, is_public: bool) -> TrustLevel | None:
    """Returns the trust level that `--members` or `--public` asks for, if either is given."""
    if is_for_members and is_public:
        raise ConfigError("--members makes members and --public makes guests; pass only one")
    if is_for_members:
        return TrustLevel.MEMBER
    return TrustLevel.GUEST if is_public else None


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


def host_tokens(run: RunDir, invitees: Invitees, state: RunState) -> Sequence[Token]:
    """Returns the host's invite tokens. A valid token keeps its id and level across restarts."""
    manifest = run.manifest()

    def make_tokens(*, has_members: bool) -> list[Token]:
        level = invitees.choose_level(manifest, has_members=has_members)
        return [_with_stable_id(token, state) for token in invitees.tokens(manifest, level)]

    # The members that an invite has made must not turn it into one for guests at the next start.
    first = make_tokens(has_members=False)
    is_issued = first[0] == run.host_token() or state.invite_uses[first[0].id]
    return first if is_issued else make_tokens(has_members=has_members(run, state))


def _with_stable_id(token: Token, state: RunState) -> Token:
    level = f" {token.stated_level}" if token.stated_level else ""

    def make_id(number: int) -> str:
        content = f"{token.name} {token.uses} {token.is_trusted} {number}{level}"
        return compute_digest(content.encode())[:INVITE_ID_CHARS]

    def is_usable(invite: str) -> bool:
        # A named invite remains valid for the peer that has used it.
        has_capacity = bool(token.name) or state.invite_uses[invite] < token.uses
        return has_capacity and invite not in state.revoked | state.closed_invites

    return replace(token, id=next(filter(is_usable, map(make_id, itertools.count()))))
