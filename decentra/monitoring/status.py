"""Builds the report on a run that `decentra status --json` prints, and describes it. No I/O.

New keys may be added at any time. Removing or renaming one raises `SCHEMA_VERSION`.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from statistics import median, median_low
from typing import Any, Literal, TypedDict

from decentra.config import Manifest
from decentra.config.manifest import Mode
from decentra.config.sections import MIN_PRETRAINING_ROUNDS
from decentra.config.sft import MEASURED_ROUND_STEPS
from decentra.ids import (
    Digest,
    FragmentId,
    ModuleId,
    PeerId,
    RunId,
    experts_of,
    format_experts,
    is_trained,
    module_of_fragment,
    short,
)
from decentra.monitoring.evaluations import count_unit, loss_unit, summarise_evaluations
from decentra.protocol import log, results
from decentra.protocol.coordination.views import RunStatus
from decentra.protocol.evaluation import PeerEvaluation, TimeSpent, Work
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import NO_PEER, PeerView, Role, Route, Share, SwarmView
from decentra.protocol.run_state import RunState
from decentra.protocol.stages import advise_on_few_rounds, usage_of
from decentra.runs.coverage import (
    advise_on_rounds,
    advise_to_allow,
    bound_notices,
    report_coverage,
    with_folder,
)
from decentra.runs.result import ResultReport, report_chosen_result
from decentra.runtime.units import format_rounds, format_some, pluralise
from decentra.storage.rescued import rescued_path

SCHEMA_VERSION = 8
NUM_RECENT_ROUNDS = 2  # a peer participates if one of these rounds has a delta of it
MAX_NAMED_PEERS = 16  # in one sentence
MANY_LEFT_OUT_FRACTION = 0.1
MIN_JUDGED_ROWS = 100
OFTEN_CLIPPED_FRACTION = 0.5  # honest peers are clipped now and then, but less often


class PeerReport(TypedDict):
    """One peer. It reports its counters itself."""

    peer: PeerId  # empty for an invited name that has not come
    name: str
    role: str
    is_live: bool
    absence: str  # "away", "not joined", "excused" or "revoked"; "" if it is connected or done
    is_participating: bool
    is_trusted: bool  # it may reduce
    experts: list[int]
    state: str  # for people: "training", "fetching weights", ...
    num_steps: int
    round_steps: int  # in an async run, its usual steps in a round; 0 if unknown
    num_tokens: int
    tokens_per_s: float
    sent_bytes: int
    received_bytes: int
    max_up: float  # its upload limit in bytes per second; 0 if it has none
    position: int  # the newest entry whose weights it has; 0 before it has any
    addresses: list[str]
    route: str | None  # "direct", "relayed" or "through host"; None for the host and absent peers
    num_reduced_fragments: int  # the fragments that it is the reducer of
    clipped_share: float  # the fraction of its recent deltas that were clipped
    coverage: float | None  # see `CoverageReport`; None in an async run, and for other roles
    num_rows: int | None  # the rows that it trains on
    num_held_out_rows: int | None
    num_frozen_bits: int | None
    time_spent: dict[str, float]  # see `TimeSpent.fractions`
    left_out: dict[str, Any] | None  # the fields of `LeftOutRows`
    metrics: dict[str, float]  # see `PeerEvaluation.metrics`
    held_out_round: int | None  # the round of the weights that it evaluated last
    num_merged_tokens: int  # see `log.Member.num_tokens`
    is_non_finite: bool  # see `Counters` for these three
    is_disk_full: bool
    rescued_round: int | None


class FragmentReport(TypedDict):
    """One fragment of a module."""

    fragment: FragmentId
    rounds: int
    weights: Digest
    num_tokens: int


class ModuleReport(TypedDict):
    """The dense parameters, the router, or a group of experts."""

    module: ModuleId
    trained_by: list[str]  # names of connected trainers
    fragments: list[FragmentReport]


class ShareReport(TypedDict):
    """The experts that a peer owns, in a run with fixed shares."""

    peer: PeerId
    name: str
    experts: list[int]
    is_live: bool


class StageReport(TypedDict):
    """One stage of a run, with the rounds and the tokens that it has had."""

    number: int
    first_round: int
    num_rounds: int
    num_tokens: int
    learning_rate: float  # its peak
    dataset: str | None
    description: str


class RunReport(TypedDict):
    """The state of a run at one moment."""

    ok: bool
    schema: int
    run: RunId
    name: str
    mode: Mode
    is_stopping: bool
    is_over: bool
    reason: str  # why the run stops
    num_live: int
    num_participating: int
    num_commits: int  # log entries with updates; a round may take several
    waits_for: str
    awaited: list[str]  # in a sync run, the names whose slices the open round still lacks
    progress: float | None  # the fraction of the budget that is done, if the run has one
    time_left_s: float | None
    peers: list[PeerReport]
    modules: list[ModuleReport]
    contributed: dict[str, int]  # by peer name: the newest commit that has a delta of it
    experts_without_peers: list[int]
    has_fixed_shares: bool
    shares: list[ShareReport]
    experts_without_owner: list[int]
    tokens_per_expert: list[int]
    num_idle_experts: int | None  # the median trainer's count in all layers; None if unknown
    num_rounds: int
    num_passes: float | None  # how often the run's public dataset has been read, if it has one
    min_expert_rounds: int  # the rounds of the expert that has the fewest
    loss: float | None  # the median training loss of the connected trainers
    held_out_loss: float | None  # the shared model's loss, as the median over the peers
    initial_held_out_loss: float | None  # the loss of the initial weights
    forgetting: float | None  # the median over the peers
    loss_unit: str  # see `evaluations.loss_unit`
    count_unit: str  # what `num_tokens` counts; see `evaluations.count_unit`
    evaluation: str  # these figures in words, with the peers whose data they cover
    divergence: str  # a warning if the losses stay far above their best; or ""
    result: ResultReport | None  # what a sync run hands over, once it has ended
    num_tokens: int
    num_merged_tokens: int  # the tokens in the log; unlike `num_tokens`, they never decrease
    sent_bytes: int
    received_bytes: int
    log_entries: int
    headline: str  # see `headline`
    clipping: str  # see `describe_clipping`
    mixed_bits: str  # see `describe_mixed_bits`
    left_out_warning: str  # see `warn_of_left_out_rows`
    round_length: str  # see `describe_round_length`
    few_rounds: str  # see `warn_of_few_rounds`
    stages: list[StageReport]  # oldest first; empty unless the run can have stages
    kept_rounds: list[int]  # see `RunState.milestones`
    coverage_warnings: list[str]  # whose rows the model lacks or will lack, and what to do
    term: list[int]  # the generation and the start of the host's term; a later one is greater
    is_host_away: bool
    view_of: str  # while the host is away, the name of the peer whose log this shows
    traffic: str  # see `describe_traffic`
    is_stalled: bool  # see `Diagnostics`
    warnings: dict[str, str]  # the text of each active warning, by its kind in `WARNING_KINDS`


def build_status(run: RunStatus, *, run_dir: Path | None = None) -> RunReport:
    """Reports on a run.

    Args:
        run: The run as its averaging service sees it, or a peer.
        run_dir: The organiser's folder, for the commands that the report names.
    """
    state = run.state
    swarm = run.swarm
    diagnostics = run.diagnostics
    manifest = state.manifest
    states = list(state.fragment_states.values())
    shares = state.shares()
    names = {peer.peer: peer.name or peer.peer for peer in swarm.peers}
    coverage = report_coverage(state)
    warnings = [*bound_notices(state).values(), *coverage["coverage_warnings"]]
    warnings += advise_on_rounds(state)
    if state.is_over and coverage["unfinished"]:
        warnings.append(f"{coverage['unfinished']} To go on:\n    decentra resume RUN_DIR")
    peers = _peer_reports(run, coverage["coverage"])
    live = [peer for peer in peers if peer["is_live"]]
    trainers = [peer for peer in swarm.peers if peer.is_live and peer.role is Role.TRAINER]
    losses = [peer.counters.loss for peer in trainers if peer.counters.loss is not None]
    have_trained = [peer["name"] for peer in peers if peer["num_steps"]]
    evaluation = summarise_evaluations(diagnostics.evaluations, state, have_trained)
    experts = _trainable_experts(manifest, states)
    has_fixed_shares = manifest.placement.has_fixed_shares
    # Peers that left long ago are not listed, so the log may know of more tokens.
    num_tokens = max(log.num_tokens(states), sum(peer["num_tokens"] for peer in peers))

    status = RunReport(
        ok=True,
        schema=SCHEMA_VERSION,
        run=manifest.run_id(),
        name=manifest.name,
        mode=manifest.mode,
        is_stopping=swarm.is_stopping,
        is_over=swarm.is_over,
        reason=swarm.reason,
        num_live=len(live),
        num_participating=sum(peer["is_participating"] for peer in live),
        num_commits=state.num_commits,
        waits_for=with_folder(_with_names(diagnostics.reason, names), run_dir),
        awaited=list(swarm.clock.awaited),
        progress=swarm.clock.progress,
        time_left_s=swarm.clock.time_left_s,
        peers=peers,
        modules=_module_reports(states, trainers),
        contributed={names[peer]: commit for peer, commit in _contributions(run).items()},
        experts_without_peers=_left_by(experts, trainers),
        has_fixed_shares=has_fixed_shares,
        shares=_share_reports(shares, swarm),
        experts_without_owner=_left_by(experts, shares) if has_fixed_shares else [],
        tokens_per_expert=_tokens_per_expert(manifest, states),
        num_idle_experts=_count_idle_experts(trainers),
        num_rounds=log.num_rounds(states),
        num_passes=diagnostics.num_passes,
        min_expert_rounds=_min_rounds(experts, states),
        loss=round(median(losses), 4) if losses else None,
        held_out_loss=evaluation.held_out_loss,
        initial_held_out_loss=evaluation.initial_held_out_loss,
        forgetting=evaluation.forgetting,
        loss_unit=loss_unit(manifest),
        count_unit=count_unit(manifest),
        evaluation=evaluation.description or _announce_evaluation(trainers, state),
        divergence=evaluation.divergence,
        result=report_chosen_result(state),
        num_tokens=num_tokens,
        num_merged_tokens=log.num_tokens(states),
        sent_bytes=sum(peer["sent_bytes"] for peer in peers),
        received_bytes=sum(peer["received_bytes"] for peer in peers),
        log_entries=state.number,
        headline="",
        clipping=with_folder(describe_clipping(peers, state), run_dir),
        mixed_bits=describe_mixed_bits(peers),
        left_out_warning=warn_of_left_out_rows(peers),
        round_length="" if swarm.is_stopping else describe_round_length(live, manifest),
        few_rounds=with_folder(warn_of_few_rounds(state), run_dir),
        stages=_stage_reports(state),
        kept_rounds=sorted(state.milestones),
        coverage_warnings=[with_folder(warning, run_dir) for warning in warnings],
        term=[state.term.generation, state.term.start],
        is_host_away=run.view_of is not None,
        view_of=run.view_of or "",
        traffic="" if swarm.is_over or run.view_of else describe_traffic(live, swarm.host),
        is_stalled=diagnostics.is_stalled,
        warnings={},
    )
    status["headline"] = headline(status)
    for kind, describe in WARNING_KINDS.items():
        if warning := describe(status):
            status["warnings"][kind] = with_folder(warning, run_dir)
    return status


def _stage_reports(state: RunState) -> list[StageReport]:
    if not state.manifest.has_stages:
        return []
    reports = []
    for stage, used in zip(state.stages, usage_of(state.stages, state.counts), strict=True):
        report = StageReport(
            number=stage.spec.number,
            first_round=stage.start.num_rounds + 1,
            num_rounds=used.num_rounds,
            num_tokens=used.num_tokens,
            learning_rate=stage.spec.peak_lr,
            dataset=None if stage.dataset is None else stage.dataset.name,
            description=stage.describe_usage(used),
        )
        reports.append(report)
    return reports


def _contributions(run: RunStatus) -> dict[PeerId, int]:
    """Returns the newest commit with a delta of each peer that is shown and has one."""
    members = [run.state.members.get(peer.peer) for peer in run.swarm.peers]
    return {member.peer: member.contributed for member in members if member and member.contributed}


def _shown_peers(run: RunStatus) -> list[PeerView]:
    """Adds those on the roster that have not come, or that left long ago."""
    peers = list(run.swarm.peers)
    recent = {peer.peer for peer in peers}
    for name in run.state.participants:
        member = run.state.member_named(name) or log.Member(NO_PEER, Role.TRAINER, name)
        if member.peer not in recent:
            peers.append(
                PeerView(member.peer, name, member.role, is_live=False, experts=member.experts)
            )
    if run.state.manifest.is_sync:  # only the host reduces
        peers = [replace(peer, is_trusted=peer.peer == run.state.host) for peer in peers]
    return sorted(peers, key=lambda peer: (peer.role, peer.name))


def _absence_of(peer: PeerView, state: RunState) -> str:
    participant = state.participants.get(peer.name, log.Participant(peer.name))
    if peer.is_live:
        return ""
    if (peer.peer or participant.invite) in state.revoked:
        return "revoked"
    if participant.is_excused:
        return "excused"
    if not peer.peer:
        return "not joined"
    return "" if state.is_over else "away"


def _peer_reports(run: RunStatus, coverage: Mapping[str, float]) -> list[PeerReport]:
    # A round has at most one commit for each fragment.
    last_old_commit = run.state.num_commits - NUM_RECENT_ROUNDS * len(run.state.fragment_states)
    contributions = _contributions(run).items()
    participating = {peer for peer, commit in contributions if commit > last_old_commit}
    clipped = dict(run.diagnostics.clipped)
    evaluations = {evaluation.peer: evaluation for evaluation in run.diagnostics.evaluations}
    merged_tokens = {member.peer: member.num_tokens for member in run.state.members.values()}
    unenrolled = 0.0 if run.state.manifest.is_sync else None
    return [
        _peer_report(
            peer,
            evaluations.get(peer.peer),
            is_participating=peer.peer in participating,
            clipped_share=clipped.get(peer.peer, 0.0),
            coverage=coverage.get(peer.name, unenrolled) if peer.role is Role.TRAINER else None,
            absence=_absence_of(peer, run.state),
            num_merged_tokens=merged_tokens.get(peer.peer, 0),
            is_log_blocked=run.diagnostics.is_disk_full and peer.peer == run.state.host,
        )
        for peer in _shown_peers(run)
    ]


def _peer_report(
    peer: PeerView,
    evaluation: PeerEvaluation | None,
    *,
    is_participating: bool,
    clipped_share: float,
    coverage: float | None,
    absence: str,
    num_merged_tokens: int,
    is_log_blocked: bool,
) -> PeerReport:
    counters = peer.counters
    newest = evaluation or PeerEvaluation(peer.peer, peer.name, time_s=0, round=0)
    # A restarted host has no counters of the peers that are gone, but it has their evaluations.
    has_trained_since = counters.num_steps > newest.work.num_steps
    if has_trained_since or counters.loss is not None:
        stats = replace(
            counters.stats,
            initial_general_loss=newest.stats.initial_general_loss,
            general_loss=newest.stats.general_loss,
        )
        newest = replace(newest, training_loss=counters.loss, stats=stats)
    work = newest.work if counters.work == Work() else counters.work
    return PeerReport(
        peer=peer.peer,
        name=peer.name,
        role=str(peer.role),
        is_live=peer.is_live,
        absence=absence,
        is_participating=is_participating,
        is_trusted=peer.is_trusted,
        experts=list(peer.experts),
        state=counters.state,
        num_steps=work.num_steps,
        round_steps=counters.round_steps,
        num_tokens=work.num_tokens,
        tokens_per_s=round(counters.tokens_per_s, 1),
        sent_bytes=work.sent_bytes,
        received_bytes=work.received_bytes,
        max_up=counters.max_upload_bytes_per_s,
        position=peer.position,
        addresses=list(peer.addresses),
        route=str(counters.route) if counters.route and peer.is_live else None,
        num_reduced_fragments=counters.num_reduced_fragments if peer.is_live else 0,
        clipped_share=clipped_share,
        coverage=coverage,
        num_rows=newest.stats.num_rows,
        num_held_out_rows=newest.stats.num_held_out_rows,
        num_frozen_bits=newest.stats.num_frozen_bits,
        time_spent=(newest.stats.time_spent or TimeSpent()).fractions(),
        left_out=None if newest.stats.left_out is None else asdict(newest.stats.left_out),
        metrics=newest.metrics,
        held_out_round=None if evaluation is None else evaluation.round,
        num_merged_tokens=num_merged_tokens,
        is_non_finite=peer.is_live and counters.is_non_finite,
        is_disk_full=is_log_blocked or (peer.is_live and counters.is_disk_full),
        rescued_round=None if absence == "revoked" else counters.rescued_round,
    )


def _announce_evaluation(trainers: Sequence[PeerView], state: RunState) -> str:
    if state.is_over or all(peer.counters.initial_held_out_loss is None for peer in trainers):
        return ""
    if not state.manifest.is_sync:
        return "A held-out loss comes after the next round."
    coming = itertools.count(max(1, state.num_rounds))
    number = next(filter(partial(results.is_validated, state.manifest), coming))
    return f"A held-out loss comes after round {number}."


def _module_reports(
    states: Sequence[FragmentState],
    trainers: Sequence[PeerView],
) -> list[ModuleReport]:
    modules: dict[ModuleId, ModuleReport] = {}
    for state in states:
        module = module_of_fragment(state.fragment)
        if module not in modules:
            trained_by = [peer.name for peer in trainers if is_trained(module, peer.experts)]
            modules[module] = ModuleReport(module=module, trained_by=trained_by, fragments=[])
        fragment = FragmentReport(
            fragment=state.fragment,
            rounds=state.num_updates,
            weights=state.weights,
            num_tokens=state.num_tokens,
        )
        modules[module]["fragments"].append(fragment)
    return list(modules.values())


def _share_reports(shares: Sequence[Share], swarm: SwarmView) -> list[ShareReport]:
    live = {peer.peer for peer in swarm.peers if peer.is_live}
    return [
        ShareReport(
            peer=share.peer,
            name=share.name,
            experts=list(share.experts),
            is_live=share.peer in live,
        )
        for share in shares
    ]


def _experts_in(state: FragmentState) -> tuple[int, ...]:
    return experts_of(module_of_fragment(state.fragment))


def _trainable_experts(manifest: Manifest, states: Sequence[FragmentState]) -> set[int]:
    experts: set[int] = set()
    for state in states:
        experts.update(_experts_in(state))
    return experts & set(range(manifest.model.num_experts))


def _left_by(experts: set[int], holders: Sequence[PeerView | Share]) -> list[int]:
    return sorted(experts.difference(*(holder.experts for holder in holders)))


def _min_rounds(experts: set[int], states: Sequence[FragmentState]) -> int:
    rounds = [state.num_updates for state in states if experts.intersection(_experts_in(state))]
    return min(rounds, default=0)


def _tokens_per_expert(manifest: Manifest, states: Sequence[FragmentState]) -> list[int]:
    tokens = [0] * manifest.model.num_experts
    for state in states:
        for expert, num_tokens in zip(_experts_in(state), state.tokens, strict=False):
            tokens[expert] = max(tokens[expert], num_tokens)
    return tokens


def _count_idle_experts(trainers: Sequence[PeerView]) -> int | None:
    counts = [trainer.counters.stats.num_idle_experts for trainer in trainers]
    known = [count for count in counts if count is not None]
    return median_low(known) if known else None


def _with_names(reason: str, names: Mapping[PeerId, str]) -> str:
    """Replaces the short peer ids in a message of the service by the peers' names."""
    names_by_id = {short(peer): name for peer, name in names.items()}
    # One pass only, because a name may contain the id of another peer.
    return re.sub(r"[\w-]+", lambda word: names_by_id.get(word[0], word[0]), reason)


