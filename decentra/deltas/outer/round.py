"""Runs one round for one fragment: clips the deltas, takes the outer step, encodes the update.

Terms:
- part: one expert in a fragment of experts, and otherwise the entire fragment.

`reduce_round` is called by the reducer and by `decentra simulate`. This module is deterministic and
performs no I/O.

Shapes: N elements per fragment, n elements per part, S state vectors of the outer optimizer.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

import torch
from torch import Tensor

from decentra.config.rules import AggregationRules, CodecRules
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.clipping import (
    ClippedDeltas,
    Clipper,
    WeightedDelta,
    split_into_parts,
)
from decentra.deltas.outer.encoding import EncodedUpdate, encode_update
from decentra.deltas.outer.guest_rules import GuestMean
from decentra.deltas.outer.guests import GuestJudge
from decentra.deltas.outer.optimizers import Mean, OuterOptimizer, PeerDelta
from decentra.deltas.outer.outliers import NOTABLE_FRACTION, OutlierBound
from decentra.deltas.outer.slices import SliceDelta, clip_factors, protected_fractions
from decentra.ids import BUFFER_MODULES, PeerId


@dataclass(frozen=True)
class SliceRound:
    """The step counts and training progress of one round of a sync run.

    Attributes:
        steps: The number of local steps that each peer is credited with in this round.
        progress: The completed fraction of the run's training budget.
        is_last: Whether this is the final round of the run.
        total_steps: The number of steps that each peer declares for the whole run. By default,
            they are equal.
        established: The peers for which `outliers.is_established` holds.
        num_rounds: The number of rounds among which `total_steps` are divided.
    """

    steps: Mapping[PeerId, float]
    progress: float
    is_last: bool
    total_steps: Mapping[PeerId, int] = field(default_factory=dict)
    established: Collection[PeerId] = ()
    num_rounds: int = 1

    def uncapped_steps(self) -> dict[PeerId, float]:
        """Returns the steps that each peer makes in this round, before `outer.max_weight`."""
        return {
            peer: credited and max(credited, self.total_steps.get(peer, 0) // self.num_rounds)
            for peer, credited in self.steps.items()
        }


@dataclass(frozen=True)
class Round:
    """All inputs of an outer step except the deltas. The model weights are not needed.

    Attributes:
        rules: The rules for clipping and weighting the deltas.
        codecs: The codecs of the deltas and the update.
        fragment: The fragment to update.
        optimizer: The outer optimizer.
        bounds: The inputs for clipping: the round's metadata in a sync run, or a `Clipper` in an
            async run. `reduce_round` modifies the `Clipper`'s delta history in place.
        limit: The maximum norm of the update. The host rejects a larger update.
        allowed: The peers that the organiser has exempted from clipping.
        personal: The peers that joined with a personal (single-use) invite.
        num_trainers: The number of trainers that have joined the run, whatever they train.
        slow: The trainers that the host has classified as slow.
        active_fraction: The fraction of trainers scheduled for this round (partial participation).
        residual: The encoded compression error of the previous update, for error feedback.
        state_SN: The optimizer state, fp32, or None before the first step.
        judge: In a run that judges its guests, their history. `reduce_round` modifies it in place.
        guests: The senders that `judge` judges.
    """

    rules: AggregationRules
    codecs: CodecRules
    fragment: Fragment
    optimizer: OuterOptimizer
    bounds: SliceRound | Clipper
    limit: Magnitude | None = None
    allowed: Collection[PeerId] = ()
    personal: Collection[PeerId] = ()
    num_trainers: int = 1
    slow: Collection[PeerId] = ()
    active_fraction: float = 1.0
    residual: bytes = b""
    state_SN: Tensor | None = None
    judge: GuestJudge | None = None
    guests: Collection[PeerId] = ()

    @property
    def is_last(self) -> bool:
        """Whether this is the final round of a sync run."""
        return isinstance(self.bounds, SliceRound) and self.bounds.is_last

    @property
    def protected(self) -> Collection[PeerId]:
        """The peers that are not clipped for having different data."""
        return self.personal if self.rules.spares_personal_and_slow else ()

    @property
    def non_voters(self) -> Collection[PeerId]:
        """The peers whose deltas do not define the usual delta."""
        return self.slow if self.rules.spares_personal_and_slow else ()


@dataclass(frozen=True)
class RoundResult:
    """The result of `reduce_round`.

    Attributes:
        update: The encoded update, including the residual for the next round.
        deltas: The deltas with their weights and scale factors after clipping.
        state_SN: The optimizer state for the next round.
    """

    update: EncodedUpdate
    deltas: Mapping[PeerId, WeightedDelta]
    state_SN: Tensor


def reduce_round(current: Round, deltas: Mapping[PeerId, WeightedDelta]) -> RoundResult:
    """Computes a round's update from its deltas.

    Args:
        current: The round's settings and state.
        deltas: The deltas by sender, of which one is not a guest's. They are summed in this order.

    Raises:
        TrainingError: If the outer step contains infinite or NaN values.
    """
    deltas = _with_ages(current, deltas)
    guests = {peer: delta for peer, delta in deltas.items() if peer in current.guests}
    clipped = _clip(current, {peer: deltas[peer] for peer in deltas if peer not in guests})
    if current.rules.bounds_outliers:
        clipped = replace(clipped, deltas=_bound_outliers(current, clipped.deltas))
    guest_means: Sequence[GuestMean | None] = [None] * len(current.fragment.parts)
    if current.judge is not None:
        guest_means, guests = current.judge.judge(current.fragment, clipped.deltas, guests)
    old_state_SN = current.state_SN
    if old_state_SN is None:
        num_vectors = current.optimizer.num_state_vectors
        old_state_SN = torch.zeros(num_vectors, current.fragment.num_elements)
    state_SN = old_state_SN.clone()
    update = encode_update(
        current.fragment,
        current.codecs,
        _outer_step(current, clipped.deltas, guest_means, state_SN),
        clipped.deltas,
        residual=current.residual,
        step_fraction=clipped.step_fraction,
        limit=current.limit,
        is_last=current.is_last,
    )
    if current.judge is not None:
        current.judge.record_update(current.fragment.id, update.packet)
        all_tokens = zip(update.tokens, *(guest.tokens for guest in guests.values()), strict=True)
        update = replace(update, tokens=tuple(map(sum, all_tokens)))
    # If the step was clipped, trainers add the remainder to their next deltas (error feedback).
    # Scale the optimizer state's change equally, so that momentum does not count it twice.
    state_SN.lerp_(old_state_SN, 1 - update.step_fraction)

    # The limit on the update blames a trainer only if there is no other to compare it with. It also
    # binds when all deltas are long, as after an outage of the host, and then only delays them.
    clipped_deltas = clipped.deltas
    is_alone = isinstance(current.bounds, Clipper) and current.bounds.num_trainers == 1
    if is_alone and update.step_fraction < NOTABLE_FRACTION * clipped.step_fraction:
        clipped_deltas = {
            peer: replace(delta, is_clipped=True) for peer, delta in clipped_deltas.items()
        }
    return RoundResult(update, clipped_deltas | guests, state_SN)


def _with_ages(
    current: Round, deltas: Mapping[PeerId, WeightedDelta]
) -> Mapping[PeerId, WeightedDelta]:
    """Adds the rounds since each sender's previous delta, if the run discounts stale deltas."""
    if isinstance(current.bounds, SliceRound) or not current.rules.discounts_stale_deltas:
        return deltas
    ages = current.bounds.record_round(deltas)
    # The minimum stops a trainer from gaining weight by sending ahead of schedule.
    min_age = round(1 / current.active_fraction)
    return {peer: replace(deltas[peer], age=max(ages[peer], min_age)) for peer in deltas}


