"""Says how much of each trainer's rows is in the weights of a sync run. No I/O.

`status`, the page, `join`, `pull` and the model card all show `report_coverage`. Its commands name
the organiser's folder as RUN_DIR, which `with_folder` fills in.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import TypedDict

from decentra.config import RunKind
from decentra.protocol import log, roster
from decentra.protocol.messages import Role
from decentra.protocol.run_state import RunState
from decentra.runtime.system import shell_command
from decentra.runtime.units import format_rounds

MIN_COVERAGE = 0.9
# A delta may be twice as long as its counted steps suggest, so a smaller excess costs little.
MIN_COUNTED_FRACTION = 0.5
LONG_SLICE_STEPS = 100  # tests/bench/LOG.md, 30 December 2026
MAX_LISTED_PEERS = 16
MAX_WARNED_PEERS = 4

_ORDER = re.compile(r"(:\s+decentra \w+) RUN_DIR")  # no peer's name has a colon


class CoverageReport(TypedDict):
    """The coverage of one round's weights. All of it is empty in an async run."""

    coverage: dict[str, float]  # by name: how much of its slices so far counts, from 0 to 1
    coverage_warnings: list[str]  # whose rows are lacking, and what the organiser can do
    unfinished: str  # says so if the round is not the last of its budget


def report_coverage(state: RunState, num_rounds: int | None = None) -> CoverageReport:
    """Reports on the weights after `num_rounds` rounds; by default on the newest."""
    if not state.manifest.is_sync:
        return CoverageReport(coverage={}, coverage_warnings=[], unfinished="")
    num_rounds = len(state.closed_rounds[:num_rounds])
    coverage = {}
    for name in _trainers(state):
        is_of_later_budget = num_rounds and not roster.expected_rounds(state, name, num_rounds)
        if not is_of_later_budget:
            coverage[name] = round(roster.coverage(state, name, num_rounds), 4)

    lacking = [name for name in coverage if coverage[name] < MIN_COVERAGE]
    lacking.sort(key=lambda name: roster.is_dismissed(state, state.participants[name]))
    warnings = [_describe_lack(state, name, num_rounds) for name in lacking[:MAX_WARNED_PEERS]]
    if others := lacking[MAX_WARNED_PEERS:]:
        listed = _list_coverage({name: coverage[name] for name in others})
        warnings.append(f"The model also lacks training of others. It has: {listed}.")
    num_expected = state.manifest.stop.peers or 0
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
    """Returns the report once these experts are reset: owners keep the part that they have left."""
    coverage = dict(report["coverage"])
    for share in state.shares():
        if share.name in coverage:
            coverage[share.name] *= len(set(share.experts) - set(experts)) / len(share.experts)
    return {**report, "coverage": coverage}


def describe_coverage(coverage: Mapping[str, float]) -> str:
    """Returns a line with the `coverage` of a report, or "" if it is empty."""
    if not coverage:
        return ""
    return (
        f"coverage, the part of each peer's training so far that counts: {_list_coverage(coverage)}"
    )


def bound_notices(state: RunState) -> dict[str, str]:
    """Returns by name a notice for each trainer that declares far more steps than count."""
    notices = {}
    for name, fraction in roster.counted_fractions(state).items():
        size = state.participants[name].data_size
        if size is None or fraction >= MIN_COUNTED_FRACTION or state.is_stopping:
            continue
        rows = f" on {size.num_rows:,} rows" if size.num_rows else ""
        notices[name] = (
            f"{name} declares {size.num_steps:,} steps{rows}, far more than most peers. Its deltas "
            f"are clipped as if it made {fraction * size.num_steps:,.0f}, so much of its training "
            f"may be lost. {advise_to_allow(name)}"
        )
    return notices


def advise_on_rounds(state: RunState) -> list[str]:
    """Returns a warning, before round 1, if the peers would drift far apart within a slice.

    Own loops get none: whole epochs in a round are usual for them.
    """
    sizes = [each.data_size for each in state.participants.values() if each.data_size]
    if state.num_rounds or state.is_stopping or len(sizes) < 2:
        return []
    num_steps = max(size.num_steps for size in sizes)
    slice_steps = num_steps // state.manifest.stop.num_slices
    if slice_steps < LONG_SLICE_STEPS or state.manifest.kind is RunKind.CUSTOM:
        return []
    return [
        f"A slice has up to {slice_steps:,} steps. Peers with different data may then learn much "
        "less than one machine would. If your links allow more traffic, create the run again "
        f"with 'init --rounds' well above {num_steps // LONG_SLICE_STEPS:,}."
    ]


