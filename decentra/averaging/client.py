"""The peer's side of the averaging service over gRPC. It checks the service's certificate and
signatures; it decides nothing about rounds.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
from google.protobuf.message import Message

from decentra.auth.credentials import (
    Command,
    Join,
    Ownership,
    Reach,
    TrustChain,
    pack_credentials,
    sign_statement,
)
from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.channel import PinnedChannel, open_link
from decentra.averaging.error_mapping import calling, ending_of
from decentra.averaging.frames import frames
from decentra.averaging.tunnel import Tunnel
from decentra.config import Manifest
from decentra.errors import (
    DecentraError,
    Expired,
    NotAdmitted,
    Refused,
    RejectedPayload,
    Unreachable,
)
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log
from decentra.protocol.log import RunSummary
from decentra.protocol.messages import Hello, PeerMessage, PeerProgress, Role, SwarmView
from decentra.protocol.views import merge_views
from decentra.transport import limits
from decentra.transport.protobuf import dump, parse

CLOSE_S = 1.0


class GrpcSession:
    """One open stream; a ``Session`` of peer/session.py."""

    def __init__(self, link: PinnedChannel, call: Any) -> None:
        self._link, self._call = link, call
        self._reading: asyncio.Task[bytes | None] | None = None

    async def send(self, *messages: PeerMessage) -> None:
        """Raises Unreachable when the stream broke or is stuck, Refused when the service ended it
        on purpose.
        """
        for frame in frames(messages, limits.MAX_FRAME_BYTES // 2):
            await self._write(frame)

    async def messages(self) -> AsyncIterator[Any]:
        """For one reader; ends when the service closes in peace. Raises Unreachable, Refused and
        IntegrityError.
        """
        while (data := await self._read()) is not None:
            for message in self._link.open(data):
                yield message

    async def close(self) -> None:
        """End the stream; what was sent before is given a moment to arrive."""
        with suppress(DecentraError, TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                with calling(self._link.address, self._call):
                    await self._call.done_writing()
                while await self._read() is not None:
                    pass
        self._call.cancel()
        if self._reading is not None:
            await asyncio.gather(self._reading, return_exceptions=True)
        await self._link.channel.close()

    async def _greet(self, hello: bytes) -> None:
        try:
            async with asyncio.timeout(rpc.CALL_S):
                with calling(self._link.address, self._call):
                    if rpc.OPEN_KEY not in dict(await self._call.initial_metadata()):
                        raise await ending_of(self._call, self._link.address)
                await self._write(dump(pb.Frame(hello=hello)))
        except TimeoutError:
            raise Unreachable(
                f"the averaging service at {self._link.address} did not answer the hello in time"
            ) from None
        # its answer: a refusal, or the first frame of ``messages``
        self._reading = asyncio.create_task(self._read_one())
        if not (await asyncio.wait([self._reading], timeout=2 * rpc.CALL_S))[0]:
            raise Unreachable(
                f"the averaging service at {self._link.address} took the hello and says nothing"
            )
        if (error := self._reading.exception()) is not None:
            raise error

    async def _write(self, frame: bytes) -> None:
        try:
            async with asyncio.timeout(rpc.CALL_S):
                with calling(self._link.address, self._call):
                    await self._call.write(frame)
        except Unreachable as error:  # gRPC may know no more here than that it could not write; the call's own status says why
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    raise await ending_of(self._call, self._link.address) from None
            raise error from None
        except TimeoutError:
            self._call.cancel()
            raise Unreachable(
                f"the service at {self._link.address} took no message for {rpc.CALL_S:.0f} s"
            ) from None

    async def _read(self) -> bytes | None:
        """The next frame, None at the end. The caller may be cancelled, and gRPC would end the
        stream with it: so a task reads.
        """
        reading = self._reading = self._reading or asyncio.create_task(self._read_one())
        await asyncio.wait([reading])
        self._reading = None
        return reading.result()

    async def _read_one(self) -> bytes | None:
        with calling(self._link.address, self._call):
            data = await self._call.read()
            return None if data is grpc.aio.EOF else bytes(data)


class AveragingClient:
    """An ``AveragingService`` of peer/session.py. Without ``key`` it can only read.
    ``credentials`` of an earlier join may be handed in.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        trust: TrustChain,
        *,
        key: Keypair | None = None,
        token: bytes = b"",
        credentials: bytes = b"",
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.addresses = tuple(addresses)  # a service there has to show the run's certificate
        # what this peer shows at every door; empty before ``join``
        self.credentials = credentials
        self._trust, self._key, self._token, self._wall = trust, key, token, wall
        self._ownership = b"" if key is None else sign_statement(key, trust.run_id, Ownership())
        self._link: PinnedChannel | None = None
        self._session: GrpcSession | None = None
        self._lock = asyncio.Lock()

    @property
    def is_attached(self) -> bool:
        """Whether the last stream that was opened is still open."""
        return self._session is not None and not self._session._call.done()

    async def describe(self) -> tuple[Manifest, PinnedChannel]:
        """The run's manifest, and the way to its service, both checked against the run key. Raises
        what ``open_link`` raises, and Refused.
        """
        async with self._using() as link:
            reply = parse(
                pb.DescribeReply, await link.call("Describe", dump(pb.Empty()), self._credentials)
            )
            if not reply.manifest:
                raise Refused(
                    f"{link.address} shows the manifest to invited peers only; use an invite with a token"
                )
            return self._trust.check_manifest(reply.manifest), link

    async def join(
        self, role: Role, process: str, name: str, *, is_returning: bool = False
    ) -> None:
        """Ask to be admitted; keeps the credentials. ``process`` differs each time the peer
        starts. Raises Refused, Unreachable.
        """
        async with self._using() as link:
            signed = link.seal(self._key, Join(role, process, name, self._token, is_returning))
            reply = parse(pb.JoinReply, await link.call("Join", signed, self._credentials))
            credentials = pack_credentials(link.signed_certificate, reply.admission)
            self._trust.check_credentials(credentials)
        self.credentials = credentials

    async def attend(self, hello: Hello) -> GrpcSession:
        """Open the stream; on return the service has taken the hello. Raises Refused, Unreachable,
        IntegrityError.

        Joins first where that is needed: a service that took over from a copy may not know this
        peer.
        """
        try:
            return await self._attend(hello)
        except NotAdmitted:
            await self.join(hello.role, hello.process, hello.name)
        return await self._attend(hello)

    async def _attend(self, hello: Hello) -> GrpcSession:
        # A link of its own: a stream must not die because some other call found the service slow.
        link = await self._open()
        call = rpc.multicallable(link.channel, "Attend")(metadata=self._credentials)
        session = GrpcSession(link, call)
        try:
            await session._greet(link.seal(self._key, hello))
        except BaseException:
            call.cancel()
            await asyncio.shield(link.channel.close())
            raise
        self._session = session
        return session

    async def restore(self, lines: Sequence[bytes]) -> int:
        """Give lines of the log to a service that has an older copy. Returns the number of its
        newest entry. Raises Refused, Unreachable, IntegrityError.
        """
        async with self._using() as link:
            return parse(
                pb.LogPosition,
                await link.call("Restore", dump(pb.Frame(lines=lines)), self._credentials),
            ).number

    async def status(self, *, with_figures: bool = True) -> tuple[SwarmView, RunSummary]:
        """The peers, and counts, as the service sees them; see ``Service.status``. Raises Refused,
        Unreachable, IntegrityError.
        """
        messages = await self._read(
            "ReadStatus", pb.StatusRequest(without_figures=not with_figures)
        )
        views = [message for message in messages if isinstance(message, SwarmView)]
        if not views or not isinstance(messages[-1], RunSummary):
            raise RejectedPayload(
                "malformed", "expected peers and counts", peer="the averaging service"
            )
        return merge_views(views), messages[-1]

    async def progress(self) -> list[PeerProgress]:
        """Each peer's steps and losses over time. Raises Refused, Unreachable, RejectedPayload."""
        messages = await self._read("ReadProgress", pb.Empty())
        return [message for message in messages if isinstance(message, PeerProgress)]

    async def log(self, after: int = 0, limit: int = 1000) -> list[bytes]:
        """At most ``limit`` lines of the log after number ``after`` (0: from the first). Raises
        Refused, Unreachable, IntegrityError.
        """
        found = await self._read("ReadLog", pb.LogRequest(after=after, limit=limit))
        return [line for one in found if isinstance(one, log.SignedEntries) for line in one.lines]

    async def _read(self, name: str, request: Message) -> list[Any]:
        async with self._using() as link:
            return await link.read(name, dump(request), self._credentials)

    async def command(self, run_key: Keypair, kind: str, argument: str = "") -> str:
        """Give an order of the organiser, see ``Service.command``, and return what was done. Raises
        Refused.
        """
        async with self._using() as link:
            return parse(
                pb.CommandReply,
                await link.call("Command", link.seal(run_key, Command(kind, argument))),
            ).answer

    async def open_tunnel(self) -> Tunnel:
        """A byte stream to the host's storage peer. Raises Refused, Unreachable."""
        async with self._using() as link:
            call = rpc.multicallable(link.channel, "Tunnel")(metadata=self._credentials)
            try:
                # it waits while the link has too many streams; a new link has none
                async with asyncio.timeout(rpc.WRITE_S + rpc.CALL_S):
                    with calling(link.address, call):
                        await call.write(dump(pb.Frame(hello=link.seal(self._key, Reach()))))
            except TimeoutError:
                raise Unreachable(f"the host at {link.address} opened no tunnel in time") from None
            return Tunnel(call.read, call.write, call.cancel)

    async def close(self) -> None:
        """Close the connection used for single calls; sessions are closed by their owners."""
        link, self._link = self._link, None
        if link is not None:
            await link.channel.close()

    @asynccontextmanager
    async def _using(self) -> AsyncIterator[PinnedChannel]:
        """The link for single calls, opened when needed and dropped once it turned out dead."""
        async with self._lock:
            link = self._link = self._link or await self._open()
        try:
            yield link
        except (
            Unreachable,
            Expired,
        ):  # a restarted service may have another certificate, and a clock may have been set
            if self._link is link:
                await self.close()
            raise

    async def _open(self) -> PinnedChannel:
        """A new link. The address that answered last is tried first from then on: a machine that is
        gone costs its whole deadline.
        """
        link = await open_link(self.addresses, self._trust, self._wall)
        self.addresses = (link.address, *(one for one in self.addresses if one != link.address))
        return link

    @property
    def _credentials(self) -> rpc.Metadata:
        return rpc.metadata_of(self.credentials, self._token, self._ownership)
