"""Both sides of the requests between peers. Nothing here makes decisions about rounds.

A stream carries one request at a time and is then reused. The transport authenticates both sides,
and the first frame has the caller's credentials. `protocol.requests` defines the requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

from decentra.errors import DecentraError, Refused, RejectedPayload, Unreachable
from decentra.gossip.framing import receive_bytes, receive_message, send_bytes, send_message
from decentra.gossip.messages import ANSWERS, INTRODUCTIONS, REQUESTS, Chunk, Introduction, Reply
from decentra.gossip.ports import Network, PeerStream
from decentra.ids import Buffer, Party, PeerId, short
from decentra.protocol import log, timing
from decentra.protocol.auth.signed_log import MAX_BATCH_BYTES
from decentra.protocol.requests import GetLog, GetSwarm, LocalPeer, PeerRequest, TakeChunk
from decentra.runtime.transport.allowance import BYTE_S, LoopTime
from decentra.runtime.transport.budget import Budget

MAX_INTRODUCTION_BYTES = 8 << 10  # all that is parsed from a caller without credentials
MAX_CHUNK_BYTES = log.MAX_ENTRY_BYTES + log.MAX_HEADER_BYTES
# Inbound streams. A peer has one for each of its eight downloads, and a few for other requests.
MAX_HOLDER_STREAMS = 24
STREAMS_PER_PLACE = 12

CheckCaller = Callable[[PeerId, bytes], Party]  # raises unless these credentials are valid
_BROKEN = (TimeoutError, OSError, asyncio.IncompleteReadError)


@dataclass(frozen=True)
class Exchange:
    """Sends requests to other peers.

    Every request raises `Unreachable` if the other peer does not answer or the stream breaks,
    `Refused` if it declines, and `RejectedPayload` if its answer violates the protocol.

    Attributes:
        network: Opens the streams. None if this peer has no p2p node.
        credentials: Returns this peer's credentials.
        addresses: Returns the addresses at which a peer can be dialled.
    """

    network: Network | None
    credentials: Callable[[], bytes]
    addresses: Callable[[PeerId], Sequence[str]]

    async def request(
        self,
        peer: PeerId,
        request: PeerRequest,
        take: TakeChunk,
        upload: AsyncIterable[Buffer] | None = None,
    ) -> None:
        """Makes one request. The caller sets the deadline for the answer to begin.

        Args:
            peer: The callee.
            request: The request.
            take: Gets each chunk of the answer, and may raise to end it.
            upload: The bytes of the packets that the request announces.
        """
        if self.network is None:
            raise Unreachable("this peer reaches the host only")
        stream, is_new = await self.network.open(peer, self.addresses(peer))
        with _aborted_on_error(peer, stream):
            if is_new:
                await send_message(stream, Introduction(self.credentials()))
            await send_message(stream, request)
            if upload is not None:
                async for chunk in upload:
                    await send_bytes(stream, chunk)
            answer = await receive_message(stream, ANSWERS, timing.IDLE_S if upload else None)
            while isinstance(answer, Chunk):
                if not 0 < answer.num_bytes <= MAX_CHUNK_BYTES:
                    detail = f"expected a chunk of at most {MAX_CHUNK_BYTES} bytes"
                    raise RejectedPayload("size", detail, peer=peer)
                take(await receive_bytes(stream, answer.num_bytes))
                answer = await receive_message(stream, ANSWERS)
        if answer.is_last:
            stream.abort()
        else:
            self.network.release(peer, stream)
        if answer.refusal:
            raise Refused(answer.refusal)

    async def ask(self, peer: PeerId, request: GetLog | GetSwarm) -> list[bytes]:
        """Returns the chunks of an answer about the run, within limits of size and time."""
        chunks: list[bytes] = []
        num_bytes = 0

        def take(chunk: bytes) -> None:
            nonlocal num_bytes
            num_bytes += max(len(chunk), log.MAX_HEADER_BYTES)
            if num_bytes > MAX_BATCH_BYTES:
                raise RejectedPayload(
                    "size", f"expected {MAX_BATCH_BYTES} bytes at most", peer=peer
                )
            chunks.append(chunk)

        try:
            async with asyncio.timeout(timing.VISIT_S):
                await self.request(peer, request, take)
        except TimeoutError:
            raise Unreachable(f"{short(peer)} is too slow") from None
        return chunks


@dataclass(eq=False)
class _ServedStream:
    """An inbound stream whose caller has shown credentials."""

    party: Party
    deadline: asyncio.Timeout

    def end(self) -> None:
        """Cancels its request, also one that waits for a turn."""
        if not self.deadline.expired():
            self.deadline.reschedule(0)


class StreamServer:
    """Answers other peers within their budgets, until they are revoked.

    A peer cannot know who is connected while the host is away. So each trainer and storage peer
    has a budget here, and only their total depends on the run's places.

    Args:
        local: Answers the requests.
        time: Charges each caller for its time in the event loop.
        max_peers: The places of the run.
    """

    def __init__(self, local: LocalPeer, time: LoopTime, max_peers: int) -> None:
        self._local = local
        self._time = time
        self._streams = Budget[_ServedStream](
            _ServedStream.end,
            max_items=MAX_HOLDER_STREAMS + STREAMS_PER_PLACE * max_peers,
            max_per_holder=MAX_HOLDER_STREAMS,
        )

    def end_revoked(self, revoked: Collection[str]) -> None:
        """Ends the streams and the queued requests of all parties that are revoked."""
        self._streams.evict_all(lambda served: served.party.is_revoked(revoked))

    async def serve(self, check: CheckCaller, caller: PeerId, stream: PeerStream) -> None:
        """Answers the requests on a stream until the caller closes it or violates the protocol.

        Args:
            check: Verifies the credentials in the stream's first frame.
            caller: The peer that opened the stream, as the transport has authenticated it.
            stream: Is closed at the end.
        """
        try:
            first = await receive_message(stream, INTRODUCTIONS, max_bytes=MAX_INTRODUCTION_BYTES)
            party = check(caller, first.credentials)
            party = replace(party, has_budget=not party.is_observer)
            async with asyncio.timeout(None) as deadline:
                served = _ServedStream(party, deadline)
                self._streams.add(served, party.holder)
                try:
                    charge = partial(self._time.charge, party.holder)
                    await self._time.run(self._answer_all(served, stream), charge)
                finally:
                    self._streams.discard(served)
        except DecentraError as error:
            with suppress(*_BROKEN):  # the stream ends anyway, and the reason is a courtesy
                await send_message(stream, Reply(str(error), is_last=True))
                await _discard_input(stream)
        except _BROKEN:
            pass  # the caller has left, or has lost its place
        finally:
            stream.abort()

    async def _answer_all(self, served: _ServedStream, stream: PeerStream) -> None:
        """A request that is refused has been read whole, unless its caller may not upload."""
        party = served.party

        async def read(num_bytes: int) -> bytes:
            packet = await receive_bytes(stream, num_bytes)
            self._time.charge(party.holder, BYTE_S * num_bytes)
            return packet

        async def send(chunk: Buffer) -> None:
            await send_message(stream, Chunk(len(chunk)), chunk)
            self._time.charge(party.holder, BYTE_S * len(chunk))

        while True:
            await self._time.wait(party.holder)
            request = await receive_message(stream, REQUESTS, timeout_s=None)
            self._streams.renew(served)  # idle streams are evicted first
            reply = Reply()
            try:
                await self._local.answer(party, request, read, send)
            except Refused as refusal:
                reply = Reply(str(refusal))
            await send_message(stream, reply)


async def _discard_input(stream: PeerStream) -> None:
    """Waits a moment for the caller to close. Unread bytes would reset the stream and the reply."""
    async with asyncio.timeout(timing.FLUSH_S):
        while await stream.reader.read(MAX_INTRODUCTION_BYTES):
            pass


@contextmanager
def _aborted_on_error(peer: PeerId, stream: PeerStream) -> Iterator[None]:
    """Aborts the stream on any exception, and turns network errors into `Unreachable`."""
    try:
        yield
    except BaseException as error:
        stream.abort()
        if isinstance(error, _BROKEN):
            raise Unreachable(f"{short(peer)} broke off ({type(error).__name__})") from None
        raise
