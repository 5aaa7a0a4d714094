"""Bounds the influence of each peer on an outer step. No I/O, no clock, no randomness.

A delta's *influence* is its weight in the mean times its length, both in units of the median
trainer's. Bounding each factor by itself is not enough: twice the weight and twice the length
outweigh three honest peers. So the weight is lowered until the product is at most

    2      if the delta agrees with the others about as well as they agree with each other,
    1      if it is unrelated to theirs, or the reminder of a peer that has finished,
    1 / 2  if it opposes them.

No delta is dropped, so an honest peer with other data is still heard. A median needs three
trainers; with fewer, only `protocol.limits` bounds the update. Trials: tests/bench/LOG.md,
26 December 2026.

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

from decentra.compression.decoded import Decoded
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
NOTABLE_SHARE = 0.6
TINY = 1e-30


@dataclass(frozen=True)
class Weighted:
    """One peer's delta in an outer step.

    Attributes:
        delta: What it trained.
        tokens: That count for it, for each part of the fragment.
        is_reminder: See `Progress.encode`.
        weights: Of each part in the mean; default: `tokens`.
        is_clipped: It weighs notably less than its claim of tokens would give it.
    """

    delta: Decoded
    tokens: tuple[int, ...]
    is_reminder: bool = False
    weights: tuple[float, ...] = ()
    is_clipped: bool = False

    def weight(self, part: int) -> float:
        return (self.weights or self.tokens)[part]


@dataclass(frozen=True)
class Clipped:
    """The deltas with their weights.

    Attributes:
        deltas: By sender.
        step_share: Below 1 where all deltas that came are too long. Weights are relative, so only
            a shorter step can bound those.
    """

    deltas: dict[PeerId, Weighted]
    step_share: float = 1.0


@dataclass(frozen=True)
class _Measured:
    """A peer's delta in one part of a fragment."""

    num_tokens: int
    norms_T: Tensor

    @property
    def norm(self) -> float:
        return float(self.norms_T.norm())


def tensor_norms(values_N: Tensor, fragment: Fragment) -> Tensor:
    """Returns the L2 norm of each tensor of a fragment, float64 [T]."""
    tensors = torch.split(values_N, [slot.size for slot in fragment.slots])
    return torch.stack([torch.dot(values, values) for values in tensors]).double().sqrt()


def magnitude_of(values_N: Tensor, fragment: Fragment) -> Magnitude:
    """Measures an update, fp32 [N]."""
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
    """

    fragment: Fragment
    # for each trainer its last deltas, newest last; of each delta every part
    _history: dict[PeerId, deque[list[_Measured]]] = field(default_factory=dict)

    def clip(self, deltas: Mapping[PeerId, Weighted], trainers: Collection[PeerId] = ()) -> Clipped:
        """Returns the deltas with bounded weights and tokens.

        Args:
            deltas: Those of this round, with the tokens that their senders claim.
            trainers: The present trainers of the fragment. Others no longer vote on the median.
        """
        measured, directions_N = self._measure(deltas)
        self._remember(deltas, measured, trainers)
        cosine_sums = self._cosine_sums(deltas, measured, directions_N)

        tokens: dict[PeerId, list[int]] = {peer: [] for peer in deltas}
        weights: dict[PeerId, list[float]] = {peer: [] for peer in deltas}
        step_share = 1.0
        for index, part in enumerate(self.fragment.parts):
            parts = {peer: measured[peer][index] for peer in deltas}
            votes = [history[-1][index] for history in self._history.values()]
            votes = [vote for vote in votes if vote.num_tokens]
            if len(votes) >= MIN_VOTERS:
                caps = _influence_caps(deltas, cosine_sums[index])
                counted, part_weights, part_share = _clip_part(part, parts, votes, caps)
            else:
                counted = {peer: delta.num_tokens for peer, delta in parts.items()}
                part_weights = self._without_majority(index, counted)
                bounds, part_share = _bound_reminders(part, deltas, parts, votes)
                for peer, bound in bounds.items():
                    part_weights[peer] = min(part_weights[peer], bound)
            step_share = min(step_share, part_share)
            for peer in deltas:
                tokens[peer].append(counted[peer])
                weights[peer].append(part_weights[peer])

        clipped = {
            peer: replace(
                delta,
                tokens=tuple(tokens[peer]),
                weights=tuple(weights[peer]),
                is_clipped=sum(weights[peer]) < NOTABLE_SHARE * sum(delta.tokens),
            )
            for peer, delta in deltas.items()
        }
        return Clipped(clipped, step_share)

    def _measure(
        self, deltas: Mapping[PeerId, Weighted]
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
        deltas: Mapping[PeerId, Weighted],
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
        deltas: Mapping[PeerId, Weighted],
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

    def _without_majority(self, index: int, tokens: Mapping[PeerId, int]) -> dict[PeerId, float]:
        """Weighs by tokens, but a peer that once trained alone for long does not take over."""
        usual = [parts[index].num_tokens for history in self._history.values() for parts in history]
        max_tokens = MAX_INFLUENCE * median_high([num for num in usual if num] or [math.inf])
        return {peer: min(num_tokens, max_tokens) for peer, num_tokens in tokens.items()}


def _has_direction(delta: Weighted, part: _Measured) -> bool:
    """A reminder pulls back to its sender's weights, so it opposes the others by design."""
    return not delta.is_reminder and part.num_tokens > 0 and part.norm > TINY


def _influence_caps(
    deltas: Mapping[PeerId, Weighted], cosine_sums: Mapping[PeerId, float]
) -> dict[PeerId, float]:
    """Returns the most influence that each delta may have, by its agreement with the others."""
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


def _bound_reminders(
    part: Fragment,
    deltas: Mapping[PeerId, Weighted],
    measured: Mapping[PeerId, _Measured],
    votes: Collection[_Measured],
) -> tuple[dict[PeerId, float], float]:
    """Returns the most weight of each reminder beside two voters, and the share of the step.

    Any peer can call its delta a reminder. The third trainer would then not vote, and so end the
    clipping. It is measured against the longer of the two other deltas instead.
    """
    reminders = {peer: measured[peer] for peer, delta in deltas.items() if delta.is_reminder}
    if not reminders or len(votes) < MIN_VOTERS - 1:
        return {}, 1.0
    longest = max(votes, key=lambda vote: vote.norm)
    caps = dict.fromkeys(reminders, MAX_INFLUENCE)
    _, weights, step_share = _clip_part(part, reminders, [longest], caps)
    has_others = any(measured[peer].num_tokens for peer in deltas.keys() - reminders.keys())
    return weights, 1.0 if has_others else step_share


def _clip_part(
    part: Fragment,
    deltas: Mapping[PeerId, _Measured],
    votes: Collection[_Measured],
    caps: Mapping[PeerId, float],
) -> tuple[dict[PeerId, int], dict[PeerId, float], float]:
    """Returns the tokens that count, the weights in tokens, and the share of the step."""
    usual_tokens = median_low(vote.num_tokens for vote in votes)
    usual_norm = median_low(vote.norm for vote in votes)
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
    least_weight: float = min(usual_tokens, sum(counted.values()))
    # A claim of very few tokens must not make room for a very long delta.
    least_weight = max(least_weight, total_influence / (MAX_INFLUENCE * len(deltas)))
    step_share = min(1.0, sum(weights.values()) / least_weight) if least_weight else 1.0
    return counted, weights, step_share
