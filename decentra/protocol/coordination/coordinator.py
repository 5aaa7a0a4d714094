"""The state machine that coordinates a run. This module performs no I/O.

Terms:
- plan: the current reducer assignment and the schedule for sending deltas.

The service passes in a batch of events (`admit`, `handle`, `command`, `tick`) and then calls
`commit`. Each call returns effects, such as "write this log entry", for the service to execute. The
calls raise an exception only if a peer may not join or connect.

`Coordinator` dispatches the events to these components:

| component | responsibility |
|---|---|
| `RunState` | holds the state derived from the log, and makes no decisions |
| `admission`, `Membership`, `ExpertPlacer` | access control, liveness and expert assignment |
| `ShardAssigner` | assigns the shards of a public dataset to trainers |
| `Rounds` | decides who takes part in a round, and when its updates are committed |
| `validation` | decides which updates may be committed |
| `Recovery` | rolls the run back if the latest weights are lost |
| `ProgressTracker` | decides when rounds start, and which trainers take part |
| `Ending` | decides when the run stops and ends |
| `results` | records validation losses, and selects the round that is the final result |

`RunState`, `Rounds` and `Ending` have one class for each mode. The other components are the same in
both.
"""

from collections.abc import Collection, Iterable, Set
from dataclasses import dataclass, replace

from decentra.config.rules import Rules
from decentra.ids import FragmentId, PeerId
from decentra.protocol import log, names, results, validation
from decentra.protocol.coordination import admission
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.commit_entry import build_commit
from decentra.protocol.coordination.diagnostics import ClippingHistory, RoundTimer, describe_wait
from decentra.protocol.coordination.effects import Effect, Send, Write
from decentra.protocol.coordination.ending import AsyncEnding, Ending, SyncEnding
from decentra.protocol.coordination.expert_placer import ExpertPlacer
from decentra.protocol.coordination.membership import Membership, PeerRecord
from decentra.protocol.coordination.progress_tracker import ProgressTracker
from decentra.protocol.coordination.recovery import Recovery
from decentra.protocol.coordination.rounds import AsyncRounds, Rounds, SyncRounds
from decentra.protocol.coordination.shard_assigner import ShardAssigner
from decentra.protocol.coordination.views import ViewFeed
from decentra.protocol.messages import (
    Goodbye,
    Heartbeat,
    Hello,
    PeerMessage,
    Plan,
    Rejected,
    Role,
    Term,
    UpdateReport,
)
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
from decentra.protocol.shards import ShardReport


@dataclass(frozen=True)
class ParticipantCommand:
    """An admin command that changes which participants the rounds wait for.

    Attributes:
        invited: The peers that the host was started for, as (name, invite ID) pairs. Unless the run
            specifies a number of peers, it does not wait for any others before round 1.
        excused: The participants to stop waiting for.
        excuses_absent: Whether to ignore `excused` and excuse all offline participants that block
            the run.
    """

    invited: tuple[tuple[str, str], ...] = ()
    excused: tuple[str, ...] = ()
    excuses_absent: bool = False


AdminCommand = (
    log.Stopping
    | log.Revocation
    | log.InviteClosed
    | log.AdmissionChanged
    | log.Allowed
    | log.MembersInvited
    | log.Promoted
    | log.Rollback
    | log.Ended
    | log.Resumed
    | log.Staged
    | log.Advertised
    | log.Participant
    | ParticipantCommand
)


