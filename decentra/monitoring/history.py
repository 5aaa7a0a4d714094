"""Derives a run's history from its log and from the losses that peers reported. No I/O."""

from __future__ import annotations

import csv
import io
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from decentra.errors import ConfigError
from decentra.ids import DENSE, Digest, FragmentId, PeerId, experts_of, module_of_fragment, short
from decentra.protocol import log
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.names import Subject, SubjectKind

Curve = Sequence[tuple[float, float]]  # points of (round, value)

CSV_COLUMNS = (
    "time",
    "peer",
    "name",
    "round",
    "loss",
    "epochs",
    "learning_rate",
    "held_out_round",
    "held_out_loss",
    "forgetting",
)

# ---------------------------------------------------------------- commits


@dataclass(frozen=True, slots=True)
class CommitRecord:
    """The totals of one log entry that updated weights.

    Attributes:
        number: Its position among the commits, from 1.
        num_fragments: How many fragments it updated.
        num_tokens: The tokens that trained the dense parameters. In a commit without them, the
            tokens that it credits to the run.
        num_bytes: The size of its updates.
        num_peers: How many peers have a delta in it.
    """

    number: int
    num_fragments: int
    num_tokens: int
    num_bytes: int
    num_peers: int


def commit_records(entries: Iterable[log.Entry]) -> list[CommitRecord]:
    """Returns a record for each commit, oldest first."""
    return [
        CommitRecord(
            number=number,
            num_fragments=len(commit.updates),
            num_tokens=_num_tokens(commit),
            num_bytes=sum(update.num_bytes for update in commit.updates),
            num_peers=len({sender.peer for sender in commit.senders}),
        )
        for number, commit in enumerate(_commits(entries), start=1)
    ]


def tokens_per_peer(entries: Iterable[log.Entry]) -> dict[PeerId, int]:
    """Returns the number of tokens that each peer contributed."""
    # The fragments of one delta can be in several commits, and the delta counts once.
    tokens_per_delta: Counter[tuple[PeerId, str, int]] = Counter()
    for commit in _commits(entries):
        for sender in commit.senders:
            delta = (sender.peer, sender.process, sender.sequence_number)
            if sender.num_tokens > tokens_per_delta[delta]:
                tokens_per_delta[delta] = sender.num_tokens

    totals: Counter[PeerId] = Counter()
    for (peer, _, _), num_tokens in tokens_per_delta.items():
        totals[peer] += num_tokens
    return dict(totals)


def tokens_per_expert(entries: Iterable[log.Entry], num_experts: int) -> list[int]:
    """Returns the number of committed tokens that were routed to each expert."""
    totals = [0] * num_experts
    for commit in _commits(entries):
        # One expert can be split over several fragments, and its tokens count once.
        in_commit: Counter[int] = Counter()
        for update in commit.updates:
            experts = experts_of(module_of_fragment(update.fragment))
            for expert, num_tokens in zip(experts, update.tokens, strict=False):
                in_commit[expert] = max(in_commit[expert], num_tokens)
        for expert, num_tokens in in_commit.items():
            totals[expert] += num_tokens
    return totals


def _commits(entries: Iterable[log.Entry]) -> Iterator[log.Commit]:
    return (entry for entry in entries if isinstance(entry, log.Commit))


def _num_tokens(commit: log.Commit) -> int:
    dense = [update for update in commit.updates if module_of_fragment(update.fragment) == DENSE]
    if dense:
        return max(sum(update.tokens) for update in dense)
    return sum(update.num_credited_tokens for update in commit.updates)


# ---------------------------------------------------------------- rounds and rollbacks


@dataclass(frozen=True, slots=True)
class RollbackRecord:
    """A log entry that restored earlier weights. `log.num_rounds` defines how rounds are counted.

    Attributes:
        entry: The number of the entry.
        num_rounds: The rounds that were done before it.
        oldest: The earliest round from which a fragment's weights were restored.
        newest: The latest such round.
        reason: Why the run was rolled back.
    """

    entry: int
    num_rounds: int
    oldest: int
    newest: int
    reason: str

    def __str__(self) -> str:
        if self.oldest == self.newest:
            target = f"round {self.oldest}"
        else:
            target = f"rounds {self.oldest} to {self.newest}"
        if self.newest == 0:
            target += " (the initial weights)"
        return f"after round {self.num_rounds} the run was rolled back to {target}: {self.reason}"


@dataclass(frozen=True, slots=True)
class _ReplayStep:
    number: int
    entry: log.Entry
    num_rounds: int  # after the entry
    changed: list[log.FragmentState]


def _replay(entries: Iterable[log.NumberedEntry]) -> Iterator[_ReplayStep]:
    states: dict[FragmentId, log.FragmentState] = {}
    for logged in entries:
        changed = log.fragment_states_after(states, logged.number, logged.entry)
        if isinstance(logged.entry, log.Snapshot):
            # A restored log may lack the entries before its snapshot.
            changed = {state.fragment: state for state in logged.entry.fragment_states}
        states |= changed
        num_rounds = log.num_rounds(states.values())
        yield _ReplayStep(logged.number, logged.entry, num_rounds, list(changed.values()))