def _clip(current: Round, deltas: Mapping[PeerId, WeightedDelta]) -> ClippedDeltas:
    if isinstance(current.bounds, SliceRound):
        return ClippedDeltas(_clip_slices(current, current.bounds, deltas))
    if current.rules.clips_deltas:
        return current.bounds.clip(
            deltas,
            current.allowed,
            current.protected,
            current.non_voters,
            limits_personal=not current.rules.bounds_outliers,
        )
    return ClippedDeltas(dict(deltas))


def _clip_slices(
    current: Round, slices: SliceRound, deltas: Mapping[PeerId, WeightedDelta]
) -> dict[PeerId, WeightedDelta]:
    fragment = current.fragment
    is_clipping_disabled = not current.rules.clips_deltas
    is_buffer = fragment.module in BUFFER_MODULES
    peak_lr = None if is_clipping_disabled or is_buffer else current.rules.peak_lr
    parts = {peer: split_into_parts(delta.delta, fragment) for peer, delta in deltas.items()}
    protectable = protected_fractions({peer: slices.total_steps.get(peer, 1) for peer in deltas})
    factors_by_part = []
    for index, part in enumerate(fragment.parts):
        part_deltas = {}
        for peer in deltas:
            is_unbounded = is_clipping_disabled or peer in current.allowed
            protected = protectable[peer] if peer in current.protected else 0.0
            part_deltas[peer] = SliceDelta(
                parts[peer][index], slices.steps[peer], is_unbounded, protected
            )
        factors = clip_factors(
            part,
            part_deltas,
            peak_lr,
            slices.progress,
            limits_personal=not current.rules.bounds_outliers,
        )
        factors_by_part.append(factors)

    clipped_deltas = {}
    for peer, delta in deltas.items():
        fractions = tuple(factors[peer] for factors in factors_by_part)
        clipped_deltas[peer] = replace(
            delta,
            weights=(max(1, slices.steps[peer]),) * len(fractions),
            fractions=fractions,
            is_clipped=fmean(fractions) < NOTABLE_FRACTION,
        )
    return clipped_deltas


