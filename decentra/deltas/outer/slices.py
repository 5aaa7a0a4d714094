"""Robust aggregation for synchronous runs: clips the norm of each peer's delta.

This code runs before each outer step and limits the damage that a faulty or malicious peer can do.
Each delta is scaled down until it satisfies three bounds, and the excess is discarded:

1. Absolute limit: the L2 norm is at most what Adam can produce in the peer's number of local steps
   at the run's learning rate.
2. Median bound: the norm is at most twice the median norm. This bound is looser for a peer that ran
   more steps than the median peer.
3. Direction bound: a delta that is negatively correlated with the other deltas is clipped to the
   median norm, and may cancel at most a quarter of their sum along that sum's direction. A peer
   that ran more than half of the round's steps is exempt.

A delta beyond the absolute limit is clipped instead of dropped, because an attacker that stays
within the limit does nearly the same harm.

The median is computed over the peers that ran at least one step. If there are fewer than three such
peers, only the absolute limit applies to them. A peer that ran no steps may still send a delta,
which contains its error-feedback residual from earlier rounds. All three bounds apply to that
delta, provided that another peer ran at least one step.

An honest peer whose data differs from all others' violates bounds 2 and 3: near the optimum, its
delta cancels the sum of theirs. They therefore do not apply to a peer with a personal invite,
unless it outweighs all others (see `protected_fractions`). The `outliers` module bounds such a
peer, or in runs of format 14 `max_personal_norm`.

Clipping is applied per *part*, which is either one MoE expert or a fragment without experts. This
module is stateless and performs no I/O.

Shapes: n elements per part (see `Fragment.parts`), T tensors per part.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high

import torch
from torch import Tensor

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import MAX_RMS, Magnitude
from decentra.deltas.outer.clipping import (
    COSINE_NOISE,
    MAX_INFLUENCE,
    MIN_VOTERS,
    ReferenceNorm,
    compare_directions,
    magnitude_from_norms,
    max_personal_norm,
    tensor_norms,
)
from decentra.deltas.outer.outliers import STEPS_EXPONENT, TINY
from decentra.ids import PeerId

# The typical and maximum change of a weight per Adam step, as multiples of the learning rate.
TYPICAL_STEP = 0.5
MAX_STEP = 4.0
MAX_CANCELLED_FRACTION = (
    1 / 4
)  # the fraction of the other peers' progress that one delta may cancel
# Cosine similarities within this many standard deviations of 0 are treated as noise. For random
# vectors, the standard deviation is 1 / sqrt(n).
NUM_NOISE_STDS = 3


@dataclass(frozen=True)
class SliceDelta:
    """One peer's delta in one part of a fragment.

    Attributes:
        delta: The decoded values.
        num_steps: The number of local steps credited to the peer. If 0, the delta contains only
            the compression residual of earlier rounds.
        is_unbounded: Whether the delta is exempt from all bounds except the absolute limit.
        protected_fraction: The fraction of the delta that the median and direction bounds cannot
            remove.
    """

    delta: DecodedPacket
    num_steps: float
    is_unbounded: bool = False
    protected_fraction: float = 0.0


def protected_fractions(total_steps: Mapping[PeerId, int]) -> dict[PeerId, float]:
    """Returns each peer's `SliceDelta.protected_fraction`, assuming it has a personal invite.

    The fraction is 1 for a peer that declares at most as many steps as all others together, and
    falls to 0 at twice as many. Without clipping, such a peer would erase what the others learn.
    """
    total = sum(total_steps.values())
    ratios = {peer: (total - steps) / max(1, steps) for peer, steps in total_steps.items()}
    return {peer: min(1.0, max(0.0, 2 * ratio - 1)) for peer, ratio in ratios.items()}


def clip_factors(
    part: Fragment,
    deltas: Mapping[PeerId, SliceDelta],
    peak_lr: float | None,
    progress: float,
    *,
    limits_personal: bool = False,
) -> dict[PeerId, float]:
    """Returns the scale factor in [0, 1] for each delta, decoding one delta at a time.

    Args:
        part: A fragment, or one expert in a fragment.
        deltas: All deltas of the round.
        peak_lr: The run's peak learning rate, or None to disable the absolute limit.
        progress: The completed fraction of the training budget.
        limits_personal: Whether `max_personal_norm` overrides `SliceDelta.protected_fraction`.
    """
    factors = {}
    norms = {}
    for peer, delta in deltas.items():
        norms[peer] = tensor_norms(delta.delta, part)
        excess = magnitude_from_norms(norms[peer], part).ratio_to(_limit(peak_lr, delta.num_steps))
        factors[peer] = 1 / max(1.0, excess)
    nonzero_deltas = {peer: delta for peer, delta in deltas.items() if norms[peer].norm() > TINY}
    voters = [peer for peer in nonzero_deltas if deltas[peer].num_steps]
    bounded_peers = [peer for peer in nonzero_deltas if not deltas[peer].is_unbounded]
    if len(voters) < MIN_VOTERS:
        bounded_peers = [peer for peer in bounded_peers if peer not in voters]
    if not voters or not bounded_peers:
        return factors

    # If the count is even, drop the smallest norm to select the upper median.
    votes = sorted((norms[peer] for peer in voters), key=Tensor.norm)[1 - len(voters) % 2 :]
    median_steps = median_high(deltas[peer].num_steps for peer in voters)
    # Peers that have memorised their data send tiny deltas. If they are the majority, the median
    # norm is tiny too. A lower bound on the median protects the peers that are still learning.
    min_rms = TYPICAL_STEP * (peak_lr or 0.0) * (1 - progress) * median_steps**STEPS_EXPONENT
    reference = ReferenceNorm.from_norms(part, votes, min_rms)
    max_protected_length = max_personal_norm(len(voters)) if limits_personal else math.inf
    min_kept = {}
    for peer in bounded_peers:
        max_length = MAX_INFLUENCE * max(1, deltas[peer].num_steps / median_steps) ** STEPS_EXPONENT
        length = reference.ratio(norms[peer])
        protected = min(deltas[peer].protected_fraction, max_protected_length / length)
        min_kept[peer] = min(factors[peer], protected)
        factors[peer] = min(factors[peer], max(protected, max_length / length))

    reducible = [peer for peer in bounded_peers if factors[peer] > min_kept[peer]]
    opposing_peers = _find_opposing(part, nonzero_deltas, norms, reducible) if reducible else []
    if not opposing_peers:
        return factors
    others_n = torch.zeros(part.num_elements)
    lengths = []
    for peer in nonzero_deltas:
        if peer not in opposing_peers:
            deltas[peer].delta.add_to(others_n, factors[peer])
            lengths.append(factors[peer] * float(norms[peer].norm()))
    signal = _signal_squared_norm(others_n, lengths)
    median = ReferenceNorm.from_norms(part, votes)
    for peer in opposing_peers:
        negative_dot = -deltas[peer].delta.dot(others_n)
        undone = negative_dot / max(TINY, signal)
        excess = max(median.ratio(norms[peer]), undone / MAX_CANCELLED_FRACTION)
        factors[peer] = min(factors[peer], max(min_kept[peer], 1 / excess))
    return factors


def _signal_squared_norm(total_n: Tensor, lengths: Sequence[float]) -> float:
    """Estimates the squared norm of a sum of deltas, excluding the noise that dominates it.

    Noise is uncorrelated between peers, so the estimate uses only inner products of different
    deltas. With fewer than three deltas, noise cannot be distinguished from differences in the
    data, and the full squared norm is returned.
    """
    num_deltas = len(lengths)
    square = float(total_n @ total_n)
    if num_deltas < MIN_VOTERS:
        return square
    sum_of_squares = sum(length**2 for length in lengths)
    estimate = (square - sum_of_squares) * num_deltas / (num_deltas - 1)
    return max(estimate, COSINE_NOISE * num_deltas * sum_of_squares)


def _limit(peak_lr: float | None, num_steps: float) -> Magnitude | None:
    """Returns the largest delta Adam can produce in `num_steps`, or None if `peak_lr` is None."""
    if peak_lr is None:
        return None
    num_steps = max(1, num_steps)
    rms = MAX_STEP * peak_lr * num_steps**STEPS_EXPONENT
    peak = 2 * MAX_STEP * peak_lr * num_steps
    return Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))


def _find_opposing(
    part: Fragment,
    deltas: Mapping[PeerId, SliceDelta],
    norms: Mapping[PeerId, Tensor],
    bounded_peers: Collection[PeerId],
) -> list[PeerId]:
    """Returns the `bounded_peers` whose deltas point most strongly against the other deltas.

    The result always contains fewer than half of all peers.
    """
    lengths = {peer: float(norms[peer].norm()) for peer in deltas}
    directions_n = torch.zeros(part.num_elements)
    for peer, delta in deltas.items():
        delta.delta.add_to(directions_n, 1 / lengths[peer])
    self_similarity = 1.0
    cosine_sums = {
        peer: delta.delta.dot(directions_n) / lengths[peer] - self_similarity
        for peer, delta in deltas.items()
    }
    noise = max(COSINE_NOISE, NUM_NOISE_STDS / math.sqrt(part.num_elements))
    total_steps = sum(delta.num_steps for delta in deltas.values())
    opposing_peers = []
    for peer, (advantage, _) in compare_directions(cosine_sums).items():
        is_majority = 2 * deltas[peer].num_steps > total_steps
        if advantage < -noise and not is_majority and peer in bounded_peers:
            opposing_peers.append(peer)
    opposing_peers.sort(key=cosine_sums.__getitem__)
    return opposing_peers[: (len(deltas) - 1) // 2]
