"""Bounds a delta that is far longer than the other peers', as after a mistyped learning rate.

The rule is the same in both modes, and for any number of peers. A delta's *usual
norm* is the median norm of the other peers' deltas, adjusted to its number of local steps. With k
other peers, its *limit* is the larger of:

- `max(3, 2 k)` times the usual norm. Near the optimum the deltas sum to zero, so the delta of the
  only peer with different data is as long as all others together.
- A *plausible norm*, which follows from the learning rate or from the width of the layers. Norms
  alone cannot tell one peer that moves too far from one that hardly moves. This floor decides, so
  a peer with a tiny delta does not throttle the others. The further the first limit lies below it,
  the likelier it is that the others hardly move, so it grows by the square root of that ratio.

A delta that *mirrors* the others contains nothing but their negation (see `_mirror_degrees`). Its
limit has no floor, and is k / 2 times the usual norm, or at least 1.5 times. When training has
converged, the delta of the only peer with different data may be a mirror too. The factor is
therefore 1.5 k for an *established* peer, whose deltas have once passed three rounds in a row.

A delta that exceeds its limit by a factor of 1 / s is scaled by s ** 2, and its aggregation weight
by s. Clipping it to the limit would still let it outweigh all other deltas. Its influence instead
tends to zero, as with a redescending M-estimator, and the excess is discarded.

The rule is applied per *part*, which is either one MoE expert or a fragment without experts. This
module is deterministic and performs no I/O.

Shapes: n elements per part (see `Fragment.parts`), T tensors per part.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import groupby, islice

import torch
from torch import Tensor

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.history import History, by_peer, with_prefix
from decentra.deltas.outer.norms import TINY
from decentra.ids import BUFFER_MODULES, PeerId

# The delta norm grows as steps**0.75, between a random walk (0.5) and a straight line (1).
STEPS_EXPONENT = 0.75
MIN_TOLERANCE = 3.0
# The norms of single tensors and of buffers vary more between honest peers than a part's norm.
TENSOR_TOLERANCE = 5.0
# A large, but not unusual optimizer step, relative to the weights' scale of 1 / sqrt(fan-in).
RELATIVE_STEP = 0.03
MAX_BENEFIT = 10.0  # the most by which tiny deltas of the other peers raise the plausible norm
PLAUSIBLE_BUFFER_CHANGE = 1.0  # the statistics of normalised activations are of this order
MIRROR_TOLERANCE = 1.5
NUM_PROBATION_ROUNDS = 3
# A delta is reported as clipped only if it retains less than this fraction of its weight.
NOTABLE_FRACTION = 0.6
# A negated delta has a resemblance of about 1. That of an honest peer with other classes starts at
# 0, and approaches the lower of these values as training converges.
MIRROR_RESEMBLANCES = (0.6, 0.8)
MIN_CORRELATION = 0.02  # smaller correlations between deltas are treated as noise
MIN_MIRROR_DELTAS = 3  # two deltas that mirror each other have no majority


@dataclass(frozen=True)
class DeltaSize:
    """The norm of each tensor of a delta, float64 [T], and the delta's number of local steps."""

    norms_T: Tensor
    num_steps: float

    @cached_property
    def norm(self) -> float:
        """The norm of the whole delta."""
        return float(self.norms_T.norm())

    @property
    def norm_per_step(self) -> float:
        """The norm that the delta would have after one step."""
        return self.norm / growth(self.num_steps)


