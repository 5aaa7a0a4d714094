"""Collects the training details and per-peer metrics for an exported model's card.

The card lists each peer's held-out loss and the number of tokens that it contributed. It also
summarises the run's stages, which are phases with their own budget, learning rate and
dataset. This module performs no I/O.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from decentra.config import Manifest, RunKind
from decentra.config.formats import Feature
from decentra.ids import Digest
from decentra.models.hf.card import TrainingRecord
from decentra.protocol.evaluation import (
    NO_WEIGHTS,
    PeerEvaluation,
)
from decentra.protocol.messages import Role
from decentra.protocol.names import pseudonym
from decentra.protocol.results import losses_differ, set_label
from decentra.protocol.run_state import RunState
from decentra.protocol.stages import compute_usage
from decentra.runs.coverage import MIN_COVERAGE
from decentra.runs.exporting.credit import (
    Credit,
    rank_contributors,
    total_credit,
)
from decentra.runs.losses import group_by_rows, merge_group
from decentra.runs.result import (
    EARLIER_LEGEND,
    PREVIOUS_LEGEND,
    PreviousResult,
    ResultReport,
    format_legend,
    result_table,
)
from decentra.runtime.units import format_number

ASYNC_TITLES = ("peer", "held-out loss before", "after", "measured at round")
LOSSES = "Each peer measured the losses on its own held-out data."
SHARED_ROWS = "Peers with the same held-out rows show the same losses."
SOME_EARLIER_WEIGHTS = "Some losses are those of earlier weights, as their round shows."
ONLY_EARLIER_WEIGHTS = (
    "No peer has evaluated exactly these weights; the losses are of earlier ones."
)


def sync_record(result: ResultReport, unfinished: str) -> TrainingRecord:
    """Returns the training record of a synchronous run, with metrics for the exported round.

    `unfinished` is a notice that the exported round is not the final one, or an empty string.
    """
    warnings = [unfinished]
    incomplete = [peer["name"] for peer in result["peers"] if peer["coverage"] < MIN_COVERAGE]
    if incomplete and result["round"]:
        warnings.append(
            f"The model is missing some or all of the training of {', '.join(incomplete)}."
        )
    return TrainingRecord(
        num_rounds=result["round"],
        table=result_table(result),
        note=f"{result['choice']} {LOSSES} {format_legend(result)}",
        warning=" ".join(filter(None, [*warnings, result["warning"]])),
    )


def async_record(
    manifest: Manifest,
    state: RunState,
    evaluations: Sequence[PeerEvaluation],
    num_rounds: int,
    weights: Digest,
) -> TrainingRecord:
    """Returns the training record of an asynchronous run.

    The record has each peer's newest evaluation of the exported weights or their ancestors. If a
    peer has changed its data, the record also has its last evaluation before each change. Peers
    with the same held-out rows show the same losses.

    Args:
        manifest: The run's configuration.
        state: The run's state.
        evaluations: The recorded losses, oldest first for each peer.
        num_rounds: The round of the exported weights.
        weights: Their digest, or an empty string if they were averaged or otherwise modified.
    """
    rows: list[tuple[str, ...]] = []
    legends = {LOSSES: None}
    last_records = list(_last_records(manifest, state, evaluations, num_rounds, weights))
    newest_records = [records[-1] for records in last_records]
    merged = {
        item.peer: merge_group(group) for group in group_by_rows(newest_records) for item in group
    }
    are_identified = any(item.weights for item in newest_records)
    if any(item.weights != weights for item in merged.values()) and are_identified:
        is_evaluated = any(item.weights == weights for item in merged.values())
        legends[SOME_EARLIER_WEIGHTS if is_evaluated else ONLY_EARLIER_WEIGHTS] = None
    for *previous, newest in last_records:
        rows += _loss_rows(newest, held_out=merged[newest.peer])
        if merged[newest.peer].peer != newest.peer:
            legends[SHARED_ROWS] = None
        if newest.stats.earlier_sets:
            legends[EARLIER_LEGEND] = None
        for record in previous:
            rows += _loss_rows(record, f" (round {record.round})")
            legends[PREVIOUS_LEGEND] = None
    warning = _describe_own_data(manifest, state, evaluations, num_rounds)
    return TrainingRecord(num_rounds, [ASYNC_TITLES, *rows], " ".join(legends), warning)


def _describe_own_data(
    manifest: Manifest, state: RunState, evaluations: Sequence[PeerEvaluation], num_rounds: int
) -> str:
    """Returns a notice if peers may have trained on their own data instead of the dataset."""
    if state.dataset is None:
        return ""
    names = {
        record.name
        for record in evaluations
        if record.stats.num_rows is not None
        and state.is_ancestor(record.branch, record.round, at_round=num_rounds)
    }
    sentences = []
    if manifest.allow_own_data:  # the reports of guests and revoked peers are not recorded
        sentences.append("Peers were allowed to train on their own data instead of the dataset.")
    if names:
        sentences.append(f"These peers trained on their own data: {', '.join(sorted(names))}.")
    return " ".join(sentences)


def with_previous_losses(
    result: ResultReport, manifest: Manifest, state: RunState, evaluations: Sequence[PeerEvaluation]
) -> ResultReport:
    """Adds the losses from before a peer changed its data, if the run's log cannot keep them."""
    if manifest.has(Feature.EARLIER_SETS):
        return result
    previous = {
        newest.name: [
            PreviousResult(
                round=record.round,
                initial_loss=record.initial_held_out_loss,
                loss=record.held_out_loss,
                earlier_sets=[],
            )
            for record in records
        ]
        for *records, newest in _last_records(manifest, state, evaluations, result["round"])
    }
    peers = [peer.copy() for peer in result["peers"]]
    for peer in peers:
        peer["previous"] = previous.get(peer["name"], []) + peer["previous"]
    return {**result, "peers": peers}


