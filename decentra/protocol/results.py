"""Validation schedule and best-checkpoint selection for a synchronous run.

After certain rounds, every trainer evaluates the global model on its own held-out data, and the
host records the validation losses as `log.Score` entries in the run's replicated log. When the run
ends, the host selects the last round's checkpoint as the final model, unless an earlier checkpoint
is clearly better for most trainers. Trainers without held-out data abstain.

A finished run can be resumed, which repeats the configured number of rounds. In that case, only
checkpoints since the latest resume are candidates.

The losses are self-reported. By misreporting them, one trainer can cast the deciding vote when the
others are split, or veto all earlier checkpoints so that the last round is selected. This module
performs no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial

from decentra.config import Manifest
from decentra.protocol import log, roster
from decentra.protocol.messages import Counters
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_some

# Validation runs once per epoch, with the total (per start or resume) clamped to this range.
MIN_VALIDATIONS = 3
MAX_VALIDATIONS = 10
CLEAR_DIFFERENCE = 0.03  # significance threshold, relative to a peer's initial loss
MIN_GAIN = 0.01  # smaller changes, relative to a peer's initial loss, are ignored
# For each peer, an earlier checkpoint must achieve this fraction of the last one's loss reduction.
MIN_KEPT_GAIN = 3 / 4
ROUNDING = 0.005  # relative tolerance for comparing losses; allows for 16-bit rounding errors

Losses = Mapping[int, float]  # one peer's held-out losses, by round


def num_validations(manifest: Manifest) -> int:
    """Returns the number of validations in the configured rounds, including the final one."""
    num_epochs = math.ceil(manifest.stop.epochs or 1)
    return min(max(num_epochs, MIN_VALIDATIONS), MAX_VALIDATIONS)


def is_validated(manifest: Manifest, number: int) -> bool:
    """Returns whether this round is scheduled for validation.

    If a run is stopped early, its last round is validated as well.
    """
    num_slices = manifest.stop.num_slices
    count = num_validations(manifest)
    return number % num_slices in {round(index * num_slices / count) for index in range(count)}


def wants_score(state: RunState, number: int) -> bool:
    """Returns whether the log accepts validation losses for this round."""
    last = len(state.closed_rounds)
    if not state.manifest.is_sync or state.is_over or number > last:
        return False
    return is_validated(state.manifest, number) or (state.is_stopping and number == last)


def new_scores(
    state: RunState, name: str, counters: Counters, *, is_enrolling: bool
) -> list[log.Score]:
    """Returns the validation losses in a trainer's report that are not in the log yet.

    The log accepts one `log.Score` per trainer and round.

    Args:
        state: The state of the run.
        name: The trainer's name.
        counters: The trainer's latest report.
        is_enrolling: Whether the trainer has just connected. If it then reports a different initial
            loss, its held-out data or numeric precision has changed, so its earlier losses are no
            longer comparable.
    """
    if name not in state.participants or state.participants[name].data_size is None:
        return []
    stats = counters.stats
    known = state.scores.get(name, {})
    scores = []
    initial = log.Score(name, 0, counters.initial_held_out_loss, stats.initial_general_loss)
    is_news = 0 not in known or (is_enrolling and _differ(initial.loss, known[0].loss))
    if is_news and wants_score(state, 0) and initial != log.Score(name, 0):
        scores.append(initial)
    number = counters.held_out_round
    is_new = number > 0 and number not in known and wants_score(state, number)
    if is_new and counters.held_out_weights == state.weights_of_round(number):
        scores.append(log.Score(name, number, counters.held_out_loss, stats.general_loss))
    return scores


def _differ(first: float | None, second: float | None) -> bool:
    if first is None or second is None:
        return first != second
    return not math.isclose(first, second, rel_tol=ROUNDING)


def owes_last_score(state: RunState, name: str) -> bool:
    """Returns whether the run is stopping and still needs this trainer's final validation loss."""
    known = state.scores.get(name, {})
    return state.is_stopping and bool(known) and len(state.closed_rounds) not in known


def result_of(state: RunState) -> log.Result | None:
    """Selects the best round since the start or latest resume. None for an asynchronous run."""
    if not state.manifest.is_sync:
        return None
    losses = {}
    first_rounds = {}
    for name, participant in state.participants.items():
        merged = [number for number, kept in enumerate(roster.kept_slices(state, name), 1) if kept]
        if merged and not roster.is_dismissed(state, participant):
            losses[name] = losses_in(state.scores.get(name, {}))
            first_rounds[name] = merged[0]
    rounds = range(state.resumed.num_rounds, len(state.closed_rounds) + 1)
    return choose_result(state.manifest, losses, rounds, first_rounds)