@dataclass
class OutlierBound:
    """Compares the deltas of one part with each other, and with those of earlier rounds.

    The earlier rounds matter if a round has a single delta with steps.

    Attributes:
        part: A fragment, or one expert in a fragment.
        established: The established peers. `scales` adds to them.
    """

    part: Fragment
    established: set[PeerId] = field(default_factory=set)
    _num_passed_rounds: dict[PeerId, int] = field(default_factory=dict)
    # The latest delta of each trainer, ordered from oldest to newest.
    _sizes: dict[PeerId, DeltaSize] = field(default_factory=dict)

    def retain_only(self, trainers: Collection[PeerId]) -> None:
        """Forgets the other peers, unless the last trainer would then have no reference."""
        for peer in [peer for peer in self._sizes if peer not in trainers]:
            if len(self._sizes) > 2:
                del self._sizes[peer]
                self._num_passed_rounds.pop(peer, None)

    def state_dict(self) -> History:
        """Returns what the bound remembers."""
        rows = {}
        for peer, size in self._sizes.items():
            counts = [
                size.num_steps,
                self._num_passed_rounds.get(peer, 0),
                peer in self.established,
            ]
            rows[peer] = torch.cat([torch.tensor(counts, dtype=torch.float64), size.norms_T])
        return with_prefix("sizes", rows)

    def load_state_dict(self, history: History) -> None:
        """Restores the result of `state_dict`."""
        rows = by_peer("sizes", history)
        self._sizes = {peer: DeltaSize(row[3:], float(row[0])) for peer, row in rows.items()}
        self._num_passed_rounds = {peer: int(row[1]) for peer, row in rows.items()}
        self.established = {peer for peer, row in rows.items() if row[2]}

    def scales(
        self,
        deltas: Mapping[PeerId, DecodedPacket],
        sizes: Mapping[PeerId, DeltaSize],
        plausible_step: float | None = None,
        *,
        has_other_peers: bool = False,
    ) -> dict[PeerId, float]:
        """Records a round's deltas, and returns each one's factor s, which is 1 within the limit.

        Args:
            deltas: The part's deltas, keyed by sender.
            sizes: Their norms and steps. A delta without steps is the compression error of earlier
                ones. It is bounded, but is no reference for the others.
            plausible_step: The RMS by which a healthy optimizer step may change the weights. By
                default, it is estimated from the width of the part's layers.
            has_other_peers: Whether the run has other trainers. If none has sent this part, a delta
                is then bounded as if theirs were tiny.
        """
        sizes = {peer: size for peer, size in sizes.items() if size.norm > TINY}
        for peer, size in sizes.items():
            if size.num_steps:
                self._sizes.pop(peer, None)
                self._sizes[peer] = size

        ranked = sorted(self._sizes, key=lambda peer: self._sizes[peer].norm_per_step)
        scales = dict.fromkeys(deltas, 1.0)
        mirror_scales = {}
        for peer, size in sizes.items():
            others = [other for other in ranked if other != peer]
            if not others:
                if has_other_peers:
                    idle = DeltaSize(torch.full_like(size.norms_T, TINY), size.num_steps)
                    scales[peer] = self._scale(size, idle, 1, plausible_step)
                continue
            usual = _at_steps(self._sizes[others[len(others) // 2]], size.num_steps)
            scales[peer] = self._scale(size, usual, len(others), plausible_step)
            mirror_scale = self._mirror_tolerance(peer, len(others)) * usual.norm / size.norm
            if mirror_scale < scales[peer]:
                mirror_scales[peer] = mirror_scale

        # The buffers of a peer with other data always mirror the others'.
        if len(sizes) < MIN_MIRROR_DELTAS or self.part.module in BUFFER_MODULES:
            return scales
        if mirror_scales:
            degrees = _mirror_degrees(self.part, {peer: deltas[peer] for peer in sizes})
            for peer, mirror_scale in mirror_scales.items():
                scales[peer] *= (mirror_scale / scales[peer]) ** degrees[peer]
        for peer in sizes:
            self._record_round(peer, scales[peer] ** 2)
        return scales

    def _mirror_tolerance(self, peer: PeerId, num_others: int) -> float:
        if peer in self.established:
            return MIRROR_TOLERANCE * num_others
        return max(MIRROR_TOLERANCE, num_others / 2)

    def _record_round(self, peer: PeerId, kept: float) -> None:
        num_passed = self._num_passed_rounds.get(peer, 0) + 1 if kept >= NOTABLE_FRACTION else 0
        self._num_passed_rounds[peer] = num_passed
        if num_passed >= NUM_PROBATION_ROUNDS:
            self.established.add(peer)

    def _scale(
        self, size: DeltaSize, usual: DeltaSize, num_others: int, plausible_step: float | None
    ) -> float:
        """Returns the factor that brings a delta, and each of its tensors, within the limit."""
        part = self.part
        tolerance = max(MIN_TOLERANCE, 2 * num_others)
        plausible_rms = (plausible_step or _estimate_step(part)) * growth(usual.num_steps)
        if part.module in BUFFER_MODULES:
            tolerance *= TENSOR_TOLERANCE
            plausible_rms = PLAUSIBLE_BUFFER_CHANGE
        plausible_norm = plausible_rms * math.sqrt(part.num_elements)
        relative_limit = tolerance * usual.norm
        benefit = min(MAX_BENEFIT, math.sqrt(plausible_norm / relative_limit))
        limit = max(relative_limit, benefit * plausible_norm)

        # A sparse codec can zero out whole tensors, so each may have its even share of the limit.
        limits_T = (tolerance * usual.norms_T).maximum(limit * self._even_shares_T)
        longest_tensor = float((size.norms_T / limits_T).max()) / TENSOR_TOLERANCE
        return 1 / max(1.0, size.norm / limit, longest_tensor)

    @cached_property
    def _even_shares_T(self) -> Tensor:
        """Each tensor's norm in a unit vector whose elements are all equal."""
        sizes_T = torch.tensor([max(1, slot.size) for slot in self.part.slots])
        return (sizes_T / self.part.num_elements).sqrt()


def is_established(merged_fractions: Iterable[float | None]) -> bool:
    """Returns whether a peer of a synchronous run is established, which its log determines.

    Args:
        merged_fractions: The merged fraction of the peer's work in each round, or None if it missed
            the round.
    """
    runs = groupby(merged_fractions, key=lambda kept: (kept or 0.0) >= NOTABLE_FRACTION)
    return any(
        has_passed and len(list(islice(rounds, NUM_PROBATION_ROUNDS))) == NUM_PROBATION_ROUNDS
        for has_passed, rounds in runs
    )


def growth(num_steps: float) -> float:
    """Returns the norm of a delta with so many local steps, relative to that of one step."""
    return math.pow(max(1, num_steps), STEPS_EXPONENT)


def _at_steps(size: DeltaSize, num_steps: float) -> DeltaSize:
    """Extrapolates a delta to more steps. A shorter delta may still carry compression errors."""
    num_steps = max(num_steps, size.num_steps)
    return DeltaSize(size.norms_T * (growth(num_steps) / growth(size.num_steps)), num_steps)


def _estimate_step(part: Fragment) -> float:
    """Returns the RMS of an optimizer step that is large, but not unusual, for the widest layer."""
    widths = [math.prod(slot.shape[1:] or slot.shape) for slot in part.slots]
    return RELATIVE_STEP / math.sqrt(max(1, *widths))


def _mirror_degrees(part: Fragment, deltas: Mapping[PeerId, DecodedPacket]) -> dict[PeerId, float]:
    """Returns how far each delta is the negation of a typical one, from 0 to 1.

    The delta of a peer with other data also opposes the others, and in the end cancels their sum.
    However, it opposes them mainly in a few large values, and it changes other weights than they
    do. A mirrored delta opposes their signs, and shares their pattern of magnitudes, as much as
    they agree with each other.
    """

    def magnitudes(values_n: Tensor) -> Tensor:
        tensors = torch.split(values_n.abs(), [slot.size for slot in part.slots])
        return torch.cat([values / values.mean().clamp_min(TINY) - 1 for values in tensors])

    by_sign = _relative_correlations(deltas, torch.sign)
    by_magnitude = _relative_correlations(deltas, magnitudes)
    low, high = MIRROR_RESEMBLANCES
    resemblances = {peer: min(-by_sign[peer], by_magnitude[peer]) for peer in deltas}
    return {peer: min(1.0, max(0.0, (resemblances[peer] - low) / (high - low))) for peer in deltas}


def _relative_correlations(
    deltas: Mapping[PeerId, DecodedPacket], feature: Callable[[Tensor], Tensor]
) -> dict[PeerId, float]:
    """Returns each delta's mean correlation with the others, divided by theirs with each other.

    The result is 0 if the others are uncorrelated. Only one delta is decoded at a time.
    """

    def unit_vector(delta: DecodedPacket) -> Tensor:
        return torch.nn.functional.normalize(feature(delta.dense()), dim=0)

    total_n = sum(map(unit_vector, deltas.values()), torch.zeros(()))
    sums = {}
    for peer, delta in deltas.items():
        unit_n = unit_vector(delta)
        sums[peer] = float(unit_n @ (total_n - unit_n))
    num_others = len(deltas) - 1
    total = sum(sums.values())
    correlations = {}
    for peer, peer_sum in sums.items():
        among_others = (total - 2 * peer_sum) / (num_others * (num_others - 1))
        is_signal = among_others > MIN_CORRELATION
        correlations[peer] = peer_sum / num_others / among_others if is_signal else 0.0
    return correlations