def _bound_outliers(
    current: Round, deltas: Mapping[PeerId, WeightedDelta]
) -> dict[PeerId, WeightedDelta]:
    """Lowers the scale factors and weights of the deltas that exceed the limit of `outliers`."""
    steps: Mapping[PeerId, float]
    if isinstance(current.bounds, SliceRound):
        established = current.bounds.established
        bounds = [OutlierBound(part, set(established)) for part in current.fragment.parts]
        steps = current.bounds.uncapped_steps()
    else:
        bounds = current.bounds.outlier_bounds
        steps = {peer: delta.num_steps for peer, delta in deltas.items()}
    parts = {
        peer: split_into_parts(delta.delta, current.fragment) for peer, delta in deltas.items()
    }
    scales_by_part = [
        bound.scales(
            {peer: parts[peer][index] for peer in deltas},
            steps,
            current.rules.plausible_step,
            has_other_peers=current.num_trainers > 1,
        )
        for index, bound in enumerate(bounds)
    ]

    bounded = dict(deltas)
    for peer in deltas.keys() - set(current.allowed):
        delta = deltas[peer]
        scales = list(enumerate(part_scales[peer] for part_scales in scales_by_part))
        fractions = tuple(min(delta.kept(index), scale**2) for index, scale in scales)
        bounded[peer] = replace(
            delta,
            weights=tuple(delta.weight(index) * scale for index, scale in scales),
            fractions=fractions,
            is_clipped=delta.is_clipped or fmean(fractions) < NOTABLE_FRACTION,
        )
    return bounded


def _outer_step(
    current: Round,
    deltas: Mapping[PeerId, WeightedDelta],
    guest_means: Sequence[GuestMean | None],
    state_SN: Tensor,
) -> Tensor:
    """Returns the outer step, fp32 [N]. Deltas are weighted separately for each expert."""
    fragment = current.fragment
    # `nn.Module` buffers use a plain mean: a larger step could make a BatchNorm variance negative.
    optimizer = Mean() if fragment.module in BUFFER_MODULES else current.optimizer
    if current.is_last:
        optimizer = optimizer.for_last_round()
    parts = {peer: split_into_parts(delta.delta, fragment) for peer, delta in deltas.items()}

    step_N = torch.zeros(fragment.num_elements)
    for index, (start, _) in enumerate(fragment.spans):
        part_deltas = [
            PeerDelta(parts[peer][index], delta.weight(index), delta.kept(index))
            for peer, delta in deltas.items()
            if delta.weight(index)
        ]
        for unit, offset, unit_deltas in _units(
            fragment.parts[index], part_deltas, guest_means[index]
        ):
            span = slice(start + offset, start + offset + unit.num_elements)
            step_n = optimizer.step(unit, _normalised(unit_deltas), state_SN[:, span])
            step_N[span].add_(step_n, alpha=current.active_fraction)
    return step_N


def _units(
    part: Fragment, deltas: list[PeerDelta], guests: GuestMean | None
) -> Iterator[tuple[Fragment, int, list[PeerDelta]]]:
    """Yields the pieces of a part that take an outer step, each with its offset and its deltas.

    The guests' weight differs between tensors, and the outer gain must follow it.
    """
    if guests is None:
        if deltas:
            yield part, 0, deltas
        return
    for index, (tensor, slot) in enumerate(zip(part.tensors, part.slots, strict=True)):
        span = [(slot.offset, slot.size)]
        own = [replace(delta, sent=delta.sent.split(span)[0]) for delta in deltas]
        if weight := float(guests.weights_T[index]):
            values = guests.values_n[slot.offset : slot.offset + slot.size]
            mean = DecodedPacket(slot.size, segments=((0, values),))
            own.append(PeerDelta(mean, weight, largest_weight=float(guests.largest_T[index])))
        yield tensor, slot.offset, own


def _normalised(deltas: Sequence[PeerDelta]) -> list[PeerDelta]:
    total = sum(delta.weight for delta in deltas)
    return [
        replace(
            delta,
            weight=delta.weight / total,
            largest_weight=delta.largest_weight and delta.largest_weight / total,
        )
        for delta in deltas
    ]
