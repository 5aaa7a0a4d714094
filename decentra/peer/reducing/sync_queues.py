"""Stores the peers' deltas on the host's disk until a synchronous round is complete.

In each round, a peer runs its local steps and uploads one delta per fragment. This set of deltas is
called a slice. A slice is delivered once all its deltas are on disk, and then survives restarts of
the peer and the host. The host merges the round when all required slices are delivered.

A restarted peer repeats its local steps for the current round, and its new slice replaces the
stored one. While that peer is online, the round waits for the new slice. Otherwise the round could
end in the middle of those steps, and some training loops cannot be interrupted there.

Deltas arrive as packets (serialised and compressed). To limit memory usage, packets are written to
disk as they arrive, and are read back one fragment at a time for merging.
"""

from collections.abc import Iterable, Sequence

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.inputs import SliceRound
from decentra.deltas.outer.outliers import is_established
from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import Digest, FragmentId, PeerId
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.session import ServiceSession
from decentra.peer.reducing.delta_queues import DeltaQueues, RoundDeltas
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta
from decentra.protocol import participation
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.run_state import RunState
from decentra.storage.slices import (
    StoredDelta,
    StoredSlice,
    read_packets,
    read_slice,
    slice_file,
    write_packets,
    write_slice,
)

MAX_UNWRITTEN_BYTES = 1 << 20  # per sender; smaller packets are buffered and written together


