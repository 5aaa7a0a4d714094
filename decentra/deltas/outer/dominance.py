"""Stops a member that does most of the work from erasing what the other members teach.

Such a member's delta is so long that it outweighs the others even with a capped weight. In a round
in which it opposes them, it is therefore scaled down to their mean norm. As long as it agrees with
them, all of its work counts.

The rule needs two other members, and applies per *part*, which is one MoE expert or a fragment
without experts. This module is deterministic and performs no I/O.

Shapes: n elements per part.
"""

from collections.abc import Collection, Mapping
from dataclasses import astuple, dataclass
from statistics import fmean, median_high

import torch
from torch import Tensor

from decentra.deltas.compression.batch import inner_products
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.history import History, by_peer, with_prefix
from decentra.deltas.outer.inputs import PartDelta
from decentra.deltas.outer.norms import tensor_sizes
from decentra.deltas.outer.optimizers import PeerDelta, weighted_mean
from decentra.ids import PeerId

MIN_OTHERS = 2
OPPOSING_COSINE = -0.02  # A cosine closer to zero is treated as noise.


@dataclass(frozen=True)
class Rates:
    """A member's work (steps or tokens) and norm per round, over the rounds of its delta."""

    work: float
    norm: float
    num_rounds: float


class DominanceBound:
    """Finds the dominant member of one part, if there is one, and scales its delta.

    In an asynchronous run, a much faster member has most rounds to itself. The bound therefore
    remembers each member's latest rates, and the sum of the other members' latest deltas, until
    their next ones are overdue.

    Args:
        part: A fragment, or one expert in a fragment.
        max_weight: A member with at most this multiple of the median work is never dominant.
    """

    def __init__(self, part: Fragment, max_weight: float) -> None:
        self._part = part
        self._max_weight = max_weight
        self._rates: dict[PeerId, Rates] = {}
        self._others_n: Tensor | None = None  # only while a member is dominant
        self._num_rounds_left = 0.0  # until that sum expires

    def scales(
        self, deltas: Mapping[PeerId, PartDelta], rates: Mapping[PeerId, Rates]
    ) -> dict[PeerId, float]:
        """Records a round, and returns the factor for the dominant member's delta, if it has one.

        Args:
            deltas: The round's deltas, after the other bounds.
            rates: The rates of those that contain training.
        """
        self._rates |= rates
        self._num_rounds_left -= 1
        if self._num_rounds_left <= 0:
            self._others_n = None
        work = {peer: each.work for peer, each in self._rates.items()}
        if len(work) <= MIN_OTHERS:
            self._others_n = None
            return {}
        largest = max(work, key=work.__getitem__)
        others = [each for peer, each in self._rates.items() if peer != largest]
        usual_work = median_high(work.values())
        max_work = max(sum(each.work for each in others), self._max_weight * usual_work)
        if work[largest] <= max_work:
            self._others_n = None
            return {}

        if sent := [deltas[peer] for peer in rates if peer != largest]:
            summands = [PeerDelta(delta.values, 1.0, delta.kept) for delta in sent]
            self._others_n = weighted_mean(self._part, summands)
            self._num_rounds_left = 2 * max(each.num_rounds for each in others) - 1
        if largest not in rates or not self._opposes_others(deltas[largest]):
            return {}
        to_usual_norm = fmean(each.norm for each in others) / rates[largest].norm
        # The second term phases the rule in, so that it hardly affects a narrow majority.
        return {largest: min(1.0, max(to_usual_norm, (max_work / work[largest]) ** 2))}

    def retain_only(self, trainers: Collection[PeerId]) -> None:
        """Forgets all other peers."""
        for peer in self._rates.keys() - set(trainers):
            del self._rates[peer]

    def state_dict(self) -> History:
        """Returns what the bound remembers."""
        rates = {
            peer: torch.tensor(astuple(each), dtype=torch.float64)
            for peer, each in self._rates.items()
        }
        others = {} if self._others_n is None else {"others": self._others_n}
        expiry = {"rounds_left": torch.tensor(self._num_rounds_left)}
        return with_prefix("rates", rates) | others | expiry

    def load_state_dict(self, history: History) -> None:
        """Restores the result of `state_dict`."""
        self._rates = {
            peer: Rates(*row.tolist()) for peer, row in by_peer("rates", history).items()
        }
        self._others_n = history.get("others")
        self._num_rounds_left = float(history["rounds_left"])

    def _opposes_others(self, delta: PartDelta) -> bool:
        if self._others_n is None:
            return False
        sizes = tensor_sizes(self._part)
        product = inner_products([delta.values], self._others_n, sizes).sum()
        norms = delta.values.norms(sizes).norm() * self._others_n.norm()
        return bool(product < OPPOSING_COSINE * norms)
