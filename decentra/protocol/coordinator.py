"""The decisions of the averaging service, as a state machine. No I/O, clock, randomness or keys.

The service feeds it a batch of events (`admit`, `handle`, `command`, `tick`), calls `commit`, and
carries out the effects that these calls return. A peer's mistake in a message is answered with an
effect. Only a peer that may not join or connect gets an exception.

The coordinator itself only routes. Its parts decide, and return the entries that they want written:

| part | decides |
|---|---|
| `RunState` | nothing: it is what follows from the log |
| `admission`, `Membership`, `ExpertPlacer` | who may join, who is present, who trains what |
| `ShardDealer` | who reads which shard of a public data set |
| `Scheduler` | who reduces and witnesses each fragment, and whose turn it is |
| `Committer` | which updates count |
| `Recovery` | when lost weights are given up |
| `Clock` | how much of the budget is done, and who waits |
| `Ending` | when the run stops and ends |

There is no barrier between rounds. Each fragment moves as soon as it has a confirmed update.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from decentra.config import Manifest
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import admission, log
from decentra.protocol.admission import Applicant
from decentra.protocol.clock import Clock
from decentra.protocol.committer import Committer
from decentra.protocol.dealer import ShardDealer
from decentra.protocol.diagnostics import ClippingHistory, describe_wait
from decentra.protocol.effects import Effect, Send, Write
from decentra.protocol.ending import Ending
from decentra.protocol.expert_placer import ExpertPlacer
from decentra.protocol.membership import Membership
from decentra.protocol.messages import (
    NO_PEER,
    Dispute,
    Goodbye,
    Heartbeat,
    Hello,
    PeerMessage,
    Plan,
    ReducerComplaint,
    Rejected,
    Role,
    SwarmView,
    UpdateReport,
    WitnessReport,
)
from decentra.protocol.recovery import Recovery
from decentra.protocol.roster import PeerRecord, Roster, RowLoader, no_rows
from decentra.protocol.run_state import RunState
from decentra.protocol.scheduler import Scheduler
from decentra.protocol.shards import ShardReport
from decentra.protocol.views import ViewFeed

Order = log.Stopping | log.Revocation | log.Rollback | log.Ended | log.Resumed


class Coordinator:
    """The state machine of one run. Call `start` or `resume` first.

    Every `now` is in seconds of one monotonic clock.

    Args:
        manifest: The run's rules.
        now: The time.
        host: The storage peer beside the service, if there is one.
        service_process: The id of this process of the service, see `Plan`.
        secret: See `assignment.Workers`.
        load_row: Reads the row of a peer from the table beside the log.
    """

    def __init__(
        self,
        manifest: Manifest,
        now: float,
        *,
        host: PeerId = NO_PEER,
        service_process: str = "",
        secret: str = "",
        load_row: RowLoader = no_rows,
    ) -> None:
        self.state = RunState(manifest, Roster(load_row))
        self.membership = Membership(self.state, host)
        self.placer = ExpertPlacer(self.membership)
        self.dealer = ShardDealer(self.state, started_at=now)
        self.scheduler = Scheduler(self.membership, Plan(service_process), secret)
        self.committer = Committer(self.state, self.scheduler)
        self.recovery = Recovery(self.membership)
        self.ending = Ending(self.membership, committed_at=now)
        self.clock = Clock(self.state)
        self.views = ViewFeed(self.membership)
        self.clipping = ClippingHistory()

    def start(self) -> list[Effect]:
        """Begins the log of a new run."""
        genesis = tuple(sorted(self.manifest.genesis.items()))
        return self._write(log.Started(self.manifest.run_id(), genesis))

    def resume(self, entries: Iterable[tuple[int, log.Entry]], now: float) -> None:
        """Reads the log after a restart.

        Args:
            entries: The entries with their numbers, from the first or from a checkpoint on.
            now: The time.

        Raises:
            IntegrityError: The log is not this run's.
        """
        for number, entry in entries:
            self.replay(number, entry)
        # Peers keep their places in a full run only if they come back.
        long_ago = now - admission.PLACE_KEPT_S
        for record in list(self.peers.values()):
            self.state.roster.put(replace(record, last_seen_at=long_ago))
        self.views.clock = self.clock.observe(now)
        self.views.take_change()  # every peer gets a complete view when it connects

    def replay(self, number: int, entry: log.Entry) -> None:
        """Applies an entry that an earlier process of the service wrote.

        Raises:
            IntegrityError: The entry is not this run's.
        """
        self.state.check(entry)
        # A checkpoint can replace the weights that the pending updates start from.
        self.committer.drop_pending(self.fragment_states)
        self.state.number = number - 1
        self._apply(entry)

    # ------------------------------------------------------------ events

    def admit(self, applicant: Applicant, now: float) -> list[Effect]:
        """Lets a peer into the run. Admitting a peer again changes nothing.

        Raises:
            Refused: The peer may not join.
        """
        entry = admission.admit(self.membership, applicant, now)
        if entry is None:
            return []
        effects = self._write(entry)
        self.state.roster.put(replace(self.peers[entry.peer], last_seen_at=now))
        return effects

    def check_hello(self, hello: Hello, now: float) -> None:
        """Checks a hello before it is queued for `handle`.

        Raises:
            Refused: The peer may not connect.
        """
        admission.check_hello(self.state, hello, now)

    def handle(self, peer: PeerId, message: PeerMessage, now: float) -> list[Effect]:
        """Handles a peer's message. New plans and commits follow from it in `commit`.

        Raises:
            Refused: The message is a hello that has become invalid since `check_hello`.
        """
        if peer in self.revoked:
            rejection = Rejected("revoked", "the organiser took this peer's admission back")
            return [Send(peer, rejection)]
        if isinstance(message, Hello):
            return self._on_hello(message, now)
        if isinstance(message, Goodbye):
            return self._on_goodbye(peer, message, now)
        if not self.membership.has_stream(peer):  # the message was under way when the peer left
            return []

        self.membership.renew_lease(peer, now)
        match message:
            case Heartbeat():
                self.membership.on_heartbeat(peer, message)
            case ShardReport():
                return self._on_shard_report(peer, message, now)
            case UpdateReport():
                return list(self.committer.on_update_report(peer, message, now))
            case WitnessReport():
                self.committer.on_witness_report(peer, message)
            case Dispute():
                self.scheduler.on_dispute(peer, message, now)
            case ReducerComplaint():
                self.scheduler.on_complaint(peer, message.reducer, now)
        return []

    def detach(self, peer: PeerId, process: str, now: float) -> list[Effect]:
        """Handles the end of the stream of one process of a peer."""
        self.membership.on_stream_end(peer, process, now)
        return []

    def command(self, order: Order, now: float) -> list[Effect]:
        """Carries out an order of the organiser, unless it would change nothing."""
        match order:
            case log.Stopping() if not self.state.is_stopping:
                return self._write(order)
            case log.Revocation() if order.subject not in self.revoked:
                return self._revoke(order)
            case log.Rollback():
                return self._write(self.recovery.effective(order))
            case log.Ended() if not self.is_over:
                return self._write(replace(order, reason=self.state.stop_reason or order.reason))
            case log.Resumed() if self.is_over:
                return self._write(order)
        return []

    def tick(self, wall_s: float, now: float) -> list[Effect]:
        """Handles all deadlines. `wall_s` is Unix time, and only matters for `stop.date`."""
        effects = self._write(self.ending.due_stop(wall_s, now))
        self.membership.expire_leases(now)
        self.state.roster.evict_absent()
        self.clipping.keep_only(self.peers)
        effects += self._rebalance_experts(now)
        effects += self._write(self.dealer.due_save(now))
        effects += self._write(self.recovery.due_rollback(now))
        self.committer.check_deadlines(now)
        self.scheduler.expire_doubts(now)
        return effects

    def commit(self, now: float) -> list[Effect]:
        """Ends a batch of events: renews the plan, and writes the confirmed updates together."""
        reassigned = self.scheduler.replan()
        # The former reducer may be the only peer that has the update.
        self.committer.drop_pending(reassigned)

        verdicts = self.committer.judge(now)
        effects: list[Effect] = list(verdicts.rejections)
        if verdicts.confirmed and not self.is_over:
            effects += self._write_commit(self.committer.commit(verdicts.confirmed, now), now)
        effects += self._write(self.clock.due_advance(now))
        effects += self._write(self.ending.due_end(now))
        self.views.clock = self.clock.observe(now)
        return effects

    def _on_hello(self, hello: Hello, now: float) -> list[Effect]:
        record = self.find_peer(hello.peer)
        assert record is not None, "`check_hello` lets only admitted peers through"
        admission.check_invite_not_revoked(self.state, record)
        effects = []
        if hello.role is Role.TRAINER:
            experts = self.placer.experts_for(hello, now)
            if experts != record.experts:
                effects += self._write(log.Placed(hello.peer, experts))
        self.membership.on_hello(hello, now)
        return effects + self._rebalance_experts(now)

    def _on_goodbye(self, peer: PeerId, goodbye: Goodbye, now: float) -> list[Effect]:
        if peer not in self.peers:
            return []
        self.membership.on_goodbye(peer, goodbye)
        abandoned = () if goodbye.is_crash else self.peers[peer].experts
        return self._rebalance_experts(now, abandoned)

    def _on_shard_report(self, peer: PeerId, report: ShardReport, now: float) -> list[Effect]:
        effects = self._write(self.dealer.on_report(peer, report, now))
        grant = self.dealer.grant_for(peer, report)
        if grant is not None:
            effects.append(Send(peer, grant))
        return effects

    def _rebalance_experts(self, now: float, abandoned: Collection[int] = ()) -> list[Effect]:
        effects = []
        for entry in self.placer.rebalance(now, abandoned):
            effects += self._write(entry)
        return effects

    def _revoke(self, order: log.Revocation) -> list[Effect]:
        """Revokes a peer, or an invite and the peers in memory that came with it."""
        subjects = [order.subject]
        for record in self.peers.values():
            if record.token == order.subject and record.peer not in self.revoked:
                subjects.append(record.peer)
        effects = []
        for subject in subjects:
            effects += self._write(log.Revocation(subject, order.reason))
            self.membership.mark_absent(PeerId(subject), f"revoked: {order.reason}")
        return effects

    # ------------------------------------------------------------ the log

    def _write_commit(self, entry: log.Commit, now: float) -> list[Effect]:
        number = self.number + 1
        rounds_before = self.num_rounds
        effects = self._write(entry)
        self.clipping.record(entry)
        self.ending.committed_at = now
        self.scheduler.on_commit(entry, number, now)
        if self.num_rounds > rounds_before:
            self.scheduler.on_round_end()
        return effects

    def _write(self, entry: log.Entry | None) -> list[Effect]:
        """Applies a new entry, if there is one, and a checkpoint after it, if one is due."""
        if entry is None:
            return []
        self._apply(entry)
        if not self.state.is_checkpoint_due:
            return [Write(entry)]
        rows = self.state.roster.take_unsaved_rows()
        checkpoint = self.state.checkpoint()
        self._apply(checkpoint)
        return [Write(entry), Write(checkpoint, rows)]

    def _apply(self, entry: log.Entry) -> None:
        moved = self.state.apply(entry)
        self.scheduler.on_entry(entry, moved)
        self.committer.on_moved(moved)
        self.recovery.on_entry(entry, moved)
        self.dealer.on_entry(entry)
        self.ending.on_entry(entry)
        self.views.on_entry(entry)

    def head(self, peer: PeerId, digest: Digest) -> log.Head:
        """Returns the head of the log, for a peer that cannot read every entry.

        The peer's copy of the log can restore a host only from the next checkpoint on, so this
        also brings that checkpoint forward.

        Args:
            peer: The receiver.
            digest: The hash of the newest entry.
        """
        self.state.checkpoint_soon()
        merged_deltas = self.state.roster.merged_deltas.get(peer, {})
        fragment_states = tuple(self.fragment_states.values())
        return log.Head(self.number, digest, fragment_states, tuple(merged_deltas.values()))

    # ------------------------------------------------------------ for readers

    @property
    def manifest(self) -> Manifest:
        return self.state.manifest

    @property
    def number(self) -> int:
        return self.state.number

    @property
    def num_commits(self) -> int:
        return self.state.num_commits

    @property
    def num_rounds(self) -> int:
        return self.state.num_rounds

    @property
    def num_tokens(self) -> int:
        return self.state.num_tokens

    @property
    def fragment_states(self) -> dict[FragmentId, log.FragmentState]:
        return self.state.fragment_states

    @property
    def revoked(self) -> set[str]:
        return self.state.revoked

    @property
    def is_over(self) -> bool:
        return self.state.is_over

    @property
    def peers(self) -> dict[PeerId, PeerRecord]:
        return self.state.roster.peers

    @property
    def plan(self) -> Plan:
        return self.scheduler.plan

    def find_peer(self, peer: PeerId) -> PeerRecord | None:
        """Returns a peer's record, present or not; None if it was never admitted."""
        return self.state.roster.find(peer)

    def admitted_trainers(self) -> list[PeerRecord]:
        """Returns the trainers that are present or left recently, without the revoked ones."""
        trainers = [record for record in self.peers.values() if record.role is Role.TRAINER]
        return [trainer for trainer in trainers if trainer.peer not in self.revoked]

    def swarm_view(self) -> SwarmView:
        """Returns the complete view of the swarm."""
        return self.views.complete()

    def clipped_fractions(self) -> tuple[tuple[PeerId, float], ...]:
        """See `ClippingHistory.fractions`."""
        return self.clipping.fractions()

    def waits_for(self, now: float) -> str:
        """Returns a sentence for people that says what the run is doing, or what it waits for."""
        return describe_wait(self.committer, self.recovery, self.ending, self.views.clock, now)
