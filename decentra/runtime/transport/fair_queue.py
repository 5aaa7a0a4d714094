"""A queue for transfers that keep something large in memory, such as a packet or a blob."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from decentra.errors import Unreachable
from decentra.ids import Party

MAX_INVITE_BYTES = 32 << 20
# One key can be two holders: a peer, and the observers. The third turn is for the other peers.
MIN_INVITE_TURNS = 3
MAX_INVITE_FRACTION = 0.75  # one invite never has all turns
PIECE_BYTES = 256 << 10  # a sender's chunks end at each multiple of this
RECHECK_S = 1.0  # how soon a turn that is overdue ends once another party waits


@dataclass(eq=False)
class Turn:
    """One party's turn.

    Attributes:
        party: The caller.
        num_bytes: The most that it holds. `FairQueue.shrink` lowers that.
        num_moved_bytes: Its progress, which its owner reports.
        has_begun: Is done once the party may go on.
    """

    party: Party
    num_bytes: int
    num_moved_bytes: int = 0
    has_begun: asyncio.Future[None] = field(default_factory=asyncio.Future)

    @property
    def key(self) -> tuple[str, str]:
        return self.party.invite, self.party.holder

    async def receive(self, read: Callable[[int], Awaitable[bytes]], num_bytes: int) -> bytes:
        """Reads a packet piece by piece, and reports each piece as progress."""
        pieces = []
        for first in range(0, num_bytes, PIECE_BYTES):
            pieces.append(await read(min(PIECE_BYTES, num_bytes - first)))
            self.num_moved_bytes += len(pieces[-1])
        return b"".join(pieces)


class FairQueue:
    """Gives each holder one turn at a time, and each invite as many as fit its bytes.

    Holders that wait get their turns in rotation, however many requests each has queued. A turn
    has no deadline unless it keeps another holder waiting.

    Args:
        allowed_s: Returns how long a turn that has moved this many bytes may keep others waiting.
        max_turns: The limit for all invites together.
        min_invite_turns: An invite gets this many, even if they exceed its bytes.
    """

    def __init__(
        self,
        allowed_s: Callable[[int], float],
        *,
        max_turns: float = math.inf,
        min_invite_turns: int = MIN_INVITE_TURNS,
    ) -> None:
        self._allowed_s = allowed_s
        self._max_turns = max_turns
        self._min_invite_turns = min_invite_turns
        self._running: dict[tuple[str, str], Turn] = {}
        self._waiting: dict[tuple[str, str], deque[Turn]] = {}  # the next holder first

    @asynccontextmanager
    async def take(self, party: Party, num_bytes: int) -> AsyncIterator[Turn]:
        """Waits for a turn, and keeps it for a block.

        Raises:
            Unreachable: The block has kept others waiting for too long.
        """
        turn = Turn(party, num_bytes)
        self._waiting.setdefault(turn.key, deque()).append(turn)
        try:
            self._begin_turns()
            await turn.has_begun
            async with self._until_overdue(turn):
                yield turn
        finally:
            self._end(turn)

    def shrink(self, turn: Turn, num_bytes: int) -> None:
        """Sets the real size of a turn, once that is known."""
        turn.num_bytes = num_bytes
        self._begin_turns()

    @asynccontextmanager
    async def _until_overdue(self, turn: Turn) -> AsyncIterator[None]:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            left_s = began_s + self._allowed_s(turn.num_moved_bytes) - loop.time()
            if left_s <= 0 and self._keeps_others_waiting(turn):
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

    def _keeps_others_waiting(self, turn: Turn) -> bool:
        is_full = len(self._running) >= self._max_turns
        return any(is_full or invite == turn.party.invite for invite, _ in self._waiting)

    def _end(self, turn: Turn) -> None:
        queue = self._waiting.get(turn.key, deque())
        if self._running.get(turn.key) is turn:
            del self._running[turn.key]
            if queue:  # this holder goes behind the others
                self._waiting[turn.key] = self._waiting.pop(turn.key)
        else:
            queue.remove(turn)
            if not queue:
                del self._waiting[turn.key]
        self._begin_turns()

    def _begin_turns(self) -> None:
        full_invites = set()  # their later turns wait too, or small ones would starve a large one
        for key, queue in list(self._waiting.items()):
            turn = queue[0]
            if len(self._running) >= self._max_turns:
                return
            if key in self._running or turn.party.invite in full_invites or turn.has_begun.done():
                continue
            if not self._fits(turn):
                full_invites.add(turn.party.invite)
                continue
            self._running[key] = queue.popleft()
            if not queue:
                del self._waiting[key]
            turn.has_begun.set_result(None)

    def _fits(self, turn: Turn) -> bool:
        others = [each for each in self._running.values() if each.party.invite == turn.party.invite]
        if len(others) < self._min_invite_turns:
            return True
        num_bytes = turn.num_bytes + sum(each.num_bytes for each in others)
        has_share_left = len(others) < MAX_INVITE_FRACTION * self._max_turns
        return num_bytes <= MAX_INVITE_BYTES and has_share_left
