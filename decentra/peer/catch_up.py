"""Takes the log from a neighbour, by the rules of `protocol.catching_up`.

Nothing reaches the replica before it is complete and verified. It then arrives as the messages
that the service would have sent.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from decentra.averaging.head_signatures import LogVerifier
from decentra.errors import IntegrityError
from decentra.gossip.log_client import LogClient
from decentra.ids import PeerId
from decentra.peer.log_follower import LogFollower
from decentra.protocol import catching_up, log
from decentra.protocol.catching_up import Standpoint
from decentra.protocol.heads import SignedHead

# A peer that has missed more keeps only the state that the entries lead to, and fetches weights.
MAX_KEPT_ENTRIES = 512
MAX_KEPT_BYTES = 16 << 20


@dataclass(frozen=True)
class CatchUp:
    """Moves a peer's log to the heads of its neighbours.

    Attributes:
        follower: The peer's log. It is changed only through `dispatch`, but for what heads lack.
        standpoint: Returns the peer's present situation.
        dispatch: Takes the messages of the service.
        client: Asks neighbours.
        verifier: Checks their answers.
    """

    follower: LogFollower
    standpoint: Callable[[], Standpoint]
    dispatch: Callable[[Any], None]
    client: LogClient
    verifier: LogVerifier

    async def to_head(self, peer: PeerId, head: SignedHead) -> bool:
        """Catches up with the verified head of a neighbour, and returns whether the log moved.

        Raises:
            DecentraError: The neighbour does not answer, or lies.
        """
        if not catching_up.may_follow(self.standpoint(), head):
            return False
        start = deepcopy(self.follower.chain)
        has_followed = await self._follow(peer, start, head)
        lacks_entries = not has_followed and self.follower.chain == start
        if lacks_entries and catching_up.may_skip(self.standpoint(), head):
            return await self._skip(peer)
        return has_followed

    async def _follow(self, peer: PeerId, start: log.HashChain, head: SignedHead) -> bool:
        """Reads every entry up to a head. Returns False if the neighbour has none that fit."""
        if not 0 < start.number < head.number:
            return False
        scratch = deepcopy(self.follower)
        entries: list[bytes] = []
        num_bytes = 0
        is_near = head.number - start.number <= MAX_KEPT_ENTRIES
        while scratch.chain.number < head.number:
            number = scratch.chain.number
            batch = await self.client.read_entries(peer, number, head.number - number)
            if not self._accept(scratch, batch):
                return False
            num_bytes += sum(map(len, batch))
            is_near = is_near and num_bytes <= MAX_KEPT_BYTES
            entries = entries + batch if is_near else []

        # The service or another neighbour may have been faster.
        is_wanted = self.follower.chain == start and catching_up.may_follow(self.standpoint(), head)
        if not is_wanted or not catching_up.ends_at(scratch.chain, head):
            return False
        if is_near:
            self.dispatch(log.SignedEntries(tuple(entries)))
        else:
            self._jump(scratch.head(), scratch.revoked, has_skipped=scratch.has_skipped)
        self.dispatch(head)
        return True

    def _accept(self, scratch: LogFollower, batch: list[bytes]) -> bool:
        """Returns whether entries continue a log. Raises `IntegrityError` if one is forged."""
        for signed in batch:
            self.verifier.check_entry(signed)
            try:
                scratch.accept(signed)
            except IntegrityError:
                return False  # one of the two peers has entries that the host has lost
        return bool(batch)

    async def _skip(self, peer: PeerId) -> bool:
        """Takes the state at a neighbour's head."""
        report = await self.client.read_state(peer)
        head = report.head
        self.verifier.check_state(report.state, head)
        if not catching_up.may_skip(self.standpoint(), head):
            return False
        own_deltas = tuple(self.follower.own_deltas.values())
        position = log.Head(head.number, head.digest, report.state.fragment_states, own_deltas)
        self._jump(position, frozenset(report.state.revoked), has_skipped=True)
        self.dispatch(head)
        return True

    def _jump(self, position: log.Head, revoked: frozenset[str], *, has_skipped: bool) -> None:
        self.dispatch(position)
        self.follower.revoked = revoked
        self.follower.has_skipped = has_skipped
