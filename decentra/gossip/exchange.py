"""Requests between peers over byte streams: take deltas, send updates as soon as they are there,
send a file. Decides nothing about merges.

A stream carries one request at a time, and is used again. Frame: length of the header u32,
big-endian; header; the bodies whose lengths the header names. The header is the name of a request
or reply and its fields as canonical JSON. libp2p authenticates both sides; the first frame has the
sender's credentials. They are checked with each request, so a revocation also ends open streams.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Any, ClassVar, Protocol

from pydantic import Field

from decentra.errors import DecentraError, Refused, RejectedPayload, Unreachable
from decentra.ids import Buffer, Digest, FragmentId, PeerId, digest_of, short
from decentra.protocol import serialization
from decentra.protocol.bounds import Count, Many, PerExpert, PerFragment, Signed, Text
from decentra.protocol.messages import NO_DIGEST, NO_PEER, Stamp

MAX_HEADER_BYTES = 256 << 10
MAX_INTRODUCTION_BYTES = 8 << 10  # all that is read from a stranger
CHUNK_BYTES = 1 << 18
MAX_KEPT = 2  # updates of each fragment that a peer has in memory, and sends at a time
# at a time on a limited uplink: no silence that the other side would give up on
PACED_BYTES = 8 << 10
IDLE_S = 20.0  # longest silence inside a frame
BURST_S = 0.25  # a limited uplink may send what it carries in this time at once
RETRY_S = 1.0  # pause after a request or a job that failed
SHUN_S = 30.0  # a peer that could not be reached is not dialled again for this long


@dataclass(frozen=True, slots=True)
class Introduction:
    """First on each stream."""

    TAG: ClassVar[str] = "introduction"

    credentials: Signed


@dataclass(frozen=True, slots=True)
class DeltaHeader:
    """One fragment's delta in a ``Push``. Without tokens: nothing was trained since the last one."""

    fragment: FragmentId
    stamp: Stamp
    tokens: PerExpert[Count] = ()
    num_bytes: Count = 0
    is_reminder: bool = False


@dataclass(frozen=True, slots=True)
class Push:
    """Deltas for a reducer. ``to``: the host passes them on to this peer."""

    TAG: ClassVar[str] = "push"

    sender: PeerId
    deltas: PerFragment[DeltaHeader]
    to: PeerId = NO_PEER


@dataclass(frozen=True, slots=True)
class Subscribe:
    """The updates of these fragments from now on, each as soon as it is there. The stream has no
    other use.

    The first ones lead on from these weights, or come after these updates.
    """

    TAG: ClassVar[str] = "subscribe"

    fragments: PerFragment[tuple[FragmentId, Digest]]


@dataclass(frozen=True, slots=True)
class HandIn:
    """A peer's version of the model, for the host: a signed paper, and the sizes of its packets."""

    TAG: ClassVar[str] = "hand-in"

    version: Annotated[bytes, Field(max_length=MAX_HEADER_BYTES)]
    packets: PerFragment[tuple[FragmentId, Count]]


@dataclass(frozen=True, slots=True)
class ListVersions:
    """Asks the host for the signed descriptions of all peers' versions."""

    TAG: ClassVar[str] = "list-versions"


@dataclass(frozen=True, slots=True)
class Get:
    """A file, or weights that a fragment has or had lately. ``fragment``: for weights."""

    TAG: ClassVar[str] = "get"

    digest: Digest
    fragment: FragmentId = FragmentId("")  # noqa: RUF009


@dataclass(frozen=True, slots=True)
class Blob:
    """A body of a ``Reply``: an update of a fragment, which leads on from the weights ``start``, or
    a file.
    """

    digest: Digest
    num_bytes: Count
    fragment: FragmentId = FragmentId("")  # noqa: RUF009
    start: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class Reply:
    """``reason``: refused, or the reason why there is no more."""

    TAG: ClassVar[str] = "reply"

    is_refused: bool = False
    reason: Text = ""
    blobs: Many[Blob] = ()


