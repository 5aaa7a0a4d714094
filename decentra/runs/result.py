"""Reports each peer's held-out loss before training and after a given round of a synchronous run.

When a run ends, it selects one round as its result, much like selecting the best checkpoint.
`status`, the web page, `join`, `pull` and the model card all display `result_table`. The table also
shows coverage, the fraction of a peer's training that was merged into the weights.

A peer whose total number of steps is less than the number of rounds may skip validation in some
rounds. Those rounds cannot be selected as the result. This module performs no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import TypedDict

from decentra.config import Manifest, RunKind
from decentra.protocol import log
from decentra.protocol.results import get_losses, set_label, with_baseline
from decentra.protocol.run_state import RunState, Scores
from decentra.runs.coverage import MIN_COVERAGE, CoverageReport, report_coverage
from decentra.runs.earlier_sets import (
    earlier_sets_at,
    forgetting_warning,
    logged_changes,
    scores_until,
)
from decentra.runs.learning import NOT_IMPROVED, has_not_improved
from decentra.runtime.units import format_number, format_table, format_truncated_list

MAX_ROWS = 200
MAX_NAMED_PEERS = 16
TITLES = ("peer", "held-out loss before", "after", "coverage", "forgetting")
COVERAGE_LEGEND = "Coverage is the fraction of a peer's training that is merged into the weights."
FORGETTING_LEGEND = "Forgetting is the increase in loss on general text."
EARLIER_LEGEND = "A row PEER/NAME is that peer's validation set from an earlier version."
PREVIOUS_LEGEND = "A row with a round number shows data that its peer has not validated since."


class SetResult(TypedDict):
    """A peer's losses on the validation set of an earlier version of the model."""

    name: str
    initial_loss: float | None
    loss: float | None


class PreviousResult(TypedDict):
    """A peer's last losses before it changed its validation data, or before it missed a resume."""

    round: int
    initial_loss: float | None
    loss: float | None
    earlier_sets: list[SetResult]


class PeerResult(TypedDict):
    """One peer's self-reported metrics. A metric is None if the peer has not measured it."""

    name: str
    initial_loss: float | None  # the loss of the initial weights on the peer's held-out rows
    loss: float | None  # this round's loss on the same rows
    coverage: float  # the fraction of the peer's training that was merged
    forgetting: float | None  # the increase in loss on general text
    earlier_sets: list[SetResult]
    previous: list[PreviousResult]  # oldest first


class ResultReport(TypedDict):
    """The metrics of one round's weights."""

    round: int
    last_round: int
    is_result: bool  # whether the run has ended and chosen this round as its result
    choice: str  # states which round was chosen and why, and which peers repeat their rows
    peers: list[PeerResult]
    warning: str  # lists the peers and earlier sets with a poor loss, and suggests what to try


def report_result(
    manifest: Manifest, state: RunState, number: int, coverage: CoverageReport | None = None
) -> ResultReport:
    """Returns the report for a completed round of a synchronous run.

    Args:
        manifest: The run's configuration.
        state: The run's state.
        number: The round number.
        coverage: Pass this only if the weights were modified after the round, for example by
            resetting experts. The round's losses then no longer apply, and are omitted.
    """
    fractions = (coverage or report_coverage(state, number))["coverage"]
    peers = []
    for name in sorted(fractions):
        series = scores_until(state, name, number)
        *previous, scores = (
            with_baseline(state.rules.slices, peer_scores) for peer_scores in series
        )
        peer = _compare(name, scores, number if coverage is None else None, fractions[name])
        budget_start = (number - 1) - (number - 1) % state.rules.slices.num_rounds
        if 0 < max(scores, default=0) <= budget_start:
            previous.append(scores)
        peer["previous"] = [_report_previous(name, series) for series in previous]
        peers.append(peer)
    warnings = []
    if number and state.is_over:
        revoked = state.revoked_names()
        remaining = [peer for peer in peers if peer["name"] not in revoked]
        warnings.append(_describe_no_gain(remaining, manifest.kind))
        warnings.append(
            forgetting_warning(logged_changes(state, number) if coverage is None else ())
        )
    return ResultReport(
        round=number,
        last_round=len(state.closed_rounds),
        is_result=state.result is not None and state.result.round == number,
        choice=_describe_choice(state, number)
        + _describe_passes(_count_passes(manifest, state, number)),
        peers=peers,
        warning=" ".join(filter(None, warnings)),
    )


