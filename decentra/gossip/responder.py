"""The server side of `Exchange`: answers the requests on a stream that another peer opened."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol

from decentra.errors import DecentraError, Refused, RejectedPayload
from decentra.gossip.framing import IDLE_S, Framer
from decentra.gossip.messages import (
    Blob,
    CompareHeads,
    DeltaHeader,
    FetchRequest,
    Introduction,
    Push,
    ReadEntries,
    ReadState,
    Reply,
    Subscribe,
)
from decentra.gossip.ports import LocalPeer, PeerStream
from decentra.ids import Buffer, FragmentId, PeerId, digest_of, short
from decentra.protocol.messages import NO_PEER

MAX_INTRODUCTION_BYTES = 8 << 10  # all that is read from a caller without credentials
MAX_REASON_CHARS = 500

# The stream that carries each subscription, by subscriber and fragments.
Subscriptions = dict[tuple[PeerId, frozenset[FragmentId]], PeerStream]


class ResponderContext(Protocol):
    """The state that all responders of one peer share. `Exchange` provides and documents it."""

    me: PeerId
    local: LocalPeer
    framer: Framer
    subscriptions: Subscriptions

    @property
    def host(self) -> Callable[[], PeerId]: ...

    @property
    def check(self) -> Callable[[PeerId, bytes], object]: ...

    async def send_push(self, peer: PeerId, push: Push, packets: Sequence[Buffer]) -> None: ...


class Responder:
    """Answers the requests on one stream, one at a time.

    It checks the caller's credentials with every request, so a revocation also ends open streams.

    Args:
        exchange: The peer that answers.
        caller: The peer that opened the stream, as the transport has authenticated it.
        stream: The stream. `run` closes it.
    """

    def __init__(self, exchange: ResponderContext, caller: PeerId, stream: PeerStream) -> None:
        self._exchange = exchange
        self._framer = exchange.framer
        self._caller = caller
        self._stream = stream
        self._credentials = b""

    async def run(self) -> None:
        """Answers until the caller closes the stream or violates the protocol."""
        try:
            await self._answer_all()
        except DecentraError as error:
            with suppress(Exception):  # the stream ends anyway, and the reason is a courtesy
                await self._send(Reply(is_refused=True, reason=str(error)[:MAX_REASON_CHARS]))
        except (TimeoutError, OSError, asyncio.IncompleteReadError):
            pass  # the caller has left
        finally:
            self._stream.abort()

    async def _answer_all(self) -> None:
        first = await self._framer.receive_header(self._stream, IDLE_S, MAX_INTRODUCTION_BYTES)
        if not isinstance(first, Introduction):
            return
        self._credentials = first.credentials
        self._check_credentials()
        while not self._stream.reader.at_eof():
            request = await self._framer.receive_header(self._stream, timeout_s=None)
            await self._dispatch(request)

    def _check_credentials(self) -> None:
        self._exchange.check(self._caller, self._credentials)

    async def _dispatch(self, request: Any) -> None:
        self._check_credentials()
        match request:
            case Push():
                await self._answer_push(request)
            case Subscribe():
                await self._answer_subscribe(request)
            case CompareHeads() | ReadEntries() | ReadState():
                local = self._exchange.local
                await self._send_bodies(await local.answer_about_log(self._caller, request))
            case FetchRequest():
                await self._answer_fetch(request)
            case _:
                raise RejectedPayload("malformed", "expected a request", peer=self._caller)

    async def _answer_push(self, push: Push) -> None:
        me = self._exchange.me
        if push.sender != self._caller and self._caller != self._exchange.host():
            raise Refused("a peer may only push its own deltas")
        is_for_me = push.to in (NO_PEER, me)
        if not is_for_me and me != self._exchange.host():
            raise Refused("only the host relays deltas")

        # Each delta is used as soon as it has arrived. After a refusal the others are still read,
        # so that the stream can be reused.
        local = self._exchange.local
        reason = ""
        for header in push.deltas:
            packet = await self._receive_packet(header.fragment, header.num_bytes)
            try:
                local.check_sender(push.sender, header.fragment)
                if is_for_me:
                    local.accept_delta(push.sender, header, packet)
                else:
                    await self._relay(push, header, packet)
            except (DecentraError, TimeoutError) as error:
                reason = str(error)[:MAX_REASON_CHARS]
        await self._send(Reply(is_refused=bool(reason), reason=reason))

    async def _relay(self, push: Push, header: DeltaHeader, packet: bytes) -> None:
        relayed = replace(push, to=NO_PEER, deltas=(header,))
        await self._exchange.send_push(push.to, relayed, [packet] if packet else [])

    async def _answer_subscribe(self, request: Subscribe) -> None:
        """Sends updates until the stream breaks, or the caller subscribes on another stream."""
        subscriptions = self._exchange.subscriptions
        key = (self._caller, frozenset(fragment for fragment, _ in request.fragments))
        previous_stream = subscriptions.get(key)
        if previous_stream is not None:
            previous_stream.abort()
        subscriptions[key] = self._stream

        cursor = 0
        try:
            while subscriptions.get(key) is self._stream and not self._stream.reader.at_eof():
                cursor, updates = await self._exchange.local.wait_for_updates(request, cursor)
                self._check_credentials()
                blobs = tuple(
                    Blob(update.digest, len(update.packet), update.fragment, update.start)
                    for update in updates
                )
                packets = [update.packet for update in updates]
                await self._send(Reply(blobs=blobs), *packets)
        finally:
            if subscriptions.get(key) is self._stream:
                del subscriptions[key]

    async def _send_bodies(self, bodies: Sequence[bytes]) -> None:
        blobs = tuple(Blob(digest_of(body), len(body)) for body in bodies)
        await self._send(Reply(blobs=blobs), *bodies)

    async def _answer_fetch(self, request: FetchRequest) -> None:
        content = await self._exchange.local.read_file(request)
        if content is None:
            await self._send(Reply(reason=f"{short(self._exchange.me)} does not have it"))
            return
        blob = Blob(request.digest, len(content))
        await self._send(Reply(blobs=(blob,)), content)

    async def _receive_packet(self, fragment: FragmentId, num_bytes: int) -> bytes:
        max_bytes = self._exchange.local.max_bytes(fragment)
        return await self._framer.receive_body(self._stream, num_bytes, max_bytes)

    async def _send(self, reply: Reply, *bodies: Buffer) -> None:
        await self._framer.send(self._stream, reply, *bodies)