# ---------------------------------------------------------------- sentences for people


def headline(status: RunReport) -> str:
    """Returns the state of the run and the results of its newest evaluations."""
    sentences = [_describe_state(status), _describe_pass(status), status["evaluation"]]
    return " ".join(sentence for sentence in sentences if sentence)


def describe_stages(status: RunReport) -> list[str]:
    """Returns a line for each stage and one for the kept rounds, unless there is only one stage."""
    lines = [stage["description"] for stage in status["stages"]] if status["stages"][1:] else []
    if status["stages"] and any(status["kept_rounds"]):
        kept = format_rounds([number for number in status["kept_rounds"] if number])
        lines.append(f"Kept for 'decentra pull --round' and 'decentra rollback --to': {kept}.")
    return lines


def warn_of_few_rounds(state: RunState) -> str:
    """Returns a warning if the first stage of a pretraining run will have few rounds, or ""."""
    manifest = state.manifest
    is_planned = manifest.has_stages and manifest.is_pretraining and not state.staged
    if not (is_planned and state.progress and state.num_rounds) or state.is_stopping:
        return ""
    num_rounds = round(state.num_rounds / state.progress)
    return advise_on_few_rounds(num_rounds) if num_rounds < MIN_PRETRAINING_ROUNDS else ""


def _describe_pass(status: RunReport) -> str:
    if status["num_passes"] is None:
        return ""
    num_complete, thousandths = divmod(int(1000 * status["num_passes"]), 1000)
    return f"Pass {num_complete + 1} over the dataset: {thousandths / 10:.1f}% read."