def report_standalone(
    manifest: Manifest, name: str, scores: Sequence[log.Score], repeats: float = 1.0
) -> ResultReport:
    """Returns the report for the best epoch of standalone training, with one epoch per round.

    This picks the epoch with the lowest held-out loss. A run with several peers is more
    conservative: it picks an earlier round only if that round is clearly better than the last.
    `repeats` is the number of passes over the rows in each epoch.
    """
    by_epoch = {score.round: score for score in scores}
    last = max(by_epoch)
    losses = get_losses(by_epoch)
    best = last
    if losses and not manifest.memorise:
        best = min(losses.keys() - {0}, key=losses.__getitem__)
    choice = f"The result is the last epoch, {last}."
    if best < last:
        choice = f"The result is epoch {best} of {last}: its held-out loss is the lowest."
    if repeats > 1:
        choice += _describe_passes({name: best * repeats})
    peers = [_compare(name, by_epoch, best, coverage=1.0)]
    return ResultReport(
        round=best,
        last_round=last,
        is_result=True,
        choice=choice,
        peers=peers,
        warning=_describe_no_gain(peers, manifest.kind),
    )


def _compare(name: str, scores: Scores, number: int | None, coverage: float) -> PeerResult:
    """Compares round `number` with round 0. If it is None, only the initial losses are known."""
    unknown = log.Score(name, 0)
    before = scores.get(0, unknown)
    after = unknown if number is None else scores.get(number, unknown)
    forgetting = None
    if before.general_loss is not None and after.general_loss is not None:
        forgetting = after.general_loss - before.general_loss
    return PeerResult(
        name=name,
        initial_loss=before.loss,
        loss=after.loss,
        coverage=coverage,
        forgetting=forgetting,
        earlier_sets=[
            SetResult(
                name=earlier_set.name, initial_loss=earlier_set.initial_loss, loss=earlier_set.loss
            )
            for earlier_set in earlier_sets_at(scores, number)
        ],
        previous=[],
    )


def _report_previous(name: str, scores: Scores) -> PreviousResult:
    last = _compare(name, scores, max(scores), coverage=1.0)
    return PreviousResult(
        round=max(scores),
        initial_loss=last["initial_loss"],
        loss=last["loss"],
        earlier_sets=last["earlier_sets"],
    )


def report_chosen_result(manifest: Manifest, state: RunState) -> ResultReport | None:
    """Returns the report for a synchronous run's result round, or None if none is chosen yet."""
    if state.result is None or not state.result.round:
        return None
    return report_result(manifest, state, state.result.round)


def result_table(report: ResultReport) -> list[list[str]]:
    """Returns the table as a header row, followed by each peer's row and its further losses."""
    rows = [list(TITLES)]
    for peer in report["peers"][:MAX_ROWS]:
        name = peer["name"]
        coverage = format_number(peer["coverage"], ".0%")
        forgetting = format_number(peer["forgetting"], "+.3f")
        main_row, *extra_rows = _loss_rows(name, peer)
        for previous in peer["previous"]:
            extra_rows += _loss_rows(name, previous, f" (round {previous['round']})")
        rows.append([*main_row, coverage, forgetting])
        rows += [[*cells, "", ""] for cells in extra_rows]
    return rows if _has_forgetting(report) else [row[:-1] for row in rows]


