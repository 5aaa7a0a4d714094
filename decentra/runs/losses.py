"""Filters out stale loss reports, and warns if training has diverged.

Peers report their training and validation losses to the host as `PeerEvaluation` records. Before
displaying them, commands such as `status` and `pull` drop the records that are too old or that
belong to rounds discarded by a rollback. This module performs no I/O.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import median

from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.loss_trend import describe_divergence
from decentra.protocol.run_state import RunState

# A loss from round r is stale once the newest report is beyond round 2 * r + OUT_OF_DATE_ROUNDS.
OUT_OF_DATE_ROUNDS = 20
EARLIER_ROUND = "'decentra history' plots the losses, and 'pull --round' gets an earlier round."


def newest_per_peer(evaluations: Iterable[PeerEvaluation]) -> list[PeerEvaluation]:
    """Returns the last record of each peer, sorted by name."""
    newest = {evaluation.peer: evaluation for evaluation in evaluations}
    return sorted(newest.values(), key=lambda evaluation: evaluation.name)


def without_discarded(
    evaluations: Iterable[PeerEvaluation], state: RunState, num_rounds: int | None = None
) -> list[PeerEvaluation]:
    """Returns the records up to round `num_rounds`, excluding rolled-back rounds.

    As in git, the history is a tree: each rollback starts a new branch. A record is kept if it was
    measured on the given round or on an ancestor of that round.

    Args:
        evaluations: Records from any branch. Each rollback starts a new branch.
        state: The run's state.
        num_rounds: The round of the weights. Default: the newest.
    """
    last_round = state.num_rounds if num_rounds is None else num_rounds
    return [
        item
        for item in evaluations
        if state.is_ancestor(item.branch, item.training_round, at_round=last_round)
    ]


def final_evaluations(newest: Sequence[PeerEvaluation], state: RunState) -> list[PeerEvaluation]:
    """Returns those records that describe the final weights of an asynchronous run."""
    weights = state.weights
    return [item for item in newest if state.is_over and item.weights == weights]


def lacks_final_loss(newest: Sequence[PeerEvaluation], state: RunState) -> bool:
    """Returns whether an asynchronous run has ended with losses of earlier weights only.

    The records of earlier releases do not identify their weights, so this is unknown for them.
    """
    are_identified = any(item.weights for item in newest)
    return state.is_over and are_identified and not final_evaluations(newest, state)


def group_by_rows(records: Iterable[PeerEvaluation]) -> list[list[PeerEvaluation]]:
    """Groups the records of peers that have the same held-out rows."""
    groups: dict[str, list[PeerEvaluation]] = {}
    for item in records:
        groups.setdefault(item.stats.held_out_id or item.peer, []).append(item)
    return list(groups.values())


def merge_group(group: Sequence[PeerEvaluation]) -> PeerEvaluation:
    """Returns a record with the initial and the newest loss on the rows that some peers share.

    Peers that have evaluated the same weights differ only by rounding, or by misreporting.
    """
    newest = max(group, key=lambda item: (item.held_out_loss is not None, item.round))
    same_weights = [
        item for item in group if (item.round, item.weights) == (newest.round, newest.weights)
    ]
    return replace(
        newest,
        held_out_loss=known_median(item.held_out_loss for item in same_weights),
        initial_held_out_loss=known_median(item.initial_held_out_loss for item in group),
    )


def known_median(values: Iterable[float | None]) -> float | None:
    """Returns the median of the values that are not None, or None if there are none."""
    known_values = [value for value in values if value is not None]
    return median(known_values) if known_values else None


def divergence_warning(
    evaluations: Iterable[PeerEvaluation], state: RunState, num_rounds: int
) -> str:
    """Returns a warning if the losses at round `num_rounds` were far above their best, or ""."""
    reports = filter(_has_loss, evaluations)
    newest = newest_per_peer(without_discarded(reports, state, num_rounds))
    newest_round = max((item.training_round for item in newest), default=0)
    oldest = oldest_current_round(state, num_rounds, newest_round)
    rises = {item.name: item.stats.loss_rise for item in newest if item.training_round >= oldest}
    warning = describe_divergence(rises)
    return warning and f"{warning} {EARLIER_ROUND}"


def _has_loss(evaluation: PeerEvaluation) -> bool:
    losses = (evaluation.training_loss, evaluation.held_out_loss, evaluation.stats.loss_rise)
    return any(loss is not None for loss in losses)


def is_checked(evaluations: Sequence[PeerEvaluation], state: RunState, num_rounds: int) -> bool:
    """Returns whether any peer has reported a loss since the run started or was last resumed.

    Losses of the initial weights are ignored.
    """
    rounds = [number for scores in state.scores.values() for number in scores if number]
    for item in filter(_has_loss, evaluations):
        if item.training_loss is not None or item.stats.loss_rise is not None:
            rounds.append(item.training_round)
        elif item.round:
            rounds.append(item.round)
    return max(rounds, default=-1) >= _first_round_of_budget(state, num_rounds)


def _first_round_of_budget(state: RunState, num_rounds: int) -> int:
    is_resumed = 0 < state.resumed.num_rounds < num_rounds
    return state.resumed.num_rounds + 1 if is_resumed else 0


def oldest_current_round(state: RunState, num_rounds: int, newest_reported: int) -> float:
    """Returns the oldest round whose losses still describe the weights of round `num_rounds`."""
    oldest = (newest_reported - OUT_OF_DATE_ROUNDS) / 2
    return max(oldest, _first_round_of_budget(state, num_rounds))