def _describe_state(status: RunReport) -> str:
    rounds_done = f"{pluralise(status['num_rounds'], 'round')} done"
    if status["is_over"]:
        return f"The run is finished, with {rounds_done}. 'decentra pull' gets the model."
    if status["is_host_away"]:
        return f"The host is away; this is the view of {status['view_of']}. {rounds_done}."
    if status["is_stopping"]:
        return f"The run is ending. {rounds_done}."

    trainers = [peer for peer in status["peers"] if peer["role"] == "trainer" and peer["is_live"]]
    finite = [peer for peer in trainers if not peer["is_non_finite"]]
    states = [peer["state"] for peer in finite if peer["position"] > 0]
    num_training = sum(state not in ("done", "waiting", "excused") for state in states)
    num_downloading = sum(peer["position"] == 0 for peer in trainers)
    if num_training:
        subject = "1 peer trains" if num_training == 1 else f"{num_training} peers train"
        return f"{subject}. {rounds_done}."
    if num_downloading == 1:
        return f"1 peer downloads the model. {rounds_done}."
    if num_downloading:
        return f"{num_downloading} peers download the model. {rounds_done}."
    if "waiting" in states:
        return f"The connected peers wait. {rounds_done}."
    if len(finite) < len(trainers):
        return f"The connected peers have paused. {rounds_done}."
    return f"No peer trains now. {rounds_done}; training continues when a peer joins."


