"""Buffers incoming deltas in an asynchronous run, and decides when to aggregate them.

The rounds of each fragment advance independently. This code runs on a fragment's reducer. The
reducer merges once it has a quorum of deltas, or when the straggler timeout expires. The round ends
when the host commits the update to the run's replicated log.

A packet is the serialised form of a delta. Trainers with nothing to contribute send an empty
packet, so that the reducer does not wait for them.

This module performs no I/O. Callers pass in the event loop time in seconds.
"""

import math
from collections.abc import Collection, Sequence

from decentra.config.rules import PacingRules
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.bounds import MIN_VOTERS
from decentra.ids import FragmentId, PeerId
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.session import ServiceSession
from decentra.peer.reducing.delta_queues import DeltaQueues, RoundDeltas
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta
from decentra.protocol import pacing, timing, validation
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.stragglers import StragglerPolicy

SMALL_PACKET_BYTES = 1 << 15  # below this size, a log entry of its own adds notably to an update
# Guests that send out of turn must not overload the reducer. Slow ones do so for honest reasons.
MAX_GUESTS_PER_PLACE = 2


class DeltaQueue:
    """Buffers one fragment's deltas until they are merged.

    Args:
        rules: The timing of the rounds.
        start: The initial value of the attribute.
        clips_deltas: Whether deltas are clipped, which needs a majority of them in each round.

    Attributes:
        deltas: The newest delta of each sender.
        start: The number of the log entry that last updated the fragment.
        guests: The senders that are guests, each with whether its previous delta counted. Their
            deltas only accompany a member's, so they neither trigger nor delay a round.
    """

    def __init__(self, rules: PacingRules, start: int, *, clips_deltas: bool) -> None:
        self.deltas: dict[PeerId, ReceivedDelta] = {}
        self.start = start
        self.guests: dict[PeerId, bool] = {}
        self._rules = rules
        self._clips_deltas = clips_deltas
        self._stragglers = StragglerPolicy[PeerId](rules.straggler_timeout_s)
        self._allowed_at: dict[PeerId, float] = {}  # earliest next merge for each sender
        # The trainers that the latest merge waited for. `end_round` needs this set for the
        # straggler statistics, and trainers may have joined or left by then.
        self._awaited: Collection[PeerId] = ()

    def add(self, sender: PeerId, delta: ReceivedDelta, *, is_slow: bool = False) -> None:
        """Stores a delta in place of its sender's previous one.

        Rounds do not wait for trainers that are classified as slow. Their deltas arrive at
        arbitrary times, and are therefore excluded from the straggler statistics.
        """
        self.deltas[sender] = delta
        if not is_slow:
            self._stragglers.record_arrival(sender, delta.arrived_at)

    def forget_peer(self, peer: PeerId) -> None:
        """Drops a peer's delta and timing history."""
        self.deltas.pop(peer, None)
        self._allowed_at.pop(peer, None)
        self._stragglers.forget(peer)

    def end_round(self, start: int, now: float) -> None:
        """Starts a new round after a log entry has updated the fragment."""
        self.start = start
        if not self.deltas:  # another peer reduces the fragment
            self._stragglers = StragglerPolicy(self._rules.straggler_timeout_s)
            return
        self._stragglers.close_round(self._awaited, self._arrival_times(), now)
        self.deltas = {peer: delta for peer, delta in self.deltas.items() if delta.packet}

    def allowed_at(self, sender: PeerId) -> float:
        """Returns the earliest time at which a sender's delta may be merged."""
        return self._allowed_at.get(sender, -math.inf)

    def select(self, awaited: Collection[PeerId], now: float) -> dict[PeerId, ReceivedDelta]:
        """Returns the deltas to merge, and records `awaited` as the round's expected senders.

        A token bucket limits each sender to one delta per `rounds.min_interval_s`. The bucket
        allows a short burst, so that a sender can flush its final deltas without delay.
        """
        self._awaited = awaited
        interval_s = self._rules.min_interval_s
        oldest_credit_at = now - validation.MAX_LAST_DELTAS * interval_s
        ready = [
            peer
            for peer, delta in self.deltas.items()
            if delta.packet and self.allowed_at(peer) <= now
        ]
        members = [peer for peer in ready if peer not in self.guests]
        guests = sorted(
            self.guests.keys() & ready,
            key=lambda peer: (not self.guests[peer], self.deltas[peer].arrived_at, peer),
        )
        max_guests = MAX_GUESTS_PER_PLACE * self._rules.sample_size if members else 0
        senders = sorted(members + guests[:max_guests])
        for peer in senders:
            self._allowed_at[peer] = max(self.allowed_at(peer), oldest_credit_at) + interval_s
        return {peer: self.deltas[peer] for peer in senders}

    def due_at(self, awaited: Collection[PeerId]) -> float:
        """Returns the time at which to merge if no further delta arrives from `awaited`."""
        senders = [peer for peer in self._arrival_times() if self.deltas[peer].packet]
        if not senders:
            return math.inf
        first_at = min(self.deltas[peer].arrived_at for peer in senders)
        arrived = self._arrival_times()
        is_complete = self._stragglers.is_enough(awaited, arrived, first_at)
        cut_off_at = first_at if is_complete else self._stragglers.deadline(awaited, arrived)
        due_at = max(cut_off_at, self._minority_due_at(awaited))
        return max(due_at, min(map(self.allowed_at, senders)))

    def _arrival_times(self) -> dict[PeerId, float]:
        members = [peer for peer in self.deltas if peer not in self.guests]
        return {peer: self.deltas[peer].arrived_at for peer in members}

    def _minority_due_at(self, awaited: Collection[PeerId]) -> float:
        """Returns the earliest time at which a minority of the trainers may complete a round.

        An attacker can forge a delta instantly, which makes honest trainers look like stragglers.
        To prevent rounds with only the attacker's delta, a minority must wait for the full timeout.

        Returns 0 if at least half of `awaited` have sent a delta. The delay also does not apply if
        outlier clipping is disabled, or if there are too few trainers to identify outliers.
        """
        num_arrived = len(self.deltas.keys() & set(awaited))
        is_bounded = self._clips_deltas and len(awaited) >= MIN_VOTERS
        if not is_bounded or 2 * num_arrived >= len(awaited):
            return 0.0
        return self._stragglers.round_started_at + self._rules.straggler_timeout_s


