"""Outer optimizers: each turns the deltas of a round into one step. No clock, no randomness.

The manifest names one. Other packages add theirs as entry points of `ENTRY_POINT_GROUP`, as
peers/outer_median does. Only the reducer runs it; all other peers add the update that it made.

Shapes: n elements of a part of a fragment, S state vectors.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import entry_points
from typing import ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.config.sections import FrozenConfig
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.whitening import amplify_weak_directions
from decentra.errors import ConfigError

ENTRY_POINT_GROUP = "decentra.outer_optimizers"
MAX_WEAK_GAIN = 10.0


@dataclass(frozen=True)
class PeerDelta:
    """One peer's live weights minus the run's, after clipping.

    Attributes:
        sent: The delta as the peer sent it.
        weight: Its share of the round's tokens, or in a sync run of the steps. All sum to 1.
            In an async run, clipping lowers this, and in pretraining so does the delta's age.
        kept: The factor that is left of the delta. Clipping lowers this.
    """

    sent: DecodedPacket
    weight: float
    kept: float = 1.0

    def values(self) -> Tensor:
        """Returns the clipped delta as a new tensor, fp32 [n]."""
        return self.sent.dense() * self.kept


class OuterOptimizer(FrozenConfig):
    """The base class. Fields of a subclass are the run's `outer.options`.

    Attributes:
        lr: The run's `outer.lr`.
        num_state_vectors: S, such as 1 for a momentum.
        is_sync_only: It ignores `PeerDelta.weight`, so only a sync run bounds its deltas.
    """

    num_state_vectors: ClassVar[int] = 0
    is_sync_only: ClassVar[bool] = False

    lr: float = 1.0

    @abstractmethod
    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        """Returns what is added to the weights, fp32 [n].

        Args:
            part: A fragment, or one expert of it. `flatten.slot_views` gives its tensors.
            deltas: At least one.
            state_Sn: The part's state, fp32 and zero at first. Change it in place.
        """

    def for_last_round(self) -> OuterOptimizer:
        """Returns the optimizer for the last round of a sync run."""
        return self


class Mean(OuterOptimizer):
    """The weighted mean; with `lr` 1 it is FedAvg (arXiv 1602.05629, algorithm 1).

        step = min(lr, 1 / max w_p) * sum over p of w_p * delta_p

    A higher rate approaches the sum, and no delta is applied more than once.
    """

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        largest = max(delta.weight for delta in deltas)
        return weighted_mean(part, deltas).mul_(self.lr / max(1.0, self.lr * largest))


class WhitenedMean(OuterOptimizer):
    """The weighted mean in the dominant directions of each matrix, and up to the sum in weak ones.

    A few directions make up most of a delta. The loss is steep there, so local steps have nearly
    converged, and a longer step overshoots. In the others they are far from that. Muon evens out
    the singular values of a step for the same reason (arXiv 2502.16982, section 2.1).

    The largest gain is the rate of `Mean`, min(lr, 1 / max w_p). So a lone delta stays as it is,
    and with an `lr` up to 1 both are the same. `whitening` has the formula.
    """

    lr: float = MAX_WEAK_GAIN

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        max_gain = min(self.lr, 1 / max(delta.weight for delta in deltas))
        mean_n = weighted_mean(part, deltas).mul_(min(self.lr, 1.0))
        return _whiten(part, mean_n, max_gain)

    def for_last_round(self) -> OuterOptimizer:
        """Returns the plain mean, since no later round would correct an overshoot."""
        return Mean(lr=min(self.lr, 1.0))


class AdaptiveSum(OuterOptimizer):
    """The sum, shortened where deltas say the same, much as in Adasum (arXiv 2006.02924).

        total = sum over p of delta_p
        step  = min(1, lr * sum over p of |delta_p|^2 / |total|^2) * total

    A slice with more rows gives a longer delta, so a weighted mean counts its rows twice.
    The sum is about what one machine makes of all rows, but it overshoots if the deltas are
    correlated. Here unrelated deltas count in full, and equal ones `lr` times together.
    """

    is_sync_only = True

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        total_n = torch.zeros(part.num_elements)
        sum_of_squares = 0.0
        for delta in deltas:
            values_n = delta.values()
            total_n.add_(values_n)
            sum_of_squares += float(values_n @ values_n)
        overlap = float(total_n @ total_n) / sum_of_squares if sum_of_squares else 1.0
        return total_n.mul_(self.lr / max(self.lr, overlap))


class WhitenedSum(AdaptiveSum):
    """The adaptive sum with its weak directions amplified, as in `WhitenedMean`.

    Their gain is at most the number of deltas, so a lone delta is not whitened.
    """

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        step_n = super().step(part, deltas, state_Sn)
        return _whiten(part, step_n, max_gain=min(MAX_WEAK_GAIN, len(deltas)))


class Nesterov(OuterOptimizer):
    """DiLoCo's SGD with Nesterov momentum, and its defaults (arXiv 2311.08105, algorithm 1).

        velocity = momentum * velocity + mean
        step     = lr * (mean + momentum * velocity)

    The weighted mean of the deltas is the outer gradient with the opposite sign.
    """

    num_state_vectors = 1

    lr: float = 0.7
    momentum: float = Field(0.9, ge=0, lt=1)

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        mean_n = weighted_mean(part, deltas)
        velocity_n = state_Sn[0].mul_(self.momentum).add_(mean_n)
        return mean_n.add_(velocity_n, alpha=self.momentum).mul_(self.lr)


BUILT_IN: dict[str, type[OuterOptimizer]] = {
    "mean": Mean,
    "whitened_mean": WhitenedMean,
    "adaptive_sum": AdaptiveSum,
    "whitened_sum": WhitenedSum,
    "nesterov": Nesterov,
}


def weighted_mean(part: Fragment, deltas: Sequence[PeerDelta]) -> Tensor:
    """Returns the mean of the clipped deltas, fp32 [n]. One delta at a time is decoded."""
    mean_n = torch.zeros(part.num_elements)
    for delta in deltas:
        delta.sent.add_to(mean_n, delta.weight * delta.kept)
    return mean_n


def _whiten(part: Fragment, step_n: Tensor, max_gain: float) -> Tensor:
    if max_gain > 1:
        for _, values in slot_views(step_n, part):
            amplify_weak_directions(values, max_gain)
    return step_n


def outer_optimizer_of(manifest: Manifest) -> OuterOptimizer:
    """Returns the outer optimizer that a run names.

    Raises:
        ConfigError: It is not installed, lacks one of the options, or does not fit the budget.
    """
    outer = manifest.outer
    kind = BUILT_IN.get(outer.optimizer) or _load_installed(outer.optimizer)
    check_fits_mode(kind, outer.optimizer, manifest)
    rate = {} if outer.lr is None else {"lr": outer.lr}
    return parse_config(kind, {**outer.options, **rate}, f"outer.optimizer={outer.optimizer}")


def check_fits_mode(kind: type[OuterOptimizer], name: str, manifest: Manifest) -> None:
    """Raises ConfigError if the run's clipping would not bound the steps of this optimizer."""
    if kind.is_sync_only and not manifest.is_sync:
        raise ConfigError(
            f"outer.optimizer={name} is only for sync runs; choose --mode sync, "
            "or take mean or nesterov"
        )


def _load_installed(name: str) -> type[OuterOptimizer]:
    """Loads an entry point. The name may be a hostile organiser's, so it is no import path."""
    installed = entry_points(group=ENTRY_POINT_GROUP)
    if name not in installed.names:
        raise ConfigError(
            f"outer.optimizer: expected one of {', '.join([*BUILT_IN, *sorted(installed.names)])}, "
            f"got {name}. If another package has it, install that on the host's machine"
        )
    entry_point = installed[name]
    try:
        kind = entry_point.load()
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"outer.optimizer={name}: {error}; install its package again") from None
    if not isinstance(kind, type) or not issubclass(kind, OuterOptimizer):
        raise ConfigError(f"expected a subclass of OuterOptimizer, got {entry_point.value}")
    return kind
