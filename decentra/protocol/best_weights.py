"""Which earlier weights a host keeps, and which of them are the best. No I/O, no clock.

Peers evaluate at different rounds, on few rows, and may lie. So each curve is smoothed and
interpolated, and is only compared with its own end: a peer's *gain* at a round is the fraction by
which its loss was lower then. Earlier weights beat the newest only if all of this holds:

| condition | protects against |
|---|---|
| most peers' deltas had been in the log for some rounds | weights from before the newcomers |
| two of those peers have a curve, unless one trains alone | one peer's claim |
| most of them gain clearly | noise, and a peer that praises bad weights |
| the mean gain is clear, with bounds around the median | giving up one peer for small gains |

In that mean, a peer that came later loses `NEWCOMER_OBJECTION`, whatever it reports.

One peer can thus only favour later weights. That costs two others about 6 % of their loss at most,
or 11 % if it comes late. Of just two peers, either can insist on the newest weights: when they
disagree, nothing tells which one is right.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from statistics import fmean, median_low

from decentra.ids import Digest
from decentra.protocol.bounds import Count, Fraction, Loss, Many

CLEAR_GAIN = 0.01
EQUAL_GAIN = 0.003  # if two gains differ by less, the later round wins
# How far a peer's gain counts above and below the median.
MAX_PRAISE = 0.02
MAX_OBJECTION = 0.15
NEWCOMER_OBJECTION = 0.3  # larger, because the weights have learnt none of its data
MIN_LOSS_SCALE = 0.1  # nats; fractions of a smaller loss are noise
LEARNING_ROUNDS = 4  # after a peer's first delta, before its data counts as learnt
MIN_CURVES = 2

KEPT_BYTES = 1 << 30
MIN_KEPT_ROUNDS = 2  # the best so far, and one that peers have yet to evaluate
MAX_KEPT_ROUNDS = 32


@dataclass(frozen=True, slots=True)
class KeptRound:
    """The weights of one round that are kept.

    Attributes:
        round: The round.
        states: The digest of the file with the states of all fragments, which name the weights.
    """

    round: Count
    states: Digest


@dataclass(frozen=True, slots=True)
class BestRound:
    """Earlier weights that are better than the newest.

    Attributes:
        round: Their round.
        gain: The fraction by which their held-out loss is lower, in the bounded mean over peers.
        num_peers: The number of these peers.
        num_newcomers: The peers whose data these weights have not learnt, since they came later.
    """

    round: Count
    gain: Fraction
    num_peers: Count
    num_newcomers: Count = 0


@dataclass(frozen=True, slots=True)
class KeptRounds:
    """The earlier weights that a host has.

    Attributes:
        rounds: The kept weights, oldest first.
        best: The best of them; None if none are clearly better than the newest weights.
        newest_round: The round of those newest weights.
        is_evaluated: Enough peers have reported held-out losses for such a comparison.
    """

    rounds: Many[KeptRound] = ()
    best: BestRound | None = None
    newest_round: Count = 0
    is_evaluated: bool = False


NOTHING_KEPT = KeptRounds()


@dataclass(frozen=True, slots=True)
class Contributor:
    """A peer with deltas in the log.

    Attributes:
        first_round: The round of its first delta.
        curve: Rounds in rising order, each with the peer's held-out loss of that round's weights.
    """

    first_round: Count
    curve: Many[tuple[Count, Loss]] = ()


@dataclass(frozen=True, slots=True)
class _Comparison:
    """The weights of a round against the newest ones.

    Attributes:
        round: The round.
        gains: Those of the peers that had trained by then, and have a curve that reaches it.
        num_newcomers: The peers that had not trained for `LEARNING_ROUNDS` by then.
    """

    round: int
    gains: Sequence[float]
    num_newcomers: int

    @property
    def score(self) -> float:
        newcomer_share = self.num_newcomers / (self.num_newcomers + len(self.gains))
        return _bounded_mean(self.gains) - NEWCOMER_OBJECTION * newcomer_share


def is_evaluated(contributors: Collection[Contributor]) -> bool:
    """Returns whether enough peers have a curve to compare weights by."""
    num_curves = sum(len(contributor.curve) > 1 for contributor in contributors)
    return num_curves > 0 and num_curves >= min(MIN_CURVES, len(contributors))


def choose_best(rounds: Sequence[int], contributors: Collection[Contributor]) -> BestRound | None:
    """Returns the best of some rounds, or None if none is clearly better than the newest weights.

    Args:
        rounds: The candidates.
        contributors: The peers that are not revoked.
    """
    clear = []
    for comparison in _compare(rounds, contributors):
        if min(comparison.score, median_low(comparison.gains)) >= CLEAR_GAIN:
            clear.append(comparison)
    if not clear:
        return None
    top_score = max(comparison.score for comparison in clear)
    about_equal = [comparison for comparison in clear if comparison.score >= top_score - EQUAL_GAIN]
    best = max(about_equal, key=lambda comparison: comparison.round)
    gain = min(_bounded_mean(best.gains), 1.0)
    return BestRound(best.round, gain, len(best.gains), best.num_newcomers)


def most_promising(rounds: Sequence[int], contributors: Collection[Contributor]) -> int | None:
    """Returns the round that would be the best if the loss rose from now on; None if unknown."""
    best = choose_best(rounds, contributors)
    if best is not None:
        return best.round
    scores = {comparison.round: comparison.score for comparison in _compare(rounds, contributors)}
    return max(scores, key=lambda kept: (scores[kept], kept), default=None)


def _compare(rounds: Sequence[int], contributors: Collection[Contributor]) -> list[_Comparison]:
    """Returns a comparison for each round that may win."""
    if not is_evaluated(contributors):
        return []
    curves = [_smoothed(peer.curve) for peer in contributors]
    comparisons = []
    for candidate in rounds:
        gains = []
        num_newcomers = 0
        for peer, curve in zip(contributors, curves, strict=True):
            if candidate < peer.first_round + LEARNING_ROUNDS:
                num_newcomers += 1
            # A peer whose curve ends earlier knows nothing about these weights.
            elif len(curve) > 1 and curve[-1][0] >= candidate:
                gains.append(_gain(curve, candidate))
        if len(gains) > num_newcomers and len(gains) >= min(MIN_CURVES, len(contributors)):
            comparisons.append(_Comparison(candidate, gains, num_newcomers))
    return comparisons


def _smoothed(curve: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """Moves each inner point half-way to the line between its neighbours."""
    smoothed = list(curve)
    for index in range(1, len(curve) - 1):
        point_round, loss = curve[index]
        between = _loss_at((curve[index - 1], curve[index + 1]), point_round)
        smoothed[index] = (point_round, (loss + between) / 2)
    return smoothed


def _loss_at(curve: Sequence[tuple[int, float]], wanted_round: int) -> float:
    """Interpolates a curve that reaches this round. Before its first point it is flat."""
    index = bisect_left(curve, wanted_round, key=lambda point: point[0])
    next_round, next_loss = curve[index]
    if index == 0:
        return next_loss
    previous_round, previous_loss = curve[index - 1]
    fraction = (wanted_round - previous_round) / (next_round - previous_round)
    return previous_loss + fraction * (next_loss - previous_loss)


def _gain(curve: Sequence[tuple[int, float]], candidate: int) -> float:
    _, newest_loss = curve[-1]
    return (newest_loss - _loss_at(curve, candidate)) / max(abs(newest_loss), MIN_LOSS_SCALE)


def _bounded_mean(gains: Sequence[float]) -> float:
    median = median_low(gains)
    return fmean(min(max(gain, median - MAX_OBJECTION), median + MAX_PRAISE) for gain in gains)


# ---------------------------------------------------------------- what is kept


def max_kept_rounds(weights_bytes: int) -> int:
    """Returns the number of rounds that a host keeps of weights of this size."""
    return min(max(KEPT_BYTES // max(1, weights_bytes), MIN_KEPT_ROUNDS), MAX_KEPT_ROUNDS)


def is_due(newest_round: int, rounds: Sequence[int], max_rounds: int) -> bool:
    """Returns whether to keep the newest weights.

    The distance grows with the run, so that even among few kept rounds, each stays until peers
    have evaluated it.
    """
    distance = max(1, newest_round // (2 * max_rounds))
    return newest_round >= max(rounds, default=0) + distance


def least_needed(rounds: Sequence[int], newest_round: int, protected: int | None) -> int:
    """Returns the kept round that makes room for the newest: the one that leaves the smallest gap.

    Args:
        rounds: At least two kept rounds, in rising order.
        newest_round: The round that is kept next.
        protected: A round that stays.
    """
    neighbours = [0, *rounds, newest_round]
    gaps = {}
    for index, kept in enumerate(rounds):
        if kept != protected:
            # Relative to the round, since a loss changes most early in a run.
            gaps[kept] = (neighbours[index + 2] - neighbours[index]) / kept**0.5
    return min(gaps, key=gaps.__getitem__)
