"""Decides when a trainer in an asynchronous run sends a delta.

If slow and fast trainers sent deltas equally often, the slow trainers' deltas would cover few steps
and get little weight in the average. The fastest trainers therefore set the *pace*, and a trainer
below half of that speed is classified as *slow*. Rounds do not wait for slow trainers. They send
less often, so that all deltas cover a similar number of tokens. See also
`AggregationRules.discounts_stale_deltas`.

Speeds are self-reported. The pace is the median speed of the three fastest trainers, so one false
report cannot raise it above the speed of an honest trainer. Two colluding trainers can raise it,
unless they are guests in a run that judges its guests.

The host sends the resulting schedule to all peers as a `Plan`. This module performs no I/O.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from statistics import median_low

from decentra.config.rules import PacingRules
from decentra.ids import PeerId
from decentra.protocol.bounds import clamp_count
from decentra.protocol.messages import Counters, Plan, SlowTrainers

NUM_FASTEST_TRAINERS = 3
SLOW_FRACTION = 0.5  # A trainer below this fraction of the pace is slow.
# A slow trainer's delta covers this fraction of a fast trainer's tokens. It must exceed 0.5, or the
# fast trainers' deltas would be clipped as outliers wherever slow ones count towards the median.
# Much larger values increase staleness and the loss.
DELTA_FRACTION = 0.6
# A slow trainer sends a delta after at most this many steps, regardless of what other peers report.
MAX_WITHHELD_STEPS = 100  # Longer rounds have not been measured.


def find_slow_trainers(
    reports: Mapping[PeerId, Counters],
    shares: Mapping[PeerId, Collection[int]],
    guests: Collection[PeerId] = (),
) -> SlowTrainers:
    """Returns the slow trainers, and the number of tokens that each of their deltas should cover.

    A trainer is slow if it is slow relative to all trainers, and also relative to the trainers of
    each of its MoE experts. Without the second condition, a trainer that claims to be fast could
    get an expert's other trainers classified as slow, and then update that expert alone. Experts
    with fewer than three trainers are ignored, because their trainers cannot outvote an outlier
    anyway.

    Args:
        reports: The newest counters of each active trainer.
        shares: The experts that each of them trains.
        guests: The trainers whose reports only decide whether they are slow themselves.
    """
    ranked = sorted(reports.keys() - guests, key=lambda peer: (-reports[peer].tokens_per_s, peer))
    if not ranked:
        return SlowTrainers()
    fastest = [reports[peer] for peer in ranked[:NUM_FASTEST_TRAINERS]]
    min_speed = _min_speed(fastest)
    slow = {peer for peer in reports if peer in guests and _is_slow(reports[peer], min_speed)}
    if len(ranked) > NUM_FASTEST_TRAINERS:
        slow |= _find_slow_in_all_shares(ranked, reports, shares)
    if not slow:
        return SlowTrainers()
    delta_tokens = round(DELTA_FRACTION * median_low(map(_tokens_per_delta, fastest)))
    return SlowTrainers(tuple(sorted(slow)), clamp_count(delta_tokens))


def _find_slow_in_all_shares(
    ranked: Sequence[PeerId],
    reports: Mapping[PeerId, Counters],
    shares: Mapping[PeerId, Collection[int]],
) -> set[PeerId]:
    trainers_by_expert = defaultdict[int, list[PeerId]](list)
    for peer in ranked:
        for expert in shares[peer]:
            trainers_by_expert[expert].append(peer)

    slow = set(ranked)
    for trainers in {tuple(ranked), *map(tuple, trainers_by_expert.values())}:
        if len(trainers) >= NUM_FASTEST_TRAINERS:
            slow -= _select_fast_trainers(trainers, reports)
    return slow


def _select_fast_trainers(
    ranked: Sequence[PeerId], reports: Mapping[PeerId, Counters]
) -> set[PeerId]:
    """Returns the trainers that are not slow. `ranked` is sorted from fastest to slowest.

    The result always includes the three fastest trainers, so that each round has enough deltas to
    outvote an outlier. It also includes trainers that have not reported a speed yet.
    """
    fastest = ranked[:NUM_FASTEST_TRAINERS]
    min_speed = _min_speed([reports[peer] for peer in fastest])
    return {*fastest, *(peer for peer in ranked if not _is_slow(reports[peer], min_speed))}


def _min_speed(fastest: Sequence[Counters]) -> float:
    return SLOW_FRACTION * median_low(report.tokens_per_s for report in fastest)


def _is_slow(report: Counters, min_speed: float) -> bool:
    return 0 < report.tokens_per_s < min_speed


def _tokens_per_delta(report: Counters) -> float:
    return report.round_steps * report.num_tokens / max(1, report.num_steps)


def has_speed_changed(before: Counters, after: Counters) -> bool:
    """Returns whether the speed changed enough to recompute the slow trainers during a round."""
    lower, higher = sorted([before.tokens_per_s, after.tokens_per_s])
    return lower < SLOW_FRACTION * higher


def is_delta_due(
    plan: Plan, rules: PacingRules, trainer: PeerId, *, num_steps: int, num_tokens: int
) -> bool:
    """Returns whether a trainer that is still training should send a delta now.

    The caller also enforces `rounds.min_interval_s`, and always sends the final delta.

    Args:
        plan: The host's current schedule.
        rules: The run's rules.
        trainer: The trainer's id.
        num_steps: The number of local steps since the trainer's previous delta.
        num_tokens: The tokens of these steps.
    """
    if num_steps < rules.inner_steps:
        return False
    if trainer in plan.slow.trainers:
        return num_tokens >= plan.slow.delta_tokens or num_steps >= MAX_WITHHELD_STEPS
    return not plan.current_trainers or trainer in plan.current_trainers


def waiting_guests(plan: Plan, guests: Collection[PeerId]) -> set[PeerId]:
    """Returns the guests that may not send a delta in this round, because it is not their turn."""
    if not plan.current_trainers:
        return set()
    return set(guests).difference(plan.current_trainers, plan.slow.trainers)


def active_fraction(
    plan: Plan,
    senders: Collection[PeerId],
    trainers: Collection[PeerId],
    guests: Collection[PeerId] = (),
) -> float:
    """Returns the scale factor for the outer step under partial participation, or 1.

    If only a sample of the trainers sends in each round, each delta accumulates several rounds of
    local steps. Scaling by the participating fraction compensates for the larger deltas.

    Args:
        plan: The host's current schedule.
        senders: The trainers whose deltas are in the step.
        trainers: All trainers of the parameters that the step updates.
        guests: The run's guests. If there are any, all members send in every round, and the guests'
            deltas are bounded by theirs.
    """
    if not plan.current_trainers or guests:
        return 1.0
    num_senders = len(set(senders).difference(plan.slow.trainers))
    num_trainers = len(set(trainers).difference(plan.slow.trainers))
    return min(1.0, max(1, num_senders) / max(1, num_trainers))
