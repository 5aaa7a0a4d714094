"""The invites that a host prints. No network."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace

from decentra.errors import ConfigError
from decentra.ids import digest_of
from decentra.protocol import names
from decentra.protocol.auth.credentials import Token
from decentra.protocol.run_state import RunState

INVITE_ID_CHARS = 16


@dataclass(frozen=True)
class Guests:
    """The peers that the organiser invites.

    Attributes:
        names: Each gets an invite for one peer with that name. Without any there is one invite.
        uses: How many peers that one invite admits.
        is_trusted: They may reduce.

    Raises:
        ConfigError: A name is malformed or repeated, or an invite with a name is for many.
    """

    names: tuple[str, ...] = ()
    uses: int = 1
    is_trusted: bool = False

    def __post_init__(self) -> None:
        if self.names and self.uses > 1:
            raise ConfigError("an invite with a name is for one peer; give names or --uses")
        for name in self.names:
            if not name or names.clean(name) != name:
                raise ConfigError(
                    f"expected names such as anna,ben, got {name[:40]!r}; "
                    f"{names.clean(name)!r} would do"
                )
        if len({names.skeleton(name) for name in self.names}) < len(self.names):
            raise ConfigError(f"expected different names, got {', '.join(self.names)}")

    def tokens(self, expires_at_s: int = 0) -> list[Token]:
        """Returns a new token for each invite."""
        return [
            Token(self.uses, expires_at_s, name=name, is_trusted=self.is_trusted)
            for name in self.names or ("",)
        ]


def parse_names(text: str | None) -> tuple[str, ...]:
    """Returns the names in a list such as "anna,ben"."""
    return () if text is None else tuple(name.strip() for name in text.split(","))


def host_tokens(guests: Guests, state: RunState) -> Sequence[Token]:
    """Returns the tokens of a host's invites. They are the same after a restart while they work."""
    return [_with_stable_id(token, state) for token in guests.tokens()]


def _with_stable_id(token: Token, state: RunState) -> Token:
    def id_of(number: int) -> str:
        content = f"{token.name} {token.uses} {token.is_trusted} {number}"
        return digest_of(content.encode())[:INVITE_ID_CHARS]

    def is_usable(invite: str) -> bool:
        # An invite with a name still serves the peer that has used it.
        has_room = bool(token.name) or state.invite_uses[invite] < token.uses
        return has_room and invite not in state.revoked | state.closed_invites

    return replace(token, id=next(filter(is_usable, map(id_of, itertools.count()))))
