"""Robust aggregation for asynchronous runs: limits how far one peer can move the global model.

Each round's update is a weighted average of the peers' deltas. Peers report their own token counts,
which serve as the weights, so a faulty or malicious peer could dominate the average. Before each
outer step, `Clipper` compares every delta with the median over all trainers (peers that train):

1. The token count is capped at `outer.max_weight` times the median count.
2. If the round has several deltas, each L2 norm is clipped to 1.5 times the median norm.
3. The weight is lowered until the delta's *influence*, defined as
   (weight / median token count) * (norm / median norm), is at most

       2      if the delta is about as similar to the other deltas as they are to each other,
       1      if the delta is uncorrelated with the other deltas,
       1 / 2  if the delta is negatively correlated with the other deltas.

Step 3 is needed because weight and norm multiply: a delta with twice the weight and 1.5 times the
norm would count as much as three honest deltas. No delta is rejected, so an honest peer with
unusual data still contributes. With fewer than three trainers there is no meaningful median norm,
and steps 2 and 3 are skipped. `protocol.limits` still bounds the norm of the update.

Krum is not used, because it gives no weight to the peers whose data differs most. A coordinate-wise
trimmed mean lets more of an attack through than Krum does.

Steps 2 and 3 also penalise an honest peer whose data differs from all others'. For a peer with a
personal invite, they therefore remove at most the fraction of its tokens that step 1 has capped,
which is nothing if the peers are similarly fast. Its norm is bounded by the `outliers` module, or
in runs of format 14 by `max_personal_norm`.

Each fragment is clipped separately. A *part* is one MoE expert within a fragment, or the entire
fragment if it has no experts.

Synchronous runs use the `slices` module instead. This module is deterministic and performs no I/O.

Shapes: N elements per fragment, n elements per part (see `Fragment.parts`), T tensors per part,
P peers.
"""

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
from decentra.deltas.outer.outliers import NOTABLE_FRACTION, TINY, OutlierBound
from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId

MAX_INFLUENCE = 2.0
MAX_LENGTH_RATIO = 1.5  # the maximum norm of a delta, relative to the median
MIN_VOTERS = 3  # the number of trainers required for a median
# Per-tensor norms vary more between honest peers than the total norm, so their bound is looser.
TENSOR_SLACK = 1.5
# Honest deltas have cosine similarities of 0.04 to 0.1. Differences below this threshold are
# treated as noise.
COSINE_NOISE = 0.02
HISTORY_SIZE = 3  # history size per trainer, in deltas


@dataclass(frozen=True)
class WeightedDelta:
    """One peer's delta with its aggregation weights.

    Attributes:
        delta: The peer's local weights minus the global weights.
        tokens: The number of tokens that the delta was trained on, per fragment part.
        weights: The aggregation weight per part. Defaults to the token count divided by `age`.
        fractions: The scale factor that clipping applies to each part. Defaults to 1.
        is_clipped: Whether clipping substantially reduced the delta's contribution.
        packet: The encoded delta as received from the peer.
        age: The delta's staleness, measured in rounds since the peer's previous delta.
        num_steps: In an asynchronous run, the number of local steps that the delta contains.
        verdict: For a guest's delta, whether it counts.
    """

    delta: DecodedPacket
    tokens: tuple[int, ...]
    weights: tuple[float, ...] = ()
    fractions: tuple[float, ...] = ()
    is_clipped: bool = False
    packet: bytes = field(default=b"", repr=False)
    age: int = 1
    num_steps: int = 0
    verdict: Verdict | None = None

    def weight(self, part: int) -> float:
        """Returns the aggregation weight of the given part."""
        return self.weights[part] if self.weights else self.tokens[part] / self.age

    def kept(self, part: int) -> float:
        """Returns the scale factor that clipping applies to the given part."""
        return self.fractions[part] if self.fractions else 1.0