def describe_clipping(peers: Sequence[PeerReport], state: RunState) -> str:
    """Returns a warning that names the peers whose deltas are often clipped, or "" for none.

    An attacker looks like a fast machine, so only peers with a trusted invite are proposed for
    `decentra allow`. In a sync run, the warnings about coverage give that advice.
    """
    often_clipped = [peer for peer in peers if peer["clipped_share"] >= OFTEN_CLIPPED_FRACTION]
    clipped = [peer for peer in often_clipped if peer["name"] not in state.allowed]
    if not clipped:
        return ""
    shares = [f"{peer['name']} ({peer['clipped_share']:.0%})" for peer in clipped]
    trusted = [peer["name"] for peer in clipped if peer["is_trusted"]]
    advice = "If you do not trust it, 'decentra revoke' shuts it out."
    if trusted:
        advice = f"{trusted[0]} was invited as trusted. {advise_to_allow(trusted[0])}"
    return (
        f"Recent deltas were clipped: {', '.join(shares[:MAX_NAMED_PEERS])}. "
        "Such a peer trains much more than the others, pulls against them, or sends false deltas. "
        f"{advice}"
    )


def warn_of_left_out_rows(peers: Sequence[PeerReport]) -> str:
    """Returns a warning if peers cannot use many rows of the run's dataset, or else ""."""
    reports = {peer["name"]: peer["left_out"] for peer in peers if peer["left_out"]}
    fractions = {
        name: report["num_rows"] / max(report["num_read"], MIN_JUDGED_ROWS)
        for name, report in reports.items()
    }
    worst = max(fractions, key=fractions.__getitem__, default=None)
    if worst is None or fractions[worst] < MANY_LEFT_OUT_FRACTION:
        return ""
    report = reports[worst]
    return (
        f"{worst} has left out {report['num_rows']:,} of {report['num_read']:,} rows of the "
        f"dataset, mostly for this reason: {report['reason']}. The model does not learn such "
        "rows; the output of that peer names some"
    )


