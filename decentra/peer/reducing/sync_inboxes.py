"""The slices that wait at the host of a sync run, until their round is complete.

A slice counts as delivered once all its fragments are on disk. It then outlasts the processes of
its trainer and of the host. A restarted trainer trains the open slice again, and replaces it. The
round waits for that while the trainer is connected, because not every loop can leave a slice early.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.round import SliceRound
from decentra.errors import RejectedPayload
from decentra.ids import FragmentId, PeerId
from decentra.peer.network.session import ServiceSession
from decentra.peer.ports import Ports
from decentra.peer.reducing.inboxes import Inboxes, RoundDeltas
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta
from decentra.protocol import roster
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.run_state import RunState
from decentra.storage.slices import SliceHeader, StoredSlice, read_slice, slice_file, write_slice


class SyncInboxes(Inboxes):
    """Implements `Inboxes` for a sync run. Only the host has any slices."""

    def __init__(self, session: ServiceSession, ports: Ports) -> None:
        super().__init__(session.view)
        self._session = session
        self._ports = ports
        self._arriving: dict[PeerId, dict[FragmentId, ReceivedDelta]] = {}
        # The slices on disk by name; None for a participant that is known to have none.
        self._stored: dict[str, StoredSlice | None] = {}

    def receive(self, sender: PeerId, header: DeltaHeader, packet: bytes, now: float) -> bool:
        if not self._view.is_host or not self._counts(sender, header):
            return False
        deltas = self._arriving.setdefault(sender, {})
        deltas[header.fragment] = ReceivedDelta(header, packet, now)
        if roster.is_whole_slice(self._view.state, sender, deltas):
            self.changed.set()
        return True

    async def due(self, fragments: Sequence[FragmentId], now: float) -> list[FragmentId]:
        if not self._view.is_host:
            return []
        state = self._view.state
        for name in list(state.participants):
            await self._load(name)
            await self._delete_if_outdated(name)
        # Deleting comes first, since it may make room on a full disk.
        for name in list(self._stored):
            await self._store_if_whole(name)
        if not roster.is_complete(state, self.delivered()):
            return []
        return [fragment for fragment in fragments if roster.senders(state, fragment)]

    def select(self, fragment: Fragment, now: float) -> RoundDeltas:
        state = self._view.state
        slices = self._delivered_slices()
        senders = roster.senders(state, fragment.id) if roster.is_complete(state, slices) else ()
        deltas = {}
        # By name, so that the rounding of their sum does not depend on the peers' keys.
        for peer in sorted(senders, key=lambda sender: state.members[sender].name):
            stored = slices[peer]
            for header, packet in zip(stored.header.deltas, stored.packets, strict=True):
                if header.fragment == fragment.id:
                    deltas[peer] = ReceivedDelta(header, packet, now)
        return RoundDeltas(deltas, _describe_round(state, deltas))

    def end_merge(self, job: MergeJob, damaged: Sequence[PeerId]) -> None:
        """Does nothing: a damaged delta counts as an empty one, so that its round closes."""

    def follow(self, now: float) -> None:
        for sender, deltas in self._arriving.items():
            for fragment, delta in list(deltas.items()):
                if not self._counts(sender, delta.header):
                    del deltas[fragment]

    def forget_peer(self, peer: PeerId) -> None:
        self._arriving.pop(peer, None)

    def delivered(self) -> tuple[PeerId, ...]:
        return tuple(self._delivered_slices())

    def _delivered_slices(self) -> dict[PeerId, StoredSlice]:
        slices = {}
        for name, stored in self._stored.items():
            if stored is None or self._is_trained_again(stored.header):
                continue
            if self._is_valid(name, stored.header):
                slices[stored.header.peer] = stored
        return slices

    def _is_trained_again(self, header: SliceHeader) -> bool:
        trainer = self._view.peer(header.peer)
        return trainer.is_live and trainer.process != header.deltas[0].delta_id.process

    def _is_valid(self, name: str, header: SliceHeader) -> bool:
        """A peer that comes back with other rows or more experts has to deliver again."""
        state = self._view.state
        participant = state.participants.get(name)
        if participant is None or participant.data_size != header.data_size:
            return False
        counting = {delta.fragment for delta in header.deltas if self._counts(header.peer, delta)}
        return roster.is_whole_slice(state, header.peer, counting)

    # ------------------------------------------------------------ the disk

    async def _load(self, name: str) -> None:
        if name in self._stored:
            return
        try:
            self._note(name, await self._ports.compute(read_slice, self._ports.disk, name))
        except RejectedPayload as error:
            reason = f"the stored slice of {name} is damaged ({error}), so it has to be sent again"
            self._ports.events.emit("damaged-file", file=slice_file(name), reason=reason)
            await self._delete(name)

    async def _delete_if_outdated(self, name: str) -> None:
        stored = self._stored[name]
        if stored is None or self._is_valid(name, stored.header):
            return
        # After a crash, this peer's log may not have reached the slice's round yet.
        if stored.header.position <= self._view.signed_log.position:
            await self._delete(name)

    async def _store_if_whole(self, name: str) -> None:
        state = self._view.state
        member = state.member_named(name)
        if member is None or name not in state.participants:
            return
        deltas = dict(self._arriving.get(member.peer, {}))
        header = SliceHeader(
            peer=member.peer,
            data_size=state.participants[name].data_size,
            position=self._view.signed_log.position,
            deltas=tuple(delta.header for delta in deltas.values()),
        )
        batches = {(each.delta_id.process, each.delta_id.sequence_number) for each in header.deltas}
        if len(batches) != 1 or not self._is_valid(name, header):
            return
        stored = StoredSlice(header, tuple(delta.packet for delta in deltas.values()))
        await self._ports.compute(write_slice, self._ports.disk, name, stored)
        self._note(name, stored)
        if self._arriving.get(member.peer) == deltas:
            del self._arriving[member.peer]

    async def _delete(self, name: str) -> None:
        await self._ports.compute(self._ports.disk.delete, slice_file(name))
        self._note(name, None)

    def _note(self, name: str, stored: StoredSlice | None) -> None:
        self._stored[name] = stored
        self._session.is_heartbeat_due.set()


def _describe_round(state: RunState, senders: Iterable[PeerId]) -> SliceRound:
    number = len(state.closed_rounds) + 1
    counted = roster.counted_fractions(state)
    steps = {}
    for peer in senders:
        participant = state.participants[state.members[peer].name]
        assert participant.data_size is not None
        declared = participant.data_size.steps_of(number, state.manifest.stop.num_slices)
        steps[peer] = counted[participant.name] * len(declared)
    return SliceRound(steps, state.progress or 0.0, number == state.last_round)
