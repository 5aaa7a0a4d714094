"""The rules by which a guest's delta is judged against the members', on a public dataset.

Keys cost nothing, so any number of guests may collude. On a public dataset, all honest deltas are a
common signal plus independent noise, and the members' deltas show how much of each to expect. Every
threshold is relative to the members, because cosines shrink with the size of the model.

| rule | what it stops | function |
|---|---|---|
| length | long deltas, and false token counts | `length_scales`, `plausible_tokens` |
| agreement | reversed, random or replayed deltas | `AgreementRecords` |
| copies | one delta, or one push, under many keys | `copy_shares` |
| mean length | many deltas that are all somewhat long | `mean_length_scale` |
| concentration | noise in a direction to which the loss is sensitive | `concentration_factor` |
| drift | a small push that every round repeats | `limit_drift` |

`guests.PartJudge` applies them in this order. In this module, weights are in units of an average
member's weight, and a *length* is a norm divided by the members' mean norm. This module is
deterministic and performs no I/O.

Shapes: G guests, T tensors per part, n elements per part, O outputs and I inputs of a matrix.
"""

import math
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.deltas.outer.norms import TINY

# ---------------------------------------------------------------- Length

MAX_LENGTH = 2.0
MIN_LENGTH = 1e-6  # A shorter delta counts as zero, because its norm may have underflowed.
LENGTH_SLACK = 1.25  # A delta may claim a member's tokens if it is shorter by at most this factor.


def length_scales(norms_GT: Tensor, member_norms_T: Tensor) -> Tensor:
    """Returns the factors that bound each tensor to `MAX_LENGTH` times the members', [G, T]."""
    scales_GT = (MAX_LENGTH * member_norms_T / norms_GT.clamp_min(TINY)).clamp_max(1)
    is_measurable_G1 = norms_GT.norm(dim=1, keepdim=True) >= MIN_LENGTH * member_norms_T.norm()
    return scales_GT.where(is_measurable_G1, 0)


def plausible_tokens(lengths_G: Tensor, max_weight: float) -> Tensor:
    """Returns the most tokens that deltas of these lengths may claim, relative to a member's, [G].

    A delta is mostly a random walk, so its squared norm grows with its tokens.
    """
    return (LENGTH_SLACK * lengths_G).square().clamp_max(max_weight)


# ---------------------------------------------------------------- Agreement

# A guest's trust rises from 0 to 1 between these agreements. Below the first, its noise would cost
# more than its signal gains.
MIN_AGREEMENT, FULL_AGREEMENT = 0.25, 0.7
MAX_AGREEMENT = 1.5  # A guest cannot save up agreement for a later attack.
SCORE_SMOOTHING = 0.3  # The weight of a delta in its sender's moving average,
TENSOR_SMOOTHING = 0.15  # and in that of each tensor, whose cosine is noisier.
# A delta with agreement a adds more noise than signal to the mean of two members once its weight
# times its length exceeds 4 a / (2 - a^2). This factor times a^2 stays below that.
USEFUL_WEIGHT = 3.2


@dataclass(frozen=True)
class AgreementRecords:
    """The moving averages of the guests' agreement with the members.

    A guest's *agreement* is the mean cosine of its delta with the members', divided by the cosine
    between two members, so an honest guest has about 1. The direction of the last update is removed
    from the members' deltas first, because anyone can copy it. A cosine is a sum over the tensors,
    and each tensor's summand is its *contribution*.

    Attributes:
        num_deltas_G: The number of deltas that each guest has sent.
        score_G: Its agreement. It starts at 0, so a new key has to earn its weight.
        contributions_GT: The contributions to its agreement.
        expected_GT: The members' contributions, averaged over the same rounds.
    """

    num_deltas_G: Tensor
    score_G: Tensor
    contributions_GT: Tensor
    expected_GT: Tensor

    @staticmethod
    def from_rows(rows: list[Tensor | None], num_tensors: int) -> AgreementRecords:
        """Returns the records of guests with these results of `to_rows`, or None for a new one."""
        empty = torch.zeros(2 + 2 * num_tensors, dtype=torch.float64)
        table = torch.stack([empty if row is None else row for row in rows])
        return AgreementRecords(table[:, 0], table[:, 1], *table[:, 2:].chunk(2, dim=1))

    def to_rows(self) -> list[Tensor]:
        """Returns one vector for each guest."""
        columns = [self.num_deltas_G, self.score_G, self.contributions_GT, self.expected_GT]
        return [row.clone() for row in torch.column_stack(columns)]

    def updated(self, contributions_GT: Tensor, expected_T: Tensor) -> AgreementRecords:
        """Returns the records after a round with these contributions of guests and members."""
        agreement_G = contributions_GT.sum(dim=1).clamp_max(MAX_AGREEMENT)
        return AgreementRecords(
            self.num_deltas_G + 1,
            self.score_G.lerp(agreement_G, SCORE_SMOOTHING),
            self.contributions_GT.lerp(contributions_GT, TENSOR_SMOOTHING),
            self.expected_GT.lerp(expected_T, TENSOR_SMOOTHING),
        )

    def tensor_trust(self, noise_T: Tensor) -> Tensor:
        """Returns a factor for each tensor, which is 1 from half the expected contribution, [G, T].

        Args:
            noise_T: The standard deviation of a random delta's contribution in one round.
        """
        noise_T = noise_T * math.sqrt(TENSOR_SMOOTHING)
        required_GT = (self.expected_GT.clamp_min(0) + noise_T) / 2
        return ((self.contributions_GT + noise_T) / required_GT.clamp_min(TINY)).clamp(0, 1)

    def is_new(self) -> Tensor:
        """Returns whether each guest's score is still held down by its start at 0, [G]."""
        return self.num_deltas_G <= 1 / SCORE_SMOOTHING


