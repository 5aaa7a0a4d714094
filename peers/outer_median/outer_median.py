"""An example of an outer optimizer plugin: the coordinate-wise median (arXiv 1803.01498).

Only the host has to install it:

    pip install ./peers/outer_median
    decentra init my-run --model MODEL --set outer.optimizer=median --set outer.lr=2

Shapes: P peers, n values, S state vectors (none here).
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.optimizers import OuterOptimizer, PeerDelta


class Median(OuterOptimizer):
    """Updates each weight by the median of the peers' deltas, regardless of dataset sizes."""

    is_sync_only = True  # the median ignores `PeerDelta.weight`, which async runs rely on

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        sorted_Pn = torch.stack([delta.values() for delta in deltas]).sort(dim=0).values
        lower_n = sorted_Pn[(len(deltas) - 1) // 2]
        upper_n = sorted_Pn[len(deltas) // 2]
        return self.lr * (lower_n + upper_n) / 2