@dataclass(frozen=True)
class ClippedDeltas:
    """The deltas of a round after clipping.

    Attributes:
        deltas: The clipped deltas, keyed by sender.
        step_fraction: The scale factor for the outer step, below 1 if all deltas have excessive
            norms. Lowering all weights would not shrink the step, because the weights are
            normalized to sum to 1.
    """

    deltas: dict[PeerId, WeightedDelta]
    step_fraction: float = 1.0


@dataclass(frozen=True)
class _PartStats:
    """The token count, per-tensor norms and age of a delta in one fragment part."""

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
    """The result of clipping one fragment part.

    Attributes:
        tokens: The number of tokens credited to each peer.
        weights: Each peer's aggregation weight, in tokens.
        step_fraction: The scale factor for the outer step, below 1 if all norms are excessive.
        fractions: The scale factors of the deltas that were scaled down.
    """

    tokens: dict[PeerId, int]
    weights: dict[PeerId, float]
    step_fraction: float = 1.0
    fractions: dict[PeerId, float] = field(default_factory=dict)


def max_personal_norm(num_trainers: int) -> float:
    """Returns format 14's norm limit for a personal invite, relative to the median norm.

    Near the optimum the deltas sum to zero, so the delta of the only peer with different data is as
    long as all others together. The limit allows for that, and still contains a diverging peer.
    """
    return MAX_INFLUENCE * max(1, num_trainers - 1)


def split_into_parts(delta: DecodedPacket, fragment: Fragment) -> list[DecodedPacket]:
    """Splits a delta into one delta per fragment part (see `Fragment.parts`)."""
    return delta.split(fragment.spans) if len(fragment.parts) > 1 else [delta]


def tensor_norms(delta: DecodedPacket, fragment: Fragment) -> Tensor:
    """Returns the L2 norm of each tensor of a fragment, float64 [T]."""
    return delta.norms([slot.size for slot in fragment.slots])


def compute_magnitude(values_N: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the magnitude of an update or a delta, fp32 [N]."""
    dense = DecodedPacket(fragment.num_elements, segments=((0, values_N),))
    return magnitude_from_norms(tensor_norms(dense, fragment), fragment)


def magnitude_from_norms(norms_T: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the magnitude of an update or a delta, given its `tensor_norms`."""
    rms = float(norms_T.norm()) / math.sqrt(max(1, fragment.num_elements))
    peak = float((norms_T / _sizes(fragment).sqrt()).max())
    return Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))


def _sizes(fragment: Fragment) -> Tensor:
    return torch.tensor([max(1, slot.size) for slot in fragment.slots], dtype=torch.float64)


@dataclass(frozen=True)
class ReferenceNorm:
    """The reference norms for clipping one fragment part, derived from the median delta."""

    norm: float
    norms_T: Tensor

    @staticmethod
    def from_norms(part: Fragment, votes: Sequence[Tensor], min_rms: float = 0.0) -> ReferenceNorm:
        norms_PT = torch.stack(list(votes))
        median_norm = float(norms_PT.norm(dim=1).median())
        norm = max(median_norm, min_rms * math.sqrt(part.num_elements))
        # A sparse codec can zero out whole tensors, so floor each tensor's reference norm at the
        # value it would have if the total norm were spread evenly over all elements.
        even_norms_T = norm * (_sizes(part) / part.num_elements).sqrt()
        norms_T = torch.maximum(norms_PT.median(dim=0).values, even_norms_T)
        return ReferenceNorm(norm, TENSOR_SLACK * norms_T)

    def ratio(self, norms_T: Tensor) -> float:
        """Returns a delta's largest ratio to the reference norms, overall or for any tensor."""
        longest_tensor = float((norms_T / self.norms_T).max())
        return max(float(norms_T.norm()) / self.norm, longest_tensor, TINY)


