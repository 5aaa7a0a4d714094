"""The rules by which a guest's delta is judged against the members', on a public dataset.

A *member* has a personal invite, and a *guest* a shared or open one. Keys cost nothing, so any
number of guests may collude. On a public dataset, all honest deltas are a common signal plus
independent noise, and the members' deltas show how much of each to expect. Every threshold is
relative to them, because cosines shrink with the size of the model.

1. **Length.** Each tensor of a guest's delta is scaled to at most `MAX_LENGTH_RATIO` times the
   members' norm, and all guests are scaled down if most are long. A delta's weight is bounded by
   its length, whatever tokens it claims.
2. **Agreement.** A guest's agreement is its cosine with the members' deltas, from which the
   direction of the last update is removed, because anyone can copy it. The guest counts as far as
   both this round's agreement and its moving average reach the agreement between two members. The
   moving average is also checked for each tensor. A long delta needs more agreement for its weight.
3. **Copies.** Honest noise averages out, but what colluders have in common adds up. A guest that
   resembles the sum of the other guests more than a member does shares its weight with them.
4. **Drift.** A small push that every round repeats would add up, unnoticed in any cosine. The judge
   therefore accumulates the difference between the guests and the members. It removes the part of
   a new difference that continues this drift, so that the drift stays as small as with independent
   noise. It also limits the drift of each single weight.
5. **Concentration.** Noise of an ordinary length does harm if it all lies in one direction to which
   the loss is sensitive. The guests lose their weight in a matrix if their strongest singular
   direction is far stronger than the members' deltas are in that direction.

The cost is linear in the size of the deltas. The rules apply to each *part*, which is one MoE
expert or a fragment without experts. This module is deterministic and performs no I/O.

Shapes: N elements per fragment, n elements per part, T tensors per part, G guests, O outputs and
I inputs of a matrix.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from statistics import fmean

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.clipping import WeightedDelta
from decentra.deltas.outer.outliers import TINY
from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId

MAX_LENGTH_RATIO = 2.0
MAX_MEAN_LENGTH = 1.2  # Of all deltas. If most are longer, the outer step overshoots.
LENGTH_SLACK = 1.25  # A delta has its full weight if it is shorter than a member's by this factor.
# A guest's weight rises from nothing to its full value between these fractions of the members'
# agreement. Below the first, its noise would cost more than its signal gains.
TRUSTED_AGREEMENTS = (0.25, 0.7)
# A delta with agreement a adds more noise than signal to the mean of two members once its weight
# times its length exceeds 4 a / (2 - a^2). This factor times a^2 stays below that.
USEFUL_WEIGHT = 3.2
MAX_AGREEMENT = 1.5  # A guest cannot save up agreement for a later attack.
SCORE_SMOOTHING = 0.3  # The weight of a delta in its sender's moving average,
TENSOR_SMOOTHING = 0.15  # and in that of each tensor, whose cosine is noisier.
USUAL_SMOOTHING = 0.5
NOISE_SIGMAS = 2.0
COPY_PENALTY = 3.0  # What colluders share does more harm than as much independent noise.
COPY_TOLERANCE = 0.15  # Relative to what a member shares with the guests.
DRIFT_DECAY = 0.8
MAX_DRIFT = 3.0  # In units of the RMS of a member's delta.
# The strongest direction of a square matrix of noise is twice as strong as a typical one.
MAX_CONCENTRATION = 2.5
NUM_POWER_ITERATIONS = 3
MIN_COUNTED_WEIGHT = 0.25  # Below this fraction of its possible weight, a delta earns no tokens.


@dataclass(frozen=True)
class GuestMean:
    """The guests' contribution to one part.

    Attributes:
        values_n: For each tensor, the weighted mean of the guests' bounded deltas.
        weights_T: Their total weight in each tensor, in the unit of the members' weights.
        largest_T: The largest weight of a single guest in each tensor.
    """

    values_n: Tensor
    weights_T: Tensor
    largest_T: Tensor


@dataclass
class Guest:
    """A guest's delta of one part while it is being judged. Weights are relative to a member's.

    Attributes:
        tensors: The delta as it was received.
        scales_T: The factors that bound each tensor's norm.
        norm: The norm after that.
        num_tokens: The tokens that it claims, as far as its length makes them plausible.
        full_weight: The weight for those tokens.
        weight: What the rules leave of that.
        trust_T: A further factor for each tensor.
        agreement: Its agreement with the members in this round, relative to their own.
    """

    tensors: list[DecodedPacket]
    scales_T: Tensor
    norm: float
    num_tokens: float
    full_weight: float
    weight: float = 0.0
    trust_T: Tensor = field(default_factory=lambda: torch.ones(1))
    agreement: float = 0.0
    verdict: Verdict = Verdict.NO_REFERENCE

    @property
    def earned_tokens(self) -> int:
        """The tokens that count for the budget. Half of the full weight earns all of them."""
        if self.verdict is not Verdict.COUNTS:
            return 0
        return round(self.num_tokens * min(1.0, 2 * self.weight / self.full_weight))

    def dots(self, other_n: Tensor) -> Tensor:
        """Returns the inner product of each bounded tensor with that of `other_n`, [T]."""
        others = other_n.split_with_sizes([tensor.num_elements for tensor in self.tensors])
        dots = [tensor.dot(other) for tensor, other in zip(self.tensors, others, strict=True)]
        return self.scales_T * torch.tensor(dots, dtype=torch.float64)

    def add_to(self, total_n: Tensor, weights_T: Tensor) -> None:
        totals = total_n.split_with_sizes([tensor.num_elements for tensor in self.tensors])
        factors = (weights_T * self.scales_T).tolist()
        for tensor, total, factor in zip(self.tensors, totals, factors, strict=True):
            if factor:
                tensor.add_to(total, factor)


@dataclass
class _Record:
    """The moving averages of a guest's agreement in one part, relative to the members' own."""

    score: float = 0.0
    num_deltas: int = 0
    found_T: Tensor | float = 0.0
    expected_T: Tensor | float = 0.0


@dataclass(frozen=True)
class Members:
    """What the members' deltas of one part show.

    Attributes:
        mean_n: Their weighted mean.
        direction_n: The mean of their unit vectors.
        fresh_n: The same without the last update's direction.
        norms_T: The mean norm of each tensor.
        agreement_T: Each tensor's summand of the mean agreement of two members. None with one.
        weights: Their aggregation weights.
        num_tokens: The mean tokens in their deltas.
    """

    mean_n: Tensor
    direction_n: Tensor
    fresh_n: Tensor
    norms_T: Tensor
    agreement_T: Tensor | None
    weights: list[float]
    num_tokens: float

    @property
    def norm(self) -> float:
        return float(self.norms_T.norm())


class PartJudge:
    """Judges the guests' deltas of one part, and remembers the earlier rounds."""

    def __init__(self, part: Fragment, max_weight: float) -> None:
        self.usual_T: Tensor | None = None  # a moving average of `Members.agreement_T`
        self.records: dict[PeerId, _Record] = {}
        self._sizes = [slot.size for slot in part.slots]
        self._sizes_T = torch.tensor(self._sizes, dtype=torch.float64).clamp_min(1)
        self._spans = [(slot.offset, slot.size) for slot in part.slots]
        self._part = part
        self._max_weight = max_weight
        self._drift_n: Tensor | None = None

    def measure(
        self, deltas: Collection[tuple[DecodedPacket, WeightedDelta]], index: int, last_n: Tensor
    ) -> Members | None:
        """Returns the statistics of the members' deltas, or None if none has trained the part."""
        mean_n, direction_n, own_n = torch.zeros(3, len(last_n))
        last_n = last_n / last_n.norm().clamp_min(TINY)
        weights, norms, tokens = [], [], []
        self_products_T = torch.zeros_like(self._sizes_T)
        for values, delta in deltas:
            norms_T = values.norms(self._sizes)
            norm = float(norms_T.norm())
            if not delta.weight(index) or norm <= TINY:
                continue
            weights.append(delta.weight(index))
            norms.append(delta.kept(index) * norms_T)
            tokens.append(delta.tokens[index])
            values.add_to(mean_n, weights[-1] * delta.kept(index))
            values.add_to(direction_n, 1 / norm)
            values.add_to(own_n.zero_(), 1 / norm)
            self_products_T += self._sums(own_n.sub_(last_n, alpha=float(own_n @ last_n)).square_())
        if not weights:
            return None
        count = len(weights)
        fresh_n = direction_n.sub(last_n, alpha=float(direction_n @ last_n))
        agreement_T = None
        if count > 1:
            agreement_T = (self._sums(fresh_n.square()) - self_products_T) / (count * (count - 1))
            before_T = agreement_T if self.usual_T is None else self.usual_T
            self.usual_T = before_T.lerp(agreement_T, USUAL_SMOOTHING)
        return Members(
            mean_n.div_(sum(weights)),
            direction_n.div_(count),
            fresh_n.div_(count),
            torch.stack(norms).mean(dim=0),
            agreement_T,
            weights,
            fmean(tokens),
        )

    def bound(self, values: DecodedPacket, num_tokens: int, age: int, members: Members) -> Guest:
        """Applies the rule for lengths."""
        norms_T = values.norms(self._sizes)
        scales_T = (MAX_LENGTH_RATIO * members.norms_T / norms_T.clamp_min(TINY)).clamp_max(1)
        norm = float((scales_T * norms_T).norm())
        by_length = (LENGTH_SLACK * norm / members.norm) ** 2
        plausible = min(num_tokens, min(by_length, self._max_weight) * members.num_tokens)
        full_weight = plausible / age / fmean(members.weights)
        return Guest(values.split(self._spans), scales_T, norm, plausible, full_weight)

    def check_agreement(
        self, peer: PeerId, guest: Guest, members: Members, usual_T: Tensor
    ) -> None:
        """Sets a guest's weight by the rule for agreement."""
        noise = NOISE_SIGMAS / math.sqrt(len(members.weights) * len(members.mean_n))
        usual = max(float(usual_T.sum()), noise / 2)
        found_T = guest.dots(members.fresh_n) / max(guest.norm, TINY) / usual
        guest.agreement = float(found_T.sum())

        record = self.records.setdefault(peer, _Record())
        record.num_deltas += 1
        record.score += SCORE_SMOOTHING * (min(guest.agreement, MAX_AGREEMENT) - record.score)
        record.found_T += TENSOR_SMOOTHING * (found_T - record.found_T)
        record.expected_T += TENSOR_SMOOTHING * (usual_T / usual - record.expected_T)

        low, high = TRUSTED_AGREEMENTS
        agreement = min(record.score, guest.agreement + noise / usual)
        trust = min(max((agreement - low) / (high - low), 0.0), 1.0)
        useful = USEFUL_WEIGHT * max(agreement, 0.0) ** 2 * members.norm / max(guest.norm, TINY)
        guest.weight = min(trust * guest.full_weight, useful)
        shares_T = (members.norms_T / members.norm).square()
        noise_T = shares_T / self._sizes_T.sqrt() / usual * math.sqrt(TENSOR_SMOOTHING)
        expected_T = torch.as_tensor(record.expected_T).clamp_min(0)
        trust_T = (record.found_T + noise_T) / (expected_T / 2 + noise_T / 2).clamp_min(TINY)
        guest.trust_T = trust_T.clamp(0, 1)

        guest.verdict = Verdict.COUNTS
        if guest.num_tokens < MIN_COUNTED_WEIGHT / 10 * members.num_tokens:
            guest.verdict = Verdict.TOO_SHORT
        elif trust < MIN_COUNTED_WEIGHT:
            is_new = record.num_deltas <= 1 / SCORE_SMOOTHING and guest.agreement > low
            guest.verdict = Verdict.ON_PROBATION if is_new else Verdict.DISAGREES

    def share_weights(self, guests: Collection[Guest], members: Members) -> None:
        """Lowers the weights by the rule for copies."""
        total_n = torch.zeros_like(members.mean_n)
        for guest in guests:
            guest.add_to(total_n, guest.weight / guest.norm * guest.trust_T)
        total_weight = sum(guest.weight for guest in guests)
        with_members = float(members.direction_n @ total_n)
        shares = []
        for guest in guests:
            own_T = (guest.scales_T * self._tensor_norms(guest) / guest.norm).square()
            own = guest.weight * float((guest.trust_T * own_T).sum())
            with_others = float(guest.dots(total_n).sum()) / guest.norm - own
            expected = with_members * (1 - guest.weight / total_weight)
            expected *= min(max(guest.agreement, 1.0), MAX_AGREEMENT)
            excess = max(0.0, with_others - expected - COPY_TOLERANCE * abs(expected))
            shares.append(1 / (1 + COPY_PENALTY * excess))
        for guest, share in zip(guests, shares, strict=True):
            guest.weight *= share
            if share < MIN_COUNTED_WEIGHT:
                guest.verdict = Verdict.COPIES

    def average(self, guests: Collection[Guest], members: Members) -> GuestMean:
        """Returns the guests' mean, after the rules for concentration and drift."""
        weights_GT = torch.stack([guest.weight * guest.trust_T for guest in guests])
        weights_T = weights_GT.sum(dim=0)
        total_weight = sum(guest.weight for guest in guests) + len(members.weights)
        total_length = sum(guest.weight * guest.norm for guest in guests) / members.norm
        scale = min(1.0, (MAX_MEAN_LENGTH * total_weight - len(members.weights)) / total_length)
        mean_n = torch.zeros_like(members.mean_n)
        for guest, own_T in zip(guests, weights_GT, strict=True):
            guest.add_to(mean_n, scale * own_T / weights_T.clamp_min(TINY))

        views = (slot_views(each, self._part) for each in (mean_n, members.mean_n))
        trust_T = torch.tensor(
            [_trust_in_matrix(own, anchor) for (_, own), (_, anchor) in zip(*views, strict=True)]
        )
        weights_GT, weights_T = trust_T * weights_GT, trust_T * weights_T

        if self._drift_n is None:
            self._drift_n = torch.zeros_like(mean_n, dtype=torch.bfloat16)
        fractions_T = weights_T / (weights_T + len(members.weights))
        limits_T = MAX_DRIFT * members.norms_T / self._sizes_T.sqrt()
        vectors = (mean_n, members.mean_n, self._drift_n)
        for values, anchor, stored, fraction, limit in zip(
            *(vector.split_with_sizes(self._sizes) for vector in vectors),
            fractions_T.tolist(),
            limits_T.tolist(),
            strict=True,
        ):
            stored.mul_(DRIFT_DECAY)
            if fraction and len(values):
                limit += float(anchor.abs().max())
                before = stored.float()
                push = (values - anchor).mul_(fraction)
                repeated = (push @ before / (before @ before).clamp_min(TINY)).clamp_min(0)
                drift = push.sub_(before, alpha=float(repeated)).add_(before)
                stored.copy_(drift.clamp_(-limit, limit))
                torch.add(anchor, drift.sub_(before), alpha=1 / fraction, out=values)
        unit = fmean(members.weights)
        return GuestMean(mean_n, unit * weights_T, unit * weights_GT.amax(dim=0))

    def _tensor_norms(self, guest: Guest) -> Tensor:
        return torch.cat([tensor.norms([tensor.num_elements]) for tensor in guest.tensors])

    def _sums(self, values_n: Tensor) -> Tensor:
        return torch.stack(
            [values.sum() for values in values_n.split_with_sizes(self._sizes)]
        ).double()


def _trust_in_matrix(guests: Tensor, members: Tensor) -> float:
    """Returns the factor for the guests' weight in a tensor, by the rule for concentration."""
    if guests.ndim < 2 or not guests.any():
        return 1.0
    guests_OI, members_OI = guests.flatten(1), members.flatten(1)
    right_I = guests_OI[guests_OI.norm(dim=1).argmax()]
    for _ in range(NUM_POWER_ITERATIONS):
        left_O = F.normalize(guests_OI @ F.normalize(right_I, dim=0, eps=TINY), dim=0, eps=TINY)
        right_I = left_O @ guests_OI
    strength = max(float(right_I.norm()), TINY)
    usual = float(min((members_OI @ right_I).norm() / strength, (left_O @ members_OI).norm()))
    other_squares = float(guests_OI.square().sum()) - strength**2
    usual_squares = float(members_OI.square().sum()) - usual**2
    length = math.sqrt(max(1.0, other_squares / max(usual_squares, TINY)))
    return min(1.0, MAX_CONCENTRATION * length * usual / strength) ** 2
