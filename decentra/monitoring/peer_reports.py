"""Builds the entry of each peer in a status report. This module performs no I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace

from decentra.averaging.client import RunStatus
from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId
from decentra.monitoring.report import PeerReport
from decentra.protocol import log
from decentra.protocol.evaluation import PeerEvaluation, TimeSpent, Work
from decentra.protocol.messages import NO_PEER, PeerView, Role
from decentra.protocol.run_state import RunState

NUM_RECENT_ROUNDS = 2  # a peer is participating if it has a delta in this many recent rounds


def latest_commits(run: RunStatus) -> dict[PeerId, int]:
    """Maps each listed peer to its latest commit. Peers without a merged delta are omitted."""
    members = [run.state.members.get(peer.peer) for peer in run.swarm.peers]
    return {member.peer: member.contributed for member in members if member and member.contributed}


def current_members(peers: Iterable[PeerReport]) -> list[PeerReport]:
    """Returns the peers whose reports enter the run's figures and warnings.

    These are all peers except guests and those that were revoked.
    """
    return [peer for peer in peers if peer["verdict"] is None and peer["absence"] != "revoked"]


def _shown_peers(run: RunStatus) -> list[PeerView]:
    """Returns the peers to list, including expected peers that never joined or left long ago."""
    peers = list(run.swarm.peers)
    recent = {peer.peer for peer in peers}
    for name in run.state.participants:
        member = run.state.find_member(name) or log.Member(NO_PEER, Role.TRAINER, name)
        if member.peer not in recent:
            peers.append(
                PeerView(member.peer, name, member.role, is_live=False, experts=member.experts)
            )
    if run.manifest.is_sync:  # only the host reduces
        peers = [replace(peer, is_trusted=peer.peer == run.state.host) for peer in peers]
    return sorted(peers, key=lambda peer: (peer.role, peer.name))


def _describe_absence(peer: PeerView, state: RunState) -> str:
    participant = state.participants.get(peer.name, log.Participant(peer.name))
    if (peer.peer or participant.invite) in state.revoked:
        return "revoked"
    if peer.is_live:
        return ""
    if participant.is_excused:
        return "excused"
    if not peer.peer:
        return "not joined"
    return "" if state.is_over else "away"


def report_peers(run: RunStatus, coverage: Mapping[str, float]) -> list[PeerReport]:
    # A round has at most one commit for each fragment.
    last_old_commit = run.state.num_commits - NUM_RECENT_ROUNDS * len(run.state.fragment_states)
    contributions = latest_commits(run).items()
    participating = {peer for peer, commit in contributions if commit > last_old_commit}
    clipped = dict(run.diagnostics.clipped)
    evaluations = {evaluation.peer: evaluation for evaluation in run.diagnostics.evaluations}
    merged_tokens = {member.peer: member.num_tokens for member in run.state.members.values()}
    unenrolled = 0.0 if run.manifest.is_sync else None
    return [
        _peer_report(
            peer,
            evaluations.get(peer.peer),
            is_participating=peer.peer in participating,
            clipped_share=clipped.get(peer.peer, 0.0),
            coverage=coverage.get(peer.name, unenrolled) if peer.role is Role.TRAINER else None,
            absence=_describe_absence(peer, run.state),
            num_merged_tokens=merged_tokens.get(peer.peer, 0),
            verdict=_describe_verdict(peer, run.state),
            is_log_blocked=run.diagnostics.is_disk_full and peer.peer == run.state.host,
        )
        for peer in _shown_peers(run)
    ]


def _describe_verdict(peer: PeerView, state: RunState) -> str | None:
    member = state.members.get(peer.peer)
    if not state.is_guest(peer.peer) or peer.peer in (NO_PEER, state.host):
        return None
    return str((member and member.verdict) or Verdict.ON_PROBATION)


def _peer_report(
    peer: PeerView,
    evaluation: PeerEvaluation | None,
    *,
    is_participating: bool,
    clipped_share: float,
    coverage: float | None,
    absence: str,
    num_merged_tokens: int,
    verdict: str | None,
    is_log_blocked: bool,
) -> PeerReport:
    counters = peer.counters
    newest = evaluation or PeerEvaluation(peer.peer, peer.name, time_s=0, round=0)
    # After a restart, the host has only the saved evaluations of disconnected peers, not counters.
    has_trained_since = counters.num_steps > newest.work.num_steps
    if has_trained_since or counters.loss is not None:
        stats = replace(
            counters.stats,
            initial_general_loss=newest.stats.initial_general_loss,
            general_loss=newest.stats.general_loss,
            earlier_sets=newest.stats.earlier_sets,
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
        verdict=verdict,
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
        rescued_round=counters.rescued_round,
    )
