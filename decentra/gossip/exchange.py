"""Both sides of the requests between peers. Nothing here makes decisions about rounds.

A stream carries one request at a time and is then reused. The transport authenticates both sides,
and the first frame has the caller's credentials. `protocol.requests` defines the requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from decentra.errors import DecentraError, Refused, RejectedPayload, Unreachable
from decentra.gossip.framing import receive_bytes, receive_message, send_bytes, send_message
from decentra.gossip.messages import ANSWERS, INTRODUCTIONS, REQUESTS, Chunk, Introduction, Reply
from decentra.gossip.ports import Network, PeerStream
from decentra.ids import Buffer, PeerId, short
from decentra.protocol import log, timing
from decentra.protocol.auth.signed_log import MAX_BATCH_BYTES
from decentra.protocol.requests import GetLog, GetSwarm, LocalPeer, PeerRequest, TakeChunk

MAX_INTRODUCTION_BYTES = 8 << 10  # all that is parsed from a caller without credentials
MAX_CHUNK_BYTES = log.MAX_ENTRY_BYTES + log.MAX_HEADER_BYTES

CheckCaller = Callable[[PeerId, bytes], None]  # raises unless these credentials are valid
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


async def serve(local: LocalPeer, check: CheckCaller, caller: PeerId, stream: PeerStream) -> None:
    """Answers the requests on a stream until the caller closes it or violates the protocol.

    Args:
        local: Answers. It raises `Refused` only after it has read all packets of a request.
        check: Runs with every request, so a revocation also ends open streams.
        caller: The peer that opened the stream, as the transport has authenticated it.
        stream: Is closed at the end.
    """

    async def send(chunk: Buffer) -> None:
        await send_message(stream, Chunk(len(chunk)), chunk)

    try:
        first = await receive_message(stream, INTRODUCTIONS, max_bytes=MAX_INTRODUCTION_BYTES)
        check(caller, first.credentials)
        while True:
            request = await receive_message(stream, REQUESTS, timeout_s=None)
            check(caller, first.credentials)
            reply = Reply()
            try:
                await local.answer(caller, request, partial(receive_bytes, stream), send)
            except Refused as refusal:
                reply = Reply(str(refusal))
            await send_message(stream, reply)
    except DecentraError as error:
        with suppress(*_BROKEN):  # the stream ends anyway, and the reason is a courtesy
            await send_message(stream, Reply(str(error), is_last=True))
            await _discard_input(stream)
    except _BROKEN:
        pass  # the caller has left
    finally:
        stream.abort()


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
