"""Asks other peers about the log. It bounds their answers, and leaves signatures to its caller."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TypeVar

from decentra.errors import RejectedPayload, Unreachable
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import (
    CompareHeads,
    HeadReport,
    LogRequest,
    ReadEntries,
    ReadState,
    StateReport,
)
from decentra.ids import PeerId, short
from decentra.protocol import serialization

MAX_ANSWER_BYTES = 4 << 20
MAX_ENTRIES_PER_ANSWER = 256
ANSWER_S = 60.0

T = TypeVar("T")


@dataclass(frozen=True)
class LogClient:
    """Every request raises the errors of `Exchange`, and `Unreachable` after `ANSWER_S`."""

    exchange: Exchange

    async def compare_heads(self, peer: PeerId, request: CompareHeads) -> HeadReport:
        """Returns the head and the evidence of `peer`, as far as they differ from the caller's."""
        bodies = await self._ask(peer, request, max_bodies=1)
        return _parse(HeadReport, bodies, peer) if bodies else HeadReport()

    async def read_entries(self, peer: PeerId, after: int, limit: int) -> list[bytes]:
        """Returns up to `limit` signed entries after number `after`; none if `peer` lacks them."""
        limit = min(limit, MAX_ENTRIES_PER_ANSWER)
        return await self._ask(peer, ReadEntries(after, limit), max_bodies=limit)

    async def read_state(self, peer: PeerId) -> StateReport:
        """Returns the run as `peer` knows it."""
        return _parse(StateReport, await self._ask(peer, ReadState(), max_bodies=1), peer)

    async def _ask(self, peer: PeerId, request: LogRequest, max_bodies: int) -> list[bytes]:
        try:
            async with asyncio.timeout(ANSWER_S):
                return await self.exchange.ask(peer, request, max_bodies, MAX_ANSWER_BYTES)
        except TimeoutError:
            raise Unreachable(f"{short(peer)} gave no answer within {ANSWER_S:.0f} s") from None


def _parse(cls: type[T], bodies: list[bytes], peer: PeerId) -> T:
    if not bodies:
        raise RejectedPayload("malformed", f"expected a {cls.__name__}, got nothing", peer=peer)
    return serialization.from_bytes(cls, bodies[0], max_bytes=MAX_ANSWER_BYTES)
