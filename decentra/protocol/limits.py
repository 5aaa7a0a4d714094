"""How long the next update of a fragment may be, and how many tokens a delta may claim.

No I/O, no clock, no randomness. `outer.clipping` compares trainers with each other. These limits
compare with the past, so they also hold for a peer that is alone in a round.

The service writes the limit on the next update into the log. The reducer shortens its update to
it, the host refuses a longer one, and trainers keep what was cut off for their next deltas. So
a limit delays honest training, and only `codec.error_decay` loses any of it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from statistics import median_low

from decentra.config import Manifest
from decentra.deltas.fragments.magnitude import MAX_RMS, Magnitude
from decentra.ids import experts_of, module_of_fragment
from decentra.protocol.log import FragmentState

HEADROOM = 4.0  # a limit is this multiple of the moving mean of the updates
NUM_AVERAGED = 8  # updates in that mean; with `HEADROOM`, a limit grows by at most 3/8 in a round
EXPERT_SPREAD = 2.0  # an expert's limit is at most this multiple of the other experts' median
MIN_SENDERS_TO_OUTVOTE = 3  # with fewer, clipping cannot hold back one of them
MIN_RMS = 1e-12

# Any delta may claim this many tokens, or this fraction of `stop.tokens` if that is less.
FREE_TOKENS = 1 << 20
FREE_FRACTION_OF_RUN = 1 / 8


def first_limit(manifest: Manifest) -> Magnitude | None:
    """Returns the limit on a fragment's first update; None if peers bring their own optimizers.

    Adam moves a weight by about the learning rate in a step. A whole fragment moves like a random
    walk, and a single tensor may move in a straight line.
    """
    learning_rate = manifest.inner_lr
    if not learning_rate:
        return None
    num_steps = manifest.rounds.inner_steps
    rms = HEADROOM * learning_rate * math.sqrt(num_steps)
    peak = 2 * HEADROOM * learning_rate * num_steps
    return Magnitude(_rounded(rms), _rounded(peak))


def limit_of(manifest: Manifest, fragment_state: FragmentState) -> Magnitude | None:
    """Returns the limit on the update that starts from these weights; None if there is none."""
    if not manifest.outer.clipping or manifest.is_sync:  # `outer.slices` limits each delta
        return None
    return fragment_state.limit or first_limit(manifest)


def next_limit(
    manifest: Manifest,
    fragment_state: FragmentState,
    update: Magnitude,
    others: Sequence[Magnitude] = (),
) -> Magnitude | None:
    """Returns the limit on the update after this one.

    Args:
        manifest: The run's rules.
        fragment_state: The fragment before this update.
        update: The length of this update.
        others: From `limits_of_other_experts`.
    """
    limit = limit_of(manifest, fragment_state)
    if not manifest.outer.clipping or manifest.is_sync or not update.rms:
        return limit
    rms = HEADROOM * update.rms
    peak = HEADROOM * update.peak
    if limit is not None:
        rms = limit.rms + (rms - limit.rms) / NUM_AVERAGED
        peak = limit.peak + (peak - limit.peak) / NUM_AVERAGED
    if others:
        floor = first_limit(manifest) or Magnitude()
        max_rms = EXPERT_SPREAD * median_low(other.rms for other in others)
        max_peak = EXPERT_SPREAD * median_low(other.peak for other in others)
        rms = min(rms, max(floor.rms, max_rms))
        peak = min(peak, max(floor.peak, max_peak))
    return Magnitude(_rounded(rms), _rounded(peak))


def limits_of_other_experts(
    updated: FragmentState,
    fragment_states: Iterable[FragmentState],
    sender_shares: Sequence[Collection[int]],
    trained_experts: Collection[int],
) -> list[Magnitude]:
    """Returns the limits of other peers' experts, if an expert has too few senders to outvote one.

    Without them, such a sender could raise its own limit round by round.

    Args:
        updated: The fragment that gets an update.
        fragment_states: All fragments of the run.
        sender_shares: The experts of each peer whose delta is in that update.
        trained_experts: The experts that present peers train.
    """
    if not _experts_in(updated) or len(sender_shares) >= MIN_SENDERS_TO_OUTVOTE:
        return []
    other_experts = set(trained_experts).difference(*sender_shares)
    others = [each for each in fragment_states if other_experts.intersection(_experts_in(each))]
    return [each.limit for each in others if each.limit is not None]


def _experts_in(fragment_state: FragmentState) -> Sequence[int]:
    return experts_of(module_of_fragment(fragment_state.fragment))


def _rounded(length: float) -> float:
    """Clamps a length and rounds it to three digits, which keeps the log short."""
    clamped = min(max(length, MIN_RMS), MAX_RMS)
    return float(f"{clamped:.3g}")


def max_tokens(manifest: Manifest, fragment_state: FragmentState) -> int:
    """Returns the maximum number of tokens that one delta of this fragment adds to the log.

    A claim beyond it counts as this many, so one claim cannot end a run that has `stop.tokens`.
    """
    free_tokens = FREE_TOKENS
    if manifest.stop.tokens is not None:
        free_tokens = min(free_tokens, math.ceil(FREE_FRACTION_OF_RUN * manifest.stop.tokens))
    usual_tokens = fragment_state.num_tokens // max(1, fragment_state.num_updates)
    return max(free_tokens, int(HEADROOM * usual_tokens))
