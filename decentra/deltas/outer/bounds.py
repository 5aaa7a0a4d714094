"""Protects the members of a run against each other's mistakes, and small ones against a large one.

Members are trusted to be honest, but their data may differ, so a delta is not penalised for being
unusual. These bounds apply in both modes, and to guests in a run that cannot judge them:

1. **Weight.** A peer's aggregation weight is capped at `outer.max_weight` times the median.
2. **Outliers.** A delta that is far longer than the others is scaled down (`outliers`).
3. **Dominance.** A peer that does most of the work is scaled down while it opposes the others
   (`dominance`).
4. **Limit.** In a synchronous run, no delta is longer than Adam can make it in its steps. In an
   asynchronous run, the update has a limit instead (`protocol.limits`).

What a bound removes is discarded. `decentra allow` exempts a peer from the first three. The bounds
apply to each *part*, which is one MoE expert or a fragment without experts. This module is
deterministic and performs no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from statistics import fmean, median_high, median_low

import torch
from torch import Tensor

from decentra.config.rules import AggregationRules
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import MAX_RMS, Magnitude
from decentra.deltas.outer.dominance import DominanceBound, Rates
from decentra.deltas.outer.history import History, by_peer, under_prefix, with_prefix
from decentra.deltas.outer.inputs import PartDelta, RoundInfo, SliceRound, Trainers
from decentra.deltas.outer.norms import TINY, magnitude_from_norms, tensor_norms
from decentra.deltas.outer.outliers import NOTABLE_FRACTION, DeltaSize, OutlierBound, growth
from decentra.ids import BUFFER_MODULES, PeerId

MIN_VOTERS = 3  # The number of peers from which a median or a majority means anything.
NUM_RECENT_DELTAS = 3  # With fewer voters, the cap on tokens follows so many deltas of each.
MAX_ADAM_STEP = 4.0  # The largest change of a weight in one step, in learning rates.


class MemberBounds:
    """Bounds the members' deltas of one part.

    A round may lack some peers, so the bounds remember each peer's recent deltas.

    Args:
        part: A fragment, or one expert in a fragment.
        rules: The run's rules.
    """

    def __init__(self, part: Fragment, rules: AggregationRules) -> None:
        self._part = part
        self._rules = rules
        self._outliers = OutlierBound(part)
        self._dominance = DominanceBound(part, rules.max_weight)
        self._recent_tokens: dict[PeerId, list[int]] = {}  # newest last

    def apply(
        self, deltas: Mapping[PeerId, PartDelta], ages: Mapping[PeerId, int], info: RoundInfo
    ) -> dict[PeerId, PartDelta]:
        """Returns a round's deltas with their bounded tokens, weights and scale factors.

        Args:
            deltas: The members' deltas.
            ages: The rounds since each sender's previous delta.
            info: The round's other inputs.
        """
        if info.slices is not None:
            deltas = _weigh_by_steps(deltas, info.slices)
        if not self._rules.clips_deltas:
            return dict(deltas)

        norms = {peer: tensor_norms(delta.values, self._part) for peer, delta in deltas.items()}
        if info.slices is None:
            work = {peer: delta.num_tokens for peer, delta in deltas.items()}
            deltas = self._cap_tokens(deltas, norms, info.trainers)
        else:
            work = {peer: info.slices.total_steps[peer] for peer in deltas}
            deltas = self._limit_slices(deltas, norms, info.slices)
            self._outliers.established = set(info.slices.established)

        bounded = dict(deltas)
        for peer, scale in self._outlier_scales(deltas, norms, info.trainers).items():
            if scale == 1 or peer in info.trainers.allowed:
                continue
            delta = deltas[peer]
            if self._rules.knows_steps:
                kept = min(delta.kept, scale**2)
                bounded[peer] = replace(delta, weight=scale * delta.weight, kept=kept)
            else:  # The limit is too uncertain to cut a delta to less than it.
                bounded[peer] = replace(delta, kept=scale)

        rates = {}
        for peer, delta in bounded.items():
            norm = delta.kept * float(norms[peer].norm())
            if work[peer] and norm > TINY:
                age = 1 if info.slices else ages[peer]
                rates[peer] = Rates(work[peer] / age, norm / age, age)
        for peer, scale in self._dominance.scales(bounded, rates).items():
            if peer not in info.trainers.allowed:
                bounded[peer] = replace(bounded[peer], kept=scale * bounded[peer].kept)
        return bounded

    def retain_only(self, trainers: Collection[PeerId]) -> None:
        """Forgets all other peers."""
        self._outliers.retain_only(trainers)
        self._dominance.retain_only(trainers)
        for peer in self._recent_tokens.keys() - set(trainers):
            del self._recent_tokens[peer]

    def state_dict(self) -> History:
        """Returns what the bounds remember."""
        tokens = {peer: torch.tensor(counts) for peer, counts in self._recent_tokens.items()}
        return (
            with_prefix("tokens", tokens)
            | with_prefix("outliers", self._outliers.state_dict())
            | with_prefix("dominance", self._dominance.state_dict())
        )

    def load_state_dict(self, history: History) -> None:
        """Restores the result of `state_dict`."""
        tokens = by_peer("tokens", history)
        self._recent_tokens = {peer: counts.tolist() for peer, counts in tokens.items()}
        self._outliers.load_state_dict(under_prefix("outliers", history))
        self._dominance.load_state_dict(under_prefix("dominance", history))

    def _cap_tokens(
        self, deltas: Mapping[PeerId, PartDelta], norms: Mapping[PeerId, Tensor], trainers: Trainers
    ) -> dict[PeerId, PartDelta]:
        """Caps the weights of an asynchronous round, which follow from self-reported tokens."""
        trained = {peer for peer in deltas if deltas[peer].num_tokens and norms[peer].norm() > TINY}
        for peer in trained:
            counts = [*self._recent_tokens.get(peer, ()), deltas[peer].num_tokens]
            self._recent_tokens[peer] = counts[-NUM_RECENT_DELTAS:]
        max_tokens = int(self._rules.max_weight * self._usual_tokens(trainers.slow))
        has_median = len(self._recent_tokens) >= MIN_VOTERS

        capped = {}
        for peer, delta in deltas.items():
            is_allowed = peer in trainers.allowed
            num_tokens = delta.num_tokens if is_allowed else min(delta.num_tokens, max_tokens)
            capped[peer] = replace(
                delta,
                num_tokens=num_tokens if has_median else delta.num_tokens,
                weight=num_tokens / delta.age if peer in trained else 0.0,
            )
        return capped

    def _usual_tokens(self, slow: Collection[PeerId]) -> int:
        """Returns the median tokens of a delta.

        Slow trainers are left out if enough others remain, because a slow majority would get all
        others capped.
        """
        latest = {peer: counts[-1] for peer, counts in self._recent_tokens.items()}
        regular = [count for peer, count in latest.items() if peer not in slow]
        if len(latest) >= MIN_VOTERS:
            return median_low(regular if len(regular) >= MIN_VOTERS else latest.values())
        # This still caps a peer that has trained alone for a long time.
        return median_high(list(chain.from_iterable(self._recent_tokens.values())) or [0])

    def _limit_slices(
        self, deltas: Mapping[PeerId, PartDelta], norms: Mapping[PeerId, Tensor], slices: SliceRound
    ) -> dict[PeerId, PartDelta]:
        """Scales each delta of a synchronous round to what Adam can produce in its steps."""
        peak_lr = self._rules.peak_lr
        if peak_lr is None or self._part.module in BUFFER_MODULES:
            return dict(deltas)
        limited = {}
        for peer, delta in deltas.items():
            num_steps = max(1, slices.steps[peer])
            rms = MAX_ADAM_STEP * peak_lr * growth(num_steps)
            peak = 2 * MAX_ADAM_STEP * peak_lr * num_steps
            limit = Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))
            excess = magnitude_from_norms(norms[peer], self._part).ratio_to(limit)
            limited[peer] = replace(delta, kept=1 / max(1.0, excess))
        return limited

    def _outlier_scales(
        self, deltas: Mapping[PeerId, PartDelta], norms: Mapping[PeerId, Tensor], trainers: Trainers
    ) -> dict[PeerId, float]:
        steps = {peer: delta.num_steps for peer, delta in deltas.items()}
        if not self._rules.knows_steps:
            # Tokens give only relative steps. No norm is then known to be plausible, so it takes a
            # majority to tell which delta is wrong.
            if len(self._recent_tokens) < MIN_VOTERS:
                return dict.fromkeys(deltas, 1.0)
            fewest = min(counts[-1] for counts in self._recent_tokens.values())
            steps = {peer: delta.num_tokens / fewest for peer, delta in deltas.items()}
        return self._outliers.scales(
            {peer: delta.values for peer, delta in deltas.items()},
            {peer: DeltaSize(norms[peer], steps[peer]) for peer in deltas},
            self._rules.plausible_step,
            has_other_peers=self._rules.knows_steps and trainers.num_joined > 1,
        )


def _weigh_by_steps(
    deltas: Mapping[PeerId, PartDelta], slices: SliceRound
) -> dict[PeerId, PartDelta]:
    """Weighs the deltas of a synchronous round by their steps, which the caller has capped."""
    return {
        peer: replace(
            delta, weight=max(1, slices.steps[peer]), num_steps=slices.uncapped_steps(peer)
        )
        for peer, delta in deltas.items()
    }


def is_clipped(sent: Sequence[PartDelta], bounded: Sequence[PartDelta], info: RoundInfo) -> bool:
    """Returns whether the bounds have removed so much of a delta's parts that `status` lists it."""
    if info.slices is not None:
        return fmean(part.kept for part in bounded) < NOTABLE_FRACTION
    pairs = [(old, new) for old, new in zip(sent, bounded, strict=True) if new.weight]
    counted = sum(new.weight * new.kept for _, new in pairs)
    return counted < NOTABLE_FRACTION * sum(old.weight for old, _ in pairs)