class Coordinator:
    """The coordination state machine for one term.

    Call `load` if the run already has a log, and then call `begin_term`. All `now` arguments are in
    seconds on the same monotonic clock.

    Args:
        rules: The rules of the run.
        now: The current time.
    """

    def __init__(self, rules: Rules, now: float) -> None:
        self.state = new_run_state(rules)
        self.membership = Membership(self.state)
        self.placer = ExpertPlacer(self.membership, rules.experts)
        self.rounds: Rounds
        self.ending: Ending
        if rules.is_sync:
            self.rounds = SyncRounds(self.membership, self.placer)
            self.ending = SyncEnding(self.membership)
        else:
            self.rounds = AsyncRounds(self.membership, self.placer)
            self.ending = AsyncEnding(self.membership, rules.pacing.straggler_timeout_s)
        self.shard_assigner = ShardAssigner(self.membership, started_at=now)
        self.recovery = Recovery(self.membership, self.rounds, rules.timeouts.rollback_s)
        self.progress_tracker = ProgressTracker(self.membership, self.rounds)
        self.views = ViewFeed(self.membership)
        self.clipping = ClippingHistory()
        self._reports: dict[FragmentId, UpdateReport] = {}  # not committed yet
        self._committed_at = now  # the service's start time until the first commit
        self._round_timer = RoundTimer(now)

    def load(self, state: RunState) -> None:
        """Loads the state from an earlier term, keeping all revocations that are already known."""
        revoked = self.state.revoked
        self.state.apply(state.number, state.snapshot())
        self.state.revoked |= revoked
        self.membership.expect_recent_members()

    def begin_term(
        self,
        term: Term,
        certificate: bytes,
        host: PeerId,
        now: float,
        first_missing_round: int | None = None,
    ) -> list[Effect]:
        """Begins a term by writing a snapshot of the run state to the log.

        Args:
            term: The new term, which must be higher than every term that the host has seen.
            certificate: The certificate for the service's key, signed by the organiser's run key.
            host: The storage peer that runs alongside the service.
            now: The current time.
            first_missing_round: The first completed round that the host has no updates for.
        """
        members = dict(self.state.members)
        members.pop(self.state.host, None)
        members[host] = log.Member(host, Role.STORAGE, names.HOST_NAME, log.Rights(is_trusted=True))
        snapshot = replace(
            self.state.snapshot(),
            term=term,
            certificate=certificate,
            host=host,
            members=tuple(members.values()),
            first_missing_round=first_missing_round,
        )
        effects = self._write(snapshot, now)
        self.ending.on_new_term(now)
        self.membership.expect_recent_members()
        self.views.clock = self.ending.add_to_view(self.progress_tracker.observe(now), now)
        return effects

    def take_snapshot(self, now: float) -> list[Effect]:
        """Writes a snapshot of the run state to the log without starting a new term."""
        return self._write(self.state.snapshot(), now)

    # ------------------------------------------------------------ Events

    def admit(self, applicant: Applicant, now: float) -> list[Effect]:
        """Admits a peer to the run. Repeating the call with the same invite has no effect.

        Raises:
            Refused: The peer may not join.
        """
        entry = admission.admit(self.membership, applicant, now)
        effects = []
        if entry is not None and entry.replaces:
            effects += self.command(log.Revocation(entry.replaces, "it was replaced"), now)
        return effects + self._write(entry, now)

    def handle(self, peer: PeerId, message: PeerMessage, now: float) -> list[Effect]:
        """Handles a peer's message. Any resulting plans and commits are created in `commit`.

        Raises:
            Refused: The message is a `Hello`, and the peer may not connect.
        """
        if isinstance(message, Hello):
            return self._on_hello(message, now)
        if peer in self.state.revoked:
            rejection = Rejected("revoked", "the organiser revoked this peer's admission")
            return [Send(peer, rejection)]
        if isinstance(message, Goodbye):
            return self._on_goodbye(peer, message, now)
        if not self.membership.has_stream(peer):  # the message was in flight when the peer left
            return []

        self.membership.renew_lease(peer, now)
        match message:
            case Heartbeat():
                return self._on_heartbeat(peer, message, now)
            case ShardReport():
                return self._on_shard_report(peer, message, now)
            case UpdateReport() if peer == self.state.host:
                self._reports[message.fragment] = message
        return []

    def detach(self, peer: PeerId, process: str, now: float) -> list[Effect]:
        """Handles the end of a peer process's stream."""
        self.membership.on_stream_end(peer, process, now)
        return []

    def command(self, command: AdminCommand, now: float) -> list[Effect]:
        """Executes an admin command from the organiser, unless it would have no effect."""
        state = self.state
        match command:
            case log.Stopping() if not state.is_stopping:
                return self._write(command, now)
            case log.Stopping():
                return self._stop_waiting(command, now)
            case log.Revocation() if command.subject not in state.revoked:
                return self._revoke(command, now)
            case log.InviteClosed() if command.invite not in state.closed_invites:
                return self._write(command, now)
            case log.AdmissionChanged() if not state.rules.admission.closing_refusal:
                is_change = command.is_closed != state.is_admission_closed
                return self._write(command, now) if is_change else []
            case log.Allowed() if command.name not in state.allowed:
                return self._write(command, now)
            case log.MembersInvited() if state.rules.aggregation.judges_guests:
                return [] if state.judges_guests else self._write(command, now)
            case log.Promoted() if not state.rules.admission.promotion_refusal:
                member = state.find_member(command.name)
                is_guest = member is not None and member.level is log.TrustLevel.GUEST
                return self._write(command, now) if is_guest else []
            case log.Rollback():
                return self._roll_back(command, now)
            case log.Participant():
                return self._write(self.rounds.expect(command), now)
            case ParticipantCommand():
                return self._change_participants(command, now)
            case log.Ended() if not state.is_over:
                reason = state.stop_reason or command.reason
                return self._write(log.Ended(reason, self.ending.select_result()), now)
            case log.Resumed() if state.is_over:
                return self._write(command, now)
            case log.Staged() if state.accepts_stage(command):
                return self._write(replace(command, start=state.counts), now)
            case log.Advertised() if command.addresses != state.addresses:
                return self._write(command, now)
        return []

    def tick(self, now: float) -> list[Effect]:
        """Handles expired timeouts and periodic tasks."""
        effects = self._write(self.ending.due_stop(), now)
        self.membership.expire(now)
        self.clipping.retain_only(self.peers)
        effects += self._rebalance_experts(now)
        effects += self._write(self.shard_assigner.due_save(now), now)
        effects += self._write(self.recovery.due_rollback(now), now)
        effects += self._write(self.progress_tracker.due_excuse(now), now)
        return effects

    def commit(self, now: float) -> list[Effect]:
        """Finishes a batch of events: updates the plan, and commits valid updates as one entry."""
        self.rounds.replan()
        effects = self._write(self.progress_tracker.due_start(), now)
        effects += self._commit_updates(now)
        effects += self._write(self.ending.due_end(now), now)
        self.views.clock = self.ending.add_to_view(self.progress_tracker.observe(now), now)
        return effects

    def _on_hello(self, hello: Hello, now: float) -> list[Effect]:
        admission.check_hello(self.membership, hello, now)
        effects = []
        if hello.role is Role.TRAINER:
            experts = self.placer.assign_experts(hello, now)
            if experts != self.state.members[hello.peer].experts:
                effects += self._write(log.Placed(hello.peer, experts), now)
        self.membership.on_hello(hello, now)
        return effects + self._rebalance_experts(now)

    def _on_heartbeat(self, peer: PeerId, heartbeat: Heartbeat, now: float) -> list[Effect]:
        enrolment = self.progress_tracker.enrol(peer, heartbeat.data_size)
        before = self.peers[peer]
        self.membership.on_heartbeat(peer, heartbeat)
        is_enrolling = before.may_enrol and not self.peers[peer].may_enrol
        # Log the trainers' prompt formats as soon as their deltas are stored. The host may restart
        # before it merges the deltas, and the trainers may not reconnect to report them again.
        newly_delivered = set(self.peers[peer].delivered) - set(before.delivered)
        effects = self._write(enrolment, now) + self._declare_formats(newly_delivered, now)
        scores = results.new_scores(
            self.state, before.name, heartbeat.counters, is_enrolling=is_enrolling
        )
        return effects + self._write_all(scores, now)

    def _on_goodbye(self, peer: PeerId, goodbye: Goodbye, now: float) -> list[Effect]:
        if peer not in self.peers:
            return []
        self.membership.on_goodbye(peer, goodbye)
        abandoned = () if goodbye.is_crash else self.peers[peer].experts
        return self._rebalance_experts(now, abandoned)

    def _on_shard_report(self, peer: PeerId, report: ShardReport, now: float) -> list[Effect]:
        effects = self._write(self.shard_assigner.on_report(peer, report, now), now)
        grant = self.shard_assigner.get_grant(peer, report)
        if grant is not None:
            effects.append(Send(peer, grant))
        return effects

    def _rebalance_experts(self, now: float, abandoned: Collection[int] = ()) -> list[Effect]:
        return self._write_all(self.rounds.rebalance(now, abandoned), now)

    def _stop_waiting(self, command: log.Stopping, now: float) -> list[Effect]:
        """Handles a repeated `stop`: stops waiting for trainers, or otherwise ends the run."""
        if self.ending.awaited(now) and not self.recovery.lost_since:
            self.ending.stop_waiting()
            return []
        effects = self._write(self.recovery.force_rollback(), now)
        return effects + self.command(log.Ended(command.reason), now)

    def _roll_back(self, command: log.Rollback, now: float) -> list[Effect]:
        """Rolls the run back, and reinstates all excused participants.

        Otherwise the repeated rounds would again be trained without their data.
        """
        rollback = self.recovery.effective(command)
        if rollback is None:
            return []
        excused = [
            participant
            for participant in self.state.participants.values()
            if participant.is_excused
        ]
        awaited = [replace(participant, is_excused=False) for participant in excused]
        return self._write_all([rollback, *awaited], now)

    def _change_participants(self, command: ParticipantCommand, now: float) -> list[Effect]:
        state = self.state
        entries: list[log.Entry] = [*self.rounds.expect_named(command.invited)]
        excused = self._absent_names(now) if command.excuses_absent else command.excused
        entries += [replace(state.participants[name], is_excused=True) for name in excused]
        names_all_peers = bool(command.invited) and state.rules.admission.num_awaited is None
        if (command.excuses_absent or names_all_peers) and not state.may_merge:
            entries.append(log.Started())
        return self._write_all(entries, now)

    def _absent_names(self, now: float) -> list[str]:
        """Returns the offline participants that block the current round or the end of the run."""
        pending = [trainer.name for trainer in self.ending.awaited(now) if not trainer.is_live]
        return self.progress_tracker.absent_names() + pending

    def _revoke(self, command: log.Revocation, now: float) -> list[Effect]:
        """Revokes a peer and its personal invites, or an invite and all peers that used it."""
        subjects = [command.subject]
        for member in self.state.members.values():
            if member.peer == command.subject or member.has_used(command.subject):
                subjects.append(member.peer)
                subjects += [rights.invite for rights in member.all_rights if rights.is_personal]
        effects = []
        for subject in subjects:
            if subject not in self.state.revoked:
                effects += self._write(log.Revocation(subject, command.reason), now)
        # Peers reject a snapshot that omits a known revocation, so the latest snapshot is now
        # unusable. Write a new one.
        return effects + self.take_snapshot(now)

    # ------------------------------------------------------------ Log writing

    def _commit_updates(self, now: float) -> list[Effect]:
        state = self.state
        reports = [
            report for _, report in sorted(self._reports.items()) if self._is_mergeable(report)
        ]
        if not self.rounds.is_ready(reports):
            return []
        self._reports.clear()
        if not reports or state.is_over or self.ending.are_weights_final or not state.may_merge:
            return []

        trainers = self.membership.without_guests(self.membership.present_trainers())
        trained_experts = {expert for trainer in trainers for expert in trainer.experts}
        entry = build_commit(state, reports, trained_experts)
        rounds_before = state.num_rounds
        effects = self._declare_formats({sender.peer for sender in entry.senders}, now)
        effects += self._write(entry, now)
        has_ended_round = state.num_rounds > rounds_before
        effects += self._write_all(self.rounds.after_commit(has_ended_round=has_ended_round), now)
        self.clipping.record(entry)
        self._committed_at = now
        if has_ended_round:
            self._round_timer.record_round(now)
        return effects

    def _declare_formats(self, peers: Set[PeerId], now: float) -> list[Effect]:
        """Logs the prompt format of each of these peers if it has changed.

        Callers pass only peers with new deltas, so that heartbeats alone cannot grow the log.
        """
        effects = []
        for trainer in filter(None, map(self.peers.get, sorted(peers))):
            reported = trainer.counters.stats.prompt_format
            if reported is None or trainer.peer not in self.state.members:
                continue
            if reported != self.state.members[trainer.peer].prompt_format:
                effects += self._write(log.Declared(trainer.peer, reported), now)
        return effects

    def _is_mergeable(self, report: UpdateReport) -> bool:
        return (
            report.fragment in self.state.fragment_states
            and validation.is_update_valid(self.state, self.peers, report)
            and validation.find_defect(self.state, report) is None
        )

    def _write_all(self, entries: Iterable[log.Entry], now: float) -> list[Effect]:
        return [effect for entry in entries for effect in self._write(entry, now)]

    def _write(self, entry: log.Entry | None, now: float) -> list[Effect]:
        """Applies a new entry and returns the effect that writes it. Does nothing for None."""
        if entry is None:
            return []
        self.state.apply(self.state.number + 1, entry)
        self.membership.on_entry(entry, now)
        self.shard_assigner.on_entry(entry)
        self.ending.on_entry(now)
        self.views.on_entry(entry)
        return [Write(entry)]

    # ------------------------------------------------------------ Queries

    @property
    def peers(self) -> dict[PeerId, PeerRecord]:
        """The peers that are present or left recently."""
        return self.membership.peers

    @property
    def plan(self) -> Plan:
        return self.rounds.plan

    def admitted_trainers(self) -> list[PeerRecord]:
        """Returns the trainers that are present or left recently, but no guests or revoked ones."""
        records = self.membership.without_guests(self.peers.values())
        trainers = [record for record in records if record.role is Role.TRAINER]
        return [trainer for trainer in trainers if trainer.peer not in self.state.revoked]

    def waits_for(self, now: float) -> str:
        """Returns a human-readable description of what the run is doing or waiting for."""
        round_age_s = max(0.0, now - self._committed_at)
        return describe_wait(self.recovery, self.rounds, self.views.clock, round_age_s)

    def is_stalled(self, now: float) -> bool:
        """Returns whether the run is blocked, or is far slower than in recent rounds."""
        return self._round_timer.is_stalled(self.recovery, self.views.clock, now)
