"""Gives the calls of admitted parties their budgets, and ends them when a party is revoked.

Handlers see a call only as a `Call`, so none of them has to remember either.

A connection's memory is what it has sent and no handler has read, what its handlers hold for it,
and a fixed amount for itself and for each open call. A caller that is ahead of its handlers is held
back by TCP, so one that waits holds little. If a holder or all together have too much nevertheless,
the largest connection of the largest holder is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import grpc

from decentra.ids import Party, PeerId
from decentra.protocol import timing
from decentra.protocol.auth.signed_log import MAX_BATCH_BYTES
from decentra.runtime.transport.allowance import BYTE_S, LoopTime
from decentra.runtime.transport.budget import Budget
from decentra.runtime.transport.listener import Connection

T = TypeVar("T")

MAX_HOLDER_BYTES = MAX_BATCH_BYTES + (8 << 20)  # the largest thing to hold is a peer's log
# All holders together have the first, and the second for each place of the run.
COMMON_BYTES = 64 << 20
PLACE_BYTES = 3 << 20
READ_AHEAD_BYTES = 1 << 20
# A connection that is further ahead is read from this often, since a message may be larger.
AHEAD_PAUSE_S = timing.RETRY_S / 2
CONNECTION_BYTES = 64 << 10
CALL_BYTES = 32 << 10
# TLS and HTTP/2 add bytes to each message, and answer each. No handler reads those.
OVERHEAD_BYTES = 256
OVERHEAD_FRACTION = 0.01
# The CPU time that no handler sees, since gRPC and the listener spend it.
HANDSHAKE_S = 5e-3
CALL_S = 1e-3
PIECE_S = 2e-5  # for each read from a caller's socket


@dataclass(eq=False)
class _Usage:
    """The resources of an admitted connection.

    Attributes:
        party: That of its newest call.
        calls: Those that are open.
        unread_bytes: What it has sent and no handler has read.
        has_room: Is set while it is within `READ_AHEAD_BYTES`.
        resuming: Waits until it may be read from again. None if it is not paused.
    """

    party: Party
    calls: set[Call] = field(default_factory=set)
    unread_bytes: float = 0.0
    has_room: asyncio.Event = field(default_factory=asyncio.Event)
    resuming: asyncio.Task[None] | None = None

    @property
    def num_bytes(self) -> int:
        call_bytes = sum(CALL_BYTES + call.held_bytes for call in self.calls)
        return CONNECTION_BYTES + call_bytes + int(self.unread_bytes)


class CallBudgets:
    """The memory and the time of all admitted parties.

    Args:
        max_peers: The places of the run.

    Attributes:
        time: Their time in the event loop.
    """

    def __init__(self, max_peers: int) -> None:
        self.time = LoopTime()
        self._usage: dict[Connection, _Usage] = {}
        self._memory = Budget[Connection](
            Connection.abort,
            max_items=COMMON_BYTES + PLACE_BYTES * max_peers,
            max_per_holder=MAX_HOLDER_BYTES,
        )

    def party_of(self, connection: Connection) -> Party | None:
        """Returns the party that pays for a connection; None if it has no budget here."""
        usage = self._usage.get(connection)
        return None if usage is None else usage.party

    def admit(self, connection: Connection, party: Party) -> None:
        """Counts a connection for a party from now on."""
        if connection not in self._usage:
            self._usage[connection] = _Usage(party)
            connection.on_received = lambda num_bytes: self._receive(connection, num_bytes)
            connection.on_closed = lambda: self.release(connection)
            self.time.charge(party.holder, HANDSHAKE_S)
        usage = self._usage[connection]
        usage.party = party
        self._memory.add(connection, party.holder, size=usage.num_bytes)

    def release(self, connection: Connection) -> None:
        """Stops counting a connection."""
        usage = self._usage.pop(connection, None)
        self._memory.discard(connection)
        if usage is not None and usage.resuming is not None:
            usage.resuming.cancel()
            connection.set_paused(False)

    def take_back(self, has_budget: Callable[[PeerId], bool]) -> None:
        """Moves the connections of peers that have lost their places to the observers' budget."""

        def is_outdated(party: Party) -> bool:
            return party.has_budget and not has_budget(party.peer)

        for connection, usage in list(self._usage.items()):
            for call in usage.calls:
                if call.party is not None and is_outdated(call.party):
                    call.party = replace(call.party, has_budget=False)
            if is_outdated(usage.party):
                self.admit(connection, replace(usage.party, has_budget=False))

    def end_revoked(self, revoked: Collection[str]) -> None:
        """Closes each connection of a revoked party, once its stream has had time to say why.

        gRPC then cancels the handlers of its calls, which frees their turns and their memory.
        """
        for connection, usage in self._usage.items():
            parties = {usage.party, *filter(None, (call.party for call in usage.calls))}
            if any(party.is_revoked(revoked) for party in parties):
                asyncio.get_running_loop().call_later(timing.RETRY_S, connection.abort)

    @contextmanager
    def counting(self, call: Call) -> Iterator[None]:
        """Counts a call for as long as it is open."""
        usage = self._usage.get(call.connection)
        if usage is None:
            yield
            return
        call.charge(CALL_S)
        usage.calls.add(call)
        self.update(call.connection)
        try:
            yield
        finally:
            usage.calls.remove(call)
            if not usage.calls:
                usage.unread_bytes = 0  # gRPC has dropped what no handler has read
            self.update(call.connection)

    def note_read(self, connection: Connection, num_bytes: int) -> None:
        """Notes a message that a handler has taken from gRPC."""
        if usage := self._usage.get(connection):
            consumed_bytes = num_bytes * (1 + OVERHEAD_FRACTION) + OVERHEAD_BYTES
            usage.unread_bytes = max(0.0, usage.unread_bytes - consumed_bytes)
            self.update(connection)

    def _receive(self, connection: Connection, num_bytes: int) -> None:
        """A party that has to wait is not read from, since even a call that it cancels costs."""
        usage = self._usage.get(connection)
        if usage is None:
            return
        usage.unread_bytes += num_bytes
        self.update(connection)
        self.time.charge(usage.party.holder, PIECE_S + BYTE_S * num_bytes)
        may_go_on = usage.has_room.is_set() and not self.time.must_wait(usage.party.holder)
        if not may_go_on and usage.resuming is None:
            connection.set_paused(True)
            usage.resuming = asyncio.create_task(self._resume(connection, usage))

    async def _resume(self, connection: Connection, usage: _Usage) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(AHEAD_PAUSE_S):
                await usage.has_room.wait()
        await self.time.wait(usage.party.holder)
        if not usage.calls:
            usage.unread_bytes = 0  # they were pings, or the rest of a call that has ended
        usage.resuming = None
        connection.set_paused(False)

    def update(self, connection: Connection) -> None:
        """Counts a connection's memory anew."""
        usage = self._usage.get(connection)
        if usage is None:
            return
        if usage.unread_bytes <= READ_AHEAD_BYTES:
            usage.has_room.set()
        else:
            usage.has_room.clear()
        self._memory.resize(connection, usage.num_bytes)