def losses_in(scores: Mapping[int, log.Score]) -> Losses:
    """Returns the held-out losses in a peer's scores, by round.

    A missing loss means either that the peer has no held-out data or that the loss was not finite.
    A peer with an initial loss has held-out data, so its missing losses are returned as infinity.
    """
    if 0 not in scores or scores[0].loss is None:
        return {}
    return {number: math.inf if each.loss is None else each.loss for number, each in scores.items()}


def choose_result(
    manifest: Manifest,
    losses: Mapping[str, Losses],
    rounds: range,
    first_rounds: Mapping[str, int] | None = None,
) -> log.Result:
    """Selects the best checkpoint, defaulting to the last round.

    The *voters* are the peers that have held-out data. Each voter's losses are normalised by its
    initial loss. An earlier round is a candidate if:

    - it beats the last round by more than `CLEAR_DIFFERENCE` for a majority of the voters, where a
      voter that has not evaluated both rounds counts against it,
    - it contains training of every peer,
    - every voter that has evaluated a later round has also evaluated this one, with at least
      `MIN_KEPT_GAIN` times its latest loss reduction (differences below `MIN_GAIN` are ignored),
      and
    - its total loss is no higher than the last round's.

    The candidate with the lowest total loss is selected.

    Args:
        manifest: The run's configuration.
        losses: The held-out losses of each peer that contributed to the weights, by name.
        rounds: The rounds from the run's start or latest resume to the last round.
        first_rounds: The first round that each peer contributed to. Defaults to round 1.
    """
    last = rounds[-1]
    if manifest.memorise:
        return log.Result(last, "checkpoint selection is disabled because memorise is set")
    voters = {name: each for name, each in losses.items() if 0 in each}
    finished = {name: each for name, each in voters.items() if last in each}
    if losses and 2 * len(finished) <= len(voters):
        unscored = [name for name in voters or losses if name not in finished]
        return log.Result(last, f"there are no held-out losses to compare for {_listed(unscored)}")

    reason = "no earlier round is clearly better for most peers"
    if rounds[0]:
        reason = (
            f"no other round since the run resumed after round {rounds[0]} is clearly better for "
            "most peers"
        )
    candidates = {}
    for number in rounds[1:-1]:
        scored = {name: each for name, each in finished.items() if number in each}
        winners = [name for name in scored if _lead(scored[name], number, last) > CLEAR_DIFFERENCE]
        if 2 * len(winners) <= len(voters):
            continue
        if objection := _objection_to(voters, number, last, first_rounds or {}):
            reason = f"round {number} is better for most peers, but {objection}"
        else:
            candidates[number] = winners
    if not candidates:
        return log.Result(last, reason)
    best = min(reversed(candidates), key=partial(_sum_of, finished))
    winners = candidates[best]
    return log.Result(
        best, f"the held-out loss is clearly lower than in the last round for {_listed(winners)}"
    )


def _objection_to(
    voters: Mapping[str, Losses], number: int, last: int, first_rounds: Mapping[str, int]
) -> str:
    """Returns why a round is ineligible although most peers prefer it, or "" if it is eligible."""
    later = {name: each for name, each in voters.items() if max(each) > number}
    if unscored := [name for name in later if number not in later[name]]:
        return f"was not validated by {_listed(unscored)}"
    if latecomers := [name for name, first in first_rounds.items() if first > number]:
        return f"contains no training of {_listed(latecomers)}"
    losers = [name for name, each in later.items() if _loses_gain(each, number, max(each))]
    finished = {name: each for name, each in voters.items() if last in each}
    if not losers and _sum_of(finished, number) > _sum_of(finished, last):
        # In classification, most of the loss reduction comes from learning the label format, so
        # an early checkpoint can pass the `MIN_KEPT_GAIN` test but have lower accuracy. Therefore
        # also reject a checkpoint whose total loss is higher.
        losers = [name for name, each in finished.items() if each[number] > each[last]]
    return f"worse for {_listed(losers)}" if losers else ""


def _relative(losses: Losses, number: int) -> float:
    return losses[number] / (abs(losses[0]) or 1.0)


def _sum_of(losses: Mapping[str, Losses], number: int) -> float:
    return sum(_relative(each, number) for each in losses.values())


def _lead(losses: Losses, number: int, last: int) -> float:
    """Returns how much lower a round's loss is than the last one, relative to the initial loss."""
    return _relative(losses, last) - _relative(losses, number)


def _loses_gain(losses: Losses, number: int, last: int) -> bool:
    is_worse = _lead(losses, number, last) < -MIN_GAIN
    return is_worse and losses[0] - losses[number] < MIN_KEPT_GAIN * (losses[0] - losses[last])


def _listed(names: Sequence[str]) -> str:
    return format_some(sorted(names), MAX_LISTED_PEERS)