def describe_mixed_bits(peers: Sequence[PeerReport]) -> str:
    """Returns a warning if only some peers have their frozen weights in 4 bits, or else ""."""
    bits = {peer["name"]: peer["num_frozen_bits"] for peer in peers if peer["num_frozen_bits"]}
    rounded = [name for name in bits if bits[name] == 4]
    if len(rounded) in (0, len(bits)):
        return ""
    return (
        f"Only some peers have frozen weights in 4 bits: {', '.join(rounded[:MAX_NAMED_PEERS])}. "
        "The model can lose much of their topics, and their held-out loss does not show it. "
        "Let all peers join with --bits 4, or create the run with 'decentra init --bits 4'."
    )


def describe_round_length(live_peers: Sequence[PeerReport], manifest: Manifest) -> str:
    """Returns advice if pretraining rounds have more or fewer steps than were measured, or ""."""
    steps = {peer["name"]: peer["round_steps"] for peer in live_peers if peer["round_steps"]}
    if not manifest.is_pretraining or not steps:
        return ""
    fewest, most = MEASURED_ROUND_STEPS[0], MEASURED_ROUND_STEPS[-1]
    measured = f"The defaults were measured with {fewest} to {most} steps in a round"
    too_fast = sorted((name for name in steps if steps[name] > most), key=steps.__getitem__)
    if too_fast:
        factors = {name: math.ceil(steps[name] / most) for name in too_fast[-MAX_NAMED_PEERS:]}
        listed = [f"{name} ({steps[name]} steps) by {factors[name]}" for name in factors]
        return (
            f"{measured}. Peers that make more should join again, and multiply their "
            f"--sft gradient_accumulation_steps: {', '.join(listed)}."
        )
    if max(steps.values()) < fewest:
        return (
            f"{measured}, and the peers make at most {max(steps.values())}. "
            f"For a new run, give 'init' --set rounds.inner_steps={fewest}."
        )
    return ""