_KINDS = serialization.classes_by_tag(
    Introduction, Push, Subscribe, HandIn, ListVersions, Get, Reply
)


@dataclass(frozen=True, slots=True)
class UpdateHeader:
    """An update of a fragment. ``start``: digest of the weights that it leads on from."""

    fragment: FragmentId
    start: Digest
    digest: Digest
    packet: bytes


class PeerStream(Protocol):
    """A byte stream to another peer, as asyncio has it."""

    reader: Any
    writer: Any

    def abort(self) -> None: ...


class Network(Protocol):
    """Streams to other peers."""

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[PeerStream, bool]:
        """A stream, and whether it is new. Raises Unreachable."""
        ...

    def give_back(self, peer: PeerId, line: PeerStream) -> None:
        """It is free for the next request."""
        ...


class LogCopy(Protocol):
    """Lines of the log that a peer keeps, for a host that loses its own.
    ``storage.log_store`` has more.
    """

    def append(self, lines: Sequence[bytes], *, first: int | None = None) -> None: ...
    def newest(self) -> tuple[int, list[bytes]]: ...
    def read(self, after: int, limit: int) -> list[bytes]: ...


class Local(Protocol):
    """This peer's answers to others."""

    def max_bytes(self, fragment: FragmentId) -> int:
        """Largest packet; 0 for a fragment that this peer does not have."""
        ...

    def check_sender(self, sender: PeerId, fragment: FragmentId) -> None:
        """Raises Refused unless this peer may send a delta of the fragment."""
        ...

    def take_delta(self, sender: PeerId, one: DeltaHeader, packet: bytes) -> None:
        """Raises Refused."""
        ...

    async def updates(self, want: Subscribe, after: int) -> tuple[int, Sequence[UpdateHeader]]:
        """Wait for wanted ones that came after number ``after``; 0: from the beginning. The number
        of the last one, and all.
        """
        ...

    def keep(self, updates: Sequence[UpdateHeader]) -> None:
        """They came."""
        ...

    async def file(self, get: Get) -> Buffer | None: ...

    async def take_version(
        self,
        peer: PeerId,
        token: str,
        version: bytes,
        packets: AsyncIterator[tuple[FragmentId, bytes]],
    ) -> None:
        """``token``: see ``Exchange.check``. ``packets`` come one after the other. Raises Refused."""
        ...

    def versions(self) -> Sequence[bytes]: ...


@contextmanager
def _aborted_on_error(peer: PeerId, line: PeerStream) -> Iterator[None]:
    """Ends the stream when anything goes wrong. Errors of the network become Unreachable."""
    try:
        yield
    except BaseException as error:
        line.abort()
        if isinstance(error, TimeoutError):
            raise Unreachable(f"{short(peer)} is too slow") from None
        if isinstance(error, OSError | asyncio.IncompleteReadError):
            raise Unreachable(f"{short(peer)} broke off ({type(error).__name__})") from None
        raise


