"""Handles incoming requests, which arrive over libp2p and, at the host, also over gRPC.

Callers can download blobs, the log and the list of peers. Trainers upload deltas to reducers, and
reducers upload updates to the host.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.outer.encoding import EXACT_CODEC, FINE_CODEC
from decentra.errors import Refused, RejectedPayload
from decentra.ids import BUFFER_MODULES, FragmentId, PeerId, Principal, short
from decentra.peer.network.audit import Auditor
from decentra.peer.network.links import Traffic
from decentra.peer.network.neighbours import Neighbours
from decentra.peer.reducing.delta_queues import DeltaQueues
from decentra.peer.reducing.update_checker import UpdateChecker
from decentra.peer.tasks import loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.replica import Replica
from decentra.protocol import serialization, timing, validation
from decentra.protocol.messages import PeerView, RestorePoint, RoundCheckpoint, UpdateReport
from decentra.protocol.requests import (
    CHUNK_BYTES,
    DeltaHeader,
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
from decentra.runtime.transport.transfer_queue import ActiveTransfer, TransferQueue
from decentra.storage.fragment_files import RoundIndex

# The number of extra download slots that all callers share, in addition to one slot per caller. A
# new libp2p stream needs about ten round trips to reach full bandwidth, and parallel streams hide
# this delay.
NUM_SPARE_DOWNLOADS = 7
# If a caller has missed more log data than this, it receives only the tail of the log. This keeps
# gossip requests short. The host's own log stream has no such limit.
MAX_GOSSIPED_BYTES = 4 << 20


@dataclass
class RequestHandler:
    """Implements `LocalPeer`: serves blobs and the log, and receives deltas and updates.

    Requests wait in fair queues. A large payload is held in memory only while its request is being
    served.

    Attributes:
        view: This peer's view of the run, including the log and each peer's permissions.
        replica: This peer's copy of the global model, whose files are served as blobs.
        delta_queues: The buffers for received deltas.
        checker: The validator for received updates. Used only on the host.
        neighbours: The peers to poll for log entries. A caller that has a newer log is added.
        traffic: The byte counters and the upload rate limiter.
        auditor: Records each answer before it is sent.
        describe_self: A callback that returns this peer's state for `decentra status`.
    """

    view: RunView
    replica: Replica
    delta_queues: DeltaQueues
    checker: UpdateChecker
    neighbours: Neighbours
    traffic: Traffic
    auditor: Auditor
    describe_self: Callable[[], PeerView]
    _downloads: TransferQueue = field(
        default_factory=partial(TransferQueue, timing.transfer_s, NUM_SPARE_DOWNLOADS)
    )
    _blob_opens: TransferQueue = field(default_factory=partial(TransferQueue, timing.transfer_s))
    _uploads: TransferQueue = field(default_factory=partial(TransferQueue, timing.transfer_s))
    _reports: TransferQueue = field(default_factory=partial(TransferQueue, timing.transfer_s))

    async def answer(
        self, caller: Principal, request: PeerRequest, read: ReadPacket, send: SendChunk
    ) -> None:
        """Handles a request from an authenticated caller. Raises a `DecentraError` on failure."""
        match request:
            case GetBlob():
                await self._wait_for_blob(request)
                await self._send_blob(caller, request, send)
            case GetLog():
                await self._send_log(caller, request, send)
            case GetSwarm():
                await self._send_swarm(caller, request, send)
            case PutDeltas():
                await self._receive_deltas(caller, request, read)
            case PutUpdates():
                await self._receive_updates(caller, request, read)

    def stored_rounds(self) -> dict[RestorePoint, RoundIndex] | None:
        """Returns the file index of each restorable round, or None if no weights are loaded."""
        return self.replica.earlier_rounds.stored() if self.replica.has_weights else None

    def checkpoints(self) -> tuple[RoundCheckpoint, ...]:
        """Returns this peer's checkpoints, oldest first."""
        return self.replica.earlier_rounds.checkpoints

    async def restore(self, index: RoundIndex) -> None:
        """Reconstructs an earlier round's weights, and stores them for other peers to download."""
        await self.replica.restore(index)

    # ------------------------------------------------------------ Downloads

    async def _wait_for_blob(self, request: GetBlob) -> None:
        """Waits, with a timeout, for a requested blob that this peer has yet to download."""
        try:
            async with asyncio.timeout(timing.EXPIRY_S):
                while request.entry and self.view.is_current and self.replica.expects(request):
                    await self.replica.changed.next().wait()
        except TimeoutError:
            raise Refused(f"{short(self.view.local_peer)} does not have the blob yet") from None

    async def _send_blob(self, caller: Principal, request: GetBlob, send: SendChunk) -> None:
        """Streams a blob from a file, so that a slow caller keeps only one chunk in memory."""
        async with self._downloads.take(caller) as transfer:
            # Opening a blob uses the single worker thread, so these calls have their own queue.
            async with self._blob_opens.take(caller):
                file = await self.replica.open_blob(request)
            if file is None:
                raise Refused(f"{short(self.view.local_peer)} does not have the blob")
            with file:
                self.auditor.record_answer(caller.peer, request)
                file.seek(min(request.offset, file.seek(0, os.SEEK_END)))
                while piece := file.read(CHUNK_BYTES):
                    async for chunk in self.traffic.chunks([piece]):
                        await send(chunk)
                        transfer.num_transferred_bytes += len(chunk)

    async def _send_log(self, caller: Principal, request: GetLog, send: SendChunk) -> None:
        signed_log = self.view.signed_log
        async with self._reports.take(caller) as transfer:
            if request.position > signed_log.position:
                self.neighbours.add_hint(caller.peer, request.position)
                raise Refused(f"{short(self.view.local_peer)} has an older log")
            missed = signed_log.entries_after(request.position)
            is_short = sum(map(len, missed)) <= MAX_GOSSIPED_BYTES
            if missed:
                self.auditor.record_answer(caller.peer, request)
            for signed in missed if is_short else signed_log.tail:
                transfer.num_transferred_bytes += len(signed)
                await send(signed)

    async def _send_swarm(self, caller: Principal, request: GetSwarm, send: SendChunk) -> None:
        async with self._reports.take(caller):
            swarm = replace(self.view.swarm, peers=tuple(self.view.peers.values()))
            report = SwarmReport(self.describe_self(), swarm)
            self.auditor.record_answer(caller.peer, request, report.me)
            await send(serialization.to_bytes(report))

    # ------------------------------------------------------------ Uploads

    async def _receive_deltas(
        self, sender: Principal, request: PutDeltas, read: ReadPacket
    ) -> None:
        """Reads uploaded deltas, and buffers each one for aggregation as soon as it arrives.

        Unauthorised deltas are read in chunks and discarded.
        """
        if sender.is_observer:
            raise Refused("only trainers that are connected to the run may send deltas")
        self._check_packets(request.deltas)
        refusal = ""
        async with self._uploads.take(sender) as transfer:
            for header in request.deltas:
                reason = self._describe_rejection(sender.peer, header.fragment)
                if reason:
                    await self._skip_packet(transfer, header.num_bytes, read)
                else:
                    packet = await self._read_packet(transfer, header.num_bytes, read)
                    reason = self._receive(sender.peer, header, packet)
                refusal = reason or refusal
        if refusal:
            raise Refused(refusal)

    def _receive(self, sender: PeerId, header: DeltaHeader, packet: bytes) -> str:
        """Buffers a delta for aggregation. Returns the rejection reason, or "" on success.

        The checks are repeated because the run's state may have changed during the upload.
        """
        reason = self._describe_rejection(sender, header.fragment)
        if reason or self.delta_queues.receive(sender, header, packet, loop_time()):
            return reason
        return (
            f"the delta of {header.fragment} cannot be merged: it is inconsistent with the "
            "reducer's log"
        )

    def _describe_rejection(self, sender: PeerId, fragment: FragmentId) -> str:
        state = self.view.state
        if not state.is_trusted(self.view.local_peer):
            return "this peer is not a reducer"
        if not self.view.peer(sender).is_live:
            return "only trainers that are connected to the run may send deltas"
        if not validation.may_train(state, sender, fragment):
            return f"only the trainers of {fragment} may send deltas for it"
        return ""

    async def _receive_updates(
        self, sender: Principal, request: PutUpdates, read: ReadPacket
    ) -> None:
        if not self.view.is_host or not self.view.state.is_trusted(sender.peer):
            raise Refused("only trusted peers may send updates, and only to the host")
        self._check_packets(request.updates)
        updates = []
        async with self._uploads.take(sender) as transfer:
            for report in request.updates:
                packet = await self._read_packet(transfer, report.num_bytes, read)
                updates.append((replace(report, reducer=sender.peer), packet))
        try:
            await self.checker.accept(updates)
        except OSError as error:
            raise Refused(f"the host cannot store the updates ({error})") from None

    def _check_packets(self, headers: Sequence[DeltaHeader | UpdateReport]) -> None:
        """Raises `RejectedPayload` for a duplicate or unknown fragment, or an oversized packet."""
        if len({header.fragment for header in headers}) < len(headers):
            raise RejectedPayload("malformed", "the request contains duplicate fragments")
        rules = self.view.state.rules.codecs
        for header in headers:
            if header.fragment not in self.view.state.fragment_states:
                raise RejectedPayload("malformed", f"unknown fragment {header.fragment}")
            layout = self.replica.weights.layout[header.fragment]
            highest_precision_codec = EXACT_CODEC if layout.module in BUFFER_MODULES else FINE_CODEC
            codecs = {
                rules.for_module(layout.module),
                rules.updates or highest_precision_codec,
                highest_precision_codec,
            }
            max_bytes = max(max_packet_bytes(layout, codec) for codec in codecs)
            if header.num_bytes > max_bytes:
                detail = f"expected at most {max_bytes} bytes, got {header.num_bytes}"
                raise RejectedPayload("size", detail)

    async def _read_packet(
        self, transfer: ActiveTransfer, num_bytes: int, read: ReadPacket
    ) -> bytes:
        packet = await transfer.receive(read, num_bytes)
        self.traffic.received_bytes += num_bytes
        return packet

    async def _skip_packet(
        self, transfer: ActiveTransfer, num_bytes: int, read: ReadPacket
    ) -> None:
        for first in range(0, num_bytes, CHUNK_BYTES):
            await self._read_packet(transfer, min(CHUNK_BYTES, num_bytes - first), read)