@dataclass
class Clipper:
    """Computes the clipped aggregation weights for one fragment across rounds.

    The clipper stores statistics of each trainer's recent deltas, so the median covers all
    trainers even if only some of them take part in a round.

    Attributes:
        fragment: The fragment whose deltas are clipped.
        max_weight: The cap on a peer's token count, as a multiple of the median.
        outlier_bounds: The state of the `outliers` module for each part, which lives as long as
            this history.
    """

    fragment: Fragment
    max_weight: float = MAX_INFLUENCE
    outlier_bounds: list[OutlierBound] = field(init=False)
    # Per-part statistics of each trainer's recent deltas, newest last.
    _history: dict[PeerId, deque[list[_PartStats]]] = field(default_factory=dict)
    _num_rounds: int = 0
    _newest_round: dict[PeerId, int] = field(default_factory=dict)  # each trainer's latest round

    def __post_init__(self) -> None:
        self.outlier_bounds = [OutlierBound(part) for part in self.fragment.parts]

    @property
    def num_trainers(self) -> int:
        """The number of peers whose recent deltas are known."""
        return len(self._history)

    def retain_only(self, trainers: Collection[PeerId]) -> None:
        """Drops the history of all peers not in `trainers`, excluding them from the median."""
        for bound in self.outlier_bounds:
            bound.retain_only(trainers)
        for peer in self._history.keys() - set(trainers):
            del self._history[peer]
        for peer in self._newest_round.keys() - set(trainers):
            del self._newest_round[peer]

    def record_round(self, senders: Collection[PeerId]) -> dict[PeerId, int]:
        """Advances the round counter and returns each sender's delta age in rounds (at least 1).

        A delta that spans several rounds is stale, because faster trainers have already made much
        of the same progress. Dividing its weight by its age is FedAsync's polynomial discount with
        exponent 1 (arXiv 1903.03934, section 5.2). A trainer's first delta has age 1.
        """
        previous = self._num_rounds
        self._num_rounds += 1
        ages = {peer: self._num_rounds - self._newest_round.get(peer, previous) for peer in senders}
        self._newest_round |= dict.fromkeys(senders, self._num_rounds)
        return ages

    def clip(
        self,
        deltas: Mapping[PeerId, WeightedDelta],
        allowed: Collection[PeerId] = (),
        personal: Collection[PeerId] = (),
        slow: Collection[PeerId] = (),
        *,
        limits_personal: bool = False,
    ) -> ClippedDeltas:
        """Returns a round's deltas with clipped weights and token counts.

        Args:
            deltas: The deltas, keyed by sender.
            allowed: The peers that are exempt from clipping. They are still included in the median.
            personal: The peers that joined with a personal invite.
            slow: The peers whose deltas cover fewer tokens. They are left out of the median if
                enough others remain, because a slow majority would get all other deltas clipped.
            limits_personal: Whether `max_personal_norm` applies.
        """
        part_stats, directions_N = self._measure(deltas)
        for peer, measured_parts in part_stats.items():
            self._history.setdefault(peer, deque(maxlen=HISTORY_SIZE)).append(measured_parts)
        cosine_sums = self._cosine_sums(deltas, part_stats, directions_N)

        parts = []
        for index in range(len(self.fragment.parts)):
            by_peer = {peer: part_stats[peer][index] for peer in deltas}
            caps = _influence_caps(deltas, cosine_sums[index])
            votes = self._votes(index, slow)
            max_norm = max_personal_norm(len(votes)) if limits_personal else math.inf
            max_norms = {peer: max_norm for peer in deltas if peer in personal}
            parts.append(self._weigh_tokens(index, by_peer, votes, caps, allowed, max_norms))

        clipped = {}
        for peer, delta in deltas.items():
            weights = tuple(part.weights[peer] for part in parts)
            fractions = tuple(part.fractions.get(peer, 1.0) for part in parts)
            kept_weight = delta.age * sum(map(operator.mul, weights, fractions, strict=True))
            claims = [
                delta.tokens[index] for index, part in enumerate(part_stats[peer]) if part.norm
            ]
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
        deltas: Mapping[PeerId, _PartStats],
        histories: Sequence[Sequence[_PartStats]],
        caps: Mapping[PeerId, float],
        allowed: Collection[PeerId],
        personal: Mapping[PeerId, float],
    ) -> _PartWeights:
        """Computes the clipped aggregation weights for one fragment part."""
        if len(histories) >= MIN_VOTERS:
            votes = [history[-1] for history in histories]
            part = self.fragment.parts[index]
            return _clip_tokens(part, deltas, votes, caps, self.max_weight, allowed, personal)

        # There are too few trainers for a median norm, so weight by token count. Cap the count so
        # that a peer that has trained alone for a long time cannot dominate the update.
        counts = [vote.num_tokens for vote in chain.from_iterable(histories)]
        max_tokens = self.max_weight * median_high(counts or [0])
        tokens = {peer: delta.num_tokens for peer, delta in deltas.items()}
        weights = {}
        for peer, delta in deltas.items():
            capped_tokens = (
                delta.num_tokens if peer in allowed else min(delta.num_tokens, max_tokens)
            )
            weights[peer] = capped_tokens / delta.age if delta.has_trained else 0.0
        return _PartWeights(tokens, weights)

    def _votes(self, index: int, slow: Collection[PeerId]) -> list[list[_PartStats]]:
        """Returns each voter's recent non-zero deltas for a part, omitting voters with none."""
        histories = {}
        for peer, history in self._history.items():
            if trained := [parts[index] for parts in history if parts[index].has_trained]:
                histories[peer] = trained
        regular = [history for peer, history in histories.items() if peer not in slow]
        return regular if len(regular) >= MIN_VOTERS else list(histories.values())

    def _measure(
        self, deltas: Mapping[PeerId, WeightedDelta]
    ) -> tuple[dict[PeerId, list[_PartStats]], Tensor]:
        """Returns per-part statistics of each delta and the sum of delta / |delta|, fp32 [N]."""
        part_stats: dict[PeerId, list[_PartStats]] = {}
        directions_N = torch.zeros(self.fragment.num_elements)
        for peer, delta in deltas.items():
            part_stats[peer] = []
            parts = split_into_parts(delta.delta, self.fragment)
            pairs = zip(parts, self._split(directions_N), strict=True)
            for index, (values, directions_n) in enumerate(pairs):
                norms_T = tensor_norms(values, self.fragment.parts[index])
                part = _PartStats(delta.tokens[index], norms_T, delta.age)
                part_stats[peer].append(part)
                if part.has_trained:
                    values.add_to(directions_n, 1 / part.norm)
        return part_stats, directions_N

    def _cosine_sums(
        self,
        deltas: Mapping[PeerId, WeightedDelta],
        part_stats: Mapping[PeerId, list[_PartStats]],
        directions_N: Tensor,
    ) -> list[dict[PeerId, float]]:
        """Returns, per part, each delta's summed cosine similarity with the other deltas."""
        sums: list[dict[PeerId, float]] = [{} for _ in self.fragment.parts]
        if len(self._history) < MIN_VOTERS:
            return sums
        for peer, delta in deltas.items():
            parts = split_into_parts(delta.delta, self.fragment)
            pairs = zip(parts, self._split(directions_N), strict=True)
            for index, (values, directions_n) in enumerate(pairs):
                part = part_stats[peer][index]
                if part.has_trained:
                    self_similarity = 1.0
                    sums[index][peer] = values.dot(directions_n) / part.norm - self_similarity
        return sums

    def _split(self, values_N: Tensor) -> tuple[Tensor, ...]:
        return torch.split(values_N, [part.num_elements for part in self.fragment.parts])


