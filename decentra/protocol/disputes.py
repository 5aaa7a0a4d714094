"""Finds reducers that do not merge the deltas that they get. No I/O, no clock, no randomness.

A witness sees the update and not the deltas, so it cannot tell whether the update was made of
them. Trainers can: an honest update points along most of its deltas, and is not much longer
(`outer.step.is_plausible`). A reducer is a suspect if

- most of the other senders of one update dispute it, or
- it makes several lone updates while others train: updates that no trainer could dispute.

Only senders that are present and still train count. The others check nothing, and a reducer could
name them to outvote those who do.

A suspect only loses its task for a while, so a false suspicion costs an honest peer nothing.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from decentra.ids import FragmentId, PeerId

NUM_DISPUTABLE = 16  # the newest updates of each fragment
MAX_LONE_UPDATES = 4  # for each fragment and reducer, also with other updates in between
MIN_IGNORED_TRAINERS = 2  # an update is lone only if it leaves out at least this many


@dataclass
class _DisputableUpdate:
    entry: int
    reducer: PeerId
    voters: frozenset[PeerId]  # the senders that can dispute it
    disputed_by: set[PeerId] = field(default_factory=set)


@dataclass
class Disputes:
    """The newest updates of each fragment, and the trainers that disputed them."""

    _updates: dict[FragmentId, deque[_DisputableUpdate]] = field(default_factory=dict)
    _num_lone_updates: Counter[tuple[FragmentId, PeerId]] = field(default_factory=Counter)

    def add_update(
        self,
        fragment: FragmentId,
        *,
        entry: int,
        reducer: PeerId,
        senders: Collection[PeerId],
        trainers: Collection[PeerId],
    ) -> PeerId | None:
        """Remembers a new update.

        Args:
            fragment: The fragment that the update moved.
            entry: The number of its entry in the log.
            reducer: The peer that made it.
            senders: The peers whose deltas it names.
            trainers: The peers that are present and still train the fragment.

        Returns:
            The reducer if it has now made too many lone updates; else None.
        """
        other_trainers = frozenset(trainers) - {reducer}
        update = _DisputableUpdate(entry, reducer, voters=other_trainers.intersection(senders))
        self._updates.setdefault(fragment, deque(maxlen=NUM_DISPUTABLE)).append(update)
        if update.voters or len(other_trainers) < MIN_IGNORED_TRAINERS:
            return None
        self._num_lone_updates[fragment, reducer] += 1
        if self._num_lone_updates[fragment, reducer] < MAX_LONE_UPDATES:
            return None
        return reducer

    def add_dispute(self, peer: PeerId, fragment: FragmentId, entry: int) -> PeerId | None:
        """Counts a dispute. Returns the update's reducer once most other senders dispute it."""
        for update in self._updates.get(fragment, ()):
            if update.entry == entry and peer in update.voters - update.disputed_by:
                update.disputed_by.add(peer)
                if 2 * len(update.disputed_by) > len(update.voters):
                    return update.reducer
        return None