class SyncDeltaQueues(DeltaQueues):
    """Implements `DeltaQueues` for a synchronous run. Only the host stores slices."""

    def __init__(self, session: ServiceSession, deps: Dependencies) -> None:
        super().__init__(session, deps)
        # Deltas of incomplete slices. They move from `_unwritten` (memory) to
        # `_partial_slices` (disk).
        self._unwritten: dict[PeerId, dict[FragmentId, ReceivedDelta]] = {}
        self._partial_slices: dict[PeerId, dict[FragmentId, StoredDelta]] = {}
        # Complete slices by peer name. None means that the disk has no slice for that peer.
        self._stored: dict[str, StoredSlice | None] = {}
        # The packets on disk. Garbage collection runs when any of them is no longer needed.
        self._written: set[Digest] = set()
        self._has_swept = False

    def receive(self, sender: PeerId, header: DeltaHeader, packet: bytes, now: float) -> bool:
        if not self._view.is_host or not self._is_mergeable(sender, header):
            return False
        unwritten = self._unwritten.setdefault(sender, {})
        unwritten[header.fragment] = ReceivedDelta(header, packet, now)
        fragments = unwritten.keys() | self._partial_slices.get(sender, {}).keys()
        is_complete = participation.is_complete_slice(self._view.state, sender, fragments)
        if (
            is_complete
            or sum(len(pending.packet) for pending in unwritten.values()) > MAX_UNWRITTEN_BYTES
        ):
            self.changed.set()
        return True

    async def due(self, fragments: Sequence[FragmentId], now: float) -> list[FragmentId]:
        if not self._view.is_host:
            return []
        state = self._view.state
        for name in list(state.participants):
            await self._load(name)
            await self._delete_if_outdated(name)
        # Delete before writing, since this may free space on a full disk.
        await self._delete_unused_packets()
        for sender in list(self._unwritten):
            await self._write_packets(sender)
        for name in list(self._stored):
            await self._store_if_complete(name)
        if not fragments or not participation.is_complete(state, self.delivered()):
            return []
        return [fragment for fragment in fragments if participation.senders(state, fragment)]

    async def select(self, fragment: Fragment, now: float) -> RoundDeltas:
        state = self._view.state
        slices = self._delivered_slices()
        senders = (
            participation.senders(state, fragment.id)
            if participation.is_complete(state, slices)
            else ()
        )
        names = {peer: state.members[peer].name for peer in senders}
        stored = {}
        # Sort by name, so that floating-point rounding in the sum is independent of peer keys.
        for peer in sorted(names, key=names.__getitem__):
            for delta in slices[peer].deltas:
                if delta.header.fragment == fragment.id:
                    stored[peer] = delta
        step_counts = _describe_round(state, stored)

        packets = await self._deps.compute(read_packets, self._deps.slices, tuple(stored.values()))
        deltas = {}
        for peer, packet in zip(stored, packets, strict=True):
            if packet is None:
                del self._stored[names[peer]]  # the next `_load` reports and deletes the slice
                raise IntegrityError(f"the stored deltas of {names[peer]} are corrupt")
            deltas[peer] = ReceivedDelta(stored[peer].header, packet, now)
        return RoundDeltas(deltas, step_counts)

    def end_merge(self, job: MergeJob, damaged: Sequence[PeerId]) -> None:
        """Does nothing. A corrupt delta is merged as zeros, so that the round can complete."""

    def on_log_change(self, now: float) -> None:
        for sender, deltas in self._partial_slices.items():
            for fragment, delta in list(deltas.items()):
                if not self._is_mergeable(sender, delta.header):
                    del deltas[fragment]

    def forget_peer(self, peer: PeerId) -> None:
        self._unwritten.pop(peer, None)
        self._partial_slices.pop(peer, None)

    def delivered(self) -> tuple[PeerId, ...]:
        return tuple(self._delivered_slices())

    def trained(self) -> tuple[PeerId, ...]:
        slices = self._delivered_slices().values()
        return tuple(
            stored_slice.peer
            for stored_slice in slices
            if stored_slice.deltas[0].header.trained_fraction
        )

    def _delivered_slices(self) -> dict[PeerId, StoredSlice]:
        slices = {}
        for name, stored in self._stored.items():
            if stored is None or self._is_being_retrained(stored):
                continue
            if self._is_valid(name, stored):
                slices[stored.peer] = stored
        return slices

    def _is_being_retrained(self, stored: StoredSlice) -> bool:
        trainer = self._view.peer(stored.peer)
        return trainer.is_live and trainer.process != stored.deltas[0].header.delta_id.process

    def _is_valid(self, name: str, stored: StoredSlice) -> bool:
        """Returns whether a stored slice is complete and can still be merged.

        A slice becomes invalid if its peer rejoins with a different dataset size, or if the peer is
        assigned additional experts that the slice does not cover.
        """
        state = self._view.state
        participant = state.participants.get(name)
        if participant is None or participant.data_size != stored.data_size:
            return False
        # A slice's deltas are encoded and committed together, so checking one of them suffices.
        counts = self._is_mergeable(stored.peer, stored.deltas[0].header)
        fragments = {delta.header.fragment for delta in stored.deltas}
        return counts and participation.is_complete_slice(state, stored.peer, fragments)

    # ------------------------------------------------------------ Persistence

    async def _load(self, name: str) -> None:
        if name in self._stored:
            return
        deps = self._deps
        try:
            self._record(name, await deps.compute(read_slice, deps.disk, deps.slices, name))
        except RejectedPayload as error:
            reason = f"the stored deltas of {name} are corrupt ({error}) and must be sent again"
            self._deps.events.emit("damaged-file", file=slice_file(name), reason=reason)
            await self._delete(name)

    async def _delete_if_outdated(self, name: str) -> None:
        stored = self._stored[name]
        if stored is None or self._is_valid(name, stored):
            return
        # After a crash, the host's copy of the run log may be older than the slice. Keep the slice
        # in that case, because it may be valid again once the log has caught up.
        if stored.position <= self._view.signed_log.position:
            await self._delete(name)

    async def _delete_unused_packets(self) -> None:
        view = self._view
        # Skip garbage collection until the coordinator has sent the list of peers and all their
        # slices are loaded. Otherwise the packets of a valid slice could appear to be unused.
        if not view.peers or view.state.participants.keys() - self._stored.keys():
            return
        deltas = [
            delta
            for partial_slice in self._partial_slices.values()
            for delta in partial_slice.values()
        ]
        deltas += [
            delta
            for stored_slice in filter(None, self._stored.values())
            for delta in stored_slice.deltas
        ]
        used = frozenset(delta.packet for delta in deltas)
        if not self._has_swept or not self._written <= used:
            await self._deps.compute(self._deps.slices.sweep, used)
        self._has_swept = True
        self._written = set(used)

    async def _write_packets(self, sender: PeerId) -> None:
        unwritten = self._unwritten.get(sender, {})
        deltas = list(unwritten.values())
        if not deltas:
            return
        packets = tuple(delta.packet for delta in deltas)
        digests = await self._deps.compute(write_packets, self._deps.slices, packets)
        self._written.update(digests)
        for delta, digest in zip(deltas, digests, strict=True):
            fragment = delta.header.fragment
            if unwritten[fragment] is delta:
                del unwritten[fragment]
            if self._is_mergeable(sender, delta.header):
                self._partial_slices.setdefault(sender, {})[fragment] = StoredDelta(
                    delta.header, digest
                )

    async def _store_if_complete(self, name: str) -> None:
        state = self._view.state
        member = state.find_member(name)
        if member is None or name not in state.participants:
            return
        stored = StoredSlice(
            peer=member.peer,
            data_size=state.participants[name].data_size,
            position=self._view.signed_log.position,
            deltas=tuple(self._partial_slices.get(member.peer, {}).values()),
        )
        delta_ids = [delta.header.delta_id for delta in stored.deltas]
        batches = {(delta_id.process, delta_id.sequence_number) for delta_id in delta_ids}
        if len(batches) != 1 or not self._is_valid(name, stored):
            return
        await self._deps.compute(write_slice, self._deps.disk, self._deps.slices, name, stored)
        self._record(name, stored)
        self._partial_slices.pop(member.peer, None)

    async def _delete(self, name: str) -> None:
        await self._deps.compute(self._deps.disk.delete, slice_file(name))
        self._record(name, None)

    def _record(self, name: str, stored: StoredSlice | None) -> None:
        self._stored[name] = stored
        self._session.is_heartbeat_due.set()


def _describe_round(state: RunState, senders: Iterable[PeerId]) -> SliceRound:
    number = len(state.closed_rounds) + 1
    num_rounds = state.rules.slices.num_rounds
    counted_fractions = participation.counted_fractions(state)
    steps = {}
    total_steps = {}
    established = []
    for peer in senders:
        participant = state.participants[state.members[peer].name]
        assert participant.data_size is not None
        declared = participant.data_size.steps_in_round(number, num_rounds)
        steps[peer] = counted_fractions[participant.name] * len(declared)
        total_steps[peer] = participant.data_size.num_steps
        if is_established(participation.kept_fractions(state, participant.name)):
            established.append(peer)
    is_last = number == state.last_round
    return SliceRound(steps, total_steps, num_rounds, is_last, tuple(established))
