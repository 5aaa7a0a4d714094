"""Which rounds of a sync run are validated, and which is its result. No I/O, clock or randomness.

Each participant scores the weights of the same rounds on its own held-out rows, and the log keeps
the scores. Nothing verifies them. A liar can tip a split vote, or force the last round.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median_low

from decentra.config import Manifest
from decentra.protocol import log, roster
from decentra.protocol.messages import Counters
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.protocol.run_state import RunState

# The validated rounds of a budget. Within these bounds, each epoch ends with one.
MIN_VALIDATIONS = 3
MAX_VALIDATIONS = 10
CLEAR_DIFFERENCE = 0.03  # as a fraction of a peer's initial loss; a smaller one may be noise
MIN_KEPT_GAIN = 3 / 4
ROUNDING = 0.005  # two measurements of one loss differ by less, also in 16 bits

Losses = Mapping[int, float]  # one peer's held-out losses, by round


def is_validated(manifest: Manifest, number: int) -> bool:
    """Returns whether peers score this round. They also score the one at which a run is stopped."""
    num_slices = manifest.stop.num_slices
    num_epochs = math.ceil(manifest.stop.epochs or 1)
    count = min(max(num_epochs, MIN_VALIDATIONS), MAX_VALIDATIONS)
    return number % num_slices in {round(index * num_slices / count) for index in range(count)}


def wants_score(state: RunState, number: int) -> bool:
    """Returns whether the log takes scores of this round."""
    last = len(state.closed_rounds)
    if not state.manifest.is_sync or state.is_over or number > last:
        return False
    return is_validated(state.manifest, number) or (state.is_stopping and number == last)


def new_scores(
    state: RunState, name: str, counters: Counters, *, is_enrolling: bool
) -> list[log.Score]:
    """Returns the scores in a trainer's counters that the log lacks. It takes one for a round.

    Args:
        state: The run.
        name: The trainer.
        counters: Its newest report.
        is_enrolling: It has just connected. If its initial loss has changed, it has other held-out
            rows or another precision, and its scores begin anew.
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
    """Returns whether the run is stopping, and a trainer that validates has yet to score it."""
    known = state.scores.get(name, {})
    return state.is_stopping and bool(known) and len(state.closed_rounds) not in known


def result_of(state: RunState) -> log.Result | None:
    """Returns `choose_result` for the present budget of a run; None in an async one."""
    if not state.manifest.is_sync:
        return None
    losses = {}
    for name, participant in state.participants.items():
        if any(roster.kept_slices(state, name)) and not roster.is_dismissed(state, participant):
            scores = state.scores.get(name, {}).values()
            losses[name] = {each.round: each.loss for each in scores if each.loss is not None}
    rounds = range(state.resumed.num_rounds, len(state.closed_rounds) + 1)
    return choose_result(state.manifest, losses, rounds)


def choose_result(manifest: Manifest, losses: Mapping[str, Losses], rounds: range) -> log.Result:
    """Returns the last round, unless an earlier one is clearly better.

    An earlier round needs a score of every peer. It has to be clearly better for most peers, and
    to keep `MIN_KEPT_GAIN` of what each has gained by the last round. Of several such rounds, the
    best for the median peer wins. A peer's losses are compared only with its own.

    Args:
        manifest: The run's rules.
        losses: Those of each peer whose rows are in the weights, by name.
        rounds: From the round with which the budget began to the last one.
    """
    last = rounds[-1]
    if manifest.memorise:
        return log.Result(last, "the run is to learn its rows by heart")
    if unscored := [name for name in losses if not {0, last} <= losses[name].keys()]:
        return log.Result(last, f"no held-out loss compares the rounds for {_listed(unscored)}")

    reason = "no earlier round is clearly better for most peers"
    if rounds[0]:
        reason = f"no other round after {rounds[0]} is clearly better for most peers"
    candidates = []
    for number in rounds[1:-1]:
        if not losses or not all(number in each for each in losses.values()):
            continue
        winners = [name for name in losses if _lead(losses[name], number, last) > CLEAR_DIFFERENCE]
        if 2 * len(winners) <= len(losses):
            continue
        if losers := [name for name in losses if _loses_gain(losses[name], number, last)]:
            reason = f"round {number} is better for most peers, but worse for {_listed(losers)}"
            continue
        usual_lead = median_low(_lead(each, number, last) for each in losses.values())
        candidates.append((usual_lead, number, winners))
    if not candidates:
        return log.Result(last, reason)
    _, best, winners = max(candidates)
    return log.Result(best, f"it is clearly better than the last round for {_listed(winners)}")


def _lead(losses: Losses, number: int, last: int) -> float:
    """Returns how much lower a round's loss is than the last one, relative to the initial loss."""
    return (losses[last] - losses[number]) / (abs(losses[0]) or 1.0)


def _loses_gain(losses: Losses, number: int, last: int) -> bool:
    final_gain = losses[0] - losses[last]
    return losses[0] - losses[number] < min(final_gain, MIN_KEPT_GAIN * final_gain)


def _listed(names: Sequence[str]) -> str:
    listed = ", ".join(sorted(names)[:MAX_LISTED_PEERS])
    num_others = len(names) - MAX_LISTED_PEERS
    return f"{listed} and {num_others} more" if num_others > 0 else listed