def _influence_caps(
    peers: Collection[PeerId], cosine_sums: Mapping[PeerId, float]
) -> dict[PeerId, float]:
    """Returns each delta's maximum influence, based on its similarity to the other deltas."""
    caps = dict.fromkeys(peers, MAX_INFLUENCE)
    for peer, (advantage, others_mean_cosine) in compare_directions(cosine_sums).items():
        agreement = advantage / max(abs(others_mean_cosine), COSINE_NOISE)
        caps[peer] = MAX_INFLUENCE ** min(max(2 * agreement, -1.0), 1.0)
    return caps


def compare_directions(cosine_sums: Mapping[PeerId, float]) -> dict[PeerId, tuple[float, float]]:
    """Compares the direction of each delta with the directions of the other deltas.

    Args:
        cosine_sums: Each delta's summed cosine similarity with the other deltas.

    Returns:
        An (advantage, baseline) pair per peer. The baseline is the mean cosine similarity among the
        other deltas. The advantage is the peer's mean cosine similarity with the other deltas,
        minus min(baseline, 0).
    """
    num_others = len(cosine_sums) - 1
    total = sum(cosine_sums.values())
    results = {}
    for peer, peer_sum in cosine_sums.items() if num_others else ():
        peer_mean_cosine = peer_sum / num_others
        others_mean_cosine = (total - 2 * peer_sum) / max(1, num_others * (num_others - 1))
        # Near an optimum, deltas from different data are all negatively correlated. Subtract this
        # baseline so that they are not treated as outliers.
        results[peer] = (peer_mean_cosine - min(others_mean_cosine, 0.0), others_mean_cosine)
    return results


