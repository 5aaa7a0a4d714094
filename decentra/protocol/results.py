"""Validation schedule and best-checkpoint selection for a synchronous run.

After certain rounds, every trainer evaluates the global model on its own held-out data, and the
host records the validation losses as `log.Score` entries in the run's replicated log. When the run
ends, the host selects the last round's checkpoint as the final model, unless an earlier checkpoint
is clearly better for most trainers. Trainers without held-out data abstain. A trainer may also
validate on *earlier sets*, the held-out data of earlier versions of the model. It still has one
vote, and each of its sets is compared separately.

A finished run can be resumed, which repeats the configured number of rounds. In that case, only
checkpoints since the latest resume are candidates.

The losses are self-reported. By misreporting them, one trainer can cast the deciding vote when the
others are split, or veto all earlier checkpoints so that the last round is selected. This module
performs no I/O.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from decentra.config.rules import SliceRules
from decentra.protocol import log, participation
from decentra.protocol.messages import Counters
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_truncated_list

# Validation runs once per epoch, with the total (per start or resume) clamped to this range.
MIN_VALIDATIONS = 3
MAX_VALIDATIONS = 10
SIGNIFICANT_DIFFERENCE = 0.03  # significance threshold, relative to a peer's initial loss
MIN_GAIN = 0.01  # smaller changes, relative to a peer's initial loss, are ignored
# For each peer, an earlier checkpoint must achieve this fraction of the last one's loss reduction.
MIN_RETAINED_GAIN = 3 / 4
ROUNDING = 0.005  # relative tolerance for comparing losses; allows for 16-bit rounding errors

Losses = Mapping[int, float]  # one peer's held-out losses, by round


def num_validations(rules: SliceRules) -> int:
    """Returns the number of validations in the configured rounds, including the final one."""
    num_epochs = math.ceil(rules.epochs or 1)
    return min(max(num_epochs, MIN_VALIDATIONS), MAX_VALIDATIONS)


def is_validated(rules: SliceRules, number: int) -> bool:
    """Returns whether this round is scheduled for validation.

    If a run is stopped early, its last round is validated as well.
    """
    num_rounds = rules.num_rounds
    count = num_validations(rules)
    return number % num_rounds in {round(index * num_rounds / count) for index in range(count)}


def accepts_score(state: RunState, number: int) -> bool:
    """Returns whether the log accepts validation losses for this round."""
    last = len(state.closed_rounds)
    if state.is_over or number > last:
        return False
    return is_validated(state.rules.slices, number) or (state.is_stopping and number == last)


def new_scores(
    state: RunState, name: str, counters: Counters, *, is_enrolling: bool
) -> list[log.Score]:
    """Returns the validation losses in a trainer's report that are not in the log yet.

    The log accepts one `log.Score` per trainer and round. A second one starts a new series of
    scores, and is accepted only as evidence that the trainer's validation data has changed.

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
    known_scores = state.scores.get(name, {})
    scores = []
    sets = stats.earlier_sets if state.rules.slices.scores_earlier_sets else ()
    initial = log.Score(
        name,
        0,
        counters.initial_held_out_loss,
        stats.initial_general_loss,
        tuple(
            (earlier_set.name, earlier_set.initial_loss)
            for earlier_set in sets
            if earlier_set.initial_loss is not None
        ),
    )
    is_new_baseline = 0 not in known_scores or (
        is_enrolling and _is_from_other_data(initial, known_scores[0])
    )
    if is_new_baseline and accepts_score(state, 0) and initial != log.Score(name, 0):
        scores.append(initial)
    number = counters.held_out_round
    earlier_losses = tuple((earlier_set.name, earlier_set.loss) for earlier_set in sets)
    latest = log.Score(name, number, counters.held_out_loss, stats.general_loss, earlier_losses)
    is_new = number not in known_scores or _has_resumed_with_other_data(state, latest)
    is_wanted = number > 0 and is_new and accepts_score(state, number)
    if is_wanted and counters.held_out_weights == state.get_round_weights(number):
        scores.append(latest)
    return scores


def _has_resumed_with_other_data(state: RunState, score: log.Score) -> bool:
    """Returns whether a score of the round at which the run resumed contradicts the logged one.

    This detects new data of the same size if the trainer can no longer evaluate the initial
    weights. It holds at most once per resume, so a trainer cannot use it to flood the log.
    """
    replaced = state.replaced_scores.get(score.name, ())
    return (
        state.rules.slices.scores_earlier_sets
        and score.round == state.resumed.num_rounds
        and all(max(series) < score.round for series in replaced)
        and _is_from_other_data(score, state.scores[score.name][score.round])
    )


