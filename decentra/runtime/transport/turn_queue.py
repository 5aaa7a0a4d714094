"""Lets each holder of a budget have one transfer at a time, such as of a packet or a blob."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from decentra.errors import Unreachable
from decentra.ids import Party

PIECE_BYTES = 256 << 10  # a sender's chunks end at each multiple of this
RECHECK_S = 1.0  # how soon a turn that is overdue ends once another request waits


@dataclass
class Turn:
    """One transfer. Its owner reports the progress in `num_moved_bytes`."""

    num_moved_bytes: int = 0

    async def receive(self, read: Callable[[int], Awaitable[bytes]], num_bytes: int) -> bytes:
        """Reads a packet piece by piece, and reports each piece as progress."""
        pieces = []
        for first in range(0, num_bytes, PIECE_BYTES):
            pieces.append(await read(min(PIECE_BYTES, num_bytes - first)))
            self.num_moved_bytes += len(pieces[-1])
        return b"".join(pieces)


@dataclass
class _HolderQueue:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    num_requests: int = 0  # with the one that has the turn


class TurnQueue:
    """Serves the requests of one holder in their order. No holder waits for another.

    Args:
        allowed_s: Returns how long a turn that has moved this many bytes may keep others waiting.
            A peer with its own budget delays only itself, so its turns have no deadline.
        num_spare: So many further requests of any holders need not wait.
    """

    def __init__(self, allowed_s: Callable[[int], float], num_spare: int = 0) -> None:
        self._spare_turns = asyncio.Semaphore(num_spare)
        self._allowed_s = allowed_s
        self._queues = WeakValueDictionary[str, _HolderQueue]()

    @asynccontextmanager
    async def take(self, party: Party) -> AsyncIterator[Turn]:
        """Waits for a turn, and keeps it for a block.

        Raises:
            Unreachable: The block has kept others waiting for too long.
        """
        queue = self._queues.setdefault(party.holder, _HolderQueue())
        turn = Turn()
        if queue.num_requests and not self._spare_turns.locked():
            async with self._spare_turns:
                yield turn
            return
        queue.num_requests += 1
        deadline = nullcontext() if party.has_budget else self._until_overdue(turn, queue)
        try:
            async with queue.lock, deadline:
                yield turn
        finally:
            queue.num_requests -= 1

    @asynccontextmanager
    async def _until_overdue(self, turn: Turn, queue: _HolderQueue) -> AsyncIterator[None]:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            left_s = began_s + self._allowed_s(turn.num_moved_bytes) - loop.time()
            if left_s <= 0 and queue.num_requests > 1:
                deadline.reschedule(0)
            else:
                timer = loop.call_later(max(left_s, RECHECK_S), check)

        timer = loop.call_later(self._allowed_s(0), check)
        try:
            async with asyncio.timeout(None) as deadline:
                yield
        except TimeoutError:
            if not deadline.expired():
                raise
            raise Unreachable("this transfer is too slow, and others wait; try again") from None
        finally:
            timer.cancel()
