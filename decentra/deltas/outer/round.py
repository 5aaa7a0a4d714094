"""One round of one fragment: clip the deltas, take the outer step, encode the update.

No I/O, no clock, no randomness. A reducer and `decentra simulate` both call `reduce_round`.

Shapes: N elements of a fragment, n of a part of it, S state vectors of the outer optimizer.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from statistics import fmean

import torch
from torch import Tensor

from decentra.config import Manifest
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.clipping import (
    NOTABLE_FRACTION,
    ClippedDeltas,
    Clipper,
    WeightedDelta,
    parts_of,
)
from decentra.deltas.outer.encoding import EncodedUpdate, encode_update
from decentra.deltas.outer.optimizers import Mean, OuterOptimizer, PeerDelta
from decentra.deltas.outer.slices import SliceDelta, kept_fractions
from decentra.ids import BUFFER_MODULES, PeerId


@dataclass(frozen=True)
class SliceRound:
    """The log's facts about a round of slices.

    Attributes:
        steps: See `SliceDelta.num_steps`.
        progress: The fraction of the run's budget that is done.
        is_last: The run ends with this round.
    """

    steps: Mapping[PeerId, float]
    progress: float
    is_last: bool


@dataclass(frozen=True)
class Round:
    """Everything that an update depends on, apart from its deltas. That includes no weights.

    Attributes:
        manifest: The run.
        fragment: The fragment.
        optimizer: The outer optimizer.
        bounds: In a sync run, the facts by which deltas are compared with each other. Otherwise the
            history of the trainers' deltas, to which `reduce_round` adds.
        limit: The longest update that the log allows.
        allowed: The peers whose deltas the organiser lets count without clipping.
        active_fraction: If trainers take turns, the fraction of them whose turn it is.
        residual: The packet of what the codec left out of the previous update.
        state_SN: The optimizer's state, fp32; None at first.
    """

    manifest: Manifest
    fragment: Fragment
    optimizer: OuterOptimizer
    bounds: SliceRound | Clipper
    limit: Magnitude | None = None
    allowed: Collection[PeerId] = ()
    active_fraction: float = 1.0
    residual: bytes = b""
    state_SN: Tensor | None = None

    @property
    def is_last(self) -> bool:
        """Whether it is the last round of a sync run."""
        return isinstance(self.bounds, SliceRound) and self.bounds.is_last


@dataclass(frozen=True)
class RoundResult:
    """The outcome of `reduce_round`.

    Attributes:
        update: The update, and the next round's residual.
        deltas: The deltas, with what clipping left of each.
        state_SN: The optimizer's state for the next round.
    """

    update: EncodedUpdate
    deltas: Mapping[PeerId, WeightedDelta]
    state_SN: Tensor


def reduce_round(current: Round, deltas: Mapping[PeerId, WeightedDelta]) -> RoundResult:
    """Makes a round's update.

    Args:
        current: The round.
        deltas: At least one, in the order in which they are added.

    Raises:
        TrainingError: The step is not finite.
    """
    clipped = _clip(current, deltas)
    old_state_SN = current.state_SN
    if old_state_SN is None:
        num_vectors = current.optimizer.num_state_vectors
        old_state_SN = torch.zeros(num_vectors, current.fragment.num_elements)
    state_SN = old_state_SN.clone()
    update = encode_update(
        current.fragment,
        current.manifest,
        _take_step(current, clipped.deltas, state_SN),
        clipped.deltas,
        residual=current.residual,
        step_fraction=clipped.step_fraction,
        limit=current.limit,
        is_last=current.is_last,
    )
    # Trainers send the rest of a shortened step again, and the state must not count it twice.
    state_SN.lerp_(old_state_SN, 1 - update.step_fraction)

    counted = clipped.deltas
    if update.step_fraction < NOTABLE_FRACTION * clipped.step_fraction:
        counted = {peer: replace(delta, is_clipped=True) for peer, delta in counted.items()}
    return RoundResult(update, counted, state_SN)


def _clip(current: Round, deltas: Mapping[PeerId, WeightedDelta]) -> ClippedDeltas:
    if isinstance(current.bounds, SliceRound):
        return ClippedDeltas(_clip_slices(current, current.bounds, deltas))
    if current.manifest.is_pretraining:  # in fine-tuning, a slow peer's data is as important
        ages = current.bounds.record_round(deltas)
        # A trainer that sends out of turn must not seem fresher than those that wait for theirs.
        min_age = round(1 / current.active_fraction)
        deltas = {peer: replace(deltas[peer], age=max(ages[peer], min_age)) for peer in deltas}
    if current.manifest.outer.clipping:
        return current.bounds.clip(deltas, current.allowed)
    return ClippedDeltas(dict(deltas))


def _clip_slices(
    current: Round, slices: SliceRound, deltas: Mapping[PeerId, WeightedDelta]
) -> dict[PeerId, WeightedDelta]:
    fragment = current.fragment
    is_trusting = not current.manifest.outer.clipping
    is_buffer = fragment.module in BUFFER_MODULES
    peak_lr = None if is_trusting or is_buffer else current.manifest.inner_lr
    parts = {peer: parts_of(delta.delta, fragment) for peer, delta in deltas.items()}
    kept_by_part = []
    for index, part in enumerate(fragment.parts):
        in_part = {}
        for peer in deltas:
            is_unbounded = is_trusting or peer in current.allowed
            in_part[peer] = SliceDelta(parts[peer][index], slices.steps[peer], is_unbounded)
        kept_by_part.append(kept_fractions(part, in_part, peak_lr, slices.progress))

    bounded = {}
    for peer, delta in deltas.items():
        fractions = tuple(kept[peer] for kept in kept_by_part)
        bounded[peer] = replace(
            delta,
            weights=(max(1, slices.steps[peer]),) * len(fractions),
            fractions=fractions,
            is_clipped=fmean(fractions) < NOTABLE_FRACTION,
        )
    return bounded


def _take_step(current: Round, deltas: Mapping[PeerId, WeightedDelta], state_SN: Tensor) -> Tensor:
    """Returns the step, fp32 [N]. Each expert of the fragment has weights of its own."""
    fragment = current.fragment
    # Buffers are not learnt, and a longer step could make a variance negative.
    optimizer = Mean() if fragment.module in BUFFER_MODULES else current.optimizer
    if current.is_last:
        optimizer = optimizer.for_last_round()
    parts = {peer: parts_of(delta.delta, fragment) for peer, delta in deltas.items()}

    step_N = torch.zeros(fragment.num_elements)
    for index, (start, length) in enumerate(fragment.spans):
        total_weight = sum(delta.weight(index) for delta in deltas.values())
        counted = [
            PeerDelta(parts[peer][index], delta.weight(index) / total_weight, delta.kept(index))
            for peer, delta in deltas.items()
            if delta.weight(index)
        ]
        if counted:
            span = slice(start, start + length)
            step_n = optimizer.step(fragment.parts[index], counted, state_SN[:, span])
            step_N[span].add_(step_n, alpha=current.active_fraction)
    return step_N
