"""Outer optimizers, which compute one step from the deltas of a round.

The outer step runs separately for each fragment on that fragment's reducer (aggregator). All other
peers apply the resulting update. A part is one expert in a fragment of experts, and otherwise the
entire fragment.

A run's rules name its optimizer. Optimizers are deterministic. Third-party packages can register
optimizers as entry points in `ENTRY_POINT_GROUP`; see peers/outer_median for an example.

Shapes: n elements and T tensors per part (see `Fragment.parts`), P peers, S state vectors.
"""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib.metadata import entry_points
from typing import ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentra.config.parse import parse_config
from decentra.config.rules import AggregationRules
from decentra.config.sections import FrozenConfig
from decentra.deltas.compression.batch import weighted_sum
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.norms import tensor_norms, tensor_sizes
from decentra.deltas.outer.whitening import amplify_weak_directions
from decentra.errors import ConfigError

ENTRY_POINT_GROUP = "decentra.outer_optimizers"
MAX_WEAK_GAIN = 10.0
# An exponent of 1 would sum the deltas. In short rounds, four peers then have a 3 % higher loss.
GAIN_EXPONENT = 0.6


@dataclass(frozen=True)
class PeerDelta:
    """One peer's delta (local weights minus global weights) with its clipping results.

    Attributes:
        sent: The delta as the peer sent it.
        weight: The aggregation weight: the peer's fraction of the round's tokens, or of the round's
            local steps in a sync run. The weights of a round sum to 1. Clipping may reduce the
            weight, and async pretraining also discounts stale deltas.
        kept: The scale factor that clipping applies to the delta.
        largest_weights: If this delta stands for all guests of the round, the largest weight that
            any single peer of the round has in each tensor.
    """

    sent: DecodedPacket
    weight: float
    kept: float = 1.0
    largest_weights: Sequence[float] = ()

    def values(self) -> Tensor:
        """Returns the clipped delta as a new tensor, fp32 [n]."""
        return self.sent.dense() * self.kept


class OuterOptimizer(FrozenConfig):
    """Base class for outer optimizers. Subclass fields are set from the run's `outer.options`.

    Attributes:
        lr: The outer learning rate, `outer.lr`.
        num_state_vectors: The number of state vectors S, for example 1 for a momentum buffer.
        is_sync_only: Whether the optimizer requires a sync run. Set this if it ignores
            `PeerDelta.weight`, because clipping in async runs relies on that weight.
    """

    num_state_vectors: ClassVar[int] = 0
    is_sync_only: ClassVar[bool] = False

    lr: float = 1.0

    @abstractmethod
    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        """Returns the step to add to the model weights, fp32 [n].

        Args:
            part: A fragment, or one expert in a fragment. Use `flatten.slot_views` to view a
                flat vector as the part's tensors.
            deltas: The round's deltas. There is at least one. In a run that judges its guests, one
                delta stands for all guests that count, and has their total weight.
            state_Sn: The optimizer state for this part, fp32 and initialized to zero.
                Implementations update it in place.
        """

    def for_last_round(self) -> OuterOptimizer:
        """Returns the optimizer for the last round of a sync run."""
        return self


class Mean(OuterOptimizer):
    """The weighted mean of the deltas. With `lr=1` this is FedAvg (arXiv 1602.05629, algorithm 1).

        step = min(lr, 1 / max w_p) * sum over p of w_p * delta_p

    A higher learning rate moves the step towards the sum of the deltas. The learning rate is capped
    so that no delta has a coefficient above 1.
    """

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        mean_n = weighted_mean(part, deltas)
        for span, largest in _largest_weights(part, deltas):
            mean_n[span].mul_(self.lr / max(1.0, self.lr * largest))
        return mean_n


class WhitenedMean(OuterOptimizer):
    """The weighted mean of the deltas, amplified along each matrix's weak singular directions.

    A few dominant directions account for most of a delta's norm. The loss has high curvature along
    them, so local training has nearly converged there and a larger step would overshoot. The weak
    directions, which have small singular values, are far from convergence. Muon equalizes the
    singular values of a step for the same reason (arXiv 2502.16982, section 2.1).

    The maximum gain is min(lr, 1 / max w_p), the effective learning rate of `Mean`. A single delta
    is therefore not amplified, and for `lr <= 1` this optimizer is equivalent to `Mean`. See
    `whitening` for the formula.
    """

    lr: float = MAX_WEAK_GAIN

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        max_gains = [min(self.lr, 1 / largest) for _, largest in _largest_weights(part, deltas)]
        mean_n = weighted_mean(part, deltas).mul_(min(self.lr, 1.0))
        return _whiten(part, mean_n, max_gains)

    def for_last_round(self) -> OuterOptimizer:
        """Returns the plain mean, since no later round would correct an overshoot."""
        return Mean(lr=min(self.lr, 1.0))


class AdaptiveSum(OuterOptimizer):
    """The sum of the deltas, scaled down if they are correlated, like Adasum (arXiv 2006.02924).

        total = sum over p of delta_p
        step  = min(1, lr * sum over p of |delta_p|^2 / |total|^2) * total

    A peer with more examples takes more steps and already produces a larger delta, so a weighted
    mean would count its data size twice. The sum approximates centralised training, but overshoots
    if the deltas are correlated. With this rule, orthogonal deltas are summed in full, while
    identical deltas yield `lr` times one delta.
    """

    is_sync_only = True

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        total_n = weighted_mean(part, [replace(delta, weight=1.0) for delta in deltas])
        norms = [delta.kept * float(tensor_norms(delta.sent, part).norm()) for delta in deltas]
        sum_of_squares = sum(norm**2 for norm in norms)
        overlap = float(total_n @ total_n) / sum_of_squares if sum_of_squares else 1.0
        return total_n.mul_(self.lr / max(self.lr, overlap))


