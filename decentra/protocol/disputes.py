"""Finds reducers that do not merge the deltas that they get. No I/O, no clock, no randomness.

A witness sees the update and not the deltas, so it cannot tell whether the update was made of
them. Trainers can: an honest update points along most of its deltas, and is not much longer
(`delta.reduce.is_plausible`). A reducer is reported if

- most of the other senders of one update dispute it, or
- it makes several lone updates while others train: updates that no trainer could dispute.

Only senders that are present and still train count. The others check nothing, and a reducer could
name them to outvote those who do.

A reported reducer only loses its task for a while, so a false report costs an honest peer nothing.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from decentra.ids import FragmentId, PeerId

NUM_DISPUTABLE = 16  # the newest updates of each fragment
MAX_LONE_UPDATES = 4  # for each fragment and reducer, also with others in between
MIN_IGNORED = 2  # other trainers


@dataclass
class _Update:
    entry: int
    reducer: PeerId
    others: frozenset[PeerId]  # its senders that can dispute it
    disputed_by: set[PeerId] = field(default_factory=set)


@dataclass
class Disputes:
    """The newest updates of each fragment, and the trainers that disputed them."""

    _updates: dict[FragmentId, deque[_Update]] = field(default_factory=dict)
    _num_lone: Counter[tuple[FragmentId, PeerId]] = field(default_factory=Counter)

    def note(
        self,
        fragment: FragmentId,
        entry: int,
        reducer: PeerId,
        senders: Collection[PeerId],
        training: Collection[PeerId],
    ) -> PeerId | None:
        """Remembers a new update. Returns its reducer once that has made too many lone ones.

        Args:
            fragment: That it moved.
            entry: The number of its entry in the log.
            reducer: That made it.
            senders: Of the deltas that it names.
            training: The peers that are present and still train the fragment.
        """
        other_trainers = frozenset(training) - {reducer}
        update = _Update(entry, reducer, other_trainers & frozenset(senders))
        self._updates.setdefault(fragment, deque(maxlen=NUM_DISPUTABLE)).append(update)
        if update.others or len(other_trainers) < MIN_IGNORED:
            return None
        self._num_lone[fragment, reducer] += 1
        return reducer if self._num_lone[fragment, reducer] >= MAX_LONE_UPDATES else None

    def hear(self, peer: PeerId, fragment: FragmentId, entry: int) -> PeerId | None:
        """Counts a dispute. Returns the update's reducer once most other senders dispute it."""
        for update in self._updates.get(fragment, ()):
            if update.entry == entry and peer in update.others - update.disputed_by:
                update.disputed_by.add(peer)
                if 2 * len(update.disputed_by) > len(update.others):
                    return update.reducer
        return None