def describe_traffic(live_peers: Sequence[PeerReport], host: PeerId) -> str:
    """Returns whose links carry the traffic of other peers, or "" if the peers carry their own."""
    routes = [peer["route"] for peer in live_peers]
    reducers = [peer["peer"] for peer in live_peers if peer["num_reduced_fragments"]]
    sentences = []
    if reducers == [host]:
        sentences.append("The host is the only reducer, so all deltas pass its link.")
    if num_relayed := routes.count(Route.RELAYED):
        sentences.append(f"A relay carries traffic of {pluralise(num_relayed, 'peer')}.")
    return " ".join(sentences)


def describe_shares(status: RunReport) -> str:
    """Returns who owns which experts, or "" in a run without fixed shares."""
    owners = [f"{share['name']} {format_experts(share['experts'])}" for share in status["shares"]]
    sentences = []
    if owners:
        sentences.append(f"Owners of experts: {format_some(owners, MAX_NAMED_PEERS, '; ')}.")
    if status["experts_without_owner"]:
        ownerless = format_experts(status["experts_without_owner"])
        sentences.append(f"Experts without an owner stay the base model's: {ownerless}.")
    return " ".join(sentences)


# ---------------------------------------------------------------- warnings


def _names_of(status: RunReport, flag: Literal["is_non_finite", "is_disk_full"]) -> str:
    return format_some([peer["name"] for peer in status["peers"] if peer[flag]], MAX_NAMED_PEERS)


