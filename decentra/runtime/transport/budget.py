"""A bounded set of things that callers hold (connections, streams, records), shared fairly."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar

Item = TypeVar("Item", bound=Hashable)

IPV6_PREFIX_BITS = 64  # one subscriber gets a whole network of this size


@dataclass(frozen=True, slots=True)
class _Slot:
    holder: str
    added_at_s: float
    timer: asyncio.TimerHandle | None


class Budget(Generic[Item]):
    """Limits the number of items, in total and per holder, and gives each a deadline.

    A full budget makes room by evicting the oldest item of the largest holder. So a holder
    that fills it loses its own items first, and cannot keep a newcomer out by holding on to them.

    Args:
        evict: Ends an item that has lost its place.
        max_items: The limit for all holders together.
        max_per_holder: The limit for one holder, such as an address.
        deadline_s: An item is evicted after this time. None: never.
        grace_s: A younger item only makes room for a holder that has fewer. This gives an honest
            caller time to show credentials, and bounds how fast a stranger can replace items.
    """

    def __init__(
        self,
        evict: Callable[[Item], object],
        *,
        max_items: int,
        max_per_holder: int,
        deadline_s: float | None = None,
        grace_s: float = 0.0,
    ) -> None:
        self._on_evict = evict
        self._max_items = max_items
        self._max_per_holder = max_per_holder
        self._deadline_s = deadline_s
        self._grace_s = grace_s
        self._slots: dict[Item, _Slot] = {}
        self._held: dict[str, dict[Item, None]] = {}  # by holder, oldest first

    def __len__(self) -> int:
        return len(self._slots)

    def __contains__(self, item: Item) -> bool:
        return item in self._slots

    def held_by(self, holder: str) -> list[Item]:
        """Returns the items of `holder`, oldest first."""
        return list(self._held.get(holder, ()))

    def add(self, item: Item, holder: str) -> bool:
        """Gives `item` a place, or moves it to another holder.

        Returns:
            False if there is no room, because the items that would have to go are too young.
        """
        loop = asyncio.get_running_loop()
        slot = self._slots.get(item)
        if slot is None or slot.holder != holder:
            has_room = self._make_room(item, holder, loop.time())
            if not has_room:
                return False
        self.discard(item)
        timer = None
        if self._deadline_s is not None:
            timer = loop.call_later(self._deadline_s, self._evict, item)
        self._slots[item] = _Slot(holder, loop.time(), timer)
        self._held.setdefault(holder, {})[item] = None
        return True

    def renew(self, item: Item) -> bool:
        """Restarts the deadline of `item`. Returns False if it has no place."""
        slot = self._slots.get(item)
        if slot is None:
            return False
        return self.add(item, slot.holder)

    def discard(self, item: Item) -> None:
        """Frees the place of `item`, if it has one, without ending the item."""
        slot = self._slots.pop(item, None)
        if slot is None:
            return
        if slot.timer is not None:
            slot.timer.cancel()
        del self._held[slot.holder][item]
        if not self._held[slot.holder]:
            del self._held[slot.holder]

    def evict_all(self) -> None:
        """Ends every item."""
        for item in list(self._slots):
            self._evict(item)

    def _make_room(self, item: Item, holder: str, now_s: float) -> bool:
        """Evicts an item if a limit requires it, and returns whether `holder` now has room."""
        own = self._held.get(holder, {})
        if len(own) >= self._max_per_holder:
            largest = own
        elif len(self._slots) >= self._max_items and item not in self._slots:
            largest = max(self._held.values(), key=len)
        else:
            return True
        oldest = next(iter(largest))
        is_young = now_s < self._slots[oldest].added_at_s + self._grace_s
        if is_young and len(largest) <= len(own) + 1:
            return False
        self._evict(oldest)
        return True

    def _evict(self, item: Item) -> None:
        self.discard(item)
        self._on_evict(item)


def holder_of_address(ip: str) -> str:
    """Returns what counts as one address in a budget: an IPv4 address, or an IPv6 network."""
    if ":" not in ip:
        return ip
    address = ipaddress.IPv6Address(ip.partition("%")[0])
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return address.packed[: IPV6_PREFIX_BITS // 8].hex()
