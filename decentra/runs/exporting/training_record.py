"""Collects what a model card says about a run's peers. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from decentra.models.hf.card import TrainingRecord
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.messages import PeerView, Role
from decentra.protocol.run_state import RunState
from decentra.protocol.stages import usage_of
from decentra.runs.coverage import MIN_COVERAGE
from decentra.runs.result import ResultReport, legend_of, result_table
from decentra.runtime.units import format_figure

ASYNC_TITLES = ("peer", "held-out loss before", "after", "measured at round")
LOSSES = "Each peer measured the losses on its own held-out data."


def sync_record(result: ResultReport, unfinished: str) -> TrainingRecord:
    """Returns the figures of exactly the exported weights. `unfinished` is from their coverage."""
    warnings = [unfinished]
    lacking = [peer["name"] for peer in result["peers"] if peer["coverage"] < MIN_COVERAGE]
    if lacking and result["round"]:
        warnings.append(f"The model lacks some or all of the training of {', '.join(lacking)}.")
    return TrainingRecord(
        num_rounds=result["round"],
        table=result_table(result),
        remark=f"{result['choice']} {LOSSES} {legend_of(result)}",
        warning=" ".join(filter(None, [*warnings, result["warning"]])),
    )


def async_record(
    peers: Sequence[PeerView], evaluations: Sequence[PeerEvaluation], num_rounds: int
) -> TrainingRecord:
    """Returns the trainers by name, each with its evaluation that is nearest to the weights.

    Args:
        peers: The run's peers.
        evaluations: Each peer's oldest first. They may be of further peers, which have left.
        num_rounds: The round of the exported weights.
    """
    names = [peer.name for peer in peers if peer.role is Role.TRAINER]
    names += [evaluation.name for evaluation in evaluations]
    figures = dict.fromkeys(names, ("-", "-", "-"))
    measured = [item for item in evaluations if item.held_out_loss is not None]
    farthest_first = sorted(measured, key=lambda item: -abs(item.round - num_rounds))
    for evaluation in farthest_first:
        figures[evaluation.name] = (
            format_figure(evaluation.initial_held_out_loss, ".3f"),
            format_figure(evaluation.held_out_loss, ".3f"),
            str(evaluation.round),
        )
    rows = [(name, *figures[name]) for name in sorted(figures)]
    return TrainingRecord(num_rounds, [ASYNC_TITLES, *rows], LOSSES)


def stages_until(state: RunState, num_rounds: int) -> list[str]:
    """Returns a sentence for each stage that led to the weights of this round."""
    if not state.manifest.has_stages:
        return []
    sentences = []
    for stage, used in zip(state.stages, usage_of(state.stages, state.counts), strict=True):
        first_round = stage.start.num_rounds + 1
        if first_round + used.num_rounds - 1 > num_rounds >= first_round:
            sentences.append(f"{stage.describe_usage(used)} These weights are from within it.")
        elif num_rounds >= first_round:
            sentences.append(stage.describe_usage(used))
    return sentences
