"""Reports how much of each peer's training was merged into the model in a synchronous run.

This fraction is called coverage. It is below 100 % if a peer missed rounds, or if its deltas were
incomplete or were norm-clipped by the host. This module formats the numbers and warnings that
`status`, `join`, `pull`, the web page and the model card display. It performs no I/O.

Warnings may suggest an admin command, with the placeholder RUN_DIR for the run's directory.
`with_folder` fills in the placeholder.
"""

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import TypedDict

from decentra.config import Manifest, RunKind
from decentra.protocol import log, participation
from decentra.protocol.clipping_notices import allow_hint
from decentra.protocol.messages import Role
from decentra.protocol.run_state import RunState
from decentra.runtime.system import shell_command
from decentra.runtime.units import format_rounds

MIN_COVERAGE = 0.9  # Lower coverage triggers a warning.
# A peer with an ordinary amount of data keeps less than this only if its training is faulty.
OUTLIER_FRACTION = 0.1
# Warn at this many local steps per round, because peers with different data then drift apart.
LONG_SLICE_STEPS = 100
MAX_LISTED_PEERS = 16
MAX_WARNED_PEERS = 4

_COMMAND = re.compile(r"(:\s+decentra \w+) RUN_DIR")  # Peer names cannot match: they have no colon.


class CoverageReport(TypedDict):
    """The coverage of one round's weights. All fields are empty for an asynchronous run."""

    coverage: dict[str, float]  # by peer name: the merged fraction of its training, from 0 to 1
    coverage_warnings: list[str]  # peers with low coverage, and what the organiser can do
    unfinished: str  # a notice if training had not finished by this round


def report_coverage(state: RunState, num_rounds: int | None = None) -> CoverageReport:
    """Returns the coverage of the weights after `num_rounds` rounds (default: the newest)."""
    if not state.rules.is_sync:
        return CoverageReport(coverage={}, coverage_warnings=[], unfinished="")
    num_rounds = len(state.closed_rounds[:num_rounds])
    coverage = {}
    for name in _trainers(state):
        is_in_later_budget = num_rounds and not participation.expected_rounds(
            state, name, num_rounds
        )
        if not is_in_later_budget:
            coverage[name] = round(participation.coverage(state, name, num_rounds), 4)

    revoked = state.revoked_names()  # their training is missing on purpose
    incomplete = [
        name for name in coverage if coverage[name] < MIN_COVERAGE and name not in revoked
    ]
    incomplete.sort(key=lambda name: participation.is_ineligible(state, state.participants[name]))
    warnings = [
        _describe_missing_work(state, name, num_rounds) for name in incomplete[:MAX_WARNED_PEERS]
    ]
    if others := incomplete[MAX_WARNED_PEERS:]:
        coverage_list = _list_coverage({name: coverage[name] for name in others})
        warnings.append(
            f"Training from other peers is also missing. Their coverage: {coverage_list}."
        )
    num_expected = state.rules.admission.num_awaited or 0
    if num_rounds and len(coverage) < num_expected:
        num_unknown = num_expected - len(coverage)
        warnings.append(f"The run went on without {num_unknown} of its {num_expected} peers.")
    return CoverageReport(
        coverage=coverage,
        coverage_warnings=warnings,
        unfinished=_describe_unfinished(state, num_rounds),
    )


def without_experts(
    report: CoverageReport, state: RunState, experts: Sequence[int]
) -> CoverageReport:
    """Returns the report with coverage scaled down for MoE `experts` that were reset."""
    coverage = dict(report["coverage"])
    for share in state.shares():
        if share.name in coverage:
            coverage[share.name] *= len(set(share.experts) - set(experts)) / len(share.experts)
    return {**report, "coverage": coverage}


def describe_coverage(coverage: Mapping[str, float]) -> str:
    """Formats a report's `coverage` as one line, or returns "" if it is empty."""
    if not coverage:
        return ""
    return f"coverage (the merged fraction of each peer's training): {_list_coverage(coverage)}"


def long_rounds_warning(manifest: Manifest, state: RunState) -> list[str]:
    """Returns a warning, before round 1, if peers would take too many local steps per round.

    Runs with custom training loops get no warning, because they commonly train whole epochs per
    round.
    """
    sizes = [
        participant.data_size
        for participant in state.participants.values()
        if participant.data_size
    ]
    if state.num_rounds or state.is_stopping or len(sizes) < 2:
        return []
    num_steps = max(size.num_steps for size in sizes)
    slice_steps = num_steps // state.rules.slices.num_rounds
    if slice_steps < LONG_SLICE_STEPS or manifest.kind is RunKind.CUSTOM:
        return []
    return [
        f"Peers take up to {slice_steps:,} local steps per round. If their data differs, the model "
        "may be much worse than with centralised training. If bandwidth allows, recreate the run "
        f"with 'init --rounds' well above {num_steps // LONG_SLICE_STEPS:,}."
    ]


def with_folder(text: str, run_dir: Path | None) -> str:
    """Replaces RUN_DIR in the commands in `text` with the run's directory, if it is known."""
    if run_dir is None:
        return text
    return _COMMAND.sub(lambda order: f"{order[1]} {shell_command(run_dir)}", text)


