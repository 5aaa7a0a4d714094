"""Uploads and downloads data, over gRPC with the host and over libp2p with other peers.

Uploads are packets (serialised, compressed deltas or updates), and can be rate-limited. Downloads
are blobs. To offload the host, peers pass each blob along a distribution tree that is derived from
the blob's digest.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from decentra.gossip.download import Downloader
from decentra.gossip.exchange import Exchange
from decentra.ids import Buffer, PeerId
from decentra.peer.dependencies import AveragingService
from decentra.peer.network.audit import Auditor
from decentra.peer.tasks import loop_time
from decentra.peer.view import RunView
from decentra.protocol import timing
from decentra.protocol.messages import NO_PEER
from decentra.protocol.requests import CHUNK_BYTES, ChunkCallback, GetBlob, PutDeltas, PutUpdates
from decentra.protocol.sources import is_host_faster, tree_ancestors

# The chunk size under a bandwidth limit. Concurrent uploads alternate chunk by chunk, so small
# chunks prevent long stalls.
PACED_CHUNK_BYTES = 8 << 10


@dataclass
class Traffic:
    """Counts the bytes that a peer transfers, and limits its total upload bandwidth.

    Attributes:
        max_bytes_per_s: The upload bandwidth limit; 0 for no limit.
        sent_bytes: The bytes sent so far.
        received_bytes: The bytes received so far.
    """

    max_bytes_per_s: float = 0.0
    sent_bytes: int = 0
    received_bytes: int = 0
    _available_at: float = 0.0

    async def chunks(self, packets: Sequence[Buffer]) -> AsyncIterator[Buffer]:
        """Yields the packets in rate-limited chunks. Concurrent uploads share a FIFO queue."""
        chunk_bytes = PACED_CHUNK_BYTES if self.max_bytes_per_s else CHUNK_BYTES
        for packet in packets:
            for start in range(0, len(packet), chunk_bytes):
                chunk = memoryview(packet)[start : start + chunk_bytes]
                if self.max_bytes_per_s:
                    await self._throttle(len(chunk))
                self.sent_bytes += len(chunk)
                yield chunk

    async def _throttle(self, num_bytes: int) -> None:
        starts_at = max(self._available_at, loop_time() - timing.TICK_S)  # allows for a short burst
        self._available_at = starts_at + num_bytes / self.max_bytes_per_s
        await asyncio.sleep(max(0.0, self._available_at - loop_time()))


class Links:
    """Sends requests to the host over gRPC, and to other peers over libp2p.

    Attributes:
        exchange: Makes requests over libp2p.
        traffic: Counts and limits the transfers.
        downloader: Resumes and verifies downloads.
    """

    def __init__(
        self,
        view: RunView,
        service: AveragingService,
        exchange: Exchange,
        traffic: Traffic,
        auditor: Auditor,
    ) -> None:
        self.exchange = exchange
        self.traffic = traffic
        self.downloader = Downloader(self._get_blob, view.backoff)
        self._view = view
        self._service = service
        self._auditor = auditor

    async def upload(
        self, peer: PeerId, request: PutDeltas | PutUpdates, packets: Sequence[Buffer]
    ) -> None:
        """Sends packets, and returns once the receiver has accepted them."""
        await self._auditor.record_upload(peer, request, packets)
        chunks = self.traffic.chunks(packets)
        if peer == self._view.host:
            await self._service.upload(request, chunks)
        else:
            await self.exchange.request(peer, request, lambda _chunk: None, chunks)

    async def download(self, request: GetBlob, max_bytes: int, origin: PeerId = NO_PEER) -> bytes:
        """Downloads a blob from other peers, or from the host as a last resort.

        The first sources are this peer's ancestors in the blob's distribution tree. If the host is
        unreachable, further peers are tried.

        Args:
            request: The request that identifies the blob.
            max_bytes: The size of the blob, or an upper bound on it.
            origin: The peer that computed the blob, if the blob is an update.

        Raises:
            DecentraError: No source could provide the blob.
        """
        view = self._view
        reachable = view.reachable_peers()
        ancestors = tree_ancestors(request.digest, view.local_peer, reachable, origin)
        ancestors = [peer for peer in ancestors if peer not in view.avoided_peers()]
        host = [view.host] if view.host and not view.is_host else []
        if origin and view.is_current and is_host_faster(view.state.rules.links, len(reachable)):
            sources = list(dict.fromkeys(host + ancestors + view.other_sources()))
            return await self.downloader.download(request, max_bytes, sources)
        sources = list(dict.fromkeys(ancestors + view.other_sources() + host))
        return await self.downloader.download(request, max_bytes, sources, len(ancestors))

    async def _get_blob(self, peer: PeerId, request: GetBlob, on_chunk: ChunkCallback) -> None:
        def count_and_forward(chunk: bytes) -> None:
            self.traffic.received_bytes += len(chunk)
            on_chunk(chunk)

        if peer == self._view.host and not self._view.is_host:
            await self._service.get_blob(request, count_and_forward)
        else:
            await self.exchange.request(peer, request, count_and_forward)
