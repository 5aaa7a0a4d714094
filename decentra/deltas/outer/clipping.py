"""Bounds the influence of each peer on an outer step. No I/O, no clock, no randomness.

Everything is measured in units of the median trainer. What a peer claims to have trained counts up
to `outer.max_weight`. Then the delta's weight is lowered until its *influence* is at most

    2      if the delta agrees with the others about as well as they agree with each other,
    1      if it is unrelated to theirs,
    1 / 2  if it opposes them.

Influence is weight times length. Bounding each factor by itself is not enough: twice the weight and
twice the length outweigh three honest peers. Beside other deltas, one that is over 1.5 times as
long as usual is shortened first. With a tiny weight instead, it would add to the step without
diluting the others, and the step would overshoot. A sync run is bounded by `slices` instead.

An honest peer with unusual data still counts. A median needs three trainers; with fewer, only
`protocol.limits` bounds the update. Trials: tests/bench/LOG.md, "2026-12-26: clipping".

Shapes: N elements of a fragment, n of a part of it, T tensors of that part, P peers.
"""

from __future__ import annotations

import math
import operator
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from statistics import median_high, median_low

import torch
from torch import Tensor

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import MAX_RMS, Magnitude
from decentra.ids import PeerId

MAX_INFLUENCE = 2.0
MAX_LENGTH_RATIO = 1.5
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
        weights: The weight of each part in a mean. Default: its tokens divided by its age.
        fractions: How much of each part counts, if clipping shortens the delta.
        is_clipped: Whether it weighs notably less than the peer claims.
        packet: The delta as its peer encoded it.
        age: The number of rounds since its peer's previous delta, see `Clipper.record_round`.
    """

    delta: DecodedPacket
    tokens: tuple[int, ...]
    weights: tuple[float, ...] = ()
    fractions: tuple[float, ...] = ()
    is_clipped: bool = False
    packet: bytes = field(default=b"", repr=False)
    age: int = 1

    def weight(self, part: int) -> float:
        """Returns the weight of the part with this index."""
        return self.weights[part] if self.weights else self.tokens[part] / self.age

    def kept(self, part: int) -> float:
        """Returns the factor on the part with this index."""
        return self.fractions[part] if self.fractions else 1.0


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
    age: int

    @property
    def norm(self) -> float:
        return float(self.norms_T.norm())

    @property
    def has_trained(self) -> bool:
        return self.num_tokens > 0 and self.norm > TINY


@dataclass(frozen=True)
class _PartWeights:
    """The outcome of clipping one part of a fragment.

    Attributes:
        tokens: The tokens that count for each peer.
        weights: Each peer's weight, in tokens.
        step_fraction: See `ClippedDeltas`.
        fractions: The factors on the deltas that are shortened.
    """

    tokens: dict[PeerId, int]
    weights: dict[PeerId, float]
    step_fraction: float = 1.0
    fractions: dict[PeerId, float] = field(default_factory=dict)


def parts_of(delta: DecodedPacket, fragment: Fragment) -> list[DecodedPacket]:
    """Returns a delta for each expert of a fragment, or the whole one."""
    return delta.split(fragment.spans) if len(fragment.parts) > 1 else [delta]


def tensor_norms(delta: DecodedPacket, fragment: Fragment) -> Tensor:
    """Returns the L2 norm of each tensor of a fragment, float64 [T]."""
    return delta.norms([slot.size for slot in fragment.slots])


def magnitude_of(values_N: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the magnitude of an update or a delta, fp32 [N]."""
    dense = DecodedPacket(fragment.num_elements, segments=((0, values_N),))
    return magnitude_of_norms(tensor_norms(dense, fragment), fragment)


