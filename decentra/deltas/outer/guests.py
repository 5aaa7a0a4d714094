"""Judges the guests' deltas of one part by the rules in `guest_rules`, and remembers past rounds.

The rules need the usual cosine between two members. Once two have trained the dense weights in the
same round after the first, one member per part is enough.

A guest earns tokens only for what reaches the update. This module is deterministic and performs no
I/O.

Shapes: G guests, T tensors per part, n elements per part.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import compress
from statistics import median

import torch
from torch import Tensor

from decentra.deltas.compression.batch import inner_products, weighted_sum
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer import guest_rules as rules
from decentra.deltas.outer.history import History, by_peer, with_prefix
from decentra.deltas.outer.inputs import PartDelta
from decentra.deltas.outer.norms import TINY, tensor_norms, tensor_sizes
from decentra.deltas.outer.optimizers import PeerDelta
from decentra.deltas.outer.reference import Reference
from decentra.deltas.verdicts import Verdict
from decentra.ids import FragmentId, PeerId

# With one member, an expert is assumed to have this fraction of the dense weights' cosine.
EXPERT_COSINE_FRACTION = 0.5
USUAL_SMOOTHING = 0.5  # The weight of a round in the moving average of the members' cosine.
NOISE_SIGMAS = 2.0  # A round's cosine may fall short by so many standard deviations.
MIN_COUNTED = 0.25  # A delta of which a rule leaves less than this fraction earns no tokens.
FULL_CREDIT = 0.5  # Honest deltas lose some weight by chance, so this fraction earns all tokens.
MIN_TOKENS = 0.025  # A delta that may claim less than this fraction of a member's is too short.


def expected_cosine(fragment: FragmentId, known: Mapping[FragmentId, float]) -> float | None:
    """Returns the cosine that two members' deltas of a fragment should have, if that is known.

    Args:
        fragment: The fragment.
        known: The latest `Aggregator.member_cosine` of each dense fragment that has had one.
    """
    if fragment in known:
        return known[fragment]
    return EXPERT_COSINE_FRACTION * median(known.values()) if known else None


@dataclass(frozen=True)
class Judgement:
    """The outcome for the guests' deltas of one part.

    Attributes:
        delta: One delta that stands for all guests that count, in the members' unit of weight.
        verdicts: Whether each guest counts.
        tokens: The tokens that each guest has earned.
    """

    delta: PeerDelta | None
    verdicts: dict[PeerId, Verdict]
    tokens: dict[PeerId, int]


@dataclass(frozen=True)
class _Guests:
    """The guests' deltas after the rule for lengths.

    Attributes:
        packets: The deltas as they were received.
        scales_GT: The factors that bound each tensor's norm.
        norms_GT: The bounded norms.
    """

    packets: list[DecodedPacket]
    scales_GT: Tensor
    norms_GT: Tensor

    @property
    def norms_G(self) -> Tensor:
        return self.norms_GT.square().sum(dim=1).sqrt().clamp_min(TINY)

    @property
    def to_unit_GT(self) -> Tensor:
        """The factors that turn each packet into the unit vector of its bounded delta."""
        return self.scales_GT / self.norms_G[:, None]


@dataclass(frozen=True)
class _Scores:
    """The results of the rule for agreement.

    Attributes:
        agreement_G: Each guest's agreement in this round.
        proven_G: The lower of that, with an allowance for noise, and its moving average.
        tensor_trust_GT: A further factor for its weight in each tensor.
        is_promising_G: Whether it is new, and agrees in this round.
    """

    agreement_G: Tensor
    proven_G: Tensor
    tensor_trust_GT: Tensor
    is_promising_G: Tensor


class PartJudge:
    """Judges the guests' deltas of one part.

    Args:
        part: A fragment, or one expert in a fragment.
        max_weight: The cap on a guest's weight, as a multiple of a member's.

    Attributes:
        usual_T: The moving average of `Reference.cosines_T`, or None until two members have met.
    """

    def __init__(self, part: Fragment, max_weight: float) -> None:
        self.usual_T: Tensor | None = None
        self._part = part
        self._sizes = tensor_sizes(part)
        self._root_sizes_T = torch.tensor(self._sizes, dtype=torch.float64).clamp_min(1).sqrt()
        self._max_weight = max_weight
        self._records: dict[PeerId, Tensor] = {}  # rows of `AgreementRecords`
        self._drift_n: Tensor | None = None

    def observe(self, members: Reference) -> None:
        """Updates the members' usual cosine."""
        if members.cosines_T is not None:
            before_T = members.cosines_T if self.usual_T is None else self.usual_T
            self.usual_T = before_T.lerp(members.cosines_T, USUAL_SMOOTHING)

    def judge(
        self,
        deltas: Mapping[PeerId, PartDelta],
        members: Reference,
        num_waits: Mapping[PeerId, int],
        member_cosine: float | None,
    ) -> Judgement | None:
        """Judges a round's guests. Returns None if the members' usual cosine is unknown.

        Args:
            deltas: The guests' deltas. There is at least one.
            members: The members of the same round.
            num_waits: The rounds for which the host has kept each guest waiting.
            member_cosine: The cosine to assume if two members have never sent this part together.
        """
        if self.usual_T is not None:
            usual_T = self.usual_T
        elif members.cosines_T is not None:
            usual_T = members.cosines_T
        elif member_cosine is not None:
            usual_T = member_cosine * members.shares_T
        else:
            return None

        guests = self._bound_lengths(deltas.values(), members)
        lengths_G = guests.norms_G / members.norm
        claimed_G = _column(delta.num_tokens for delta in deltas.values())
        plausible_G = members.num_tokens * rules.plausible_tokens(lengths_G, self._max_weight)
        believed_G = claimed_G.minimum(plausible_G)
        full_weights_G = believed_G / _column(each.age for each in deltas.values()) / members.weight

        scores = self._score(list(deltas), guests, members, usual_T)
        weights_G = rules.trust(scores.proven_G) * full_weights_G
        weights_G = weights_G.minimum(rules.useful_weight(scores.proven_G, lengths_G))
        shares_G = self._share_among_copies(guests, weights_G, scores, members)
        weights_G *= shares_G
        delta, passed_T = self._average(guests, weights_G, scores.tensor_trust_GT, members)
        verdicts = _verdicts(believed_G / members.num_tokens, scores, shares_G, members)

        # A delta that had to wait for its turn contains the work of all rounds since the last one.
        num_rounds_G = _column(1 + num_waits.get(peer, 0) for peer in deltas)
        earned_G = claimed_G.minimum(plausible_G * num_rounds_G) * _credit(
            weights_G / full_weights_G.clamp_min(TINY),
            scores.tensor_trust_GT @ (passed_T * members.shares_T),
        )
        tokens = {
            peer: round(earned) if verdict is Verdict.COUNTS else 0
            for peer, verdict, earned in zip(deltas, verdicts, earned_G.tolist(), strict=True)
        }
        return Judgement(delta, dict(zip(deltas, verdicts, strict=True)), tokens)

    def retain_only(self, guests: Collection[PeerId]) -> None:
        """Forgets all other guests, who start on probation if they return."""
        for peer in self._records.keys() - set(guests):
            del self._records[peer]

    def state_dict(self) -> History:
        """Returns what the judge remembers."""
        vectors = {"usual": self.usual_T, "drift": self._drift_n}
        known = {name: vector.clone() for name, vector in vectors.items() if vector is not None}
        return known | with_prefix("records", self._records)

    def load_state_dict(self, history: History) -> None:
        """Restores the result of `state_dict`."""
        self.usual_T = history.get("usual")
        self._drift_n = history["drift"].clone() if "drift" in history else None
        self._records = by_peer("records", history)

    def _bound_lengths(self, deltas: Collection[PartDelta], members: Reference) -> _Guests:
        packets = [delta.values for delta in deltas]
        norms_GT = torch.stack([tensor_norms(packet, self._part) for packet in packets])
        scales_GT = rules.length_scales(norms_GT, members.norms_T)
        return _Guests(packets, scales_GT, scales_GT * norms_GT)

    def _score(
        self, peers: list[PeerId], guests: _Guests, members: Reference, usual_T: Tensor
    ) -> _Scores:
        """Applies the rule for agreement, and records the round."""
        noise = NOISE_SIGMAS / math.sqrt(len(members.deltas) * self._part.num_elements)
        usual = max(float(usual_T.sum()), noise / 2)
        products_GT = inner_products(guests.packets, members.novel_n, self._sizes)
        contributions_GT = guests.to_unit_GT * products_GT / usual
        agreement_G = contributions_GT.sum(dim=1)

        rows = [self._records.get(peer) for peer in peers]
        records = rules.AgreementRecords.from_rows(rows, len(self._sizes))
        records = records.updated(contributions_GT, usual_T / usual)
        self._records.update(zip(peers, records.to_rows(), strict=True))
        return _Scores(
            agreement_G,
            proven_G=records.score_G.minimum(agreement_G + noise / usual),
            tensor_trust_GT=records.tensor_trust(members.shares_T / self._root_sizes_T / usual),
            is_promising_G=records.is_new() & (agreement_G > rules.MIN_AGREEMENT),
        )

    def _share_among_copies(
        self, guests: _Guests, weights_G: Tensor, scores: _Scores, members: Reference
    ) -> Tensor:
        """Applies the rule for copies, and returns the factor for each weight, [G]."""
        counts_G = weights_G > TINY
        if counts_G.sum() < 2:
            return torch.ones_like(weights_G)
        weights_GT = weights_G[:, None] * scores.tensor_trust_GT
        total_n = weighted_sum(guests.packets, weights_GT * guests.to_unit_GT, self._sizes)
        with_total_GT = guests.to_unit_GT * inner_products(guests.packets, total_n, self._sizes)
        with_itself_GT = weights_GT * (guests.norms_GT / guests.norms_G[:, None]).square()
        overlaps_G = (with_total_GT - with_itself_GT).sum(dim=1)
        member_overlaps_G = float(members.direction_n @ total_n) * (1 - weights_G / weights_G.sum())
        shares_G = rules.copy_shares(overlaps_G, member_overlaps_G, scores.agreement_G)
        return shares_G.where(counts_G, 1.0)

    def _average(
        self, guests: _Guests, weights_G: Tensor, tensor_trust_GT: Tensor, members: Reference
    ) -> tuple[PeerDelta | None, Tensor]:
        """Averages the guests, and applies the rules for their mean.

        Returns:
            The guests' joint delta, and the fraction of each tensor that these rules let pass, [T].
        """
        weights_GT = weights_G[:, None] * tensor_trust_GT
        if weights_GT.max() <= TINY:
            return None, torch.ones_like(members.norms_T)
        num_members = len(members.deltas)
        scale = rules.mean_length_scale(weights_G, guests.norms_G / members.norm, num_members)
        normalised_GT = weights_GT / weights_GT.sum(dim=0).clamp_min(TINY)
        guests_n = weighted_sum(
            guests.packets, scale * guests.scales_GT * normalised_GT, self._sizes
        )
        members_n = members.mean(self._part)

        unconcentrated_T = self._limit_concentration(guests_n, members_n)
        weights_GT *= unconcentrated_T
        weights_T = weights_GT.sum(dim=0)
        pushes_n = guests_n.sub_(members_n)
        fractions_T = weights_T / (weights_T + num_members)
        undrifted_T = self._limit_drift(pushes_n, fractions_T, members_n, members)
        delta = _joint_delta(pushes_n, weights_GT, members_n, members)
        return delta, scale * unconcentrated_T * undrifted_T

    def _limit_concentration(self, guests_n: Tensor, members_n: Tensor) -> Tensor:
        """Returns the factor for the guests' weight in each tensor, given both means, [T]."""
        pairs = zip(
            slot_views(guests_n, self._part), slot_views(members_n, self._part), strict=True
        )
        return _column(rules.concentration_factor(ours, theirs) for (_, ours), (_, theirs) in pairs)

    def _limit_drift(
        self, differences_n: Tensor, fractions_T: Tensor, members_n: Tensor, members: Reference
    ) -> Tensor:
        """Turns the differences between the two means into the guests' pushes, in place.

        Args:
            differences_n: The guests' mean minus the members' mean.
            fractions_T: The guests' fraction of the round's weight.
            members_n: The members' mean.
            members: The members of the round.

        Returns:
            The fraction of each tensor's push that the rule for drift lets pass, [T].
        """
        if self._drift_n is None:
            self._drift_n = torch.zeros_like(members_n, dtype=torch.bfloat16)
        vectors = (differences_n, self._drift_n, members_n)
        passed = []
        for push, drift, mean, fraction, rms in zip(
            *(vector.split_with_sizes(self._sizes) for vector in vectors),
            fractions_T.tolist(),
            (members.norms_T / self._root_sizes_T).tolist(),
            strict=True,
        ):
            push.mul_(fraction)
            drift.mul_(rules.DRIFT_DECAY)
            passed.append(
                rules.limit_drift(push, drift, mean, rms) if fraction and len(push) else 1
            )
        return _column(passed)