class WhitenedSum(AdaptiveSum):
    """The adaptive sum with its weak directions amplified, as in `WhitenedMean`.

    The gain is capped at the number of deltas, so a single delta is not whitened.
    """

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        step_n = super().step(part, deltas, state_Sn)
        return _whiten(part, step_n, [min(MAX_WEAK_GAIN, len(deltas))] * len(part.slots))


class Nesterov(OuterOptimizer):
    """SGD with Nesterov momentum, using DiLoCo's defaults (arXiv 2311.08105, algorithm 1).

        velocity = momentum * velocity + mean
        step     = lr * (mean + momentum * velocity)

    The weighted mean of the deltas is the negative outer gradient.
    """

    num_state_vectors = 1

    lr: float = 0.7
    momentum: float = Field(0.9, ge=0, lt=1)

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        mean_n = weighted_mean(part, deltas)
        velocity_n = state_Sn[0].mul_(self.momentum).add_(mean_n)
        return mean_n.add_(velocity_n, alpha=self.momentum).mul_(self.lr)


class AdaptiveNesterov(OuterOptimizer):
    """Nesterov momentum whose strength grows with the number of trainers of a part.

    Over the following rounds, Nesterov's rule applies lr / (1 - momentum) times the mean delta.
    That gain pays off only as far as averaging has removed noise. This optimizer therefore derives
    it from the effective number of deltas, and reaches it with momentum first:

        gain  = (1 / max w_p) ** GAIN_EXPONENT
        beta  = min(momentum, 1 - 1 / gain)
        carry = beta * (carry + mean)
        step  = min(lr, (1 - beta) * gain) * (mean + carry)

    With many trainers, this is `Nesterov`. A single delta is the step and leaves no state, so an
    expert with one trainer learns as it would on one machine.
    """

    num_state_vectors = 1

    lr: float = 1.8
    momentum: float = Field(0.7, ge=0, lt=1)

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        mean_n = weighted_mean(part, deltas)
        for span, largest in _largest_weights(part, deltas):
            gain = largest**-GAIN_EXPONENT
            beta = min(self.momentum, 1 - 1 / gain)
            carry = state_Sn[0, span].add_(mean_n[span]).mul_(beta)
            mean_n[span].add_(carry).mul_(min(self.lr, (1 - beta) * gain))
        return mean_n


BUILT_IN: dict[str, type[OuterOptimizer]] = {
    "mean": Mean,
    "whitened_mean": WhitenedMean,
    "adaptive_sum": AdaptiveSum,
    "whitened_sum": WhitenedSum,
    "nesterov": Nesterov,
    "adaptive_nesterov": AdaptiveNesterov,
}


def weighted_mean(part: Fragment, deltas: Sequence[PeerDelta]) -> Tensor:
    """Returns the weighted mean of the clipped deltas, fp32 [n]."""
    weights_P = torch.tensor([delta.weight * delta.kept for delta in deltas], dtype=torch.float64)
    weights_PT = weights_P[:, None].expand(-1, len(part.slots))
    return weighted_sum([delta.sent for delta in deltas], weights_PT, tensor_sizes(part))


def _largest_weights(part: Fragment, deltas: Sequence[PeerDelta]) -> list[tuple[slice, float]]:
    """Returns the span of each tensor, with the largest weight that a single peer has in it."""
    largest = next((delta.largest_weights for delta in deltas if delta.largest_weights), None)
    largest = largest or [max(delta.weight for delta in deltas)] * len(part.slots)
    spans = [slice(slot.offset, slot.offset + slot.size) for slot in part.slots]
    return list(zip(spans, largest, strict=True))


def _whiten(part: Fragment, step_n: Tensor, max_gains: Sequence[float]) -> Tensor:
    for (_, values), max_gain in zip(slot_views(step_n, part), max_gains, strict=True):
        if max_gain > 1:
            amplify_weak_directions(values, max_gain)
    return step_n


def make_outer_optimizer(rules: AggregationRules) -> OuterOptimizer:
    """Creates a run's outer optimizer.

    Raises:
        ConfigError: If the optimizer is not installed, or rejects one of the options.
    """
    kind = find_outer_optimizer(rules.optimizer)
    return parse_config(kind, dict(rules.optimizer_options), f"outer.optimizer={rules.optimizer}")


def num_transferred_vectors(rules: AggregationRules) -> int:
    """Returns the number of state vectors that a reducer passes on to the next one."""
    return BUILT_IN[rules.optimizer].num_state_vectors if rules.is_reduced_by_peers else 0


def find_outer_optimizer(name: str) -> type[OuterOptimizer]:
    """Returns a built-in optimizer's class, or loads one from the installed entry points.

    The name comes from an untrusted organiser, so it is never interpreted as an import path.

    Raises:
        ConfigError: If the optimizer is not installed.
    """
    if name in BUILT_IN:
        return BUILT_IN[name]
    installed = entry_points(group=ENTRY_POINT_GROUP)
    if name not in installed.names:
        raise ConfigError(
            f"outer.optimizer: expected one of {', '.join([*BUILT_IN, *sorted(installed.names)])}, "
            f"got {name}. If another package provides it, install that package on the host"
        )
    entry_point = installed[name]
    try:
        kind = entry_point.load()
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"outer.optimizer={name}: {error}; reinstall its package") from None
    if not isinstance(kind, type) or not issubclass(kind, OuterOptimizer):
        raise ConfigError(f"expected a subclass of OuterOptimizer, got {entry_point.value}")
    return kind
