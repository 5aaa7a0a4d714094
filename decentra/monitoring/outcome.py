"""Decides whether a run that has ended produced a result. No I/O.

It judges the round that `decentra pull` downloads, which may be earlier than the last one.
"""

from collections.abc import Sequence

from decentra.errors import NoResult, StoppedEarly
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.lineage import get_restored_round
from decentra.protocol.results import get_losses
from decentra.protocol.run_state import RunState
from decentra.runs.learning import has_not_improved, peers_with_false_initial_loss
from decentra.runs.losses import (
    divergence_warning,
    held_out_results,
    newest_per_peer,
    without_discarded,
)


def describe_failure(
    state: RunState, evaluations: Sequence[PeerEvaluation]
) -> NoResult | StoppedEarly | None:
    """Returns the reason why a run has no result, or None if it has one.

    Args:
        state: The state of a run that has ended.
        evaluations: All recorded evaluations, oldest first for each peer.
    """
    number = get_restored_round(state.branch_points, state.num_rounds)
    if state.result is not None:
        number = state.result.round
    if state.branch and state.weights == state.get_round_weights(0):
        return NoResult(
            f"the run has ended ({state.stop_reason}) after a rollback to its initial weights, so "
            "its model is untrained"
        )
    if number == 0:
        return NoResult(
            f"the run has ended ({state.stop_reason}) before its first round was complete, so its "
            "model is untrained"
        )
    if divergence := divergence_warning(evaluations, state, number):
        return NoResult(f"the run has ended without a result. {divergence}")
    if _has_no_improvement(state, evaluations, number):
        return NoResult(
            f"the run has ended without a result: after round {number}, no peer's held-out loss is "
            "clearly lower than at the start. Check the data, and try another learning rate"
        )
    if state.progress is not None and state.progress < 1:
        return StoppedEarly(
            f"the run was stopped at {int(100 * state.progress)}% of its budget "
            f"({state.stop_reason}). 'decentra pull' downloads the partly trained model, and "
            "'decentra resume' continues the run"
        )
    return None


def _has_no_improvement(
    state: RunState, evaluations: Sequence[PeerEvaluation], number: int
) -> bool:
    """Returns whether some peers have evaluated the model, and none of them has gained."""
    if state.manifest.is_sync:
        curves = map(get_losses, state.scores.values())
        is_stuck = [
            has_not_improved(curve[0], curve[number]) for curve in curves if number in curve
        ]
        return bool(is_stuck) and all(is_stuck)
    newest = newest_per_peer(without_discarded(evaluations, state))
    inexact = peers_with_false_initial_loss(evaluations, state.manifest)
    is_stuck = [
        has_not_improved(result.initial_held_out_loss, result.held_out_loss)
        for result in held_out_results(newest, state)
        if result.initial_held_out_loss is not None and result.peer not in inexact
    ]
    return bool(is_stuck) and all(is_stuck)