def _joint_delta(
    pushes_n: Tensor, weights_GT: Tensor, members_n: Tensor, members: Reference
) -> PeerDelta | None:
    """Returns one delta that adds the guests' pushes to the members' mean, which it overwrites.

    The guests' weight differs between tensors, but an outer optimizer gets one weight per delta.
    This delta has the largest of these weights, and values that make up for it in other tensors.
    """
    weights_T = weights_GT.sum(dim=0)
    weight = float(weights_T.max())
    if weight <= TINY:
        return None
    num_members = len(members.deltas)
    values_n = members_n.add_(pushes_n, alpha=(weight + num_members) / weight)
    heaviest_member = max(each.weight for each in members.deltas) / members.weight
    largest_T = weights_GT.amax(dim=0).clamp_min(heaviest_member) / (weights_T + num_members)
    values = DecodedPacket(len(values_n), segments=((0, values_n),))
    return PeerDelta(values, weight * members.weight, largest_weights=largest_T.tolist())


def _column(values: Iterable[float]) -> Tensor:
    return torch.tensor(list(values), dtype=torch.float64)


def _verdicts(
    tokens_G: Tensor, scores: _Scores, copy_shares_G: Tensor, members: Reference
) -> list[Verdict]:
    """Returns the first check that each guest fails. `tokens_G` is relative to a member's."""
    is_distrusted_G = rules.trust(scores.proven_G) < MIN_COUNTED
    has_few_tensors_G = scores.tensor_trust_GT @ members.shares_T < MIN_COUNTED
    failures = {
        Verdict.COPIES: copy_shares_G < MIN_COUNTED,
        Verdict.TOO_SHORT: tokens_G < MIN_TOKENS,
        Verdict.ON_PROBATION: is_distrusted_G & scores.is_promising_G,
        Verdict.DISAGREES: is_distrusted_G | has_few_tensors_G,
    }
    rows = torch.stack(list(failures.values()), dim=1).tolist()
    return [next(compress(failures, row), Verdict.COUNTS) for row in rows]


def _credit(weight_fractions_G: Tensor, passed_G: Tensor) -> Tensor:
    """Returns the fraction of its tokens that each guest earns, [G].

    Args:
        weight_fractions_G: The fraction of its full weight that each guest has kept.
        passed_G: The fraction of its delta that the rules for single tensors have let pass.
    """
    reached_G = (weight_fractions_G * passed_G).where(passed_G >= MIN_COUNTED, 0)
    return (reached_G / FULL_CREDIT).clamp_max(1)
