"""Decides whether a run that has ended produced a result. No I/O.

It judges the round that `decentra pull` downloads, which may be earlier than the last one.
"""

from collections.abc import Sequence

from decentra.config import Manifest
from decentra.errors import NoResult, StoppedEarly
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.lineage import get_restored_round
from decentra.protocol.run_state import RunState
from decentra.runs.losses import (
    divergence_warning,
)
from decentra.runs.run_losses import read_losses


def describe_failure(
    manifest: Manifest, state: RunState, evaluations: Sequence[PeerEvaluation]
) -> NoResult | StoppedEarly | None:
    """Returns the reason why a run has no result, or None if it has one.

    Args:
        manifest: The run's configuration.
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
    is_stuck = read_losses(manifest, state).find_stuck(evaluations, number)
    if is_stuck and all(is_stuck):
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