def _trainers(state: RunState) -> list[str]:
    """Returns the participants' names, except those that joined in a role other than trainer."""
    members = {name: state.find_member(name) for name in state.participants}
    return [name for name, member in members.items() if not member or member.role is Role.TRAINER]


def _list_coverage(coverage: Mapping[str, float]) -> str:
    lowest = sorted(coverage, key=lambda name: (coverage[name], name))[:MAX_LISTED_PEERS]
    descriptions = [f"{name} {coverage[name]:.0%}" for name in lowest]
    if len(coverage) > len(descriptions):
        descriptions.append(
            f"{len(coverage) - len(descriptions)} more with equal or higher coverage"
        )
    return ", ".join(descriptions)


def _describe_unfinished(state: RunState, num_rounds: int) -> str:
    rules = state.rules.slices
    last_round = rules.num_rounds * max(1, math.ceil(num_rounds / rules.num_rounds))
    if num_rounds == last_round:
        return ""
    epochs_per_round = (rules.epochs or 0.0) / rules.num_rounds
    return (
        f"This is the model after round {num_rounds} of {last_round}, so it has been trained for "
        f"{num_rounds * epochs_per_round:.3g} of {last_round * epochs_per_round:g} epochs."
    )


def _describe_missing_work(state: RunState, name: str, num_rounds: int) -> str:
    participant = state.participants[name]
    summary = (
        f"The model includes {participation.coverage(state, name, num_rounds):.0%} of the training "
        f"of {name}"
    )
    if participation.is_ineligible(state, participant):
        if participant.data_size is None and participant.invite in state.closed_invites:
            return f"{summary}, whose invite has expired or was closed."
        return f"{summary}, whom the organiser has excluded."

    slices = participation.merged_fractions(state, name)
    expected = participation.expected_rounds(state, name, num_rounds)
    merged_fractions = [slices[number - 1] for number in expected]
    num_missed = merged_fractions.count(None)
    num_cut = sum(fraction is not None and fraction < MIN_COVERAGE for fraction in merged_fractions)
    causes = []
    if participant.data_size is None:
        causes.append("it has not joined")
    elif num_missed:
        causes.append(f"it missed {num_missed} of {len(merged_fractions)} rounds")
    if num_cut:
        causes.append(
            f"{num_cut} of its {len(merged_fractions)} contributions were clipped or incomplete"
        )

    lines = [f"{summary}: {', and '.join(causes)}."]
    incomplete = [number for number in expected if slices[number - 1] is None]
    delivered = [fraction for fraction in merged_fractions if fraction is not None]
    # Occasional clipping is normal. Suggest repeating clipped rounds only if clipping was heavy,
    # or is the only cause of the low coverage.
    if not incomplete or fmean(delivered or [1]) < MIN_COVERAGE:
        lines.append(_explain_clipping(state, participant, delivered))
        incomplete = [number for number in expected if (slices[number - 1] or 0.0) < MIN_COVERAGE]
    lines.append(_retrain_hint(state, name, incomplete))
    return "\n".join(filter(None, lines))


def _retrain_hint(state: RunState, name: str, missing_rounds: Sequence[int]) -> str:
    """Suggests a command that repeats the rounds in which a peer's training was lost.

    A suggested rollback never discards the whole model, nor the rounds before a `decentra resume`.
    Those can only be made up for by more epochs.
    """
    if all(number <= state.resumed.num_rounds for number in missing_rounds):
        return ""
    earlier_ends = state.milestones - {state.num_rounds} if state.is_over else state.milestones
    last_kept = max([state.resumed.num_rounds, *earlier_ends])
    first = next((number for number in missing_rounds if number > last_kept), 0)
    if first > 1 and first - 1 in state.kept_rounds:
        discarded = format_rounds(range(first, len(state.closed_rounds) + 1))
        return (
            f"If {name} will take part, the organiser can discard {discarded}, and have all peers "
            f"train again:{_format_command('rollback', '--to', first - 1)}"
        )
    if state.is_over and state.progress == 1:
        return f"The organiser can have all peers repeat their epochs:{_format_command('resume')}"
    return "After the last round, 'decentra resume' has all peers repeat their epochs."


def _explain_clipping(
    state: RunState, participant: log.Participant, merged_fractions: Sequence[float]
) -> str:
    if participant.name in state.allowed or not state.rules.aggregation.clips_deltas:
        return "Its deltas are no longer compared with those of other peers."
    is_large = participation.counted_fractions(state).get(participant.name, 1.0) < 1
    if not is_large and 0 < median(merged_fractions or [0]) < OUTLIER_FRACTION:
        return (
            "Its deltas were far longer than the other peers', so they were left out almost "
            "entirely. The usual cause is a learning rate that is much too high."
        )
    return (
        "This peer may have much more data or different topics, may have changed its data or ended "
        f"its loop early, or may be malicious. {allow_hint(participant.name)}"
    )


def _format_command(kind: str, *arguments: object) -> str:
    """Formats an admin command on a separate line, so that a terminal does not wrap it."""
    return f"\n    {shell_command('decentra', kind, 'RUN_DIR', *arguments)}"
