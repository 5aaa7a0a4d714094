"""A peer that lies to its neighbours about the log. It does its other work honestly."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from decentra.gossip.messages import (
    CompareHeads,
    HeadReport,
    LogRequest,
    ReadEntries,
    StateReport,
)
from decentra.ids import Digest, PeerId
from decentra.peer.agent import Agent
from decentra.protocol import log, serialization
from decentra.protocol.forks import Fork
from tests.sim.world import World

Lie = Callable[["Liar", LogRequest, Sequence[bytes]], Awaitable[Sequence[bytes]]]


@dataclass(frozen=True)
class Liar:
    """Replaces a peer's answers about the log. Each lie gets the request and the true answer."""

    world: World
    agent: Agent
    lie: Lie
    rng: random.Random

    def begin(self) -> None:
        """Makes the peer lie until its process ends."""
        self.agent.exchange.local.answer_about_log = self._answer

    async def _answer(self, caller: PeerId, request: LogRequest) -> Sequence[bytes]:
        truth = await self.agent.gossip.answer(caller, request)
        self.world.recorder(self.agent.hello.peer).emit("lied", lie=self.lie.__name__)
        return await self.lie(self, request, truth)

    async def show_any_head(self, request: LogRequest, truth: Sequence[bytes]) -> Sequence[bytes]:
        """Shows a genuine head, which may be old or of a lost log."""
        if not isinstance(request, CompareHeads):
            return truth
        head = self.rng.choice(list(self.world.signed_heads))
        return [serialization.to_bytes(HeadReport(head))]

    async def forge_head(self, request: LogRequest, truth: Sequence[bytes]) -> Sequence[bytes]:
        if not isinstance(request, CompareHeads):
            return truth
        head = self.agent.replica.log.signed_head
        return [serialization.to_bytes(HeadReport(replace(head, digest=Digest("f" * 64))))]

    async def forge_entries(self, request: LogRequest, truth: Sequence[bytes]) -> Sequence[bytes]:
        """Sends the true entries under false signatures, which would spoil a copy of the log."""
        if not isinstance(request, ReadEntries):
            return truth
        return [bytes(log.SIGNATURE_BYTES) + log.without_signature(signed) for signed in truth]

    async def forge_state(self, request: LogRequest, truth: Sequence[bytes]) -> Sequence[bytes]:
        """Withholds the entries, and offers a state in which all peers are revoked."""
        if isinstance(request, CompareHeads):
            return truth
        if isinstance(request, ReadEntries):
            return []
        report = serialization.from_bytes(StateReport, truth[0])
        state = replace(report.state, revoked=tuple(sorted(self.world.machines)))
        return [serialization.to_bytes(replace(report, state=state))]

    async def accuse_host(self, request: LogRequest, truth: Sequence[bytes]) -> Sequence[bytes]:
        """Makes evidence of any genuine heads and any genuine entry."""
        if not isinstance(request, CompareHeads):
            return truth
        shorter, longer = self.rng.choices(list(self.world.signed_heads), k=2)
        entries = [*self.world.log_store.entries.values(), *sorted(self.world.dropped_entries)]
        fork = Fork(shorter, longer, (self.rng.choice(entries),))
        return [serialization.to_bytes(HeadReport(forks=(fork,)))]

    async def stall(self, request: LogRequest, truth: Sequence[bytes]) -> Sequence[bytes]:
        """Shows its head, and then sends one entry at a time, as late as it may."""
        if isinstance(request, CompareHeads):
            return truth
        await asyncio.sleep(15)
        return truth[:1]


LIES: tuple[Lie, ...] = (
    Liar.show_any_head,
    Liar.forge_head,
    Liar.forge_entries,
    Liar.forge_state,
    Liar.accuse_host,
    Liar.stall,
)