@dataclass(eq=False)
class Call:
    """One call of the service.

    Attributes:
        context: gRPC's context.
        metadata: The call's metadata.
        connection: The connection that carries it.
        party: Pays for it. None for a stranger, the organiser and the host's own peer.
        budgets: Those of all parties.
        held_bytes: What its handler keeps in memory for it.
    """

    context: Any
    metadata: dict[str, Any]
    connection: Connection
    party: Party | None
    budgets: CallBudgets
    held_bytes: int = 0

    async def timed(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Awaits a part of the call's handler, at the cost of its party."""
        return await self.budgets.time.run(coroutine, self.charge)

    def charge(self, spent_s: float) -> None:
        """Charges the call's party for time that another task has spent on it."""
        if self.party is not None:
            self.budgets.time.charge(self.party.holder, spent_s)

    def hold(self, num_bytes: int) -> None:
        """Counts memory until the call ends."""
        self.held_bytes += num_bytes
        self.budgets.update(self.connection)

    async def read(self, timeout_s: float | None = None) -> bytes | None:
        """Returns the caller's next message, or None after its last.

        Raises:
            TimeoutError: The caller was silent for `timeout_s`.
        """
        # A party that has to wait is not read from, so that time is no silence of its own.
        await self._wait_for_time()
        async with asyncio.timeout(timeout_s):
            data = await self.context.read()
        if data is grpc.aio.EOF:
            return None
        await self._wait_for_time()  # many of its calls may have got a message at once
        self.budgets.note_read(self.connection, len(data))
        return bytes(data)

    async def write(self, data: bytes) -> None:
        """Sends a message to the caller."""
        self.hold(len(data))
        await self._wait_for_time()
        self.charge(BYTE_S * len(data))
        await self.context.write(data)
        self.held_bytes -= len(data)
        self.budgets.note_read(self.connection, 0)

    async def _wait_for_time(self) -> None:
        if self.party is not None:
            await self.budgets.time.wait(self.party.holder)