def _clip_tokens(
    part: Fragment,
    deltas: Mapping[PeerId, _PartStats],
    votes: Collection[_PartStats],
    caps: Mapping[PeerId, float],
    max_weight: float,
    allowed: Collection[PeerId],
    personal: Mapping[PeerId, float],
) -> _PartWeights:
    """Lowers each weight until the delta's influence is within its cap.

    `personal` has the norm limit of each peer with a personal invite, relative to the median norm.
    """
    median_tokens = median_low(vote.num_tokens for vote in votes)
    reference = ReferenceNorm.from_norms(part, [vote.norms_T for vote in votes])
    max_tokens = int(max_weight * median_tokens)
    clipped_tokens = {}
    for peer, delta in deltas.items():
        clipped_tokens[peer] = (
            delta.num_tokens if peer in allowed else min(delta.num_tokens, max_tokens)
        )

    trained = [peer for peer, delta in deltas.items() if delta.has_trained]
    full_weights = {peer: clipped_tokens[peer] / deltas[peer].age for peer in trained}
    weights = dict.fromkeys(deltas, 0.0)
    fractions = {}
    total_influence = 0.0
    for peer in trained:
        if peer in allowed:
            weights[peer] = full_weights[peer]
            continue
        length = reference.ratio(deltas[peer].norms_T)
        protected_length = 0.0
        if peer in personal:
            counted_length = length * (clipped_tokens[peer] / deltas[peer].num_tokens)
            protected_length = min(counted_length, personal[peer])
        max_length = max(MAX_LENGTH_RATIO, protected_length)
        is_alone = len(trained) == 1  # a single delta is bounded by `step_fraction` instead
        if length > max_length and not is_alone:
            fractions[peer] = max_length / length
            length = max_length
        # If the organiser has raised `max_weight`, the cap grows with the peer's token count.
        max_influence = caps[peer] * max(median_tokens, clipped_tokens[peer] / MAX_INFLUENCE)
        max_tokens_by_influence = max(
            max_influence / length, clipped_tokens[peer] * (protected_length / length)
        )
        weights[peer] = min(clipped_tokens[peer], max_tokens_by_influence) / deltas[peer].age
        if length > protected_length:
            total_influence += weights[peer] * length

    # The weights are later divided by their sum, so a round's only delta would always get weight 1.
    # If the sum is below `min_weight`, the whole step is therefore scaled down instead.
    min_weight: float = min(median_tokens, sum(full_weights.values()))
    # Reporting very few tokens must not let a peer apply a delta with a very large norm.
    min_weight = max(min_weight, total_influence / (MAX_INFLUENCE * len(deltas)))
    step_fraction = min(1.0, sum(weights.values()) / min_weight) if min_weight else 1.0
    return _PartWeights(clipped_tokens, weights, step_fraction, fractions)