def _last_records(
    manifest: Manifest,
    state: RunState,
    evaluations: Sequence[PeerEvaluation],
    num_rounds: int,
    weights: Digest = NO_WEIGHTS,
) -> Iterator[list[PeerEvaluation]]:
    """Yields, for each peer, its last evaluation before each change of its data and its newest."""
    by_name: dict[str, list[PeerEvaluation]] = {}
    for evaluation in evaluations:
        is_earlier = state.is_ancestor(evaluation.branch, evaluation.round, at_round=num_rounds)
        if weights and evaluation.weights == weights:  # a rollback gives them a later round too
            evaluation = replace(evaluation, round=num_rounds)
            is_earlier = True
        if is_earlier and any(_loss_rows(evaluation)):
            by_name.setdefault(evaluation.name, []).append(evaluation)
    for _, records in sorted(by_name.items()):
        previous = {
            record.round: record
            for record, next_record in pairwise(records)
            if record.round and _has_changed_data(manifest, state, record, next_record)
        }
        yield [*previous.values(), records[-1]]


def _loss_rows(
    record: PeerEvaluation, suffix: str = "", held_out: PeerEvaluation | None = None
) -> Iterator[tuple[str, ...]]:
    """Yields a record's rows. `held_out` replaces it for the row of the peer's held-out data."""
    main = held_out or record
    losses = {record.name: (main.initial_held_out_loss, main.held_out_loss, main.round)}
    for each in record.stats.earlier_sets:
        losses[set_label(record.name, each.name)] = (each.initial_loss, each.loss, record.round)
    for label, (before, after, number) in losses.items():
        if after is not None:
            values = (format_number(before, ".3f"), format_number(after, ".3f"))
            yield label + suffix, *values, str(number)


def _has_changed_data(
    manifest: Manifest, state: RunState, first: PeerEvaluation, second: PeerEvaluation
) -> bool:
    """Returns whether a peer's consecutive records are from different data."""
    sizes = {(record.stats.num_rows, record.stats.num_held_out_rows) for record in (first, second)}
    # In earlier releases, a restart changed the initial loss unless the run had a new adapter.
    is_comparable = (
        manifest.has(Feature.TRUE_INITIAL_LOSSES)
        or manifest.model.has_new_adapter
        or any(first.round <= end <= second.round for end in state.milestones)
    )
    initial_losses = (first.initial_held_out_loss, second.initial_held_out_loss)
    has_other_loss = initial_losses[0] is not None and losses_differ(*initial_losses)
    return len(sizes) > 1 or (is_comparable and has_other_loss)