def with_folder(text: str, run_dir: Path | None) -> str:
    """Puts the run's folder, if it is known, into the commands that a text names."""
    if run_dir is None:
        return text
    return _ORDER.sub(lambda order: f"{order[1]} {shell_command(run_dir)}", text)


def _trainers(state: RunState) -> list[str]:
    """An invited name may have come as a storage peer, which has no rows."""
    members = {name: state.member_named(name) for name in state.participants}
    return [name for name, member in members.items() if not member or member.role is Role.TRAINER]


def _list_coverage(coverage: Mapping[str, float]) -> str:
    lowest = sorted(coverage, key=lambda name: (coverage[name], name))[:MAX_LISTED_PEERS]
    listed = [f"{name} {coverage[name]:.0%}" for name in lowest]
    if len(coverage) > len(listed):
        listed.append(f"{len(coverage) - len(listed)} more with at least as much")
    return ", ".join(listed)


def _describe_unfinished(state: RunState, num_rounds: int) -> str:
    stop = state.manifest.stop
    last_round = stop.num_slices * max(1, math.ceil(num_rounds / stop.num_slices))
    if num_rounds == last_round:
        return ""
    epochs_per_round = (stop.epochs or 0.0) / stop.num_slices
    return (
        f"This is the model after round {num_rounds} of {last_round}, so it has had "
        f"{num_rounds * epochs_per_round:.3g} of {last_round * epochs_per_round:g} epochs."
    )


def _describe_lack(state: RunState, name: str, num_rounds: int) -> str:
    participant = state.participants[name]
    lack = f"The model has {roster.coverage(state, name, num_rounds):.0%} of the training of {name}"
    if roster.is_dismissed(state, participant):
        return f"{lack}, whom the organiser has shut out."

    slices = roster.kept_slices(state, name)
    owed = roster.expected_rounds(state, name, num_rounds)
    kept = [slices[number - 1] for number in owed]
    num_missed = kept.count(None)
    num_cut = sum(fraction is not None and fraction < MIN_COVERAGE for fraction in kept)
    causes = []
    if participant.data_size is None:
        causes.append("it has not joined")
    elif num_missed:
        causes.append(f"it missed {num_missed} of {len(kept)} rounds")
    if num_cut:
        causes.append(f"{num_cut} of its {len(kept)} slices were clipped or incomplete")

    lines = [f"{lack}: {', and '.join(causes)}."]
    lacking = [number for number in owed if slices[number - 1] is None]
    delivered = [fraction for fraction in kept if fraction is not None]
    # Honest peers are clipped now and then, which is no reason to go back further.
    if not lacking or fmean(delivered or [1]) < MIN_COVERAGE:
        lines.append(_explain_cuts(state, participant))
        lacking = [number for number in owed if (slices[number - 1] or 0.0) < MIN_COVERAGE]
    lines.append(_advise_to_train_again(state, name, lacking))
    return "\n".join(filter(None, lines))


def _advise_to_train_again(state: RunState, name: str, lacking_rounds: Sequence[int]) -> str:
    """A rollback into an earlier budget would discard the later ones, and not train them again."""
    first = next((number for number in lacking_rounds if number > state.resumed.num_rounds), None)
    if first is None:
        return ""
    if first - 1 in state.kept_rounds:
        discarded = format_rounds(range(first, len(state.closed_rounds) + 1))
        return (
            f"If {name} will take part, the organiser can discard {discarded}, and have all peers "
            f"train again:{_order('rollback', '--to', first - 1)}"
        )
    advice = f"The host's history does not reach round {first - 1}."
    if state.is_over and state.progress == 1:
        advice += f" The organiser can have all peers train their epochs again:{_order('resume')}"
    return advice


def _explain_cuts(state: RunState, participant: log.Participant) -> str:
    if participant.name in state.allowed or not state.manifest.outer.clipping:
        return "Its deltas are not compared with the others' now."
    return (
        "It may have many rows or other topics, have changed its rows or ended its loop early, "
        f"or be hostile. {advise_to_allow(participant.name)}"
    )


def advise_to_allow(name: str) -> str:
    """Returns the risk of `decentra allow`, and the command for this peer."""
    return (
        "Without clipping it could spoil the model, so the organiser should exempt only "
        f"someone trusted:{_order('allow', name)}"
    )


def _order(kind: str, *arguments: object) -> str:
    """A command has its own line, so that a terminal does not wrap it."""
    return f"\n    {shell_command('decentra', kind, 'RUN_DIR', *arguments)}"
