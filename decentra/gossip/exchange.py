"""A peer's requests to other peers: push deltas, subscribe to updates, fetch files.

A stream carries one request at a time and is then reused. The transport authenticates both sides,
and the first frame carries the caller's credentials. `responder` answers the requests, `messages`
defines them, and `framing` puts them on the wire. Nothing here makes decisions about rounds.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace

from decentra.errors import DecentraError, Refused, RejectedPayload, Unreachable
from decentra.gossip.framing import IDLE_S, Framer
from decentra.gossip.messages import (
    MAX_CACHED_UPDATES,
    Blob,
    DeltaHeader,
    FetchRequest,
    Introduction,
    LogRequest,
    Push,
    Reply,
    Subscribe,
    UpdatePacket,
)
from decentra.gossip.pacer import Pacer
from decentra.gossip.ports import LocalPeer, Network, PeerStream
from decentra.gossip.responder import Responder, Subscriptions
from decentra.ids import Buffer, Digest, FragmentId, PeerId, digest_of, short
from decentra.protocol.messages import NO_PEER

RETRY_S = 1.0  # the pause after a request or a job that failed
REDIAL_AFTER_S = 30.0  # a peer that could not be reached is not dialled for this long
UPLOAD_REPLY_S = 3 * IDLE_S  # the receiver may relay a delta before it replies
# With `is_wary`, a source has this long and this rate at first, and twice the time after a strike.
WARY_FETCH_S = 30.0
WARY_BYTES_PER_S = 100e3
MAX_STRIKES = 8


class Exchange:
    """Sends this peer's requests to other peers, and serves theirs.

    Every request raises `Unreachable` if the other peer does not answer or the stream breaks,
    `Refused` if it declines, and `RejectedPayload` if its answer violates the protocol.

    Args:
        me: This peer.
        network: Opens the streams.
        credentials: Returns this peer's credentials.
        check: Verifies another peer's credentials, and raises `Refused` if they are not valid.
        addresses: Returns the addresses at which a peer can be dialled.
        host: Returns the host, which relays deltas and stores files.
        up: A limit on all uploads together.
        local: Answers other peers and stores their updates. Only `serve`, `push` and `subscribe`
            need it.

    Attributes:
        incoming_digests: The digests of the updates that are being received at this moment.
        framer: Writes and reads the frames of all streams.
        subscriptions: The streams on which other peers receive updates from this one.
    """

    local: LocalPeer

    def __init__(
        self,
        me: PeerId,
        network: Network,
        credentials: Callable[[], bytes],
        check: Callable[[PeerId, bytes], object],
        addresses: Callable[[PeerId], Sequence[str]],
        host: Callable[[], PeerId] = lambda: NO_PEER,
        up: Pacer | None = None,
        local: LocalPeer | None = None,
    ) -> None:
        if local is not None:
            self.local = local
        self.me = me
        self.network = network
        self.credentials = credentials
        self.check = check
        self.addresses = addresses
        self.host = host
        self.incoming_digests: set[Digest] = set()
        self.framer = Framer(up)
        self.subscriptions: Subscriptions = {}
        self._redial_at_s: dict[PeerId, float] = {}
        self._num_strikes = Counter[PeerId]()

    @property
    def up(self) -> Pacer | None:
        """The limit on all uploads together, if there is one."""
        return self.framer.pacer

    @property
    def sent_bytes(self) -> int:
        """The bytes sent to other peers so far."""
        return self.framer.sent_bytes

    @property
    def received_bytes(self) -> int:
        """The bytes of packets and files received from other peers so far."""
        return self.framer.received_bytes

    async def serve(self, peer: PeerId, stream: PeerStream) -> None:
        """Answers the requests of `peer` until it closes the stream or violates the protocol."""
        await Responder(self, peer, stream).run()

    async def push(self, peer: PeerId, deltas: Sequence[tuple[DeltaHeader, bytes]]) -> bool:
        """Delivers deltas to their reducer, through the host if the reducer cannot be reached.

        Args:
            peer: The reducer, which may be this peer.
            deltas: The header and the packet of each delta.

        Returns:
            True if the deltas went directly, False if the host relayed them.
        """
        if peer == self.me:
            for header, packet in deltas:
                self.local.accept_delta(peer, header, packet)
            return True

        push = Push(self.me, tuple(header for header, _ in deltas))
        packets = [packet for _, packet in deltas]
        try:
            await self.send_push(peer, push, packets)
        except Unreachable:
            host = self.host()
            if host not in (peer, self.me, NO_PEER):
                with suppress(Unreachable):
                    await self.send_push(host, replace(push, to=peer), packets)
                    return False
            raise
        return True

    async def send_push(self, peer: PeerId, push: Push, packets: Sequence[Buffer]) -> None:
        """Sends one `Push` with its packets to `peer`, and waits until it is accepted."""
        async with self._request_stream(peer) as stream:
            await self.framer.send(stream, push, *packets)
            await self._receive_reply(stream, UPLOAD_REPLY_S)

    async def subscribe(self, peer: PeerId, subscription: Subscribe) -> None:
        """Subscribes to updates at `peer` and passes them to `local`. It only ends by raising."""
        fragments = {fragment for fragment, _ in subscription.fragments}
        async with self._request_stream(peer) as stream:
            await self.framer.send(stream, subscription)
            while True:
                reply = await self._receive_reply(stream, timeout_s=None)
                updates = await self._receive_updates(peer, stream, reply.blobs, fragments)
                self.local.store_updates(updates)

    async def _receive_updates(
        self, peer: PeerId, stream: PeerStream, blobs: Sequence[Blob], fragments: set[FragmentId]
    ) -> list[UpdatePacket]:
        max_updates = MAX_CACHED_UPDATES * len(fragments)
        if len(blobs) > max_updates:
            detail = f"expected at most {max_updates} updates at a time, got {len(blobs)}"
            raise RejectedPayload("size", detail, peer=peer)

        updates = []
        digests = {blob.digest for blob in blobs}
        self.incoming_digests |= digests
        try:
            for blob in blobs:
                max_bytes = self.local.max_bytes(blob.fragment)
                packet = await self.framer.receive_body(stream, blob.num_bytes, max_bytes)
                if blob.fragment not in fragments or digest_of(packet) != blob.digest:
                    detail = f"{short(peer)} sent a different update than it announced"
                    raise RejectedPayload("digest", detail, peer=peer)
                updates.append(UpdatePacket(blob.fragment, blob.start, blob.digest, packet))
        finally:
            self.incoming_digests -= digests
        return updates

    async def ask(
        self, peer: PeerId, request: LogRequest, max_bodies: int, max_bytes: int
    ) -> list[bytes]:
        """Returns the bodies of the reply to a request about the log, `max_bytes` in all.

        It always dials, and its failure delays no other request. The caller sets the deadline.
        """
        stream = await self._dial(peer)
        bodies = []
        with _aborted_on_error(peer, stream):
            await self.framer.send(stream, request)
            reply = await self._receive_reply(stream, IDLE_S)
            if len(reply.blobs) > max_bodies:
                detail = f"expected at most {max_bodies} bodies, got {len(reply.blobs)}"
                raise RejectedPayload("size", detail, peer=peer)
            for blob in reply.blobs:
                bodies.append(await self.framer.receive_body(stream, blob.num_bytes, max_bytes))
                max_bytes -= blob.num_bytes
        self.network.release(peer, stream)
        return bodies

    async def fetch(
        self,
        request: FetchRequest,
        max_bytes: int,
        sources: Sequence[PeerId] = (),
        *,
        is_wary: bool = False,
    ) -> bytes:
        """Downloads a file or a fragment's weights from the first peer that has them.

        Args:
            request: What to download.
            max_bytes: A longer answer is rejected before it is read.
            sources: The peers to ask, in this order. Those that could not be reached recently
                come last. The default is the host.
            is_wary: The service has not chosen the sources. One that is too slow or sends other
                bytes gets a strike, and those with the fewest strikes come first.

        Returns:
            Bytes that have the requested digest.

        Raises:
            Unreachable: No source delivered them. The message has the reason of each.
        """
        candidates = sources
        if not candidates and self.host() not in (NO_PEER, self.me):
            candidates = [self.host()]
        reasons = []
        if is_wary:
            candidates = sorted(candidates, key=lambda peer: self._num_strikes[peer])
        fetch_from = self._fetch_warily if is_wary else self._fetch_from
        for peer in sorted(candidates, key=self._failed_recently):
            try:
                return await fetch_from(peer, request, max_bytes)
            except (DecentraError, TimeoutError) as error:
                reasons.append(f"{short(peer)}: {error}")
        wanted = f"{request.fragment or 'file'} {request.digest[:12]}"
        details = "; ".join(reasons) or "no source is known"
        raise Unreachable(f"no peer gave {wanted}: {details}")

    async def _fetch_warily(self, peer: PeerId, request: FetchRequest, max_bytes: int) -> bytes:
        num_strikes = self._num_strikes[peer]
        timeout_s = (WARY_FETCH_S + max_bytes / WARY_BYTES_PER_S) * 2**num_strikes
        try:
            async with asyncio.timeout(timeout_s):
                return await self._fetch_from(peer, request, max_bytes)
        except (TimeoutError, RejectedPayload, Unreachable) as error:
            self._num_strikes[peer] = min(num_strikes + 1, MAX_STRIKES)
            raise Unreachable(str(error) or f"not within {timeout_s:.0f} s") from None

    async def _fetch_from(self, peer: PeerId, request: FetchRequest, max_bytes: int) -> bytes:
        body = None
        async with self._request_stream(peer) as stream:
            await self.framer.send(stream, request)
            reply = await self._receive_reply(stream, IDLE_S)
            if reply.blobs:
                body = await self.framer.receive_body(stream, reply.blobs[0].num_bytes, max_bytes)
        if body is None:
            raise Refused(reply.reason)
        if digest_of(body) != request.digest:
            raise RejectedPayload("digest", "sent other bytes", peer=peer)
        return body

    async def open_stream(self, peer: PeerId) -> PeerStream:
        """Returns a stream to `peer` on which this peer has sent its credentials."""
        if self._failed_recently(peer):
            raise Unreachable(f"{short(peer)} did not answer a moment ago")
        dialled_at_s = asyncio.get_running_loop().time()
        try:
            return await self._dial(peer)
        except Unreachable:
            self._redial_at_s[peer] = dialled_at_s + REDIAL_AFTER_S
            raise

    async def _dial(self, peer: PeerId) -> PeerStream:
        stream, is_new = await self.network.open(peer, self.addresses(peer))
        self._redial_at_s.pop(peer, None)
        if is_new:
            with _aborted_on_error(peer, stream):
                await self.framer.send(stream, Introduction(self.credentials()))
        return stream

    def _failed_recently(self, peer: PeerId) -> bool:
        return self._redial_at_s.get(peer, 0.0) > asyncio.get_running_loop().time()

    @asynccontextmanager
    async def _request_stream(self, peer: PeerId) -> AsyncIterator[PeerStream]:
        """Lends a stream for one request. It is reused afterwards, unless the request fails."""
        stream = await self.open_stream(peer)
        with _aborted_on_error(peer, stream):
            yield stream
        self.network.release(peer, stream)

    async def _receive_reply(self, stream: PeerStream, timeout_s: float | None) -> Reply:
        reply = await self.framer.receive_header(stream, timeout_s)
        if not isinstance(reply, Reply):
            raise RejectedPayload("malformed", "expected a reply")
        if reply.is_refused:
            raise Refused(reply.reason)
        return reply


@contextmanager
def _aborted_on_error(peer: PeerId, stream: PeerStream) -> Iterator[None]:
    """Aborts the stream on any exception, and turns network errors into `Unreachable`."""
    try:
        yield
    except BaseException as error:
        stream.abort()
        if isinstance(error, TimeoutError):
            raise Unreachable(f"{short(peer)} is too slow") from None
        if isinstance(error, OSError | asyncio.IncompleteReadError):
            raise Unreachable(f"{short(peer)} broke off ({type(error).__name__})") from None
        raise