def with_credit(
    record: TrainingRecord, manifest: Manifest, state: RunState, credit: Credit | None
) -> TrainingRecord:
    """Adds a column with each peer's tokens in the exported weights, and marks revoked peers.

    If all peers read a public dataset, the record gets the run's leaderboard instead.

    Args:
        record: The record without credit.
        manifest: The run's configuration.
        state: The run's state.
        credit: The result of `read_credit`. If it is None, the column is left out.
    """
    if not manifest.accepts_own_data:
        return _with_leaderboard(record, state, credit)
    unit = "inputs" if manifest.kind is RunKind.CUSTOM else "tokens"
    members = state.members.values()
    contributors = {each.name for each in members if each.contributed} if credit is None else credit
    titles, *rows = record.table
    unlisted = sorted(set(contributors) - {cells[0] for cells in rows})
    rows += [(name, *["-"] * (len(titles) - 1)) for name in unlisted]
    notes = [record.note.rstrip()]
    if revoked := sorted(state.revoked_names().intersection(contributors)):
        notes.append(f"The organiser has revoked {', '.join(revoked)}.")
    if credit is None or not manifest.has(Feature.CREDIT):
        return replace(record, table=[titles, *rows], note=" ".join(notes))
    table = [(*titles, f"contributed {unit}")]
    peers = {*state.participants, *(member.name for member in members)}
    for label, *values in rows:
        table.append((label, *values, f"{credit.get(label, 0):,}" if label in peers else ""))
    notes.append(
        f"The contributed {unit} are those of the rounds that led to these weights. They measure a "
        "peer's work, not its influence on the model: a late or clipped contribution counts in "
        "full here, but with less weight in the model."
    )
    return replace(record, table=table, note=" ".join(notes))


def _with_leaderboard(
    record: TrainingRecord, state: RunState, credit: Credit | None
) -> TrainingRecord:
    note = "These are the accepted tokens of the rounds that led to these weights."
    if credit is None:
        credit = total_credit(state)
        note = "These are the accepted tokens of the whole run, including any discarded rounds."
    ranked = rank_contributors(state, credit)
    if num_unlisted := sum(credit.values()) - sum(count for _, count in ranked):
        note += f" Another {num_unlisted:,} tokens are from peers that are no longer listed."
    return replace(record, contributors=ranked, contributors_note=note)


def public_names(manifest: Manifest, state: RunState) -> dict[str, str]:
    """Returns a pseudonym for each name that a model's folder must not publish.

    If all peers read a public dataset, these are the revoked peers. They have no data in the model,
    so naming them would only accuse them.

    In runs of earlier formats, a peer without a name used its login or host name. The log does not
    say which peers did, so only names that the organiser invited as participants are kept.
    """
    if not manifest.accepts_own_data:
        revoked = [member for member in state.members.values() if member.peer in state.revoked]
        return {member.name: pseudonym(member.peer) for member in revoked}
    if manifest.has(Feature.PSEUDONYMS):
        return {}
    invited = {
        participant.name for participant in state.participants.values() if participant.invite
    }
    trainers = [member for member in state.members.values() if member.role is Role.TRAINER]
    return {
        member.name: pseudonym(member.peer) for member in trainers if member.name not in invited
    }


def with_public_names(
    record: TrainingRecord, manifest: Manifest, state: RunState
) -> TrainingRecord:
    """Replaces the names that may be login or host names with pseudonyms."""
    public = public_names(manifest, state)
    if not public or manifest.has(Feature.PSEUDONYMS):
        return record
    name_pattern = "|".join(map(re.escape, sorted(public, key=len, reverse=True)))

    def rename(text: str) -> str:
        return re.sub(rf"(?<![\w-])(?:{name_pattern})(?![\w-])", lambda name: public[name[0]], text)

    titles, *rows = record.table
    table = [titles, *((rename(label), *values) for label, *values in rows)]
    return replace(record, table=table, note=rename(record.note), warning=rename(record.warning))


def stages_until(state: RunState, num_rounds: int) -> list[str]:
    """Returns a one-sentence summary of each stage up to round `num_rounds`."""
    if not state.rules.stages.can_change:
        return []
    sentences = []
    for stage, used in zip(state.stages, compute_usage(state.stages, state.counts), strict=True):
        start = stage.start.num_rounds
        end = start + used.num_rounds
        if num_rounds <= start:
            continue
        sentence = stage.describe_usage(used)
        if any(
            max(start, point.restored_round) < min(end, point.first_round)
            for point in state.branch_points
        ):
            sentence += " This includes rounds that were rolled back."
        if num_rounds < end:
            sentence += " These weights are from mid-stage."
        sentences.append(sentence)
    return sentences
