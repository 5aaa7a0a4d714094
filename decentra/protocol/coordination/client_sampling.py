"""Client sampling: chooses which trainers send deltas in a round of a large asynchronous run.

All trainers send in every round, unless there are more than the host can serve. `decentra init`
estimates that number from the host's link and CPU, and records it as `rounds.max_senders`.

Sampling is deterministic, based on a hash of the sample's sequence number. This module performs no
I/O.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from decentra.ids import PeerId
from decentra.protocol.placement import rendezvous


@dataclass
class ClientSampler:
    """Samples the trainers for each round, and tracks when each trainer was last sampled."""

    _number: int = 0
    _last_sampled_at: dict[PeerId, int] = field(default_factory=dict)

    def sample(self, trainers: Sequence[PeerId], size: int) -> tuple[PeerId, ...]:
        """Returns the next sample, or an empty tuple if there are at most `size` trainers.

        Half of the sample consists of the trainers that have waited longest. The other half is
        chosen pseudo-randomly, so that trainers that joined together do not stay in the same
        sample.

        Args:
            trainers: The candidates.
            size: The number of trainers to choose.
        """
        if len(trainers) <= size:
            return ()
        self._number += 1
        shuffled = sorted(trainers, key=lambda peer: rendezvous(str(self._number), peer))
        by_wait_time = sorted(shuffled, key=lambda peer: self._last_sampled_at.get(peer, 0))
        num_longest_waiting = size // 2
        # Exclude recently sampled trainers, which may not have finished their local steps yet.
        num_eligible = (len(trainers) + size + 1) // 2
        eligible = set(by_wait_time[num_longest_waiting:num_eligible])
        random_peers = [peer for peer in shuffled if peer in eligible]
        selected = by_wait_time[:num_longest_waiting] + random_peers[: size - num_longest_waiting]
        for peer in selected:
            self._last_sampled_at[peer] = self._number
        return tuple(sorted(selected))

    def choose(
        self, trainers: Sequence[PeerId], guests: Mapping[PeerId, bool], size: int
    ) -> tuple[PeerId, ...]:
        """Like `sample`, but if there are guests, only they take turns.

        Args:
            trainers: The candidates.
            guests: Whether each guest's latest delta counted. Those that did come first, so that a
                flood of keys cannot displace them. A quarter of the places is kept for the others.
            size: The number of trainers to choose, which is exceeded if most are members.
        """
        if not guests:
            return self.sample(trainers, size)
        members = [peer for peer in trainers if peer not in guests]
        counted = [peer for peer in trainers if guests.get(peer)]
        others = [peer for peer in trainers if peer in guests and not guests[peer]]
        num_places = max(size - len(members), size // 2)
        if len(counted) + len(others) <= num_places:
            return ()
        num_counted = num_places - min(len(others), math.ceil(num_places / 4))
        first = self.sample(counted, num_counted) or counted
        second = self.sample(others, num_places - len(first)) or others
        return tuple(sorted({*members, *first, *second}))

    def retain_only(self, peers: Collection[PeerId]) -> None:
        """Removes the records of all peers except the given ones."""
        for peer in self._last_sampled_at.keys() - peers:
            del self._last_sampled_at[peer]