def _warn_of_non_finite_peers(status: RunReport) -> str:
    names = _names_of(status, "is_non_finite")
    return names and (
        f"These peers have paused, because their steps are not finite (NaN or overflow): {names}. "
        "If all peers are affected, the run's weights or learning rate are the likely cause. "
        "They retry after 'decentra rollback' or 'decentra stage'."
    )


def _warn_of_full_disks(status: RunReport) -> str:
    names = _names_of(status, "is_disk_full")
    return names and f"The disk is full at: {names}. Work there resumes once space is freed."


def _warn_of_stall(status: RunReport) -> str:
    if not status["is_stalled"]:
        return ""
    return f"The run has stalled after round {status['num_rounds']}: {status['waits_for']}"


def _warn_of_lost_rounds(status: RunReport) -> str:
    copies = [(peer["rescued_round"] or 0, peer["name"]) for peer in status["peers"]]
    number, name = max(copies, default=(0, ""))
    if not number:
        return ""
    folder = rescued_path(number)
    return (
        f"{name} has kept the weights of round {number}, which this host lost, as happens after a "
        f"restore from a backup. They are in the folder {folder} of that peer's state directory. "
        "To discard them, ask the peer to delete that folder. To continue from them instead of "
        "the current weights, copy it here, stop the host, and run:\n"
        f"    decentra host RUN_DIR --take-over {folder.name}"
    )