def _loss_rows(peer: str, result: PeerResult | PreviousResult, suffix: str = "") -> list[list[str]]:
    losses = {peer: (result["initial_loss"], result["loss"])}
    for earlier_set in result["earlier_sets"]:
        losses[set_label(peer, earlier_set["name"])] = (
            earlier_set["initial_loss"],
            earlier_set["loss"],
        )
    return [
        [label + suffix, format_number(before, ".3f"), format_number(after, ".3f")]
        for label, (before, after) in losses.items()
    ]


def format_legend(report: ResultReport) -> str:
    """Returns the legend that explains the columns and rows of `result_table`."""
    is_needed = {
        COVERAGE_LEGEND: True,
        FORGETTING_LEGEND: _has_forgetting(report),
        EARLIER_LEGEND: any(peer["earlier_sets"] for peer in report["peers"]),
        PREVIOUS_LEGEND: any(peer["previous"] for peer in report["peers"]),
    }
    return " ".join(legend for legend in is_needed if is_needed[legend])


def _has_forgetting(report: ResultReport) -> bool:
    return any(peer["forgetting"] is not None for peer in report["peers"])


def describe_result(report: ResultReport) -> str:
    """Formats the chosen round, the table and the warning for a terminal."""
    table = format_table(result_table(report))
    parts = [report["choice"], table, format_legend(report), report["warning"]]
    return "\n".join(filter(None, parts))


def describe_choice(result: log.Result, last_round: int) -> str:
    """Returns a sentence that states which round is the run's result, and why."""
    if result.round == last_round:
        return f"The result is the last round, {last_round}: {result.reason}."
    return f"The result is round {result.round} of {last_round}: {result.reason}."


def _describe_choice(state: RunState, number: int) -> str:
    if state.result is None:
        return f"This is round {number}. The run chooses its result when it ends."
    last_round = len(state.closed_rounds)
    choice = describe_choice(state.result, last_round)
    if number != state.result.round:
        return f"This is round {number}, which is not the run's result. {choice}"
    if number != last_round:
        return f"{choice} 'decentra pull --round last' gets the last weights."
    return choice


def _count_passes(manifest: Manifest, state: RunState, number: int) -> dict[str, float]:
    """Returns the passes until round `number` of each peer that repeats its rows in an epoch."""
    num_epochs = manifest.stop.epochs or 0.0
    epoch_rows = manifest.min_epoch_rows
    passes = {}
    for name, participant in sorted(state.participants.items()):
        size = participant.data_size
        if size is None or not 0 < size.num_rows < epoch_rows:
            continue
        # A script with its own trainer repeats nothing, and so declares fewer steps.
        if number and size.num_steps >= num_epochs * manifest.inner.min_epoch_steps:
            elapsed_epochs = num_epochs * number / manifest.stop.num_sync_rounds
            passes[name] = elapsed_epochs * epoch_rows / size.num_rows
    return passes


def _describe_passes(passes: Mapping[str, float]) -> str:
    if not passes:
        return ""
    counts = [f"{round(count, 1):g} for {name}" for name, count in passes.items()]
    count_list = format_truncated_list(counts, MAX_NAMED_PEERS)
    return f" Each epoch repeats a small dataset, so the real number of passes is {count_list}."


def _describe_no_gain(peers: list[PeerResult], kind: RunKind) -> str:
    unimproved_peers = [
        peer for peer in peers if has_not_improved(peer["initial_loss"], peer["loss"])
    ]
    if not unimproved_peers:
        return ""
    names = format_truncated_list([peer["name"] for peer in unimproved_peers], MAX_NAMED_PEERS)
    hint = "Try more data, fewer epochs or a lower learning rate."
    if kind is RunKind.RECIPE:
        hint += " Held-out rows cannot show whether facts were learned; for that, use --memorise."
    if all(peer["coverage"] < MIN_COVERAGE for peer in unimproved_peers):
        hint = "Coverage is low; repeat the missed rounds."
    return f"{NOT_IMPROVED} {names}. {hint}"
