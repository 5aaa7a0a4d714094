"""Gives the calls of admitted parties their budgets, and ends them when a party is revoked.

Handlers see a call only as a `Call`, so none of them has to remember either.

A connection's memory is what it has sent and no handler has read, what is being written to it, and
a fixed amount for itself and for each open call. If a holder or an invite has too much of it, the
oldest connection of the largest holder is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar

import grpc

from decentra.ids import Party
from decentra.protocol import timing
from decentra.runtime.transport.allowance import BYTE_S, LoopTime
from decentra.runtime.transport.budget import Budget
from decentra.runtime.transport.listener import Connection

T = TypeVar("T")

MAX_HOLDER_BYTES = 24 << 20  # the largest frame is a snapshot
# Each of 64 peers may have a window of `rpc.WINDOW_BYTES` unread while it waits for its turn.
MAX_INVITE_BYTES = 48 << 20
MAX_BYTES = 8 * MAX_INVITE_BYTES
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
    """The memory of an admitted connection. `party` is that of its newest call."""

    party: Party
    calls: set[Call] = field(default_factory=set)
    unread_bytes: float = 0.0
    unsent_bytes: int = 0

    @property
    def num_bytes(self) -> int:
        fixed_bytes = CONNECTION_BYTES + CALL_BYTES * len(self.calls)
        return fixed_bytes + int(self.unread_bytes) + self.unsent_bytes


class CallBudgets:
    """The memory and the time of all admitted parties.

    Args:
        model_bytes: See `LoopTime`.

    Attributes:
        time: Their time in the event loop.
    """

    def __init__(self, model_bytes: int) -> None:
        self.time = LoopTime(model_bytes)
        self._usage: dict[Connection, _Usage] = {}
        self._memory = Budget[Connection](
            Connection.abort,
            max_items=MAX_BYTES,
            max_per_group=MAX_INVITE_BYTES,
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
            self.time.charge(party, HANDSHAKE_S)
        usage = self._usage[connection]
        usage.party = party
        self._memory.add(connection, party.holder, group=party.invite, size=usage.num_bytes)

    def release(self, connection: Connection) -> None:
        """Stops counting a connection."""
        self._usage.pop(connection, None)
        self._memory.discard(connection)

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
        self._update(call.connection)
        try:
            yield
        finally:
            usage.calls.remove(call)
            if not usage.calls:
                usage.unread_bytes = 0  # gRPC has dropped what no handler has read
            self._update(call.connection)

    def note_read(self, connection: Connection, num_bytes: int) -> None:
        """Notes a message that a handler has taken from gRPC."""
        if usage := self._usage.get(connection):
            consumed_bytes = num_bytes * (1 + OVERHEAD_FRACTION) + OVERHEAD_BYTES
            usage.unread_bytes = max(0.0, usage.unread_bytes - consumed_bytes)
            self._update(connection)

    def note_unsent(self, connection: Connection, num_bytes: int) -> None:
        """Notes a message that a handler begins to write; with a negative size, its end."""
        if usage := self._usage.get(connection):
            usage.unsent_bytes = max(0, usage.unsent_bytes + num_bytes)
            self.note_read(connection, 0)

    def _receive(self, connection: Connection, num_bytes: int) -> None:
        """A party that has to wait is not read from, since even a call that it cancels costs."""
        usage = self._usage.get(connection)
        if usage is None:
            return
        if usage.calls:
            usage.unread_bytes += num_bytes
            self._update(connection)
        self.time.charge(usage.party, PIECE_S + BYTE_S * num_bytes)
        connection.pause(self.time.wait_s(usage.party))

    def _update(self, connection: Connection) -> None:
        if connection in self._usage:
            self._memory.resize(connection, self._usage[connection].num_bytes)


@dataclass(eq=False)
class Call:
    """One call of the service.

    Attributes:
        context: gRPC's context.
        metadata: The call's metadata.
        connection: The connection that carries it.
        party: Pays for it. None for a stranger, the organiser and the host's own peer.
        budgets: Those of all parties.
    """

    context: Any
    metadata: dict[str, Any]
    connection: Connection
    party: Party | None
    budgets: CallBudgets

    async def timed(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Awaits a part of the call's handler, at the cost of its party."""
        if self.party is None:
            return await coroutine
        return await self.budgets.time.run(self.party, coroutine)

    def charge(self, spent_s: float) -> None:
        """Charges the call's party for time that another task has spent on it."""
        if self.party is not None:
            self.budgets.time.charge(self.party, spent_s)

    def credit(self, num_bytes: int) -> None:
        """Notes a chunk of a packet or a blob."""
        if self.party is not None:
            self.budgets.time.credit(self.party, num_bytes)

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
        self.budgets.note_unsent(self.connection, len(data))
        try:
            await self._wait_for_time()
            self.charge(BYTE_S * len(data))
            await self.context.write(data)
        finally:
            self.budgets.note_unsent(self.connection, -len(data))

    async def _wait_for_time(self) -> None:
        if self.party is not None:
            await self.budgets.time.wait(self.party)
