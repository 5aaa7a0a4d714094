"""Per-client FIFO queues that allow each client only one large transfer at a time.

A server enters the queue before it starts a large upload or download for a client. This prevents a
client from monopolising the server with many parallel requests.

A *holder* is the key of a queue. A peer usually has its own queue, while read-only clients that use
the same invite share one. In a shared queue, a slow transfer is aborted if other requests are
waiting, to avoid head-of-line blocking. A request has its *turn* when it reaches the head of the
queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from decentra.errors import Unreachable
from decentra.ids import Party

PIECE_BYTES = 256 << 10  # Senders align chunk boundaries to multiples of this size.
RECHECK_S = 1.0  # Interval for checking whether an overdue transfer is blocking another request.


@dataclass
class Turn:
    """A transfer in progress. The caller records its progress in `num_moved_bytes`."""

    num_moved_bytes: int = 0

    async def receive(self, read: Callable[[int], Awaitable[bytes]], num_bytes: int) -> bytes:
        """Reads `num_bytes` in chunks and updates `num_moved_bytes` after each chunk."""
        pieces = []
        for first in range(0, num_bytes, PIECE_BYTES):
            pieces.append(await read(min(PIECE_BYTES, num_bytes - first)))
            self.num_moved_bytes += len(pieces[-1])
        return b"".join(pieces)


@dataclass
class _HolderQueue:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    num_requests: int = 0  # Includes the active request.


class TurnQueue:
    """Serves each holder's requests in FIFO order. Different holders do not block each other.

    Args:
        allowed_s: Function that returns a transfer's timeout in seconds, given the bytes
            transferred so far. The timeout applies only while other requests are queued. A peer
            with its own queue has no timeout, because it only delays itself.
        num_spare: Number of concurrent requests, across all holders, that may bypass a busy queue.
    """

    def __init__(self, allowed_s: Callable[[int], float], num_spare: int = 0) -> None:
        self._spare_turns = asyncio.Semaphore(num_spare)
        self._allowed_s = allowed_s
        self._queues = WeakValueDictionary[str, _HolderQueue]()

    @asynccontextmanager
    async def take(self, party: Party) -> AsyncIterator[Turn]:
        """Waits for a turn and holds it for the duration of the `async with` block.

        Raises:
            Unreachable: If the transfer times out while other requests are queued.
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
            raise Unreachable("this transfer is too slow and blocks others; try again") from None
        finally:
            timer.cancel()