def _is_from_other_data(first: log.Score, second: log.Score) -> bool:
    first_sets, second_sets = dict(first.earlier_losses), dict(second.earlier_losses)
    return losses_differ(first.loss, second.loss) or any(
        losses_differ(first_sets.get(name), second_sets.get(name))
        for name in first_sets | second_sets
    )


def losses_differ(first: float | None, second: float | None) -> bool:
    """Returns whether two losses differ by more than rounding errors, or only one is known."""
    if first is None or second is None:
        return first != second
    return not math.isclose(first, second, rel_tol=ROUNDING)


def is_final_score_pending(state: RunState, name: str) -> bool:
    """Returns whether the run is stopping and still needs this trainer's final validation loss."""
    known_scores = state.scores.get(name, {})
    return state.is_stopping and bool(known_scores) and len(state.closed_rounds) not in known_scores


def select_result(state: RunState) -> log.Result:
    """Selects the best round since the start or the latest resume."""
    losses = {}
    earlier_losses = {}
    first_rounds = {}
    for name, participant in state.participants.items():
        merged = [
            number
            for number, merged_fraction in enumerate(participation.merged_fractions(state, name), 1)
            if merged_fraction
        ]
        if merged and not participation.is_ineligible(state, participant):
            scores = with_baseline(state.rules.slices, state.scores.get(name, {}))
            losses[name] = get_losses(scores)
            earlier_losses[name] = get_earlier_losses(scores)
            first_rounds[name] = merged[0]
    rounds = range(state.resumed.num_rounds, len(state.closed_rounds) + 1)
    return choose_result(state.rules.slices, losses, rounds, first_rounds, earlier_losses)


def with_baseline(rules: SliceRules, scores: Mapping[int, log.Score]) -> dict[int, log.Score]:
    """Returns a peer's scores, with its first one also as round 0 if that is from a resume.

    A peer that brings new data to a resumed run may be unable to evaluate the initial weights. Its
    initial losses are then those of the weights from which the run resumed.
    """
    first = min(scores, default=0)
    if first % rules.num_rounds or len(scores) < 2:
        return dict(scores)
    return {0: replace(scores[first], round=0, general_loss=None), **scores}


def get_losses(scores: Mapping[int, log.Score]) -> Losses:
    """Returns the held-out losses in a peer's scores, by round.

    A missing loss means either that the peer has no held-out data or that the loss was not finite.
    A peer with an initial loss has held-out data, so its missing losses are returned as infinity.
    """
    if 0 not in scores or scores[0].loss is None:
        return {}
    return {
        number: math.inf if score.loss is None else score.loss for number, score in scores.items()
    }


def get_earlier_losses(scores: Mapping[int, log.Score]) -> dict[str, Losses]:
    """Returns the losses on each earlier set that has an initial loss, like `get_losses`."""
    losses: dict[str, dict[int, float]] = {}
    for number, score in scores.items():
        for name, loss in score.earlier_losses:
            losses.setdefault(name, {})[number] = math.inf if loss is None else loss
    return {name: curve for name, curve in losses.items() if 0 in curve}


def set_label(peer: str, name: str) -> str:
    """Returns the displayed name of a peer's earlier set. A peer's name contains no slash."""
    return f"{peer}/{name}"


