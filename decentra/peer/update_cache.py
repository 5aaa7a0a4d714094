"""The newest updates of each fragment, in memory. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from decentra.gossip.messages import Subscribe, UpdatePacket
from decentra.ids import Digest, FragmentId
from decentra.peer.tasks import Signal


@dataclass(frozen=True)
class _CachedUpdate:
    number: int  # counts the arrivals of all fragments
    update: UpdatePacket


class UpdateCache:
    """Keeps the updates that this peer made or received, whether or not the log has them yet.

    Args:
        max_per_fragment: How many updates of each fragment are kept.

    Attributes:
        arrived: Is set when updates are added.
    """

    def __init__(self, max_per_fragment: int) -> None:
        self.arrived = Signal()
        self._max_per_fragment = max_per_fragment
        self._cached: dict[FragmentId, deque[_CachedUpdate]] = {}
        self._last_number = 0

    def add(self, updates: Sequence[UpdatePacket], *, is_own: bool = False) -> None:
        """Makes each update the newest of its fragment, which is the one that a witness checks.

        An update that arrives a second time keeps its number, so subscribers do not get it again.
        Otherwise two peers that subscribe to each other would send it back and forth.

        Args:
            updates: The new updates.
            is_own: This peer has just made them, so subscribers get them in any case.
        """
        for update in updates:
            queue = self._cached.setdefault(update.fragment, deque(maxlen=self._max_per_fragment))
            self._last_number += 1
            number = self._last_number
            duplicate = next((cached for cached in queue if cached.update == update), None)
            if duplicate is not None:
                queue.remove(duplicate)
                if not is_own:
                    number = duplicate.number
            queue.append(_CachedUpdate(number, update))
        self.arrived.set()

    def newest(self, fragment: FragmentId, start: Digest) -> UpdatePacket | None:
        """Returns the newest update that applies to the weights `start`."""
        for cached in reversed(self._cached.get(fragment, ())):
            if cached.update.start == start:
                return cached.update
        return None

    def find(self, fragment: FragmentId, digest: Digest) -> bytes | None:
        """Returns the packet of the update with this digest."""
        for cached in self._cached.get(fragment, ()):
            if cached.update.digest == digest:
                return cached.update.packet
        return None

    async def wait_for_new(
        self, subscription: Subscribe, after: int
    ) -> tuple[int, Sequence[UpdatePacket]]:
        """Waits for the next updates for a subscriber.

        Args:
            subscription: The fragments that it wants, and what it has of each.
            after: The number that the previous call returned, or 0 for the first call.

        Returns:
            The number of the last update, and the updates in the order of their arrival.
        """
        while True:
            new: list[_CachedUpdate] = []
            for fragment, known in subscription.fragments:
                last_sent = after or self._resume_point(fragment, known)
                queue = self._cached.get(fragment, ())
                new += [cached for cached in queue if cached.number > last_sent]
            if new:
                new.sort(key=lambda cached: cached.number)
                return new[-1].number, [cached.update for cached in new]
            after = after or self._last_number
            await self.arrived.next().wait()

    def _resume_point(self, fragment: FragmentId, known: Digest) -> int:
        """Returns the number after which a subscriber with these weights or update starts."""
        queue = self._cached.get(fragment)
        if not queue:
            return self._last_number
        for cached in queue:
            if cached.update.start == known:
                return cached.number - 1
            if cached.update.digest == known:
                return cached.number
        # The subscriber is elsewhere. It gets the newest update, which may not be in the log yet.
        return queue[-1].number - 1
