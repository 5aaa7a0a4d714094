"""Finds reducers that do not merge the deltas that they get. No I/O, no clock, no randomness.

A witness sees the update and not the deltas, so it cannot tell whether the update was made of
them. Trainers can: an honest update points along most of its deltas, and is not much longer
(`delta.reduce.is_plausible`). A reducer is reported if

- most of the other senders of one update dispute it, or
- it merges only its own deltas again and again while others train.

A reported reducer only loses its task for a while, so a false report costs an honest peer nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field

from decentra.ids import FragmentId, PeerId

NUM_DISPUTABLE = 16  # the newest updates of each fragment
MAX_LONE_UPDATES = 4  # in a row
MIN_IGNORED = 2  # other trainers


@dataclass
class _Update:
    entry: int
    reducer: PeerId
    others: frozenset[PeerId]  # its senders without the reducer
    disputed_by: set[PeerId] = field(default_factory=set)


@dataclass
class Disputes:
    """The newest updates of each fragment, and who disputed them."""

    _updates: dict[FragmentId, deque[_Update]] = field(default_factory=dict)

    def note(
        self, fragment: FragmentId, entry: int, reducer: PeerId, senders: Collection[PeerId]
    ) -> None:
        """The log has a new update, in entry number `entry`."""
        updates = self._updates.setdefault(fragment, deque(maxlen=NUM_DISPUTABLE))
        updates.append(_Update(entry, reducer, frozenset(senders) - {reducer}))

    def ignores_others(self, fragment: FragmentId, reducer: PeerId, num_others: int) -> bool:
        """Whether this reducer merged alone too often, with `num_others` other trainers present."""
        newest = list(self._updates.get(fragment, ()))[-MAX_LONE_UPDATES:]
        num_lone = sum(update.reducer == reducer and not update.others for update in newest)
        return num_lone == MAX_LONE_UPDATES and num_others >= MIN_IGNORED

    def hear(self, peer: PeerId, fragment: FragmentId, entry: int) -> PeerId | None:
        """Counts a dispute. Returns the update's reducer once most other senders dispute it."""
        for update in self._updates.get(fragment, ()):
            if update.entry == entry and peer in update.others - update.disputed_by:
                update.disputed_by.add(peer)
                if 2 * len(update.disputed_by) > len(update.others):
                    return update.reducer
        return None
