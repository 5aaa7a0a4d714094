"""Keeps the plan: who reduces, who witnesses, and whose turn it is.

No I/O, no clock, no randomness. Events only mark the plan as stale. `Scheduler.replan` makes a new
one, once for a whole batch of events.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from decentra.ids import FragmentId, PeerId, experts_of, is_trained, module_of_fragment
from decentra.protocol import log
from decentra.protocol.addresses import is_hidden
from decentra.protocol.assignment import Workers, assign, assign_to_host
from decentra.protocol.disputes import Disputes
from decentra.protocol.membership import Membership
from decentra.protocol.messages import Assignment, Dispute, Plan, Role, UpdateReport
from decentra.protocol.reputation import SLOW_S, Complaints, Doubts, ReducerSpeeds
from decentra.protocol.roster import PeerRecord
from decentra.protocol.turns import Turns, turn_size


@dataclass
class Scheduler:
    """Assigns the work of a run to its present peers, and replaces those that fail at it.

    Attributes:
        membership: The peers.
        plan: The current plan. It is a new object whenever peers have to get it again.
        secret: See `Workers`.
        doubts: The peers that get work only if no other can do it.
        complaints: The reducers that trainers cannot reach.
    """

    membership: Membership
    plan: Plan = field(default_factory=Plan)
    secret: str = ""
    doubts: Doubts = field(default_factory=Doubts)
    complaints: Complaints = field(default_factory=Complaints)
    _speeds: ReducerSpeeds = field(default_factory=ReducerSpeeds)
    _disputes: Disputes = field(default_factory=Disputes)
    _turns: Turns = field(default_factory=Turns)
    # For each fragment, the reducer whose update of the newest weights was not confirmed.
    _unconfirmed: dict[FragmentId, PeerId] = field(default_factory=dict)
    # The `Membership.version` that the plan was made for; None if it is stale for another reason.
    _planned_version: int | None = None

    def assignment_of(self, fragment: FragmentId) -> Assignment | None:
        """Returns the fragment's reducer and witness; None if it has no reducer."""
        for assignment in self.plan.assignments:
            if assignment.fragment == fragment:
                return assignment
        return None

    # ------------------------------------------------------------ planning

    def replan(self) -> list[FragmentId]:
        """Makes a new plan if the current one is stale.

        Returns:
            The fragments that were taken away from their reducers.
        """
        if self._planned_version == self.membership.version:
            return []
        self._planned_version = self.membership.version
        previous = self.plan
        assignments = tuple(self._assign())
        turn = self._choose_turn(may_continue=True)
        if assignments == previous.assignments and turn == previous.current_trainers:
            return []
        self.plan = replace(previous, assignments=assignments, current_trainers=turn)
        reducers = {assignment.fragment: assignment.reducer for assignment in assignments}
        return [
            old.fragment
            for old in previous.assignments
            if reducers.get(old.fragment) != old.reducer
        ]

    def on_round_end(self) -> None:
        """Gives the turn to other trainers, if they take turns."""
        if self.plan.current_trainers:
            self.plan = replace(self.plan, current_trainers=self._choose_turn(may_continue=False))

    def on_entry(self, entry: log.Entry, moved: Mapping[FragmentId, log.FragmentState]) -> None:
        """Notes an entry that the state has applied, and the fragments that it `moved`."""
        state = self.membership.state
        for fragment in moved:
            self._unconfirmed.pop(fragment, None)
        if isinstance(entry, log.Revocation):
            self._invalidate()
        if isinstance(entry, log.Placed) and entry.peer in state.roster.peers:
            self._invalidate()
        # Work is spread by the sizes of updates, which are known once each fragment has had one.
        if any(fragment_state.num_updates == 1 for fragment_state in moved.values()):
            planned = [
                state.fragment_states[assignment.fragment] for assignment in self.plan.assignments
            ]
            if all(fragment_state.num_updates for fragment_state in planned):
                self._invalidate()

    def _invalidate(self) -> None:
        self._planned_version = None

    @property
    def _is_host_the_reducer(self) -> bool:
        rounds = self.membership.state.manifest.rounds
        return rounds.reducers == "host" and bool(self.membership.host)

    def _assign(self) -> list[Assignment]:
        peers = [record for record in self.membership.present() if record.has_weights]
        trainers = [record for record in peers if record.role is Role.TRAINER]
        if not trainers:
            return []
        experts = set[int]().union(*(trainer.experts for trainer in trainers))
        update_bytes = {}
        for fragment, fragment_state in self.membership.state.fragment_states.items():
            if is_trained(module_of_fragment(fragment), experts):
                update_bytes[fragment] = fragment_state.num_bytes

        slow = {record.peer: 0.0 for record in peers if record.is_slow}
        workers = Workers(
            able=self._able_peers(peers),
            storage_peers={record.peer for record in peers if record.role is Role.STORAGE},
            owners=self._owners(trainers),
            hidden={record.peer for record in peers if is_hidden(record.addresses)},
            doubted=slow | self.doubts.until,
            failed_reducers=self.doubts.failed_reducers,
            secret=self.secret,
        )
        if self._is_host_the_reducer:
            return assign_to_host(update_bytes, workers, self.membership.host)
        return assign(update_bytes, workers, previous=self.plan.assignments)

    def _able_peers(self, peers: Sequence[PeerRecord]) -> dict[FragmentId, list[PeerId]]:
        missing = {record.peer: record.missing_fragments for record in peers if record.may_reduce}
        able = {}
        for fragment in self.membership.state.fragment_states:
            able[fragment] = [peer for peer in missing if fragment not in missing[peer]]
        return able

    def _owners(self, trainers: Sequence[PeerRecord]) -> dict[FragmentId, set[PeerId]]:
        state = self.membership.state
        if not state.manifest.placement.has_fixed_shares:
            return {}
        owners = {}
        for fragment in state.fragment_states:
            experts = experts_of(module_of_fragment(fragment))
            if experts:
                owners[fragment] = {owner.peer for owner in trainers if experts[0] in owner.experts}
        return owners

    def _choose_turn(self, *, may_continue: bool) -> tuple[PeerId, ...]:
        """Returns the trainers that offer now; none if all of them may.

        With `may_continue`, the current turn goes on as long as most of its trainers are active.
        """
        trainers = [trainer.peer for trainer in self.membership.active_trainers()]
        size = turn_size(len(self.membership.state.fragment_states))
        if len(trainers) <= size:
            return ()
        remaining = set(self.plan.current_trainers).intersection(trainers)
        if may_continue and 2 * len(remaining) > size:
            return tuple(sorted(remaining))
        self._turns.keep_only(self.membership.roster.peers)
        return self._turns.draw(trainers, size)

    # ------------------------------------------------------------ replacing peers

    def doubt(self, peer: PeerId, now: float, *, as_reducer: bool = False) -> None:
        """Prefers other peers to this one for a while. See `Doubts`."""
        self.doubts.add(peer, now, as_reducer=as_reducer)
        self._invalidate()

    def expire_doubts(self, now: float) -> None:
        """Makes peers eligible again whose doubts have run out."""
        cleared = self.doubts.expire(now)
        if cleared:
            self._invalidate()

    def on_unconfirmed(self, assignment: Assignment, now: float) -> None:
        """Reacts to an update that its witness refused, or did not check in time.

        Either peer can be at fault. The witness is replaced first, and the reducer if it happens
        again. A host that is the only reducer stays.
        """
        if self._is_host_the_reducer:
            self.doubt(assignment.witness, now)
        elif self._unconfirmed.get(assignment.fragment) == assignment.reducer:
            self.doubt(assignment.reducer, now, as_reducer=True)
        else:
            self._unconfirmed[assignment.fragment] = assignment.reducer
            self.doubt(assignment.witness, now)

    def on_complaint(self, peer: PeerId, reducer: PeerId, now: float) -> None:
        """Replaces a reducer that most trainers cannot reach.

        A single trainer with a bad link to the reducer sends through the host instead.
        """
        if reducer not in self.membership.roster.peers:
            return
        complainants = self.complaints.add(peer, reducer, now)
        trainers = {trainer.peer for trainer in self.membership.present_trainers()} - {reducer}
        is_majority = 2 * len(complainants & trainers) > len(trainers)
        if is_majority and reducer != self.membership.host:
            self.complaints.clear(reducer)
            self.doubt(reducer, now, as_reducer=True)

    def on_dispute(self, peer: PeerId, dispute: Dispute, now: float) -> None:
        """Replaces a reducer if most senders of one of its updates dispute that update."""
        suspect = self._disputes.add_dispute(peer, dispute.fragment, dispute.entry)
        self._replace_suspect(suspect, now)

    def on_commit(self, entry: log.Commit, number: int, now: float) -> None:
        """Opens the updates of a new entry to disputes, and replaces reducers that ignore others.

        Args:
            entry: The entry.
            number: Its number in the log.
            now: The time.
        """
        active = self.membership.active_trainers()
        for update, senders in log.updates_in(entry):
            module = module_of_fragment(update.fragment)
            suspect = self._disputes.add_update(
                update.fragment,
                entry=number,
                reducer=update.reducer,
                senders=[sender.peer for sender in senders],
                trainers=[record.peer for record in active if is_trained(module, record.experts)],
            )
            self._replace_suspect(suspect, now)

    def _replace_suspect(self, reducer: PeerId | None, now: float) -> None:
        if reducer is not None and reducer != self.membership.host:
            self.doubt(reducer, now, as_reducer=True)

    def largest_assignments(self) -> list[Assignment]:
        """Returns each reducer's assignment with the largest updates. Its speed is taken there."""
        states = self.membership.state.fragment_states
        by_size = sorted(
            self.plan.assignments, key=lambda assignment: states[assignment.fragment].num_bytes
        )
        return list({assignment.reducer: assignment for assignment in by_size}.values())

    def on_delay(
        self, assignment: Assignment, report: UpdateReport, delay_s: float, now: float
    ) -> None:
        """Replaces a reducer that takes far longer than the others.

        The delay may be the witness's, so that is replaced as well, unless it is a storage peer.

        Args:
            assignment: One of `largest_assignments`.
            report: Its confirmed update.
            delay_s: The time that it took to make the update and have it checked.
            now: The time.
        """
        records = self.membership.roster.peers
        reducer = assignment.reducer
        self._speeds.record(reducer, delay_s, report.num_bytes)
        if delay_s <= SLOW_S or reducer in self.doubts.until:
            return
        if not self._speeds.is_measured(reducer):
            return
        self._speeds.keep_only(records)
        if not self._speeds.is_slow(reducer):
            return
        if self._is_host_the_reducer:
            self._speeds.reset(reducer)  # it stays, and is measured again with the next witness
        else:
            self.doubt(reducer, now)
        if assignment.witness and records[assignment.witness].role is Role.TRAINER:
            self.doubt(assignment.witness, now)