def count_rounds(entries: Iterable[log.NumberedEntry]) -> int:
    """Returns the number of rounds that these entries complete."""
    counts = [step.num_rounds for step in _replay(entries)]
    return counts[-1] if counts else 0


def without_undone_rounds(entries: Iterable[log.NumberedEntry]) -> list[log.NumberedEntry]:
    """Leaves out the rounds of slices that a rollback or a new term has taken back."""
    kept = []
    newest_valid = math.inf
    for logged in reversed(list(entries)):
        match logged.entry:
            case log.Rollback(round=int(number)):
                newest_valid = min(newest_valid, number)
            case log.Snapshot(closed_rounds=closed):
                newest_valid = min(newest_valid, len(closed))
            case log.Commit(round=number) if number > newest_valid:
                continue
        kept.append(logged)
    return kept[::-1]


def rollback_target(
    entries: Sequence[log.NumberedEntry], to: int | None, before: str | None
) -> int:
    """Returns the number of the entry whose weights a rollback should restore.

    Args:
        entries: The run's log.
        to: Go back to the end of this round.
        before: Instead, go back to before the first delta of this peer, given as NAME or id:ID.

    Raises:
        ConfigError: The log has no later round, or no delta of this peer.
    """
    if before is not None:
        return _entry_before_peer(without_undone_rounds(entries), before)
    assert to is not None
    if any(map(_has_closed_round, entries)):
        return _last_entry_of_slices(entries, to)
    return _last_entry_of_round(entries, to)


def _has_closed_round(logged: log.NumberedEntry) -> bool:
    if isinstance(logged.entry, log.Snapshot):
        return bool(logged.entry.closed_rounds)
    return isinstance(logged.entry, log.Commit) and logged.entry.round > 0


def _last_entry_of_slices(entries: Sequence[log.NumberedEntry], target_round: int) -> int:
    """A run can pass a round several times. Only the last time has led to its present weights."""
    steps = list(_replay(entries))
    if target_round >= steps[-1].num_rounds:
        raise _not_earlier(target_round, steps[-1].num_rounds)
    return max((step.number for step in steps if step.num_rounds <= target_round), default=1)


def _entry_before_peer(entries: Sequence[log.NumberedEntry], name_or_id: str) -> int:
    names: dict[PeerId, str] = {}
    for logged in entries:
        if isinstance(logged.entry, log.Snapshot):
            names |= {member.peer: member.name for member in logged.entry.members}
        if isinstance(logged.entry, log.Admitted):
            names[logged.entry.peer] = logged.entry.name
    subject = Subject.parse(name_or_id)
    peer: str | None = subject.find(names)
    if not peer and subject.kind is SubjectKind.ID:
        peer = subject.value  # a restored log may lack the admission

    for logged in entries:
        if not isinstance(logged.entry, log.Commit):
            continue
        if any(sender.peer == peer for sender in logged.entry.senders):
            return logged.number - 1
    raise ConfigError(f"no delta of {name_or_id!r} is in the log; 'decentra status' shows names")


def _last_entry_of_round(entries: Iterable[log.NumberedEntry], target_round: int) -> int:
    num_rounds = 0
    has_dense_module = False
    for step in _replay(entries):
        if log.has_dense_module(state.fragment for state in step.changed):
            has_dense_module = True
        has_deltas = isinstance(step.entry, log.Commit) and bool(step.entry.senders)
        # Without dense parameters, a round is counted when it opens and lasts until the next does.
        is_in_next_round = has_dense_module or step.num_rounds > num_rounds
        if has_deltas and num_rounds == target_round and is_in_next_round:
            return step.number - 1
        num_rounds = step.num_rounds
    raise _not_earlier(target_round, num_rounds)


def _not_earlier(target_round: int, num_rounds: int) -> ConfigError:
    return ConfigError(
        f"--to: expected a round before the newest one, which is {num_rounds}, got {target_round}"
    )


def rollback_records(entries: Iterable[log.NumberedEntry]) -> list[RollbackRecord]:
    """Returns a record for each rollback, oldest first.

    Weights that the log never named, as after a host was restored, count as those of the newest
    round.
    """
    records = []
    rounds_before = 0
    round_of_weights: dict[Digest, int] = {}
    for step in _replay(entries):
        for state in step.changed:
            round_of_weights.setdefault(state.weights, _round_of(state, step.num_rounds))
        if isinstance(step.entry, log.Rollback) and step.changed:
            rounds = [round_of_weights[state.weights] for state in step.changed]
            if step.entry.round is not None:
                rounds = [step.entry.round]
            record = RollbackRecord(
                entry=step.number,
                num_rounds=rounds_before,
                oldest=min(rounds),
                newest=max(rounds),
                reason=step.entry.reason,
            )
            records.append(record)
        rounds_before = step.num_rounds
    return records


