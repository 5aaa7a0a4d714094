"""Adaptive norm clipping for updates, and a cap on self-reported token counts.

Both limits protect a run against faulty or malicious peers. They are tracked separately for each
parameter group (fragment).

The clipping threshold ("limit") is a multiple of the exponential moving average (EMA) of past
update norms. The host recomputes it after each update of an asynchronous run. The aggregating peer
clips the next update to the threshold, and the host rejects an update that exceeds it. Unlike the
bounds in `deltas.outer.bounds`, this also works if a round has only one contributor.

Trainers add the clipped remainder to their next deltas (error feedback), so no progress is lost
unless `codec.error_decay` is set.

A norm (`Magnitude`) has two components: the RMS of the whole fragment, and the peak, which is the
largest per-tensor RMS. This module performs no I/O.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from statistics import median_low

from decentra.config.rules import LimitRules
from decentra.config.stages import StageSpec
from decentra.deltas.fragments.magnitude import MAX_RMS, Magnitude
from decentra.ids import get_experts, get_fragment_module
from decentra.protocol.log import FragmentState

HEADROOM = 4.0  # threshold = HEADROOM * EMA of the update norms
NUM_AVERAGED = 8  # inverse EMA weight; the threshold grows by at most 37.5% per round
EXPERT_SPREAD = 2.0  # an expert's limit is at most this multiple of the other experts' median
MIN_SENDERS_TO_OUTVOTE = 3  # the minimum number of senders for outlier detection
MIN_RMS = 1e-12

# The token cap is at least min(FREE_TOKENS, FREE_FRACTION_OF_RUN * stop.tokens).
FREE_TOKENS = 1 << 20
FREE_FRACTION_OF_RUN = 1 / 8


def first_limit(
    rules: LimitRules, stage: StageSpec, *, is_expert: bool = False
) -> Magnitude | None:
    """Returns the limit on a fragment's first update, or None if peers use custom optimizers.

    Adam changes a weight by about the learning rate per step. The RMS limit assumes that the
    fragment as a whole follows a random walk. The peak limit allows a single tensor to move in the
    same direction at every step.
    """
    learning_rate = stage.peak_lr
    if not learning_rate:
        return None
    if is_expert:
        learning_rate *= rules.expert_step_fraction
    rms = HEADROOM * learning_rate * math.sqrt(rules.num_steps)
    peak = 2 * HEADROOM * learning_rate * rules.num_steps
    return Magnitude(_rounded(rms), _rounded(peak))


def get_limit(
    rules: LimitRules | None, stage: StageSpec, fragment_state: FragmentState
) -> Magnitude | None:
    """Returns the limit on the fragment's next update, or None if there is no limit."""
    if rules is None:
        return None
    is_expert = bool(_get_experts(fragment_state))
    return fragment_state.limit or first_limit(rules, stage, is_expert=is_expert)


def next_limit(
    rules: LimitRules | None,
    stage: StageSpec,
    fragment_state: FragmentState,
    update: Magnitude,
    others: Sequence[Magnitude] = (),
) -> Magnitude | None:
    """Returns the limit that applies after the given update has been committed.

    Args:
        rules: The rules of the limit, or None if the run has no limit.
        stage: The current stage, which has the learning rate.
        fragment_state: The state of the fragment before the update.
        update: The norm of the update.
        others: The limits of other peers' experts, from `other_expert_limits`. They cap the
            result.
    """
    limit = get_limit(rules, stage, fragment_state)
    if rules is None or not update.rms:
        return limit
    rms = HEADROOM * update.rms
    peak = HEADROOM * update.peak
    if limit is not None:
        rms = limit.rms + (rms - limit.rms) / NUM_AVERAGED
        peak = limit.peak + (peak - limit.peak) / NUM_AVERAGED
    if others:
        floor = first_limit(rules, stage, is_expert=True) or Magnitude()
        max_rms = EXPERT_SPREAD * median_low(other.rms for other in others)
        max_peak = EXPERT_SPREAD * median_low(other.peak for other in others)
        rms = min(rms, max(floor.rms, max_rms))
        peak = min(peak, max(floor.peak, max_peak))
    return Magnitude(_rounded(rms), _rounded(peak))


def other_expert_limits(
    updated: FragmentState,
    fragment_states: Iterable[FragmentState],
    sender_shares: Sequence[Collection[int]],
    trained_experts: Collection[int],
) -> list[Magnitude]:
    """Returns the thresholds of the MoE experts that other peers train, as a reference.

    An expert's only trainer could inflate that expert's EMA by sending ever larger deltas.
    `next_limit` prevents this by capping the threshold relative to the returned values. The result
    is empty if the fragment has no experts, or if the update has at least `MIN_SENDERS_TO_OUTVOTE`
    senders.

    Args:
        updated: The state of the fragment that is being updated.
        fragment_states: All fragments of the run.
        sender_shares: The experts of each peer whose delta is in that update.
        trained_experts: The experts that connected peers train.
    """
    if not _get_experts(updated) or len(sender_shares) >= MIN_SENDERS_TO_OUTVOTE:
        return []
    other_experts = set(trained_experts).difference(*sender_shares)
    others = [
        fragment_state
        for fragment_state in fragment_states
        if other_experts.intersection(_get_experts(fragment_state))
    ]
    return [fragment_state.limit for fragment_state in others if fragment_state.limit is not None]


def _get_experts(fragment_state: FragmentState) -> Sequence[int]:
    return get_experts(get_fragment_module(fragment_state.fragment))


def _rounded(length: float) -> float:
    """Clamps a norm and rounds it to three significant digits, which keeps the log small."""
    clamped = min(max(length, MIN_RMS), MAX_RMS)
    return float(f"{clamped:.3g}")


def max_tokens(stage: StageSpec, fragment_state: FragmentState) -> int:
    """Returns the cap on the token count that one delta may report for this fragment.

    Without the cap, a single inflated count could reach `stop.tokens` and end the run.
    """
    free_tokens = FREE_TOKENS
    if stage.stop.tokens is not None:
        free_tokens = min(free_tokens, math.ceil(FREE_FRACTION_OF_RUN * stage.stop.tokens))
    mean_tokens = fragment_state.num_tokens // max(1, fragment_state.num_updates)
    return max(free_tokens, int(HEADROOM * mean_tokens))