@dataclass
class Exchange:
    """``up``: a limit to all uploads together."""

    me: PeerId
    network: Network
    credentials: Callable[[], bytes]
    # returns the id of the invite in a peer's credentials; raises Refused unless they hold
    check: Callable[[PeerId, bytes], str]
    addresses: Callable[[PeerId], Sequence[str]]
    host: Callable[[], PeerId] = lambda: NO_PEER  # passes deltas on
    up: Pacer | None = None
    local: Local = field(init=False)  # needed but for ``fetch``
    coming: set[Digest] = field(default_factory=set)  # updates of which a part is here
    sent_bytes: int = 0
    received_bytes: int = 0
    _shunned: dict[PeerId, float] = field(default_factory=dict)  # until when
    # streams with updates for others
    _wanted: dict[tuple[PeerId, frozenset[FragmentId]], PeerStream] = field(default_factory=dict)

    # ------------------------------------------------------------ asking

    async def push(self, peer: PeerId, deltas: Sequence[tuple[DeltaHeader, bytes]]) -> bool:
        """Bring deltas to their reducer, through the host where it cannot be reached; False then.
        Raises Unreachable, Refused.
        """
        if peer == self.me:
            for one, packet in deltas:
                self.local.take_delta(peer, one, packet)
            return True
        push, packets = (
            Push(self.me, tuple(one for one, _ in deltas)),
            [packet for _, packet in deltas],
        )
        try:
            await self._hand(peer, push, packets)
            return True
        except Unreachable as error:
            if (host := self.host()) not in (peer, self.me, NO_PEER):
                with suppress(Unreachable):
                    await self._hand(host, replace(push, to=peer), packets)
                    return False
            raise error from None

    async def _hand(self, peer: PeerId, push: Push, packets: Sequence[Buffer]) -> None:
        async with self._asking(peer) as line:
            await self._send(line, push, *packets)
            await self._reply(line, 3 * IDLE_S)

    async def follow(self, peer: PeerId, want: Subscribe) -> None:
        """Have updates kept as they come, until the stream breaks. Raises Unreachable, Refused,
        RejectedPayload.
        """
        wanted = {fragment for fragment, _ in want.fragments}
        async with self._asking(peer) as line:
            await self._send(line, want)
            while True:
                found: list[UpdateHeader] = []
                blobs = (await self._reply(line, None)).blobs
                if len(blobs) > MAX_KEPT * len(wanted):
                    raise RejectedPayload(
                        "size",
                        f"expected at most {MAX_KEPT * len(wanted)} updates at a time, "
                        f"got {len(blobs)}",
                        peer=peer,
                    )
                self.coming |= {blob.digest for blob in blobs}
                try:
                    for blob in blobs:
                        body = await self._body(
                            line, blob.num_bytes, self.local.max_bytes(blob.fragment)
                        )
                        if blob.fragment not in wanted or digest_of(body) != blob.digest:
                            raise RejectedPayload(
                                "digest",
                                f"{short(peer)} sent another update than it named",
                                peer=peer,
                            )
                        found.append(UpdateHeader(blob.fragment, blob.start, blob.digest, body))
                finally:
                    self.coming -= {blob.digest for blob in blobs}
                self.local.keep(found)

    async def hand_in(
        self, host: PeerId, version: bytes, packets: Mapping[FragmentId, bytes]
    ) -> None:
        """Raises Unreachable, Refused."""
        async with self._asking(host) as line:
            await self._send(
                line,
                HandIn(version, tuple((f, len(packet)) for f, packet in packets.items())),
                *packets.values(),
            )
            await self._reply(line, 3 * IDLE_S)

    async def list_versions(self, host: PeerId) -> list[bytes]:
        """Raises Unreachable, Refused."""
        async with self._asking(host) as line:
            await self._send(line, ListVersions())
            return [
                await self._body(line, blob.num_bytes, MAX_HEADER_BYTES)
                for blob in (await self._reply(line, IDLE_S)).blobs
            ]

    async def fetch(self, get: Get, max_bytes: int, sources: Sequence[PeerId] = ()) -> bytes:
        """A file from the first of these peers that has it, by default from the host. Raises
        Unreachable with the reasons of all.
        """
        reasons, now = [], asyncio.get_running_loop().time()
        for peer in sorted(
            sources or {self.host()} - {NO_PEER, self.me},
            key=lambda p: self._shunned.get(p, 0.0) > now,
        ):
            try:
                async with self._asking(peer) as line:
                    await self._send(line, get)
                    reply = await self._reply(line, IDLE_S)
                    bodies = [
                        await self._body(line, blob.num_bytes, max_bytes)
                        for blob in reply.blobs[:1]
                    ]
                if bodies and digest_of(bodies[0]) == get.digest:
                    return bodies[0]
                reasons.append(f"{short(peer)}: {reply.reason or 'sent other bytes'}")
            except (DecentraError, TimeoutError) as error:
                reasons.append(f"{short(peer)}: {error}")
        raise Unreachable(
            f"no peer gave {get.fragment or 'file'} {get.digest[:12]}: {'; '.join(reasons) or 'no source is known'}"
        )

    @asynccontextmanager
    async def _asking(self, peer: PeerId) -> AsyncIterator[PeerStream]:
        """A stream for one request: given back when that is answered, ended when anything goes
        wrong.
        """
        line = await self._open(peer)
        with _aborted_on_error(peer, line):
            yield line
        self.network.give_back(peer, line)

    async def _open(self, peer: PeerId) -> PeerStream:
        """Returns a stream on which this peer has shown its credentials. Raises Unreachable."""
        now = asyncio.get_running_loop().time()
        if self._shunned.get(peer, 0.0) > now:
            raise Unreachable(f"{short(peer)} did not answer a moment ago")
        try:
            line, is_new = await self.network.open(peer, self.addresses(peer))
        except Unreachable:
            self._shunned[peer] = now + SHUN_S
            raise
        self._shunned.pop(peer, None)
        if is_new:
            with _aborted_on_error(peer, line):
                await self._send(line, Introduction(self.credentials()))
        return line

    # ------------------------------------------------------------ answering

    async def serve(self, peer: PeerId, line: PeerStream) -> None:
        """Answer a peer's requests until it closes the stream, or breaks the rules."""
        try:
            credentials = await self._read(line, IDLE_S, MAX_INTRODUCTION_BYTES)
            if not isinstance(credentials, Introduction):
                return
            check = partial(self.check, peer, credentials.credentials)
            check()
            while not line.reader.at_eof():
                await self._answer(peer, line, await self._read(line, None), check)
        except DecentraError as error:
            with suppress(Exception):
                await self._send(line, Reply(True, str(error)[:500]))
        except (TimeoutError, OSError, asyncio.IncompleteReadError):
            pass
        finally:
            line.abort()

    async def _answer(
        self, peer: PeerId, line: PeerStream, request: Any, check: Callable[[], str]
    ) -> None:
        token = check()
        match request:
            case Push():
                if request.sender != peer and peer != self.host():
                    raise Refused("a peer brings its own deltas")
                if request.to not in (NO_PEER, self.me) and self.me != self.host():
                    raise Refused("only the host passes deltas on")
                await self._send(line, await self._take(line, request))
            case Subscribe():
                await self._send_updates(peer, line, request, check)
            case HandIn():
                await self._send(line, await self._take_version(peer, token, line, request))
            case ListVersions():
                credentials = self.local.versions()
                await self._send(
                    line,
                    Reply(blobs=tuple(Blob(digest_of(one), len(one)) for one in credentials)),
                    *credentials,
                )
            case Get():
                if (found := await self.local.file(request)) is None:
                    await self._send(line, Reply(reason=f"{short(self.me)} does not have it"))
                else:
                    await self._send(line, Reply(blobs=(Blob(request.digest, len(found)),)), found)
            case _:
                raise RejectedPayload("malformed", "expected a request", peer=peer)

    async def _send_updates(
        self, peer: PeerId, line: PeerStream, want: Subscribe, check: Callable[[], str]
    ) -> None:
        """Until the stream breaks, or the peer wants them on another one."""
        key, number = (peer, frozenset(fragment for fragment, _ in want.fragments)), 0
        if (before := self._wanted.get(key)) is not None:
            before.abort()
        self._wanted[key] = line
        try:
            while self._wanted.get(key) is line and not line.reader.at_eof():
                number, found = await self.local.updates(want, number)
                check()
                blobs = tuple(
                    Blob(one.digest, len(one.packet), one.fragment, one.start) for one in found
                )
                await self._send(line, Reply(blobs=blobs), *(one.packet for one in found))
        finally:
            if self._wanted.get(key) is line:
                del self._wanted[key]

    async def _take_version(
        self, peer: PeerId, token: str, line: PeerStream, request: HandIn
    ) -> Reply:
        packets = (
            (fragment, await self._body(line, num_bytes, self.local.max_bytes(fragment)))
            for fragment, num_bytes in request.packets
        )
        try:
            await self.local.take_version(peer, token, request.version, packets)
        except Refused as error:
            # the sender reads the reason only after it has written all
            async for _ in packets:
                pass
            return Reply(True, str(error))
        return Reply()

    async def _take(self, line: PeerStream, push: Push) -> Reply:
        """Each delta as soon as it has come. All are read, so that the stream can be used again."""
        reason = ""
        for one in push.deltas:
            packet = await self._body(line, one.num_bytes, self.local.max_bytes(one.fragment))
            try:
                self.local.check_sender(push.sender, one.fragment)
                if push.to not in (NO_PEER, self.me):
                    await self._hand(
                        push.to,
                        replace(push, to=NO_PEER, deltas=(one,)),
                        [packet] if packet else [],
                    )
                else:
                    self.local.take_delta(push.sender, one, packet)
            except (DecentraError, TimeoutError) as error:
                reason = str(error)[:500]
        return Reply(bool(reason), reason)

    # ------------------------------------------------------------ frames

    async def _send(self, line: PeerStream, message: Any, *bodies: Buffer) -> None:
        header = serialization.pack(message)
        parts: Sequence[Buffer] = (len(header).to_bytes(4, "big") + header, *bodies)
        if sum(map(len, parts)) <= CHUNK_BYTES:
            parts = (b"".join(parts),)
        for part in parts:
            view = memoryview(part).cast("B")
            step = CHUNK_BYTES if self.up is None else PACED_BYTES
            for start in range(0, len(view), step):
                chunk = view[start : start + step]
                if self.up is not None:
                    await self.up.take(len(chunk))
                line.writer.write(chunk)
                async with asyncio.timeout(IDLE_S):
                    await line.writer.drain()
                self.sent_bytes += len(chunk)

    async def _reply(self, line: PeerStream, timeout_s: float | None) -> Reply:
        reply = await self._read(line, timeout_s)
        if not isinstance(reply, Reply):
            raise RejectedPayload("malformed", "expected a reply")
        if reply.is_refused:
            raise Refused(reply.reason)
        return reply

    async def _read(
        self, line: PeerStream, timeout_s: float | None, max_bytes: int = MAX_HEADER_BYTES
    ) -> Any:
        """The next header."""
        async with asyncio.timeout(timeout_s):
            num_bytes = int.from_bytes(await line.reader.readexactly(4), "big")
            if num_bytes > max_bytes:
                raise RejectedPayload(
                    "size", f"a header has at most {max_bytes} bytes, got {num_bytes}"
                )
            return serialization.unpack(await line.reader.readexactly(num_bytes), _KINDS)

    async def _body(self, line: PeerStream, num_bytes: int, max_bytes: int) -> bytes:
        """Raises RejectedPayload before one that is too long is read."""
        if not 0 <= num_bytes <= max_bytes:
            raise RejectedPayload("size", f"expected at most {max_bytes} bytes, got {num_bytes}")
        parts, left = list[bytes](), num_bytes
        async with asyncio.timeout(IDLE_S) as idle:
            while left:
                if not (part := await line.reader.read(left)):
                    raise asyncio.IncompleteReadError(b"", left)
                parts.append(part)
                left -= len(part)
                self.received_bytes += len(part)
                if left:
                    idle.reschedule(asyncio.get_running_loop().time() + IDLE_S)
        return b"".join(parts)


class Pacer:
    """``await take(n)`` before sending ``n`` bytes. One queue, first come, first served."""

    def __init__(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self._free_at_s = 0.0

    async def take(self, num_bytes: int) -> None:
        """Wait until ``num_bytes`` may leave."""
        now = asyncio.get_running_loop().time()
        self._free_at_s = max(self._free_at_s, now - BURST_S) + num_bytes / self.bytes_per_s
        await asyncio.sleep(max(0.0, self._free_at_s - now))
