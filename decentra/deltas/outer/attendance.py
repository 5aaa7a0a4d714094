"""Records when each peer last sent a delta of one fragment, and how long guests had to wait.

This module performs no I/O.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

import torch

from decentra.deltas.outer.history import History, by_peer, with_prefix
from decentra.deltas.outer.inputs import Trainers
from decentra.ids import PeerId

# Sampling is partly random, so an honest guest may wait for this multiple of the average rotation.
MAX_ROTATIONS = 2


@dataclass(frozen=True)
class Attendance:
    """Who took part in the rounds so far.

    Attributes:
        num_rounds: The number of these rounds.
        last_rounds: The round of each peer's latest delta.
        num_waits: The rounds for which the host has left each guest out since its latest delta.
    """

    num_rounds: int = 0
    last_rounds: Mapping[PeerId, int] = frozendict()
    num_waits: Mapping[PeerId, int] = frozendict()

    def age(self, peer: PeerId) -> int:
        """Returns the rounds that a delta in the next round spans. A first delta has age 1."""
        return self.num_rounds + 1 - self.last_rounds.get(peer, self.num_rounds)

    def after(self, senders: Collection[PeerId], trainers: Trainers) -> Attendance:
        """Returns the attendance after the next round."""
        num_guests = len(trainers.guests or ())
        rotation = math.ceil(num_guests / max(1, num_guests - len(trainers.waiting)))
        num_waits = dict(self.num_waits)
        for guest in trainers.waiting:
            # Without the limit, a guest could save up credit by skipping its turns.
            num_waits[guest] = min(num_waits.get(guest, 0) + 1, MAX_ROTATIONS * rotation)

        def is_absent(peer: PeerId) -> bool:
            return peer not in senders and (trainers.present is None or peer in trainers.present)

        last_rounds = {peer: last for peer, last in self.last_rounds.items() if is_absent(peer)}
        return Attendance(
            self.num_rounds + 1,
            last_rounds | dict.fromkeys(senders, self.num_rounds + 1),
            {guest: count for guest, count in num_waits.items() if is_absent(guest)},
        )

    def state_dict(self) -> History:
        """Returns the attendance as tensors."""
        history = {"num_rounds": torch.tensor(self.num_rounds)}
        for name, counts in (("last_rounds", self.last_rounds), ("num_waits", self.num_waits)):
            history |= with_prefix(name, {peer: torch.tensor(counts[peer]) for peer in counts})
        return history

    @staticmethod
    def from_state_dict(history: History) -> Attendance:
        """Restores the result of `state_dict`."""

        def counts(name: str) -> dict[PeerId, int]:
            return {peer: int(count) for peer, count in by_peer(name, history).items()}

        return Attendance(int(history["num_rounds"]), counts("last_rounds"), counts("num_waits"))
