"""Bounds the deltas of one round of slices. It remembers nothing of earlier rounds. No I/O.

A delta is shortened until three bounds hold. What they cut off is lost, and the log records it.

1. The limit: it is no longer than Adam's steps in the slice can be, at the run's learning rate.
2. It is at most twice as long as the median delta, and longer only as far as it has more steps.
3. If it opposes peers that together have at least its steps, it is no longer than the median, and
   undoes at most a quarter of their common progress.

Deltas with steps vote on the median, and it takes three to bound one of them. With fewer, only the
limit holds for them. A delta without steps has no vote, so any number of voters bounds it.

Shapes: n elements of a part of a fragment, T tensors of that part.
"""

from __future__ import annotations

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
    TINY,
    UsualLength,
    compare_directions,
    magnitude_of_norms,
    tensor_norms,
)
from decentra.ids import PeerId

# A delta's length grows with this power of its steps: between a random walk and a straight line.
STEPS_EXPONENT = 0.75
# How far Adam moves a weight in a step, in learning rates.
USUAL_STEP = 0.5
MAX_STEP = 4.0
MAX_UNDONE = 1 / 4
CHANCE_DEVIATIONS = 3  # the cosine of unrelated vectors has a deviation of 1 / sqrt(n)


@dataclass(frozen=True)
class SliceDelta:
    """One peer's delta in one part of a fragment.

    Attributes:
        delta: Its values.
        num_steps: The steps of the slice, as far as they count. With 0, the delta only brings
            what a codec left out before.
        is_unbounded: Only the limit holds for it.
    """

    delta: DecodedPacket
    num_steps: float
    is_unbounded: bool = False


def kept_fractions(
    part: Fragment, deltas: Mapping[PeerId, SliceDelta], peak_lr: float | None, progress: float
) -> dict[PeerId, float]:
    """Returns the factor on each delta, from 0 to 1. One delta at a time is decoded.

    Args:
        part: The fragment, or one expert of it.
        deltas: All deltas of the round.
        peak_lr: The run's learning rate. Without one there is no limit.
        progress: The fraction of the budget that is done.
    """
    kept = {}
    norms = {}
    for peer, each in deltas.items():
        norms[peer] = tensor_norms(each.delta, part)
        excess = magnitude_of_norms(norms[peer], part).ratio_to(_limit(peak_lr, each.num_steps))
        kept[peer] = 1 / max(1.0, excess)
    moved = {peer: each for peer, each in deltas.items() if norms[peer].norm() > TINY}
    voters = [peer for peer in moved if deltas[peer].num_steps]
    bounded = [peer for peer in moved if not deltas[peer].is_unbounded]
    if len(voters) < MIN_VOTERS:
        bounded = [peer for peer in bounded if peer not in voters]
    if not voters or not bounded:
        return kept

    # An even number of votes loses its shortest, which gives the higher median.
    votes = sorted((norms[peer] for peer in voters), key=Tensor.norm)[1 - len(voters) % 2 :]
    usual_steps = median_high(deltas[peer].num_steps for peer in voters)
    # Peers that have memorised their rows send tiny deltas, so the median length has a floor.
    min_rms = USUAL_STEP * (peak_lr or 0.0) * (1 - progress) * usual_steps**STEPS_EXPONENT
    usual = UsualLength.of(part, votes, min_rms)
    for peer in bounded:
        max_length = MAX_INFLUENCE * max(1, deltas[peer].num_steps / usual_steps) ** STEPS_EXPONENT
        kept[peer] = min(kept[peer], max_length / usual.ratio(norms[peer]))

    opponents = _find_opponents(part, moved, norms, bounded)
    if not opponents:
        return kept
    others_n = torch.zeros(part.num_elements)
    lengths = []
    for peer in moved:
        if peer not in opponents:
            deltas[peer].delta.add_to(others_n, kept[peer])
            lengths.append(kept[peer] * float(norms[peer].norm()))
    common = _common_progress(others_n, lengths)
    median = UsualLength.of(part, votes)
    for peer in opponents:
        opposed = -deltas[peer].delta.dot(others_n)
        undone = opposed / max(TINY, common)
        excess = max(median.ratio(norms[peer]), undone / MAX_UNDONE)
        kept[peer] = min(kept[peer], 1 / excess)
    return kept


def _common_progress(total_n: Tensor, lengths: Sequence[float]) -> float:
    """Estimates the squared length of a sum of deltas without their noise, which is most of it.

    Noise is unrelated among peers, so the products of different deltas do not have it. Two deltas
    are too few to tell noise from different topics, and count whole.
    """
    num_deltas = len(lengths)
    square = float(total_n @ total_n)
    if num_deltas < MIN_VOTERS:
        return square
    own_squares = sum(length**2 for length in lengths)
    estimate = (square - own_squares) * num_deltas / (num_deltas - 1)
    return max(estimate, COSINE_NOISE * num_deltas * own_squares)


def _limit(peak_lr: float | None, num_steps: float) -> Magnitude | None:
    """Returns the largest delta that Adam can produce in this many steps; None without a rate."""
    if peak_lr is None:
        return None
    num_steps = max(1, num_steps)
    rms = MAX_STEP * peak_lr * num_steps**STEPS_EXPONENT
    peak = 2 * MAX_STEP * peak_lr * num_steps
    return Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))


def _find_opponents(
    part: Fragment,
    deltas: Mapping[PeerId, SliceDelta],
    norms: Mapping[PeerId, Tensor],
    bounded: Collection[PeerId],
) -> list[PeerId]:
    """Returns those of `bounded` that oppose the others most clearly: fewer than half of all."""
    lengths = {peer: float(norms[peer].norm()) for peer in deltas}
    directions_n = torch.zeros(part.num_elements)
    for peer, each in deltas.items():
        each.delta.add_to(directions_n, 1 / lengths[peer])
    with_itself = 1.0
    cosine_sums = {
        peer: each.delta.dot(directions_n) / lengths[peer] - with_itself
        for peer, each in deltas.items()
    }
    noise = max(COSINE_NOISE, CHANCE_DEVIATIONS / math.sqrt(part.num_elements))
    total_steps = sum(each.num_steps for each in deltas.values())
    opponents = []
    for peer, (advantage, _) in compare_directions(cosine_sums).items():
        is_majority = 2 * deltas[peer].num_steps > total_steps
        if advantage < -noise and not is_majority and peer in bounded:
            opponents.append(peer)
    opponents.sort(key=cosine_sums.__getitem__)
    return opponents[: (len(deltas) - 1) // 2]