def _round_of(state: log.FragmentState, num_rounds: int) -> int:
    # A fragment can be ahead of the run's round, which follows the slowest dense fragment.
    if module_of_fragment(state.fragment) == DENSE:
        return max(state.num_updates, num_rounds)
    return max(min(1, state.num_updates), num_rounds)


# ---------------------------------------------------------------- losses that peers reported


def peer_labels(records: Iterable[PeerEvaluation]) -> dict[PeerId, str]:
    """Returns each peer's name, with its short id added where the name is missing or not unique."""
    names = {record.peer: record.name for record in records}
    name_counts = Counter(names.values())
    labels = {}
    for peer in sorted(names, key=lambda peer: (names[peer], peer)):
        name = names[peer]
        is_unique = name and name_counts[name] == 1
        labels[peer] = name if is_unique else f"{name} ({short(peer)})".strip()
    return labels


@dataclass(frozen=True)
class RunCurves:
    """A run's curves over its rounds. Each field has one for each peer that reports it, by label.

    Attributes:
        held_out: The shared model's loss on the peer's held-out data.
        forgetting: Its loss on a general text less that of the base model.
        training: The peer's training loss.
        learning_rate: Its learning rate.
    """

    held_out: dict[str, Curve] = field(default_factory=dict)
    forgetting: dict[str, Curve] = field(default_factory=dict)
    training: dict[str, Curve] = field(default_factory=dict)
    learning_rate: dict[str, Curve] = field(default_factory=dict)


def run_curves(evaluations: Sequence[PeerEvaluation]) -> RunCurves:
    """Returns the curves that the page and `decentra history` draw."""
    evaluations_by_peer: dict[PeerId, list[PeerEvaluation]] = {}
    for evaluation in evaluations:
        evaluations_by_peer.setdefault(evaluation.peer, []).append(evaluation)

    curves = RunCurves()
    for peer, label in peer_labels(evaluations).items():
        own = evaluations_by_peer[peer]
        _add_curve(curves.held_out, label, _held_out_points(own))
        _add_curve(curves.forgetting, label, _forgetting_points(own))
        losses = [(item.training_round, item.training_loss) for item in own]
        _add_curve(curves.training, label, losses)
        rates = [(item.training_round, item.stats.learning_rate) for item in own]
        _add_curve(curves.learning_rate, label, rates)
    return curves


def _add_curve(
    curves: dict[str, Curve], label: str, points: Sequence[tuple[float, float | None]]
) -> None:
    known = [(x, value) for x, value in points if value is not None]
    if known:
        curves[label] = list(dict.fromkeys(known))  # records repeat an evaluation until the next


def _held_out_points(own: Sequence[PeerEvaluation]) -> list[tuple[float, float | None]]:
    own = [item for item in own if item.held_out_loss is not None]
    points: list[tuple[float, float | None]] = [(item.round, item.held_out_loss) for item in own]
    # A peer that could not evaluate the initial weights gives its first loss in their place.
    if own and own[0].initial_held_out_loss != own[0].held_out_loss:
        points.insert(0, (0, own[0].initial_held_out_loss))
    return points


def _forgetting_points(own: Sequence[PeerEvaluation]) -> list[tuple[float, float | None]]:
    if all(item.stats.forgetting is None for item in own):
        return []
    return [(0, 0.0), *((item.round, item.stats.forgetting) for item in own)]


def to_csv(evaluations: Sequence[PeerEvaluation]) -> str:
    """Returns CSV with one row for each record, sorted by time."""
    output = io.StringIO()
    writer = csv.DictWriter(output, CSV_COLUMNS)
    writer.writeheader()
    for evaluation in sorted(evaluations, key=lambda item: (item.time_s, item.peer)):
        writer.writerow(_evaluation_row(evaluation))
    return output.getvalue()


def _evaluation_row(evaluation: PeerEvaluation) -> dict[str, Any]:
    return {
        "time": f"{datetime.fromtimestamp(evaluation.time_s, UTC):%Y-%m-%dT%H:%M:%SZ}",
        "peer": _escape_formula(evaluation.peer),
        "name": _escape_formula(evaluation.name),
        "round": evaluation.training_round,
        "loss": evaluation.training_loss,
        "epochs": evaluation.stats.epochs,
        "learning_rate": evaluation.stats.learning_rate,
        "held_out_round": evaluation.round,
        "held_out_loss": evaluation.held_out_loss,
        "forgetting": evaluation.stats.forgetting,
    }


def _escape_formula(text: str) -> str:
    """Keeps a spreadsheet from evaluating a name that begins like a formula."""
    return f"'{text}" if text.startswith(("=", "+", "-", "@")) else text