def trust(agreement_G: Tensor) -> Tensor:
    """Returns the fraction of its weight that a guest with this agreement gets, [G]."""
    return ((agreement_G - MIN_AGREEMENT) / (FULL_AGREEMENT - MIN_AGREEMENT)).clamp(0, 1)


def useful_weight(agreement_G: Tensor, lengths_G: Tensor) -> Tensor:
    """Returns the largest weight at which a delta adds more signal than noise, [G]."""
    return USEFUL_WEIGHT * agreement_G.clamp_min(0).square() / lengths_G.clamp_min(TINY)


# ---------------------------------------------------------------- Copies

COPY_PENALTY = 3.0  # What colluders share does more harm than as much independent noise.
COPY_TOLERANCE = 0.15  # Relative to the expected overlap.


def copy_shares(overlaps_G: Tensor, member_overlaps_G: Tensor, agreement_G: Tensor) -> Tensor:
    """Returns the fraction of its weight that each guest keeps, [G].

    Honest noise averages out, but what colluders have in common adds up. Guests that resemble each
    other more than they resemble the members therefore share one weight.

    Args:
        overlaps_G: Each guest's *overlap*, the weighted sum of its cosines with the other guests.
        member_overlaps_G: The overlap that a member has with the same guests.
        agreement_G: Each guest's agreement. One with more signal than a member overlaps more.
    """
    expected_G = member_overlaps_G * agreement_G.clamp(1, MAX_AGREEMENT)
    excess_G = (overlaps_G - expected_G - COPY_TOLERANCE * expected_G.abs()).clamp_min(0)
    return 1 / (1 + COPY_PENALTY * excess_G)


# ---------------------------------------------------------------- Mean length

MAX_MEAN_LENGTH = 1.2  # If most deltas are longer, the outer step overshoots.


def mean_length_scale(weights_G: Tensor, lengths_G: Tensor, num_members: int) -> float:
    """Returns the factor for all guests that bounds the mean length of the round's deltas."""
    max_total = MAX_MEAN_LENGTH * (float(weights_G.sum()) + num_members)
    return min(1.0, (max_total - num_members) / float(weights_G @ lengths_G))


# ---------------------------------------------------------------- Concentration

# The strongest direction of a square matrix of noise is twice as strong as a typical one.
MAX_CONCENTRATION = 2.5
NUM_POWER_ITERATIONS = 3


def concentration_factor(guests: Tensor, members: Tensor) -> float:
    """Returns the factor for the guests' weight in one tensor, given both mean deltas.

    Noise of an ordinary length does harm if it all lies in one direction to which the loss is
    sensitive. The factor is below 1 if the guests' largest singular value is far above the members'
    response to its singular vectors.
    """
    if guests.ndim < 2 or not guests.numel():
        return 1.0
    guests_OI, members_OI = guests.flatten(1), members.flatten(1)
    row_norms_O = torch.linalg.vector_norm(guests_OI, dim=1)
    right_I = guests_OI[row_norms_O.argmax()]
    for _ in range(NUM_POWER_ITERATIONS):
        left_O = F.normalize(guests_OI @ F.normalize(right_I, dim=0, eps=TINY), dim=0, eps=TINY)
        right_I = left_O @ guests_OI
    singular_value = float(right_I.norm())
    if singular_value <= TINY:
        return 1.0
    response = min(
        float((members_OI @ right_I).norm()) / singular_value, float((left_O @ members_OI).norm())
    )
    # Guests that are longer in all other directions may be so in this one too.
    guests_rest = float(row_norms_O.norm()) ** 2 - singular_value**2
    members_rest = float(members.flatten() @ members.flatten()) - response**2
    length = math.sqrt(max(1.0, guests_rest / max(members_rest, TINY)))
    return min(1.0, MAX_CONCENTRATION * length * response / singular_value) ** 2


# ---------------------------------------------------------------- Drift

DRIFT_DECAY = 0.8
MAX_DRIFT = 3.0  # For a single weight, in units of the RMS of a member's delta.


def limit_drift(push_n: Tensor, drift_n: Tensor, members_n: Tensor, member_rms: float) -> float:
    """Removes the part of the guests' push that continues their earlier ones, in one tensor.

    A small push that every round repeats would add up, unnoticed in any cosine. Without that part,
    the drift stays as small as with independent noise.

    Args:
        push_n: How far the guests move the round's mean from the members' mean. It is modified.
        drift_n: The sum of the earlier pushes, decayed by `DRIFT_DECAY`. The push is added to it.
        members_n: The members' mean.
        member_rms: The RMS of a member's delta.

    Returns:
        The fraction of the push's squared norm that remains.
    """
    before_n = drift_n.float()
    pushed_squares = float(push_n @ push_n)
    repeated = max(0.0, float(push_n @ before_n) / max(float(before_n @ before_n), TINY))
    lowest, highest = torch.aminmax(members_n)
    limit = MAX_DRIFT * member_rms + max(-float(lowest), float(highest))
    after_n = push_n.add_(before_n, alpha=1 - repeated).clamp_(-limit, limit)
    drift_n.copy_(after_n)
    torch.sub(after_n, before_n, out=push_n)
    return min(1.0, float(push_n @ push_n) / pushed_squares) if pushed_squares > TINY else 1.0
