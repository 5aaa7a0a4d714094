"""A bounded set of things that callers hold (connections, streams, records), shared fairly."""

from __future__ import annotations

import asyncio
import ipaddress
from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar

Item = TypeVar("Item", bound=Hashable)

IPV6_PREFIX_BITS = 64  # one subscriber gets a whole network of this size


@dataclass(slots=True)
class _Slot:
    holder: str
    size: int
    added_at_s: float
    timer: asyncio.TimerHandle | None


class Budget(Generic[Item]):
    """Limits items in total and per holder, and gives each a deadline.

    A full budget evicts the largest item of the largest holder, and of equal ones the oldest. So a
    holder that fills it loses its own items first, and cannot keep a newcomer out with them.
    An item counts as one, or as its size.

    Args:
        evict: Ends an item that has lost its place.
        max_items: The limit for all holders together.
        max_per_holder: The limit for one holder, such as an address or a peer.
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
        self._held: dict[str, dict[Item, None]] = {}  # oldest first
        self._holder_sizes = Counter[str]()
        self._total_size = 0

    def __len__(self) -> int:
        return len(self._slots)

    def __contains__(self, item: Item) -> bool:
        return item in self._slots

    def add(self, item: Item, holder: str, *, size: int = 1) -> bool:
        """Gives `item` a place as the newest of its holder, or moves it to another holder.

        Returns:
            False if there is no room, because the items that would have to go are too young.
        """
        loop = asyncio.get_running_loop()
        while (crowded := self._find_crowded(holder, size, self._slots.get(item))) is not None:
            victim = self._victim_of(crowded)
            is_young = loop.time() < self._slots[victim].added_at_s + self._grace_s
            if is_young and self._holder_sizes[crowded] <= self._holder_sizes[holder] + size:
                return False
            self._evict(victim)
            if victim == item:
                return False
        self.discard(item)
        timer = None
        if self._deadline_s is not None:
            timer = loop.call_later(self._deadline_s, self._evict, item)
        self._slots[item] = _Slot(holder, size, loop.time(), timer)
        self._held.setdefault(holder, {})[item] = None
        self._count(holder, size)
        return True

    def renew(self, item: Item) -> bool:
        """Restarts the deadline of `item`. Returns False if it has no place."""
        slot = self._slots.get(item)
        return slot is not None and self.add(item, slot.holder, size=slot.size)

    def resize(self, item: Item, size: int) -> None:
        """Changes the size of `item`, if it has a place. That may evict any item, also this one."""
        slot = self._slots.get(item)
        if slot is None:
            return
        self._count(slot.holder, size - slot.size)
        slot.size = size
        while (crowded := self._find_crowded(slot.holder, 0, None)) is not None:
            self._evict(self._victim_of(crowded))

    def discard(self, item: Item) -> None:
        """Frees the place of `item`, if it has one, without ending the item."""
        slot = self._slots.pop(item, None)
        if slot is None:
            return
        if slot.timer is not None:
            slot.timer.cancel()
        self._count(slot.holder, -slot.size)
        del self._held[slot.holder][item]
        if not self._held[slot.holder]:
            del self._held[slot.holder]

    def evict_all(self, where: Callable[[Item], bool] = lambda _item: True) -> None:
        """Ends every item, or those for which `where` holds."""
        for item in list(filter(where, self._slots)):
            self._evict(item)

    def _count(self, holder: str, size: int) -> None:
        self._total_size += size
        self._holder_sizes[holder] += size
        if not self._holder_sizes[holder]:
            del self._holder_sizes[holder]

    def _find_crowded(self, holder: str, size: int, former: _Slot | None) -> str | None:
        """Returns the holder that has to make room for an item, which leaves its `former` slot."""
        freed = 0 if former is None else former.size
        freed_of_holder = freed if former is not None and former.holder == holder else 0
        if self._holder_sizes[holder] + size - freed_of_holder > self._max_per_holder:
            return holder if holder in self._held else None
        if self._total_size + size - freed <= self._max_items:
            return None
        return max(self._held, key=self._holder_sizes.__getitem__, default=None)

    def _victim_of(self, holder: str) -> Item:
        return max(self._held[holder], key=lambda item: self._slots[item].size)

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
