"""Measures the members' deltas of one part, which are the reference for judging its guests.

This module is deterministic and performs no I/O.

Shapes: M members, T tensors per part, n elements per part.
"""

from collections.abc import Collection
from dataclasses import dataclass
from statistics import fmean

import torch
from torch import Tensor

from decentra.deltas.compression.batch import inner_products, weighted_sum
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.inputs import PartDelta
from decentra.deltas.outer.norms import TINY, tensor_norms, tensor_sizes
from decentra.deltas.outer.optimizers import PeerDelta, weighted_mean


@dataclass(frozen=True)
class Reference:
    """What the members' deltas of one round show.

    Attributes:
        deltas: The deltas of the members that have trained the part.
        norms_T: The mean norm of each of their tensors.
        direction_n: The mean of their unit vectors.
        novel_n: The same without its component along the last update.
        cosines_T: Each tensor's summand of the mean cosine between two members, also without that
            component. None if there is one member.
    """

    deltas: list[PartDelta]
    norms_T: Tensor
    direction_n: Tensor
    novel_n: Tensor
    cosines_T: Tensor | None

    @property
    def norm(self) -> float:
        """The norm of an average member's delta."""
        return float(self.norms_T.norm())

    @property
    def shares_T(self) -> Tensor:
        """Each tensor's fraction of the squared norm."""
        return (self.norms_T / self.norm).square()

    @property
    def weight(self) -> float:
        """The aggregation weight of an average member."""
        return fmean(delta.weight for delta in self.deltas)

    @property
    def num_tokens(self) -> float:
        """The tokens in an average member's delta."""
        return fmean(delta.num_tokens for delta in self.deltas)

    def mean(self, part: Fragment) -> Tensor:
        """Returns the weighted mean of the bounded deltas, fp32 [n]."""
        total = len(self.deltas) * self.weight
        shares = [PeerDelta(each.values, each.weight / total, each.kept) for each in self.deltas]
        return weighted_mean(part, shares)


def measure_members(
    part: Fragment, deltas: Collection[PartDelta], last_update_n: Tensor
) -> Reference | None:
    """Returns the reference, or None if no member has trained the part."""
    measured = [(delta, tensor_norms(delta.values, part)) for delta in deltas if delta.weight]
    measured = [
        (delta, norms_T) for delta, norms_T in measured if delta.kept * norms_T.norm() > TINY
    ]
    if not measured:
        return None
    trained = [delta for delta, _ in measured]
    packets = [delta.values for delta in trained]
    sizes = tensor_sizes(part)
    count = len(trained)
    norms_MT = torch.stack([norms_T for _, norms_T in measured])
    to_unit_M1 = 1 / norms_MT.norm(dim=1, keepdim=True)
    direction_n = weighted_sum(packets, (to_unit_M1 / count).expand_as(norms_MT), sizes)

    last_squares_T = _squared_norms(last_update_n, sizes)
    last_squares = max(float(last_squares_T.sum()), TINY)
    with_last_MT = to_unit_M1 * inner_products(packets, last_update_n, sizes)
    along_last_M1 = with_last_MT.sum(dim=1, keepdim=True) / last_squares
    novel_n = direction_n.sub(last_update_n, alpha=float(along_last_M1.mean()))

    cosines_T = None
    if count > 1:
        # The square of a sum is the products of all pairs, plus each vector's own square.
        own_squares_MT = (to_unit_M1 * norms_MT).square()
        own_squares_MT += along_last_M1 * (along_last_M1 * last_squares_T - 2 * with_last_MT)
        pairs_T = count**2 * _squared_norms(novel_n, sizes) - own_squares_MT.sum(dim=0)
        cosines_T = pairs_T / (count * (count - 1))
    kept_M = torch.tensor([delta.kept for delta in trained], dtype=torch.float64)
    return Reference(trained, kept_M @ norms_MT / count, direction_n, novel_n, cosines_T)


def _squared_norms(values_n: Tensor, sizes: list[int]) -> Tensor:
    return torch.stack([values @ values for values in values_n.split_with_sizes(sizes)]).double()
