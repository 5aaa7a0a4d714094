"""A reducer's bookkeeping: the deltas that wait, and when to merge them. No I/O, no clock.

Times are seconds of the event loop.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from decentra.config import Manifest
from decentra.fragments.magnitude import Magnitude
from decentra.gossip.messages import DeltaHeader
from decentra.ids import Digest, FragmentId, PeerId
from decentra.outer.clipping import MIN_VOTERS, Clipper
from decentra.peer.log_follower import FollowedEntry
from decentra.peer.merge import MergeJob, MergeResult, ReceivedDelta
from decentra.peer.tasks import Signal
from decentra.protocol import log
from decentra.protocol.messages import IncludedDelta
from decentra.protocol.stragglers import StragglerPolicy
from decentra.storage.fragment_store import FragmentStore

SMALL_PACKET_BYTES = 1 << 18  # a smaller packet costs less than the messages about it


class DeltaInbox:
    """The deltas of one fragment that wait for a merge.

    Attributes:
        deltas: The newest delta of each sender.
        places: The furthest place, in epochs, among each peer's merged deltas.
    """

    def __init__(self, manifest: Manifest) -> None:
        self.deltas: dict[PeerId, ReceivedDelta] = {}
        self.places: dict[PeerId, float] = {}
        self._manifest = manifest
        self._stragglers = StragglerPolicy[PeerId](manifest.rounds.straggler_timeout_s)
        # Each peer's newest delta in the entries that came on the current stream.
        self._merged: dict[PeerId, log.CommittedDelta] = {}
        self._num_refusals = Counter[PeerId]()  # since the fragment last moved
        # The trainers that the newest merge waited for. The turn may change before its entry.
        self._awaited: Collection[PeerId] = ()

    def add(self, sender: PeerId, delta: ReceivedDelta) -> None:
        """Keeps a delta, unless the log has it already, which its sender will see there."""
        merged = self._merged.get(sender)
        if merged is not None and merged.serial >= delta.header.stamp.serial:
            return
        self.deltas[sender] = delta
        self._stragglers.record_arrival(sender, delta.arrived_at)

    def drop_stale(self, stale: Collection[IncludedDelta]) -> None:
        """Drops deltas that the service refused. Those that were offered since then stay."""
        for refused in stale:
            self._num_refusals[refused.peer] += 1
            waiting = self.deltas.get(refused.peer)
            if waiting is not None and waiting.header.stamp == refused.stamp:
                del self.deltas[refused.peer]

    def drop_damaged(self, sender: PeerId, delta: ReceivedDelta) -> None:
        """Drops a delta that could not be decoded, which counts as a refusal."""
        self._num_refusals[sender] += 1
        if self.deltas.get(sender) is delta:
            del self.deltas[sender]

    def forget_peer(self, peer: PeerId) -> None:
        """Drops all that is known about a peer."""
        self.deltas.pop(peer, None)
        self.places.pop(peer, None)
        self._merged.pop(peer, None)
        self._stragglers.forget(peer)

    def note_merged(self, senders: Iterable[log.CommittedDelta]) -> None:
        """Notes deltas that the log has."""
        for sender in senders:
            self._merged[sender.peer] = sender
            if sender.epochs is not None:
                self.places[sender.peer] = max(sender.epochs, self.places.get(sender.peer, 0.0))

    def forget_merged(self) -> None:
        """Forgets which deltas the log has."""
        self._merged.clear()
        self.places.clear()

    def end_round(self, fragment_state: log.FragmentState, now: float) -> None:
        """Drops the deltas that are merged or void now that the fragment has moved."""
        self._num_refusals.clear()
        if not self.deltas:  # another peer reduces the fragment
            self._stragglers = StragglerPolicy(self._manifest.rounds.straggler_timeout_s)
            return
        self._stragglers.close_round(self._awaited, self._arrival_times(), now)
        for peer, delta in list(self.deltas.items()):
            fate = log.fate(delta.header.stamp, fragment_state, self._merged.get(peer))
            if fate is not log.Fate.OPEN or not delta.packet:
                del self.deltas[peer]

    def is_due(self, awaited: Collection[PeerId], now: float) -> bool:
        """Returns whether to merge now."""
        if not any(delta.packet for delta in self.deltas.values()):
            return False
        if not self._stragglers.is_enough(awaited, self._arrival_times(), now):
            return False
        return now >= self._minority_due_at(awaited)

    def due_at(self, awaited: Collection[PeerId]) -> float:
        """Returns when to merge without the trainers that are still missing."""
        cut_off_at = self._stragglers.deadline(awaited, self._arrival_times())
        return max(cut_off_at, self._minority_due_at(awaited))

    def paced_due_at(self, awaited: Collection[PeerId]) -> float:
        """Returns when to merge if trainers keep pace. Leaving out a slow one gains nothing."""
        arrivals = [delta.arrived_at for delta in self.deltas.values() if delta.packet]
        first_at = min(arrivals, default=math.inf)
        if self.deltas.keys() >= set(awaited):
            return first_at
        return first_at + self._manifest.rounds.straggler_timeout_s

    def select(self, awaited: Collection[PeerId]) -> dict[PeerId, ReceivedDelta]:
        """Returns the deltas for a merge that has waited for these trainers.

        A peer that was refused repeatedly waits for the next update, if another was refused less.
        """
        self._awaited = awaited
        senders = sorted(peer for peer, delta in self.deltas.items() if delta.packet)
        fewest_refusals = min((self._num_refusals[peer] for peer in senders), default=0)
        max_refusals = max(1, fewest_refusals)
        accepted = [peer for peer in senders if self._num_refusals[peer] <= max_refusals]
        return {peer: self.deltas[peer] for peer in accepted}

    def _arrival_times(self) -> dict[PeerId, float]:
        return {peer: delta.arrived_at for peer, delta in self.deltas.items()}

    def _minority_due_at(self, awaited: Collection[PeerId]) -> float:
        """Returns when fewer than half of the trainers may have a round, or 0 if half have come.

        A forged delta takes no time to make. If the others were not waited for because they seem
        slow, its sender would outweigh them by the number of its rounds.
        """
        num_arrived = len(self.deltas.keys() & set(awaited))
        is_bounded = self._manifest.outer.merge != "mean" and len(awaited) >= MIN_VOTERS
        if not is_bounded or 2 * num_arrived >= len(awaited):
            return 0.0
        return self._stragglers.round_began_at + self._manifest.rounds.straggler_timeout_s


@dataclass(frozen=True)
class _Remainder:
    """The codec's residual of an update, as a packet. It goes into the next update."""

    update: Digest
    packet: bytes


