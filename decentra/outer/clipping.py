"""Bounds the influence of each peer on an outer step. No I/O, no clock, no randomness.

A delta's *influence* is its weight in the mean times its length, both in units of the median
trainer's. Bounding each factor by itself is not enough: twice the weight and twice the length
outweigh three honest peers. So the weight is lowered until the product is at most

    2      if the delta agrees with the others about as well as they agree with each other,
    1      if it is unrelated to theirs, or the reminder of a peer that has finished,
    1 / 2  if it opposes them.

No delta is dropped, so an honest peer with unusual data still counts. A median needs three
trainers; with fewer, only `protocol.limits` bounds the update. Trials: tests/bench/LOG.md,
26 December 2026.

A *reminder* is the delta of a peer that has finished: its last weights minus the run's. It keeps
the run from forgetting that peer's data while the others train on.

Shapes: N elements of a fragment, n of a part of it, T tensors of that part, P peers.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

import torch
from torch import Tensor

from decentra.compression.decoded import DecodedPacket
from decentra.fragments.layout import Fragment
from decentra.fragments.magnitude import MAX_RMS, Magnitude
from decentra.ids import PeerId

MAX_INFLUENCE = 2.0
MIN_VOTERS = 3
# One tensor's length varies more between honest peers than that of a whole delta.
TENSOR_SLACK = 1.5
# Honest deltas have cosines of 0.04 to 0.1. Differences below this are noise.
COSINE_NOISE = 0.02
NUM_REMEMBERED = 3  # deltas of each trainer
# A delta that keeps more of its weight than this is not reported as clipped.
NOTABLE_FRACTION = 0.6
TINY = 1e-30


@dataclass(frozen=True)
class WeightedDelta:
    """One peer's delta in an outer step.

    Attributes:
        delta: The peer's live weights minus the run's.
        tokens: The tokens behind the delta, for each of the fragment's parts.
        is_reminder: Whether the peer has finished and only pulls towards its last weights.
        weights: The weight of each part in the mean, in tokens. Default: `tokens`.
        is_clipped: Whether it weighs notably less than the tokens that the peer claims.
    """

    delta: DecodedPacket
    tokens: tuple[int, ...]
    is_reminder: bool = False
    weights: tuple[float, ...] = ()
    is_clipped: bool = False

    def weight(self, part: int) -> float:
        """Returns the weight of the part with this index, in tokens."""
        return (self.weights or self.tokens)[part]


@dataclass(frozen=True)
class ClippedDeltas:
    """The deltas of a round with their bounded weights.

    Attributes:
        deltas: The deltas, by sender.
        step_fraction: A factor for the outer step, below 1 if all deltas of the round are too long.
            Weights are relative, so only a shorter step can bound those.
    """

    deltas: dict[PeerId, WeightedDelta]
    step_fraction: float = 1.0


@dataclass(frozen=True)
class _Measured:
    """A peer's delta in one part of a fragment."""

    num_tokens: int
    norms_T: Tensor

    @property
    def norm(self) -> float:
        return float(self.norms_T.norm())


@dataclass(frozen=True)
class _PartWeights:
    """The outcome of clipping one part of a fragment.

    Attributes:
        tokens: The tokens that count for each peer.
        weights: Each peer's weight in the mean, in tokens.
        step_fraction: See `ClippedDeltas`.
    """

    tokens: dict[PeerId, int]
    weights: dict[PeerId, float]
    step_fraction: float = 1.0


def tensor_norms(values_N: Tensor, fragment: Fragment) -> Tensor:
    """Returns the L2 norm of each tensor of a fragment, float64 [T]."""
    tensors = torch.split(values_N, [slot.size for slot in fragment.slots])
    return torch.stack([torch.dot(values, values) for values in tensors]).double().sqrt()


