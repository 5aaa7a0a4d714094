"""This peer's answers to requests. They are the same over libp2p and, at the host, over gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from weakref import WeakValueDictionary

from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.outer.encoding import EXACT_CODEC, FINE_CODEC
from decentra.errors import Refused, RejectedPayload, Unreachable
from decentra.ids import BUFFER_MODULES, FragmentId, PeerId, short
from decentra.peer.network.links import Traffic
from decentra.peer.network.neighbours import Neighbours
from decentra.peer.reducing.inboxes import Inboxes
from decentra.peer.reducing.update_checker import UpdateChecker
from decentra.peer.tasks import loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.replica import Replica
from decentra.protocol import serialization, timing, validation
from decentra.protocol.messages import NO_PEER, PeerView, RestorePoint, RoundCheckpoint
from decentra.protocol.requests import (
    GetBlob,
    GetLog,
    GetSwarm,
    PeerRequest,
    PutDeltas,
    PutUpdates,
    ReadPacket,
    SendChunk,
    SwarmReport,
)
from decentra.storage.fragment_files import RoundIndex

MAX_TRANSFERS = 8  # blobs that are in memory and being sent; further requests queue
MAX_GOSSIPED_BYTES = 4 << 20  # of entries, so that a visit is short; the host sends any number


@dataclass
class RequestHandler:
    """Implements `LocalPeer`. Each member has one download at a time, and all observers have one.

    Attributes:
        view: Has the log, and says who may send what.
        replica: Has the blobs.
        inboxes: Get the deltas.
        checker: Gets the updates, if this peer is the host.
        neighbours: Learns of callers that have a later log.
        traffic: Counts and limits the transfers.
        describe_self: Returns this peer as `status` is to show it.
    """

    view: RunView
    replica: Replica
    inboxes: Inboxes
    checker: UpdateChecker
    neighbours: Neighbours
    traffic: Traffic
    describe_self: Callable[[], PeerView]
    _transfers: asyncio.Semaphore = field(default_factory=partial(asyncio.Semaphore, MAX_TRANSFERS))
    _turns: WeakValueDictionary[tuple[PeerId, str], asyncio.Lock] = field(
        default_factory=WeakValueDictionary
    )

    async def answer(
        self, caller: PeerId, request: PeerRequest, read: ReadPacket, send: SendChunk
    ) -> None:
        """Answers a request of an admitted party, or raises a `DecentraError`."""
        owner = caller
        if isinstance(request, GetBlob):
            await self._wait_for_blob(request)
            if caller not in self.view.state.members:  # one party can make any number of observers
                owner = NO_PEER
        async with self._turns.setdefault((owner, request.TAG), asyncio.Lock()):
            match request:
                case GetBlob():
                    await self._send_blob(request, send)
                case GetLog():
                    await self._send_log(caller, request, send)
                case GetSwarm():
                    swarm = replace(self.view.swarm, peers=tuple(self.view.peers.values()))
                    await send(serialization.to_bytes(SwarmReport(self.describe_self(), swarm)))
                case PutDeltas():
                    await self._take_deltas(caller, request, read)
                case PutUpdates():
                    await self._take_updates(caller, request, read)

    def stored_rounds(self) -> dict[RestorePoint, RoundIndex] | None:
        """See `HostPeer`."""
        return self.replica.earlier_rounds.stored() if self.replica.has_weights else None

    def checkpoints(self) -> tuple[RoundCheckpoint, ...]:
        """See `HostPeer`."""
        return self.replica.earlier_rounds.checkpoints

    async def restore(self, index: RoundIndex) -> None:
        """See `HostPeer`."""
        await self.replica.restore(index)

    # ------------------------------------------------------------ downloads

    async def _wait_for_blob(self, request: GetBlob) -> None:
        """Holds a request for as long as this peer is about to get the blob itself."""
        try:
            async with asyncio.timeout(timing.EXPIRY_S):
                while request.entry and self.view.is_current and self.replica.expects(request):
                    await self.replica.changed.next().wait()
        except TimeoutError:
            raise Refused(f"{short(self.view.me)} does not have it yet") from None

    async def _send_blob(self, request: GetBlob, send: SendChunk) -> None:
        async with self._transfers:
            blob = await self.replica.read(request)
            if blob is None:
                raise Refused(f"{short(self.view.me)} does not have it")
            try:
                async with asyncio.timeout(timing.transfer_s(len(blob))):
                    async for chunk in self.traffic.chunks([memoryview(blob)[request.offset :]]):
                        await send(chunk)
            except TimeoutError:
                raise Unreachable("others wait for their turn; ask again for the rest") from None

    async def _send_log(self, caller: PeerId, request: GetLog, send: SendChunk) -> None:
        signed_log = self.view.signed_log
        if request.position > signed_log.position:
            self.neighbours.add_lead(caller, request.position)
            raise Refused(f"{short(self.view.me)} has an earlier log")
        missed = signed_log.entries_after(request.position)
        is_short = sum(map(len, missed)) <= MAX_GOSSIPED_BYTES
        for signed in missed if is_short else signed_log.tail:
            await send(signed)

    # ------------------------------------------------------------ uploads

    async def _take_deltas(self, sender: PeerId, request: PutDeltas, read: ReadPacket) -> None:
        """Uses each delta as soon as it has arrived, and refuses only after it has read all."""
        state = self.view.state
        refusal = ""
        for header in request.deltas:
            packet = await self._read_packet(header.fragment, header.num_bytes, read)
            if not state.is_trusted(self.view.me):
                refusal = "this peer is no reducer"
            elif not self.view.peer(sender).is_live:
                refusal = "only trainers that are present in the run send deltas"
            elif not validation.may_train(state, sender, header.fragment):
                refusal = f"only the trainers of {header.fragment} send deltas of it"
            elif not self.inboxes.receive(sender, header, packet, loop_time()):
                refusal = f"by this peer's log, the delta of {header.fragment} does not count"
        if refusal:
            raise Refused(refusal)

    async def _take_updates(self, sender: PeerId, request: PutUpdates, read: ReadPacket) -> None:
        if not self.view.is_host or not self.view.state.is_trusted(sender):
            raise Refused("only trusted peers send updates, and only to the host")
        if len({report.fragment for report in request.updates}) < len(request.updates):
            raise RejectedPayload("malformed", "expected each fragment once", peer=sender)
        updates = []
        for report in request.updates:
            packet = await self._read_packet(report.fragment, report.num_bytes, read)
            updates.append((replace(report, reducer=sender), packet))
        try:
            await self.checker.accept(updates)
        except OSError as error:
            raise Refused(f"the host cannot store the updates ({error})") from None

    async def _read_packet(self, fragment: FragmentId, num_bytes: int, read: ReadPacket) -> bytes:
        if fragment not in self.view.state.fragment_states:
            raise RejectedPayload("malformed", f"this peer knows no fragment {fragment}")
        manifest = self.view.state.manifest
        layout = self.replica.weights.layout[fragment]
        finest = EXACT_CODEC if layout.module in BUFFER_MODULES else FINE_CODEC
        codecs = {manifest.codec_of(layout.module), manifest.codec.updates or finest, finest}
        max_bytes = max(max_packet_bytes(layout, codec) for codec in codecs)
        if num_bytes > max_bytes:
            raise RejectedPayload("size", f"expected at most {max_bytes} bytes, got {num_bytes}")
        packet = await read(num_bytes)
        self.traffic.received_bytes += num_bytes
        return packet
