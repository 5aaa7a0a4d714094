"""Summarises the peers' evaluations for `decentra status`, `decentra history` and the web page.

Each peer evaluates the shared model on its own held-out data and reports the loss. This module
aggregates those reports, and performs no I/O.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from decentra.config import Manifest, RunKind
from decentra.monitoring.metrics import format_metric
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.results import set_label
from decentra.runs.losses import (
    divergence_warning,
    group_by_rows,
    known_median,
    lacks_final_loss,
    newest_per_peer,
)
from decentra.runs.run_losses import RunLosses
from decentra.runtime.units import format_truncated_list

MAX_NAMED_PEERS = 6  # maximum number of peers listed in one sentence


@dataclass(frozen=True)
class EvaluationSummary:
    """The evaluation results of the shared model.

    The figures are medians over the peers' validation sets, so that no single peer determines them.
    Once a run has ended, they describe its final model, and are None if no peer has evaluated that.

    Attributes:
        held_out_loss: The model's loss on the peers' held-out data.
        initial_held_out_loss: The loss of the initial weights on the same data.
        forgetting: The increase in loss on general-domain text, relative to the base model.
        description: The figures as text, including whose data they cover. Empty if there are none.
        divergence: A warning if the losses stay far above their minimum, otherwise "".
    """

    held_out_loss: float | None
    initial_held_out_loss: float | None
    forgetting: float | None
    description: str
    divergence: str


def loss_unit(manifest: Manifest) -> str:
    """Returns the unit of a run's losses, or "" if custom training loops define the loss."""
    return "" if manifest.kind is RunKind.CUSTOM else "nats per token"


def count_unit(manifest: Manifest) -> str:
    """Returns the unit of training data: "tokens", or "inputs" for custom training loops.

    An input is an example, or a token if the model reads text.
    """
    return "inputs" if manifest.kind is RunKind.CUSTOM else "tokens"


def summarise_evaluations(
    evaluations: Sequence[PeerEvaluation],
    losses: RunLosses,
    trainers: Iterable[str] = (),
) -> EvaluationSummary:
    """Summarises each peer's latest evaluation, ignoring stale ones.

    Args:
        evaluations: All recorded evaluations, in chronological order per peer.
        losses: The reader of the run's losses.
        trainers: The names of the peers that have trained. The description lists any that have no
            held-out loss.
    """
    state = losses.state
    newest = newest_per_peer(evaluations)
    current = losses.current(newest)
    results = losses.held_out_results(newest)
    is_outdated = lacks_final_loss(newest, state)

    loss = _median(item.held_out_loss for item in results)
    initial_losses = [item.initial_held_out_loss for item in results]
    # A median over fewer sets would not be comparable with the loss.
    initial_loss = None if None in initial_losses else _median(initial_losses)
    forgetting = _median(item.stats.forgetting for item in current)
    sentences = []
    if loss is not None:
        loss_text = f"{loss:.3f} {loss_unit(losses.manifest)}".strip()
        if initial_loss is not None:
            loss_text += f", initially {initial_loss:.3f}"
        covered = [
            item.name
            for group in group_by_rows(newest)
            if {item.peer for item in group} & {result.peer for result in results}
            for item in group
        ]
        title = "Held-out loss"
        if is_outdated:
            title = "No peer has evaluated the final weights. Held-out loss of earlier weights"
        sentences.append(f"{title}: {loss_text} ({_describe_coverage(results, covered)}).")
        if uncovered := {*trainers, *(item.name for item in newest)} - set(covered):
            names = format_truncated_list(sorted(uncovered), MAX_NAMED_PEERS)
            sentences.append(f"It does not cover the data of {names}.")
    if earlier_texts := [text for item in current for text in _describe_earlier_sets(item)]:
        sentences.append(
            f"Loss on earlier rows: {format_truncated_list(earlier_texts, MAX_NAMED_PEERS, '; ')}."
        )
    if forgetting is not None:
        sentences.append(f"Loss on general text: {forgetting:+.3f} relative to the base model.")
    return EvaluationSummary(
        held_out_loss=None if is_outdated else loss,
        initial_held_out_loss=initial_loss,
        forgetting=None if is_outdated else forgetting,
        description=" ".join(sentences),
        divergence=divergence_warning(newest, state, state.num_rounds),
    )


def describe_evaluation(evaluation: PeerEvaluation) -> str:
    """Returns a line with the row count and the metrics of one evaluation."""
    metric_texts = [f"{name} {format_metric(value)}" for name, value in evaluation.metrics.items()]
    if evaluation.stats.num_rows is not None:
        metric_texts.insert(0, f"{evaluation.stats.num_rows} rows")
    return f"{evaluation.name} at round {evaluation.training_round}: {', '.join(metric_texts)}"


def _describe_earlier_sets(evaluation: PeerEvaluation) -> Iterator[str]:
    for earlier_set in evaluation.stats.earlier_sets:
        if earlier_set.loss is not None:
            initial_text = (
                ""
                if earlier_set.initial_loss is None
                else f", initially {earlier_set.initial_loss:.3f}"
            )
            yield (
                f"{set_label(evaluation.name, earlier_set.name)} "
                f"{earlier_set.loss:.3f}{initial_text}"
            )


def _median(values: Iterable[float | None]) -> float | None:
    value = known_median(values)
    return None if value is None else round(value, 4)


def _describe_coverage(evaluated: Sequence[PeerEvaluation], peers: Iterable[str]) -> str:
    names = format_truncated_list(sorted(peers), MAX_NAMED_PEERS)
    row_counts = [item.stats.num_held_out_rows or 0 for item in evaluated]
    data = f"{sum(row_counts)} rows" if all(row_counts) else "the data"
    data_text = f"on {data} of {names}"
    if len(evaluated) > 1:
        data_text = f"median of the peers, {data_text}"

    oldest = min(item.round for item in evaluated)
    newest = max(item.round for item in evaluated)
    round_text = f"round {newest}" if oldest == newest else f"rounds {oldest} to {newest}"
    return f"{data_text}; {round_text}"