def magnitude_of_norms(norms_T: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the same from the result of `tensor_norms`."""
    rms = float(norms_T.norm()) / math.sqrt(max(1, fragment.num_elements))
    peak = float((norms_T / _sizes(fragment).sqrt()).max())
    return Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))


def _sizes(fragment: Fragment) -> Tensor:
    return torch.tensor([max(1, slot.size) for slot in fragment.slots], dtype=torch.float64)


@dataclass(frozen=True)
class UsualLength:
    """The median length of the trainers' deltas in one part, and that of each tensor."""

    norm: float
    norms_T: Tensor

    @staticmethod
    def of(part: Fragment, votes: Sequence[Tensor], min_rms: float = 0.0) -> UsualLength:
        norms_PT = torch.stack(list(votes))
        median_norm = float(norms_PT.norm(dim=1).median())
        norm = max(median_norm, min_rms * math.sqrt(part.num_elements))
        # A sparse codec leaves some tensors out, so each may have at least its share of the length.
        even_norms_T = norm * (_sizes(part) / part.num_elements).sqrt()
        norms_T = torch.maximum(norms_PT.median(dim=0).values, even_norms_T)
        return UsualLength(norm, TENSOR_SLACK * norms_T)

    def ratio(self, norms_T: Tensor) -> float:
        """Returns how many times longer a delta is, as a whole or in its longest tensor."""
        longest_tensor = float((norms_T / self.norms_T).max())
        return max(float(norms_T.norm()) / self.norm, longest_tensor, TINY)


@dataclass
class Clipper:
    """Weighs the deltas of one fragment, round after round.

    It remembers each trainer's last deltas, so the median is that of all trainers even in a round
    that only some of them are in.

    Attributes:
        fragment: The fragment.
        max_weight: The manifest's `outer.max_weight`.
    """

    fragment: Fragment
    max_weight: float = MAX_INFLUENCE
    # The parts of each trainer's last deltas, newest last.
    _history: dict[PeerId, deque[list[_Measured]]] = field(default_factory=dict)
    _num_rounds: int = 0
    _newest_round: dict[PeerId, int] = field(default_factory=dict)  # with a delta of each trainer

    def keep_only(self, trainers: Collection[PeerId]) -> None:
        """Forgets all other peers, so that they no longer vote on the median."""
        for peer in self._history.keys() - set(trainers):
            del self._history[peer]
        for peer in self._newest_round.keys() - set(trainers):
            del self._newest_round[peer]

    def record_round(self, senders: Collection[PeerId]) -> dict[PeerId, int]:
        """Counts a round, and returns the age of each sender's delta in rounds, at least 1.

        A delta that spans several rounds is stale: faster trainers have already made much of its
        progress. Dividing its weight by its age is FedAsync's polynomial discount with an exponent
        of 1 (arXiv 1903.03934, section 5.2). A trainer's first delta has the age 1.
        """
        previous = self._num_rounds
        self._num_rounds += 1
        ages = {peer: self._num_rounds - self._newest_round.get(peer, previous) for peer in senders}
        self._newest_round |= dict.fromkeys(senders, self._num_rounds)
        return ages

    def clip(
        self, deltas: Mapping[PeerId, WeightedDelta], allowed: Collection[PeerId] = ()
    ) -> ClippedDeltas:
        """Returns a round's deltas with bounded weights and tokens.

        Args:
            deltas: By sender.
            allowed: Peers whose weight is all their tokens. Each still has one vote on the median.
        """
        measured, directions_N = self._measure(deltas)
        for peer, measured_parts in measured.items():
            self._history.setdefault(peer, deque(maxlen=NUM_REMEMBERED)).append(measured_parts)
        cosine_sums = self._cosine_sums(deltas, measured, directions_N)

        parts = []
        for index in range(len(self.fragment.parts)):
            in_part = {peer: measured[peer][index] for peer in deltas}
            caps = _influence_caps(deltas, cosine_sums[index])
            parts.append(self._weigh_tokens(index, in_part, caps, allowed))

        clipped = {}
        for peer, delta in deltas.items():
            weights = tuple(part.weights[peer] for part in parts)
            fractions = tuple(part.fractions.get(peer, 1.0) for part in parts)
            kept_weight = delta.age * sum(map(operator.mul, weights, fractions))
            claims = [delta.tokens[index] for index, part in enumerate(measured[peer]) if part.norm]
            clipped[peer] = replace(
                delta,
                tokens=tuple(part.tokens[peer] for part in parts),
                weights=weights,
                fractions=fractions,
                is_clipped=kept_weight < NOTABLE_FRACTION * sum(claims),
            )
        return ClippedDeltas(clipped, step_fraction=min(part.step_fraction for part in parts))

    def _weigh_tokens(
        self,
        index: int,
        deltas: Mapping[PeerId, _Measured],
        caps: Mapping[PeerId, float],
        allowed: Collection[PeerId],
    ) -> _PartWeights:
        """Weighs one part of the deltas."""
        histories = self._votes(index)
        if len(histories) >= MIN_VOTERS:
            votes = [history[-1] for history in histories]
            part = self.fragment.parts[index]
            return _clip_tokens(part, deltas, votes, caps, self.max_weight, allowed)

        # Without a median, tokens are the weights. But a peer that has trained alone for a long
        # time must not take over.
        counts = [vote.num_tokens for vote in chain.from_iterable(histories)]
        max_tokens = self.max_weight * median_high(counts or [0])
        tokens = {peer: delta.num_tokens for peer, delta in deltas.items()}
        weights = {}
        for peer, delta in deltas.items():
            counted = delta.num_tokens if peer in allowed else min(delta.num_tokens, max_tokens)
            weights[peer] = counted / delta.age if delta.has_trained else 0.0
        return _PartWeights(tokens, weights)

    def _votes(self, index: int) -> list[list[_Measured]]:
        """Returns each trainer's last deltas that moved a part, if it has any; newest last."""
        histories = []
        for history in self._history.values():
            histories.append([parts[index] for parts in history if parts[index].has_trained])
        return [history for history in histories if history]

    def _measure(
        self, deltas: Mapping[PeerId, WeightedDelta]
    ) -> tuple[dict[PeerId, list[_Measured]], Tensor]:
        """Returns each delta's parts, and the sum of their directions, fp32 [N]."""
        measured: dict[PeerId, list[_Measured]] = {}
        directions_N = torch.zeros(self.fragment.num_elements)
        for peer, delta in deltas.items():
            measured[peer] = []
            parts = parts_of(delta.delta, self.fragment)
            pairs = zip(parts, self._split(directions_N), strict=True)
            for index, (values, directions_n) in enumerate(pairs):
                norms_T = tensor_norms(values, self.fragment.parts[index])
                part = _Measured(delta.tokens[index], norms_T, delta.age)
                measured[peer].append(part)
                if part.has_trained:
                    values.add_to(directions_n, 1 / part.norm)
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
            parts = parts_of(delta.delta, self.fragment)
            pairs = zip(parts, self._split(directions_N), strict=True)
            for index, (values, directions_n) in enumerate(pairs):
                part = measured[peer][index]
                if part.has_trained:
                    with_itself = 1.0
                    sums[index][peer] = values.dot(directions_n) / part.norm - with_itself
        return sums

    def _split(self, values_N: Tensor) -> tuple[Tensor, ...]:
        return torch.split(values_N, [part.num_elements for part in self.fragment.parts])


def _influence_caps(
    peers: Collection[PeerId], cosine_sums: Mapping[PeerId, float]
) -> dict[PeerId, float]:
    """Returns the largest influence that each delta may have, by its agreement with the others."""
    caps = dict.fromkeys(peers, MAX_INFLUENCE)
    for peer, (advantage, among_others) in compare_directions(cosine_sums).items():
        agreement = advantage / max(abs(among_others), COSINE_NOISE)
        caps[peer] = MAX_INFLUENCE ** min(max(2 * agreement, -1.0), 1.0)
    return caps


def compare_directions(cosine_sums: Mapping[PeerId, float]) -> dict[PeerId, tuple[float, float]]:
    """Returns how well each delta agrees with the others, and their mean cosine with each other.

    Args:
        cosine_sums: The sum of each delta's cosines with the other deltas.
    """
    num_others = len(cosine_sums) - 1
    total = sum(cosine_sums.values())
    results = {}
    for peer, own_sum in cosine_sums.items() if num_others else ():
        with_others = own_sum / num_others
        among_others = (total - 2 * own_sum) / max(1, num_others * (num_others - 1))
        # Near an optimum, peers with different data all oppose each other; none stands out then.
        results[peer] = (with_others - min(among_others, 0.0), among_others)
    return results


def _clip_tokens(
    part: Fragment,
    deltas: Mapping[PeerId, _Measured],
    votes: Collection[_Measured],
    caps: Mapping[PeerId, float],
    max_weight: float,
    allowed: Collection[PeerId],
) -> _PartWeights:
    """Lowers each weight until the delta's influence is within its cap."""
    usual_tokens = median_low(vote.num_tokens for vote in votes)
    usual = UsualLength.of(part, [vote.norms_T for vote in votes])
    max_tokens = int(max_weight * usual_tokens)
    counted = {}
    for peer, delta in deltas.items():
        counted[peer] = delta.num_tokens if peer in allowed else min(delta.num_tokens, max_tokens)

    trained = [peer for peer, delta in deltas.items() if delta.has_trained]
    full_weights = {peer: counted[peer] / deltas[peer].age for peer in trained}
    weights = dict.fromkeys(deltas, 0.0)
    fractions = {}
    total_influence = 0.0
    for peer in trained:
        if peer in allowed:
            weights[peer] = full_weights[peer]
            continue
        length = usual.ratio(deltas[peer].norms_T)
        is_alone = len(trained) == 1  # then the step is shortened instead
        if length > MAX_LENGTH_RATIO and not is_alone:
            fractions[peer] = MAX_LENGTH_RATIO / length
            length = MAX_LENGTH_RATIO
        # The second term is the larger one only if the organiser has raised `max_weight`.
        max_influence = caps[peer] * max(usual_tokens, counted[peer] / MAX_INFLUENCE)
        weights[peer] = min(counted[peer], max_influence / length) / deltas[peer].age
        total_influence += weights[peer] * length

    # A mean divides by the sum of its weights, which would undo the clipping of a lone delta.
    min_weight: float = min(usual_tokens, sum(full_weights.values()))
    # A claim of very few tokens must not make room for a very long delta.
    min_weight = max(min_weight, total_influence / (MAX_INFLUENCE * len(deltas)))
    step_fraction = min(1.0, sum(weights.values()) / min_weight) if min_weight else 1.0
    return _PartWeights(counted, weights, step_fraction, fractions)
