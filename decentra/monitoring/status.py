"""Builds the status report of a run from its state. This module performs no I/O."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median, median_low

from decentra.averaging.client import RunStatus
from decentra.config import Manifest
from decentra.ids import ModuleId, PeerId, get_experts, get_fragment_module, is_trained, short
from decentra.monitoring.evaluations import count_unit, loss_unit, summarise_evaluations
from decentra.monitoring.peer_reports import current_members, latest_commits, report_peers
from decentra.monitoring.report import (
    SCHEMA_VERSION,
    FragmentReport,
    ModuleReport,
    RunReport,
    ShareReport,
    StageReport,
)
from decentra.monitoring.run_warnings import (
    WARNING_KINDS,
    describe_clipping,
    describe_mixed_bits,
    describe_own_data,
    describe_round_length,
    short_run_warning,
    skipped_rows_warning,
)
from decentra.monitoring.summary import describe_traffic, headline
from decentra.protocol import fragment_progress
from decentra.protocol.clipping_notices import clipping_notices
from decentra.protocol.exposure import describe_exposure
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import PeerView, Role, Share, SwarmView
from decentra.protocol.run_state import RunState
from decentra.protocol.stages import compute_usage
from decentra.runs.coverage import (
    long_rounds_warning,
    report_coverage,
    with_folder,
)
from decentra.runs.result import report_chosen_result
from decentra.runs.run_losses import RunLosses, read_losses


def build_status(run: RunStatus, *, run_dir: Path | None = None) -> RunReport:
    """Returns the status report of a run.

    Args:
        run: The run's status, as reported by the host or by a peer.
        run_dir: The run directory, which replaces RUN_DIR in the commands that the report suggests.
    """
    state = run.state
    swarm = run.swarm
    diagnostics = run.diagnostics
    manifest = run.manifest
    run_losses = read_losses(manifest, state)
    states = list(state.fragment_states.values())
    shares = state.shares()
    names = {peer.peer: peer.name or peer.peer for peer in swarm.peers}
    coverage = report_coverage(state)
    warnings = [*clipping_notices(state).values(), *coverage["coverage_warnings"]]
    warnings += long_rounds_warning(manifest, state)
    if state.is_over and coverage["unfinished"]:
        warnings.append(f"{coverage['unfinished']} To continue:\n    decentra resume RUN_DIR")
    peers = report_peers(run, coverage["coverage"])
    live = [peer for peer in peers if peer["is_live"]]
    members = current_members(peers)
    live_members = [peer for peer in members if peer["is_live"]]
    trainers = [peer for peer in swarm.peers if peer.is_live and peer.role is Role.TRAINER]
    trainers = [peer for peer in trainers if not state.is_guest(peer.peer)]
    losses = [peer.counters.loss for peer in trainers if peer.counters.loss is not None]
    have_trained = [peer["name"] for peer in members if peer["num_steps"]]
    evaluation = summarise_evaluations(diagnostics.evaluations, run_losses, have_trained)
    no_gain = run_losses.no_gain_warning(diagnostics.evaluations, state.num_rounds)
    result = report_chosen_result(manifest, state)
    experts = _trainable_experts(manifest, states)
    has_fixed_shares = manifest.placement.has_fixed_shares
    # Peers that left long ago are not listed, so the log may record more tokens than their sum.
    num_tokens = max(
        fragment_progress.num_tokens(states), sum(peer["num_tokens"] for peer in members)
    )

    status = RunReport(
        ok=True,
        schema=SCHEMA_VERSION,
        run=manifest.run_id(),
        name=manifest.name,
        mode=manifest.mode,
        is_stopping=swarm.is_stopping,
        is_over=swarm.is_over,
        reason=swarm.reason,
        is_admission_closed=state.is_admission_closed,
        num_live=len(live),
        num_participating=sum(peer["is_participating"] for peer in live),
        num_commits=state.num_commits,
        waits_for=with_folder(_with_names(diagnostics.reason, names), run_dir),
        awaited=list(swarm.clock.awaited),
        progress=swarm.clock.progress,
        time_left_s=swarm.clock.time_left_s,
        peers=peers,
        modules=_module_reports(states, trainers),
        contributed={names[peer]: commit for peer, commit in latest_commits(run).items()},
        experts_without_peers=_uncovered_experts(experts, trainers),
        has_fixed_shares=has_fixed_shares,
        shares=_share_reports(shares, swarm),
        experts_without_owner=_uncovered_experts(experts, shares) if has_fixed_shares else [],
        tokens_per_expert=_tokens_per_expert(manifest, states),
        num_idle_experts=_count_idle_experts(trainers),
        num_rounds=fragment_progress.num_rounds(states),
        num_passes=diagnostics.num_passes,
        min_expert_rounds=_min_rounds(experts, states),
        loss=round(median(losses), 4) if losses else None,
        held_out_loss=evaluation.held_out_loss,
        initial_held_out_loss=evaluation.initial_held_out_loss,
        forgetting=evaluation.forgetting,
        loss_unit=loss_unit(manifest),
        count_unit=count_unit(manifest),
        evaluation=evaluation.description or _describe_next_evaluation(trainers, run_losses),
        divergence=evaluation.divergence,
        no_improvement=result["warning"] if result else no_gain,
        result=result,
        num_tokens=num_tokens,
        num_merged_tokens=fragment_progress.num_tokens(states),
        sent_bytes=sum(peer["sent_bytes"] for peer in peers),
        received_bytes=sum(peer["received_bytes"] for peer in peers),
        log_entries=state.number,
        headline="",
        clipping=with_folder(describe_clipping(members, state), run_dir),
        mixed_bits=describe_mixed_bits(members),
        left_out_warning=skipped_rows_warning(members),
        own_data_warning=describe_own_data(members, manifest),
        round_length="" if swarm.is_stopping else describe_round_length(live_members, manifest),
        few_rounds=with_folder(short_run_warning(manifest, state), run_dir),
        stages=_stage_reports(state),
        kept_rounds=sorted(
            state.milestones & {checkpoint.point.round for checkpoint in diagnostics.checkpoints}
        ),
        exposure=describe_exposure(state),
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
    if not state.rules.stages.can_change:
        return []
    reports = []
    for stage, used in zip(state.stages, compute_usage(state.stages, state.counts), strict=True):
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


def _describe_next_evaluation(trainers: Sequence[PeerView], losses: RunLosses) -> str:
    have_evaluated = any(peer.counters.initial_held_out_loss is not None for peer in trainers)
    return losses.describe_next_evaluation() if have_evaluated and not losses.state.is_over else ""


def _module_reports(
    states: Sequence[FragmentState],
    trainers: Sequence[PeerView],
) -> list[ModuleReport]:
    modules: dict[ModuleId, ModuleReport] = {}
    for state in states:
        module = get_fragment_module(state.fragment)
        if module not in modules:
            trainer_names = [peer.name for peer in trainers if is_trained(module, peer.experts)]
            modules[module] = ModuleReport(module=module, trained_by=trainer_names, fragments=[])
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


def _get_experts(state: FragmentState) -> tuple[int, ...]:
    return get_experts(get_fragment_module(state.fragment))


def _trainable_experts(manifest: Manifest, states: Sequence[FragmentState]) -> set[int]:
    experts: set[int] = set()
    for state in states:
        experts.update(_get_experts(state))
    return experts & set(range(manifest.model.num_experts))


def _uncovered_experts(experts: set[int], owners: Sequence[PeerView | Share]) -> list[int]:
    return sorted(experts.difference(*(owner.experts for owner in owners)))


def _min_rounds(experts: set[int], states: Sequence[FragmentState]) -> int:
    rounds = [state.num_updates for state in states if experts.intersection(_get_experts(state))]
    return min(rounds, default=0)


def _tokens_per_expert(manifest: Manifest, states: Sequence[FragmentState]) -> list[int]:
    tokens = [0] * manifest.model.num_experts
    for state in states:
        for expert, num_tokens in zip(_get_experts(state), state.tokens, strict=False):
            tokens[expert] = max(tokens[expert], num_tokens)
    return tokens


def _count_idle_experts(trainers: Sequence[PeerView]) -> int | None:
    counts = [trainer.counters.stats.num_idle_experts for trainer in trainers]
    known_counts = [count for count in counts if count is not None]
    return median_low(known_counts) if known_counts else None


def _with_names(reason: str, names: Mapping[PeerId, str]) -> str:
    """Replaces the short peer ids in a message from the host with peer names."""
    names_by_id = {short(peer): name for peer, name in names.items()}
    # One pass only, because a name may contain the id of another peer.
    return re.sub(r"[\w-]+", lambda word: names_by_id.get(word[0], word[0]), reason)
