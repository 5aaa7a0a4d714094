"""Which trainers offer deltas in a round, if there are too many for all to do so.

No I/O, no clock, no randomness: the lottery is a hash of the turn's number.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from decentra.ids import PeerId
from decentra.protocol.placement import rendezvous

MIN_TURN_SIZE = 16  # this many trainers may offer at a time, however few fragments there are
MAX_DELTAS_PER_TURN = 1 << 14


def turn_size(num_fragments: int) -> int:
    """Returns how many trainers may offer at a time."""
    # With two trainers for each fragment, no reducer gets more than about two deltas of the whole
    # model.
    return max(MIN_TURN_SIZE, min(2 * num_fragments, MAX_DELTAS_PER_TURN // num_fragments))


@dataclass
class Turns:
    """Remembers when each trainer last had a turn."""

    _number: int = 0
    _last_turn_of: dict[PeerId, int] = field(default_factory=dict)

    def draw(self, trainers: Sequence[PeerId], size: int) -> tuple[PeerId, ...]:
        """Returns the trainers of the next turn, or none if all of them fit into one.

        Half of them are those that have waited longest. The rest is drawn by lot, so that trainers
        that joined together do not stay together.

        Args:
            trainers: The candidates.
            size: How many to choose.
        """
        if len(trainers) <= size:
            return ()
        self._number += 1
        by_lot = sorted(trainers, key=lambda peer: rendezvous(str(self._number), peer))
        by_wait = sorted(by_lot, key=lambda peer: self._last_turn_of.get(peer, 0))
        num_by_wait = size // 2
        # The trainers of recent turns are not in the lottery. They may not have made their steps.
        num_rested = (len(trainers) + size + 1) // 2
        in_lottery = set(by_wait[num_by_wait:num_rested])
        drawn = [peer for peer in by_lot if peer in in_lottery]
        chosen = by_wait[:num_by_wait] + drawn[: size - num_by_wait]
        for peer in chosen:
            self._last_turn_of[peer] = self._number
        return tuple(sorted(chosen))

    def keep_only(self, peers: Collection[PeerId]) -> None:
        """Forgets all other peers."""
        for peer in self._last_turn_of.keys() - peers:
            del self._last_turn_of[peer]