def choose_result(
    rules: SliceRules,
    losses: Mapping[str, Losses],
    rounds: range,
    first_rounds: Mapping[str, int] | None = None,
    earlier_losses: Mapping[str, Mapping[str, Losses]] = {},
) -> log.Result:
    """Selects the best checkpoint, defaulting to the last round.

    The *voters* are the peers that have held-out data. A peer's *sets* are its held-out data and
    its earlier sets, and their losses are divided by the largest of their initial losses. An
    earlier round is a candidate if:

    - a majority of the voters prefer it to the last round, which means that it is better by more
      than `SIGNIFICANT_DIFFERENCE` on one of the voter's sets, and not worse by that much on any.
      A voter that has not evaluated both rounds counts against it,
    - it contains training of every peer,
    - every set that was evaluated in a later round was also evaluated in this one, with at least
      `MIN_RETAINED_GAIN` times its latest loss reduction (differences below `MIN_GAIN` are
      ignored), and
    - its total loss is no higher than the last round's.

    The loss on an earlier set usually rises as the new rows are learned. Such a trade-off keeps the
    last round, because any other choice would give up what the run was started for.

    The candidate with the lowest total loss is selected.

    Args:
        rules: The rules of the run's rounds.
        losses: The held-out losses of each peer that contributed to the weights, by name.
        rounds: The rounds from the run's start or latest resume to the last round.
        first_rounds: The first round that each peer contributed to. Defaults to round 1.
        earlier_losses: The losses on each peer's earlier sets, by peer name and set name.
    """
    last = rounds[-1]
    if not rules.selects_best_round:
        return log.Result(last, "checkpoint selection is disabled because memorise is set")
    voters = {name: curve for name, curve in losses.items() if 0 in curve}
    finished = {name: curve for name, curve in voters.items() if last in curve}
    if losses and 2 * len(finished) <= len(voters):
        unscored = [name for name in voters or losses if name not in finished]
        return log.Result(
            last, f"there are no held-out losses to compare for {_format_names(unscored)}"
        )

    reason = "no earlier round is clearly better for most peers"
    if rounds[0]:
        reason = (
            f"no other round since the run resumed after round {rounds[0]} is clearly better for "
            "most peers"
        )
    sets_by_peer = {
        name: _normalised_sets(name, losses[name], earlier_losses.get(name, {})) for name in losses
    }
    sets = {
        label: curve
        for peer_losses in sets_by_peer.values()
        for label, curve in peer_losses.items()
    }
    candidates = {}
    for number in rounds[1:-1]:
        scored = [name for name, curve in finished.items() if number in curve]
        improved = [_improved_sets(sets_by_peer[name], number, last) for name in scored]
        if 2 * sum(map(bool, improved)) <= len(voters):
            continue
        if rejection := _rejection_reason(sets, number, last, first_rounds or {}):
            reason = f"round {number} is better for most peers, but {rejection}"
        else:
            candidates[number] = [label for labels in improved for label in labels]
    if not candidates:
        return log.Result(last, reason)
    best = min(reversed(candidates), key=partial(_total_loss, sets, last))
    winners = candidates[best]
    return log.Result(
        best,
        f"the held-out loss is clearly lower than in the last round for {_format_names(winners)}",
    )


def _normalised_sets(
    peer: str, peer_losses: Losses, earlier_losses: Mapping[str, Losses]
) -> dict[str, Losses]:
    """Returns a peer's losses on each of its sets that has an initial loss, by label.

    The sets share one scale. An earlier set has been learned already, so relative to its own small
    initial loss, noise would look like a clear difference.
    """
    sets = {peer: peer_losses} | {
        set_label(peer, name): curve for name, curve in earlier_losses.items()
    }
    sets = {label: curve for label, curve in sets.items() if 0 in curve}
    scale = max((abs(curve[0]) for curve in sets.values()), default=0.0) or 1.0
    return {
        label: {number: loss / scale for number, loss in curve.items()}
        for label, curve in sets.items()
    }


def _improved_sets(sets: Mapping[str, Losses], number: int, last: int) -> list[str]:
    """Returns a peer's sets on which a round is clearly better, unless one is clearly worse."""
    margins = {
        label: curve[last] - curve[number]
        for label, curve in sets.items()
        if number in curve and last in curve
    }
    if any(margin < -SIGNIFICANT_DIFFERENCE for margin in margins.values()):
        return []
    return [label for label, margin in margins.items() if margin > SIGNIFICANT_DIFFERENCE]


def _rejection_reason(
    sets: Mapping[str, Losses], number: int, last: int, first_rounds: Mapping[str, int]
) -> str:
    """Returns why a round is ineligible although most peers prefer it, or "" if it is eligible."""
    later_curves = {label: curve for label, curve in sets.items() if max(curve) > number}
    if unscored := [label for label in later_curves if number not in later_curves[label]]:
        return f"was not validated by {_format_names(unscored)}"
    if late_joiners := [name for name, first in first_rounds.items() if first > number]:
        return f"contains no training of {_format_names(late_joiners)}"
    regressed = [
        label for label, curve in later_curves.items() if _loses_gain(curve, number, max(curve))
    ]
    if not regressed and _total_loss(sets, last, number) > _total_loss(sets, last, last):
        # In classification, most of the loss reduction comes from learning the label format, so
        # an early checkpoint can pass the `MIN_RETAINED_GAIN` test but have lower accuracy.
        # Therefore also reject a checkpoint whose total loss is higher.
        finished = {label: curve for label, curve in sets.items() if last in curve}
        regressed = [label for label, curve in finished.items() if curve[number] > curve[last]]
    return f"worse for {_format_names(regressed)}" if regressed else ""


def _total_loss(sets: Mapping[str, Losses], last: int, number: int) -> float:
    """Returns the sum of a round's losses over the sets that were evaluated in the last round."""
    return sum(curve[number] for curve in sets.values() if last in curve)


def _loses_gain(losses: Losses, number: int, last: int) -> bool:
    is_worse = losses[last] - losses[number] < -MIN_GAIN
    return is_worse and losses[0] - losses[number] < MIN_RETAINED_GAIN * (losses[0] - losses[last])


def _format_names(names: Sequence[str]) -> str:
    return format_truncated_list(sorted(names), MAX_LISTED_PEERS)