def magnitude_of(values_N: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the magnitude of an update or a delta, fp32 [N]."""
    norms_T = tensor_norms(values_N, fragment)
    rms = float(norms_T.norm()) / math.sqrt(max(1, fragment.num_elements))
    peak = float((norms_T / _sizes(fragment).sqrt()).max())
    return Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))


def _sizes(fragment: Fragment) -> Tensor:
    return torch.tensor([max(1, slot.size) for slot in fragment.slots], dtype=torch.float64)


@dataclass
class Clipper:
    """Weighs the deltas of one fragment, round after round.

    It remembers each trainer's last deltas, so the median is that of all trainers even in a round
    that only some of them are in.

    Attributes:
        fragment: The fragment.
        min_usual_rms: The median length counts as at least this, see `Manifest.full_rate_rms`.
    """

    fragment: Fragment
    min_usual_rms: float = 0.0
    # The parts of each trainer's last deltas, newest last.
    _history: dict[PeerId, deque[list[_Measured]]] = field(default_factory=dict)

    def clip(
        self, deltas: Mapping[PeerId, WeightedDelta], trainers: Collection[PeerId] = ()
    ) -> ClippedDeltas:
        """Returns the deltas with bounded weights and tokens.

        Args:
            deltas: The deltas of this round, with the tokens that their senders claim.
            trainers: The present trainers of the fragment. Others no longer vote on the median.
        """
        measured, directions_N = self._measure(deltas)
        self._remember(deltas, measured, trainers)
        cosine_sums = self._cosine_sums(deltas, measured, directions_N)

        parts = []
        for index in range(len(self.fragment.parts)):
            in_part = {peer: measured[peer][index] for peer in deltas}
            parts.append(self._weigh_part(index, deltas, in_part, cosine_sums[index]))

        clipped = {}
        for peer, delta in deltas.items():
            weights = tuple(part.weights[peer] for part in parts)
            clipped[peer] = replace(
                delta,
                tokens=tuple(part.tokens[peer] for part in parts),
                weights=weights,
                is_clipped=sum(weights) < NOTABLE_FRACTION * sum(delta.tokens),
            )
        return ClippedDeltas(clipped, step_fraction=min(part.step_fraction for part in parts))

    def _weigh_part(
        self,
        index: int,
        deltas: Mapping[PeerId, WeightedDelta],
        measured: Mapping[PeerId, _Measured],
        cosine_sums: Mapping[PeerId, float],
    ) -> _PartWeights:
        part = self.fragment.parts[index]
        newest = [history[-1][index] for history in self._history.values()]
        votes = [vote for vote in newest if vote.num_tokens]
        if len(votes) >= MIN_VOTERS:
            caps = _influence_caps(deltas, cosine_sums)
            return _clip_part(part, measured, votes, caps, self.min_usual_rms)

        # Without a median, tokens are the weights. But a peer that has trained alone for a long
        # time must not take over.
        tokens = {peer: delta.num_tokens for peer, delta in measured.items()}
        max_tokens = MAX_INFLUENCE * self._usual_tokens(index)
        weights = {peer: min(num_tokens, max_tokens) for peer, num_tokens in tokens.items()}
        reminders = _clip_reminders(part, deltas, measured, votes)
        for peer, max_weight in reminders.weights.items():
            weights[peer] = min(weights[peer], max_weight)
        return _PartWeights(tokens, weights, reminders.step_fraction)

    def _measure(
        self, deltas: Mapping[PeerId, WeightedDelta]
    ) -> tuple[dict[PeerId, list[_Measured]], Tensor]:
        """Returns each delta's parts, and the sum of their directions, fp32 [N].

        One delta at a time is decoded, so memory does not grow with the number of peers.
        """
        measured: dict[PeerId, list[_Measured]] = {}
        directions_N = torch.zeros(self.fragment.num_elements)
        for peer, delta in deltas.items():
            measured[peer] = []
            pairs = zip(self._split(delta.delta.dense()), self._split(directions_N), strict=True)
            for index, (values_n, directions_n) in enumerate(pairs):
                norms_T = tensor_norms(values_n, self.fragment.parts[index])
                part = _Measured(delta.tokens[index], norms_T)
                measured[peer].append(part)
                if _has_direction(delta, part):
                    directions_n.add_(values_n, alpha=1 / part.norm)
        return measured, directions_N

    def _cosine_sums(
        self,
        deltas: Mapping[PeerId, WeightedDelta],
        measured: Mapping[PeerId, list[_Measured]],
        directions_N: Tensor,
    ) -> list[dict[PeerId, float]]:
        """Returns for each part the sum of each delta's cosines with the other deltas."""
        sums: list[dict[PeerId, float]] = [{} for _ in self.fragment.parts]
        if len(self._history) < MIN_VOTERS:
            return sums
        for peer, delta in deltas.items():
            pairs = zip(self._split(delta.delta.dense()), self._split(directions_N), strict=True)
            for index, (values_n, directions_n) in enumerate(pairs):
                part = measured[peer][index]
                if _has_direction(delta, part):
                    with_itself = 1.0
                    sums[index][peer] = float(values_n @ directions_n) / part.norm - with_itself
        return sums

    def _split(self, values_N: Tensor) -> tuple[Tensor, ...]:
        return torch.split(values_N, [part.num_elements for part in self.fragment.parts])

    def _remember(
        self,
        deltas: Mapping[PeerId, WeightedDelta],
        measured: Mapping[PeerId, list[_Measured]],
        trainers: Collection[PeerId],
    ) -> None:
        """A reminder is no measure of training, so its sender stops voting."""
        for peer in self._history.keys() - {*trainers, *deltas}:
            del self._history[peer]
        for peer, delta in deltas.items():
            if delta.is_reminder:
                self._history.pop(peer, None)
            else:
                self._history.setdefault(peer, deque(maxlen=NUM_REMEMBERED)).append(measured[peer])

    def _usual_tokens(self, index: int) -> float:
        """Returns the median tokens of a part in all remembered deltas; infinity without any."""
        counts = []
        for history in self._history.values():
            counts += [parts[index].num_tokens for parts in history if parts[index].num_tokens]
        return median_high(counts) if counts else math.inf


def _has_direction(delta: WeightedDelta, part: _Measured) -> bool:
    """A reminder pulls back to its sender's weights, so it opposes the others by design."""
    return not delta.is_reminder and part.num_tokens > 0 and part.norm > TINY


def _influence_caps(
    deltas: Mapping[PeerId, WeightedDelta], cosine_sums: Mapping[PeerId, float]
) -> dict[PeerId, float]:
    """Returns the largest influence that each delta may have, by its agreement with the others."""
    caps = {peer: 1.0 if delta.is_reminder else MAX_INFLUENCE for peer, delta in deltas.items()}
    num_others = len(cosine_sums) - 1
    if num_others < 1:
        return caps
    total = sum(cosine_sums.values())
    for peer, own_sum in cosine_sums.items():
        with_others = own_sum / num_others
        among_others = (total - 2 * own_sum) / max(1, num_others * (num_others - 1))
        # Near an optimum, peers with different data all oppose each other; none stands out then.
        advantage = with_others - min(among_others, 0.0)
        agreement = advantage / max(abs(among_others), COSINE_NOISE)
        caps[peer] = MAX_INFLUENCE ** min(max(2 * agreement, -1.0), 1.0)
    return caps


def _clip_reminders(
    part: Fragment,
    deltas: Mapping[PeerId, WeightedDelta],
    measured: Mapping[PeerId, _Measured],
    votes: Collection[_Measured],
) -> _PartWeights:
    """Bounds the weights of reminders when only two trainers vote.

    Any peer can call its delta a reminder. A third trainer could thus leave the vote, and so end
    the clipping. Its delta is measured against the longer of the two others instead.
    """
    reminders = {peer: measured[peer] for peer, delta in deltas.items() if delta.is_reminder}
    if not reminders or len(votes) < MIN_VOTERS - 1:
        return _PartWeights(tokens={}, weights={})
    longest = max(votes, key=lambda vote: vote.norm)
    caps = dict.fromkeys(reminders, MAX_INFLUENCE)
    clipped = _clip_part(part, reminders, [longest], caps)
    has_others = any(measured[peer].num_tokens for peer in deltas.keys() - reminders.keys())
    return replace(clipped, step_fraction=1.0) if has_others else clipped


def _clip_part(
    part: Fragment,
    deltas: Mapping[PeerId, _Measured],
    votes: Collection[_Measured],
    caps: Mapping[PeerId, float],
    min_usual_rms: float = 0.0,
) -> _PartWeights:
    """Lowers each weight until the delta's influence is within its cap."""
    usual_tokens = median_low(vote.num_tokens for vote in votes)
    median_norm = median_low(vote.norm for vote in votes)
    usual_norm = max(median_norm, min_usual_rms * math.sqrt(part.num_elements))
    # A sparse codec leaves some tensors out, so each may have at least its share of the length.
    even_norms_T = usual_norm * (_sizes(part) / part.num_elements).sqrt()
    median_norms_T = torch.stack([vote.norms_T for vote in votes]).median(dim=0).values
    usual_norms_T = TENSOR_SLACK * torch.maximum(median_norms_T, even_norms_T)

    counted = {}
    weights = {}
    total_influence = 0.0
    for peer, delta in deltas.items():
        counted[peer] = min(delta.num_tokens, int(MAX_INFLUENCE * usual_tokens))
        longest_tensor = float((delta.norms_T / usual_norms_T.clamp_min(TINY)).max())
        length = max(delta.norm / max(usual_norm, TINY), longest_tensor, TINY)
        weights[peer] = min(counted[peer], caps[peer] * usual_tokens / length)
        total_influence += weights[peer] * length

    # A mean divides by the sum of its weights, which would undo the clipping of a lone delta.
    min_weight: float = min(usual_tokens, sum(counted.values()))
    # A claim of very few tokens must not make room for a very long delta.
    min_weight = max(min_weight, total_influence / (MAX_INFLUENCE * len(deltas)))
    step_fraction = min(1.0, sum(weights.values()) / min_weight) if min_weight else 1.0
    return _PartWeights(counted, weights, step_fraction)