def _warn_of_idle_experts(status: RunReport) -> str:
    if not status["num_idle_experts"]:
        return ""
    return (
        f"idle experts, counted in all layers: {status['num_idle_experts']}. The router sends them "
        "under a tenth of an even share of the tokens. If that lasts, give the next run a higher "
        "--sft router_aux_loss_coef"
    )


def _warn_of_untrained_experts(status: RunReport) -> str:
    has_trainers = any(peer["is_live"] and peer["experts"] for peer in status["peers"])
    if status["has_fixed_shares"] or status["is_stopping"] or not has_trainers:
        return ""
    experts = ", ".join(map(str, status["experts_without_peers"]))
    return experts and (
        f"experts that no peer trains: {experts}; "
        "the run continues, and they rest until a peer with enough memory takes them"
    )


# All warnings of a run. Each function returns the warning's text, or "" while it does not apply.
# `status`, the page, the host's log and the Prometheus gauge `decentra_warning` all read this list.
WARNING_KINDS: dict[str, Callable[[RunReport], str]] = {
    "lost_rounds": _warn_of_lost_rounds,
    "disk_full": _warn_of_full_disks,
    "non_finite": _warn_of_non_finite_peers,
    "divergence": itemgetter("divergence"),
    "stalled": _warn_of_stall,
    "idle_experts": _warn_of_idle_experts,
    "untrained_experts": _warn_of_untrained_experts,
    "clipping": itemgetter("clipping"),
    "coverage": lambda status: "\n".join(status["coverage_warnings"]),
    "round_length": itemgetter("round_length"),
    "few_rounds": itemgetter("few_rounds"),
    "mixed_bits": itemgetter("mixed_bits"),
    "left_out_rows": itemgetter("left_out_warning"),
}
