"""Collects what a model card says about a run's peers. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from decentra.models.hf.card import PeerResult, TrainingRecord
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.messages import PeerView, Role
from decentra.runs.coverage import MIN_COVERAGE, CoverageReport


def training_record(
    peers: Sequence[PeerView],
    evaluations: Sequence[PeerEvaluation],
    num_rounds: int,
    report: CoverageReport,
) -> TrainingRecord:
    """Returns the trainers by name, each with its evaluation that is nearest to the weights.

    Args:
        peers: The run's peers.
        evaluations: Each peer's oldest first. They may be of further peers, which have left.
        num_rounds: The round of the exported weights.
        report: Their coverage. It may name further peers, which never came.
    """
    results = {peer.peer: PeerResult(peer.name) for peer in peers if peer.role is Role.TRAINER}
    for evaluation in evaluations:
        if evaluation.held_out_loss is None:
            results[evaluation.peer] = PeerResult(evaluation.name)

    measured = [item for item in evaluations if item.held_out_loss is not None]
    farthest_first = sorted(measured, key=lambda item: -abs(item.round - num_rounds))
    for evaluation in farthest_first:
        results[evaluation.peer] = PeerResult(
            name=evaluation.name,
            initial_loss=evaluation.initial_held_out_loss,
            loss=evaluation.held_out_loss,
            evaluated_round=evaluation.round,
        )

    coverage = report["coverage"] if num_rounds else {}
    by_name = {name: PeerResult(name) for name in coverage}
    by_name |= {result.name: result for result in results.values()}
    rows = [replace(by_name[name], coverage=coverage.get(name)) for name in sorted(by_name)]
    warnings = [report["unfinished"]]
    if lacking := sorted(name for name in coverage if coverage[name] < MIN_COVERAGE):
        warnings.append(f"The model lacks some or all of the training of {', '.join(lacking)}.")
    return TrainingRecord(num_rounds, rows, " ".join(filter(None, warnings)))
