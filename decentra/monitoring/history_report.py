"""Builds the text and JSON output of `decentra history`.

The inputs are the peers' reported losses and the run log, which is the signed record of all
updates.
"""

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from decentra.ids import PeerId, short
from decentra.monitoring.evaluations import (
    count_unit,
    describe_evaluation,
    loss_unit,
    summarise_evaluations,
)
from decentra.monitoring.history import (
    RollbackRecord,
    commit_records,
    count_rounds,
    rollback_records,
    tokens_per_expert,
    tokens_per_peer,
    without_undone_rounds,
)
from decentra.monitoring.metrics import peer_labels, run_curves, to_csv
from decentra.monitoring.plot import plot_curves
from decentra.runs.reading.reader import History
from decentra.runs.run_losses import read_losses
from decentra.runtime.units import format_count

MAX_LISTED_PEERS = 8
MAX_LISTED_ROLLBACKS = 5


def summarise_history(history: History, csv_file: Path | None) -> dict[str, Any]:
    """Returns the output of `decentra history --json`, and writes `csv_file` if it is given."""
    if csv_file is not None:
        csv_file.write_text(to_csv(history.evaluations))
    entries = [logged.entry for logged in without_undone_rounds(history.entries)]
    commits = commit_records(entries)
    evaluation = summarise_evaluations(
        history.evaluations, read_losses(history.manifest, history.state)
    )
    return {
        "ok": True,
        "run": history.manifest.run_id(),
        "name": history.manifest.name,
        "num_entries": len(history.entries),
        "num_rounds": count_rounds(history.entries),
        "num_commits": len(commits),
        "update_bytes": sum(commit.num_bytes for commit in commits),
        "tokens_per_expert": tokens_per_expert(entries, history.manifest.model.num_experts),
        "tokens_per_peer": tokens_per_peer(entries),
        "csv": None if csv_file is None else str(csv_file),
        "commits": [asdict(commit) for commit in commits],
        "evaluations": [asdict(item) for item in history.evaluations],
        "loss_unit": loss_unit(history.manifest),
        "held_out_loss": evaluation.held_out_loss,
        "forgetting": evaluation.forgetting,
        "divergence": evaluation.divergence,
        "rollbacks": [asdict(rollback) for rollback in rollback_records(history.entries)],
    }


def describe_history(history: History, totals: Mapping[str, Any]) -> str:
    """Returns the text output of `decentra history`: loss plots and the run's totals."""
    unit = count_unit(history.manifest)
    lines = [
        plot_curves(history.manifest, run_curves(history.evaluations)),
        f"{totals['num_entries']} log entries verified, {totals['num_rounds']} rounds",
        f"{unit} by peer: {_describe_contributors(history, totals['tokens_per_peer'])}",
    ]
    experts = [
        f"{expert}: {format_count(num_tokens)}"
        for expert, num_tokens in enumerate(totals["tokens_per_expert"])
    ]
    if len(experts) > 1:
        lines.append(f"{unit} by expert: {', '.join(experts)}")
    for rollback in totals["rollbacks"][-MAX_LISTED_ROLLBACKS:]:
        lines.append(str(RollbackRecord(**rollback)))

    newest = {evaluation.peer: evaluation for evaluation in history.evaluations}
    lines += map(describe_evaluation, list(newest.values())[:MAX_LISTED_PEERS])
    evaluation = summarise_evaluations(
        history.evaluations, read_losses(history.manifest, history.state)
    )
    lines += filter(None, [evaluation.description, evaluation.divergence])
    return "\n".join(lines)


def _describe_contributors(history: History, tokens: Mapping[PeerId, int]) -> str:
    labels = peer_labels(history.evaluations)
    largest = sorted(tokens, key=lambda peer: -tokens[peer])[:MAX_LISTED_PEERS]
    return ", ".join(
        f"{labels.get(peer, short(peer))} {format_count(tokens[peer])}" for peer in largest
    )
