"""Reports the number of tokens routed to each expert of an MoE, and the number of idle experts.

The token counts determine the weight of this peer's delta for each expert. Idle experts receive
very few tokens, which indicates poor load balancing in the router.

Shapes: L layers, E experts.
"""

import math
import time

from torch import Tensor, nn

from decentra.models.moe.experts import count_routed_tokens
from decentra.swarm.metrics import PeerMetrics

MAX_LAG_S = 1.0  # reading the counts waits for the device, so not every step does it
IDLE_FRACTION = 0.1  # an expert is idle below this fraction of its layer's mean token count
IDLE_STEPS = 50  # idle experts are counted over at least this many steps


def count_idle_experts(counts_LE: Tensor) -> int:
    """Returns the number of experts with less than `IDLE_FRACTION` of their layer's mean count."""
    mean_counts_L1 = counts_LE.double().mean(dim=1, keepdim=True)
    return int((counts_LE < IDLE_FRACTION * mean_counts_L1).sum())


class RoutedTokens:
    """Copies a model's routed-token counts from the device into a peer's metrics.

    Args:
        model: A model with separated experts.
        num_ranks: The number of ranks, by which this rank's counts are multiplied.
    """

    def __init__(self, model: nn.Module, num_ranks: int) -> None:
        self._model = model
        self._num_ranks = num_ranks
        self._read_at = -math.inf
        self._window_step = 0
        self._window_counts_LE: Tensor | int = 0

    def report(self, metrics: PeerMetrics, num_steps: int, *, may_lag: bool) -> None:
        """Updates `metrics` after `num_steps` steps. With `may_lag`, recent counts are kept."""
        if may_lag and time.monotonic() < self._read_at + MAX_LAG_S:
            return
        counts_LE = count_routed_tokens(self._model)
        self._read_at = time.monotonic()
        means_E = counts_LE.sum(dim=0) // len(counts_LE)
        metrics.expert_tokens = dict(enumerate((self._num_ranks * means_E).tolist()))
        if num_steps < self._window_step:  # the trainer has joined again
            self._window_step = 0
        if num_steps >= self._window_step + IDLE_STEPS:
            metrics.update(num_idle_experts=count_idle_experts(counts_LE - self._window_counts_LE))
            self._window_step = num_steps
            self._window_counts_LE = counts_LE