class Reducer:
    """Keeps the deltas that other peers bring, and what one merge passes on to the next.

    Attributes:
        delta_arrived: Is set when a delta arrives.
        small_delta_at: When the newest small delta arrived.
    """

    def __init__(self, manifest: Manifest) -> None:
        self.delta_arrived = Signal()
        self.small_delta_at = -math.inf
        self._manifest = manifest
        self._inboxes: dict[FragmentId, DeltaInbox] = {}
        self._clippers: dict[FragmentId, Clipper] = {}
        self._proposed: dict[FragmentId, _Remainder] = {}  # for updates that are not in the log
        self._committed: dict[FragmentId, _Remainder] = {}

    def inbox(self, fragment: FragmentId) -> DeltaInbox:
        """Returns a fragment's inbox."""
        if fragment not in self._inboxes:
            self._inboxes[fragment] = DeltaInbox(self._manifest)
        return self._inboxes[fragment]

    def receive(self, sender: PeerId, header: DeltaHeader, packet: bytes, now: float) -> None:
        """Puts a delta into the inbox of its fragment."""
        self.inbox(header.fragment).add(sender, ReceivedDelta(header, packet, now))
        if len(packet) < SMALL_PACKET_BYTES:
            self.small_delta_at = now
        self.delta_arrived.set()

    def forget_peer(self, peer: PeerId) -> None:
        """Drops all that is known about a peer that was revoked or left long ago."""
        for inbox in self._inboxes.values():
            inbox.forget_peer(peer)

    def forget_merged(self) -> None:
        """Forgets which deltas the log has.

        This is for a new stream: a restored service knows fewer deltas, and peers then use the
        serial numbers of the lost ones again.
        """
        for inbox in self._inboxes.values():
            inbox.forget_merged()

    def follow(self, followed: FollowedEntry, now: float) -> None:
        """Ends the round of each fragment that a new log entry changes."""
        for update, senders in log.updates_in(followed.entry):
            self.inbox(update.fragment).note_merged(senders)
            self._committed.pop(update.fragment, None)
            proposed = self._proposed.pop(update.fragment, None)
            if proposed is not None and proposed.update == update.update:
                self._committed[update.fragment] = proposed
        for change in followed.changes:
            self.inbox(change.fragment).end_round(change.fragment_state, now)

    def start_merge(
        self,
        store: FragmentStore,
        *,
        awaited: Collection[PeerId] = (),
        trainers: Collection[PeerId] = (),
        takes_turns: bool = False,
        limit: Magnitude | None = None,
        progress: float = 0.0,
        is_stopping: bool = False,
    ) -> MergeJob:
        """Returns the job that merges a fragment's deltas. Its result goes to `finish_merge`.

        Args:
            store: The fragment's newest weights.
            awaited: The trainers that this merge has waited for.
            trainers: All present trainers of the fragment.
            takes_turns: Only some of them send deltas at a time.
            limit: The longest update that the log allows.
            progress: The fraction of the run's budget that is done.
            is_stopping: The trainers make no more steps.
        """
        fragment = store.fragment
        clipper = self._clippers.pop(fragment.id, None)
        if clipper is None:
            clipper = Clipper(fragment, self._manifest.outer.max_weight)
        return MergeJob(
            manifest=self._manifest,
            store=store,
            deltas=self.inbox(fragment.id).select(awaited),
            trainers=trainers,
            takes_turns=takes_turns,
            limit=limit,
            remainder=self._remainder_for(store),
            clipper=clipper,
            places=dict(self.inbox(fragment.id).places),
            progress=progress,
            is_stopping=is_stopping,
        )

    def finish_merge(self, job: MergeJob, result: MergeResult) -> None:
        """Takes back what was lent to a job, and notes its result."""
        fragment = job.store.fragment.id
        self._clippers[fragment] = job.clipper
        for sender in result.damaged:
            self.inbox(fragment).drop_damaged(sender, job.deltas[sender])
        if result.update is not None:
            self._proposed[fragment] = _Remainder(result.update.digest, result.remainder)

    def _remainder_for(self, store: FragmentStore) -> bytes:
        """Returns what is missing from the update that led to these weights, if it was ours."""
        remainder = self._committed.get(store.fragment.id)
        steps = store.files.steps
        if remainder is None or not steps or steps[-1].update != remainder.update:
            return b""
        return remainder.packet