class AsyncDeltaQueues(DeltaQueues):
    """Implements `DeltaQueues` for an asynchronous run, where each fragment has its own rounds."""

    def __init__(self, session: ServiceSession, deps: Dependencies) -> None:
        super().__init__(session, deps)
        self._pacing = self._view.state.rules.pacing
        self._aggregation = self._view.state.rules.aggregation
        self._ready_since = math.inf  # since when fragments have been ready, but held back
        self._queues: dict[FragmentId, DeltaQueue] = {}

    def get_queue(self, fragment: FragmentId) -> DeltaQueue:
        """Returns a fragment's queue."""
        if fragment not in self._queues:
            start = self._view.state.fragment_states[fragment].entry
            clips_deltas = self._aggregation.clips_deltas
            self._queues[fragment] = DeltaQueue(self._pacing, start, clips_deltas=clips_deltas)
        return self._queues[fragment]

    def receive(self, sender: PeerId, header: DeltaHeader, packet: bytes, now: float) -> bool:
        if packet and not self._is_mergeable(sender, header):
            return False
        is_guest = self._view.state.is_guest(sender)
        is_slow = is_guest or sender in self._view.plan.slow.trainers
        self.get_queue(header.fragment).add(
            sender, ReceivedDelta(header, packet, now), is_slow=is_slow
        )
        self.changed.set()
        return True

    async def due(self, fragments: Sequence[FragmentId], now: float) -> list[FragmentId]:
        due_fragments = []
        wakeup_times = []
        for fragment in fragments:
            self._drop_stale(fragment)
            queue = self.get_queue(fragment)
            if not queue.deltas:
                continue
            due_at = queue.due_at(self._awaited_trainers(fragment))
            if due_at <= now:
                due_fragments.append(fragment)
            else:
                wakeup_times.append(due_at)
        ready_since = min(self._ready_since, now)
        self._ready_since = math.inf
        if due_fragments and wakeup_times:
            linger_until = self._linger_until(due_fragments, ready_since)
            if now < linger_until:
                self._ready_since = ready_since
                wakeup_times.append(linger_until)
                due_fragments = []
        self.changed.set_at(min(wakeup_times, default=math.inf))
        # Least recently updated first. Otherwise a slow reducer would starve some fragments.
        return sorted(due_fragments, key=lambda fragment: self.get_queue(fragment).start)

    def _awaited_trainers(self, fragment: FragmentId) -> list[PeerId]:
        view = self._view
        sampled = view.trainers(fragment, peer_ids=view.plan.current_trainers)
        members = [peer for peer in sampled if not view.state.is_guest(peer)]
        active = [peer for peer in members if not view.peer(peer).is_idle]
        return [peer for peer in active if peer not in view.plan.slow.trainers]

    def _linger_until(self, due_fragments: Sequence[FragmentId], ready_since: float) -> float:
        """Returns how long to delay ready fragments in order to batch them, as an absolute time.

        Each log entry is broadcast to all peers, so committing several small updates in one entry
        saves traffic. With partial participation, a longer delay costs little, because the next
        cohort of trainers has to wait for the remaining fragments anyway.
        """
        packets = (
            delta.packet
            for fragment in due_fragments
            for delta in self.get_queue(fragment).deltas.values()
        )
        if max(map(len, packets)) >= SMALL_PACKET_BYTES:
            return ready_since
        is_sampled = bool(self._view.plan.current_trainers)
        return ready_since + (timing.TICK_S if is_sampled else timing.LINGER_S)

    async def select(self, fragment: Fragment, now: float) -> RoundDeltas:
        view = self._view
        self._drop_stale(fragment.id)
        deltas = self.get_queue(fragment.id).select(self._awaited_trainers(fragment.id), now)

        trainers = view.trainers(fragment.id)
        guests = view.state.guests_among({*trainers, *deltas})
        active_fraction = pacing.active_fraction(view.plan, deltas, trainers, guests)
        return RoundDeltas(deltas, active_fraction=active_fraction)

    def end_merge(self, job: MergeJob, damaged: Sequence[PeerId]) -> None:
        waiting = self.get_queue(job.aggregator.fragment.id).deltas
        for sender in damaged:
            if waiting.get(sender) is job.deltas[sender]:
                del waiting[sender]

    def forget_peer(self, peer: PeerId) -> None:
        for queue in self._queues.values():
            queue.forget_peer(peer)

    def on_log_change(self, now: float) -> None:
        """Ends the current round of each fragment that new log entries have updated."""
        for fragment, queue in self._queues.items():
            start = self._view.state.fragment_states[fragment].entry
            if start != queue.start:
                queue.end_round(start, now)
                self._drop_stale(fragment)

    def _drop_stale(self, fragment: FragmentId) -> None:
        """Drops the deltas that can no longer be merged. Trainers resend them if necessary."""
        queue = self.get_queue(fragment)
        for sender, delta in list(queue.deltas.items()):
            if delta.packet and not self._is_mergeable(sender, delta.header):
                del queue.deltas[sender]
        queue.guests = self._view.state.guests_among(queue.deltas)
