"""The gRPC client that peers use to call the averaging service, which coordinates a run.

The service runs on the host. A peer joins with the token from its invite, receives signed
credentials, and then opens a long-lived stream (`GrpcSession`) whose first message is a `Hello`.
Transfers, status queries and admin commands are separate calls.
"""

import asyncio
import time
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import Message

from decentra.averaging import rpc
from decentra.averaging.channel import FRAME_S, PinnedChannel, Pipes, open_channel
from decentra.averaging.error_mapping import client_errors, get_call_error
from decentra.averaging.frames import pack_frames, parse_service_frame
from decentra.averaging.proxy_pipes import ProxyPipes
from decentra.config.manifest import Manifest
from decentra.config.resolve import resolve
from decentra.errors import (
    DecentraError,
    Expired,
    NotAdmitted,
    Refused,
    RejectedPayload,
    Unreachable,
)
from decentra.ids import Buffer
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import serialization, timing
from decentra.protocol.auth.credentials import (
    Command,
    Join,
    Ownership,
    TrustChain,
    pack_credentials,
    sign_statement,
)
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.coordination.views import merge_views
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.log_encoding import SignedEntries
from decentra.protocol.messages import (
    NO_TERM,
    Diagnostics,
    Hello,
    PeerMessage,
    Role,
    SwarmView,
    Term,
)
from decentra.protocol.requests import (
    MAX_OPEN_UPLOADS,
    ChunkCallback,
    GetBlob,
    PutDeltas,
    PutLog,
    PutUpdates,
)
from decentra.protocol.run_state import RunState
from decentra.runtime.transport import limits
from decentra.runtime.transport.protobuf import dump, parse

MAX_ADDRESSES = 12


class GrpcSession:
    """A peer's long-lived stream to the service, opened by `AveragingClient.connect`.

    Its methods raise `Unreachable` if the stream breaks or stalls, and `Refused` if the service
    deliberately closes it.
    """

    def __init__(self, pinned: PinnedChannel, call: Any) -> None:
        self._pinned = pinned
        self._address = pinned.address
        self._call = call
        self._pending_read: asyncio.Task[bytes | None] | None = None

    async def send_hello(self, signed_hello: bytes) -> None:
        """Sends the first frame, and waits until the service accepts or refuses it."""
        try:
            async with asyncio.timeout(timing.CALL_S):
                with client_errors(self._address, self._call):
                    metadata = dict(await self._call.initial_metadata())
                    if rpc.OPEN_KEY not in metadata:
                        raise await get_call_error(self._call, self._address)
                await self._write(dump(pb.Frame(hello=signed_hello)))
        except TimeoutError:
            raise Unreachable(
                f"the averaging service at {self._address} timed out during the handshake"
            ) from None

        # The response is either a refusal or the first frame that `messages` will yield.
        first_read = self._start_read()
        await asyncio.wait([first_read], timeout=FRAME_S)
        if not first_read.done():
            raise Unreachable(
                f"the averaging service at {self._address} did not reply to the handshake"
            )
        error = first_read.exception()
        if error is not None:
            raise error

    async def send(self, *messages: PeerMessage) -> None:
        """Sends messages to the service, in as few frames as possible."""
        for frame in pack_frames(messages, max_bytes=limits.MAX_FRAME_BYTES // 2):
            await self._write(frame)

    async def messages(self) -> AsyncIterator[Any]:
        """Yields the service's messages until the stream closes. Only one task may read at a time.

        Raises:
            RejectedPayload: A frame is malformed.
        """
        while (frame := await self._read()) is not None:
            for message in parse_service_frame(frame):
                yield message

    async def close(self) -> None:
        """Closes the stream after briefly waiting for sent messages to be delivered."""
        with suppress(DecentraError, TimeoutError):
            async with asyncio.timeout(timing.RETRY_S):
                with client_errors(self._address, self._call):
                    await self._call.done_writing()
                while await self._read() is not None:
                    pass
        self._call.cancel()
        if self._pending_read is not None:
            await asyncio.gather(self._pending_read, return_exceptions=True)
        await self._pinned.channel.close()

    async def _write(self, frame: bytes) -> None:
        try:
            async with asyncio.timeout(timing.CALL_S):
                with client_errors(self._address, self._call):
                    await self._call.write(frame)
        except Unreachable as error:
            # gRPC may only report that the write failed. The call's status has the reason.
            with suppress(TimeoutError):
                async with asyncio.timeout(timing.RETRY_S):
                    raise await get_call_error(self._call, self._address) from None
            raise error from None
        except TimeoutError:
            self._call.cancel()
            raise Unreachable(
                f"the service at {self._address} accepted no message for {timing.CALL_S:.0f} s"
            ) from None

    async def _read(self) -> bytes | None:
        """Returns the next frame, or None at the end of the stream."""
        read = self._start_read()
        await asyncio.wait([read])
        self._pending_read = None
        return read.result()

    def _start_read(self) -> asyncio.Task[bytes | None]:
        # Cancelling a read makes gRPC close the stream, so each read runs in a separate task.
        if self._pending_read is None:
            self._pending_read = asyncio.create_task(self._read_from_call())
        return self._pending_read

    async def _read_from_call(self) -> bytes | None:
        with client_errors(self._address, self._call):
            data = await self._call.read()
        return None if data is grpc.aio.EOF else bytes(data)


@dataclass(frozen=True)
class RunStatus:
    """The status of a run, as obtained by a client such as `decentra status`.

    Attributes:
        manifest: The run's verified manifest.
        state: The state derived from the verified run log.
        swarm: The run's peers, as last known to the queried host or peer.
        diagnostics: Additional status information, which only a running host provides.
        view_of: If the host is unreachable, the name of the peer that was queried instead.
        entries: The signed entries that `state` results from, starting with a snapshot. Empty if
            the state is not from a host or a peer that is online.
    """

    manifest: Manifest
    state: RunState
    swarm: SwarmView
    diagnostics: Diagnostics = field(default_factory=Diagnostics)
    view_of: str | None = None
    entries: Sequence[bytes] = ()


class AveragingClient:
    """A client for one run's averaging service that connects on demand.

    Every call may raise the same errors as `open_channel`, or `Refused` if the service rejects it.

    Args:
        addresses: Candidate addresses of the service, as `host:port` or relayed addresses. The
            server must present the run's certificate.
        trust: Verifies the service's certificate and signatures.
        key: This peer's identity. Without it the client cannot join.
        token: The token of the peer's invite.
        credentials: The credentials from an earlier `join`.
        pipes: The tunnels to hosts behind a relay. They are closed together with the client.
        wall_clock: Returns this machine's Unix time.

    Attributes:
        addresses: The candidate addresses, starting with the one that responded most recently.
        credentials: The credentials that this peer presents to the service and to other peers.
            Empty before `join`.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        trust: TrustChain,
        *,
        key: Keypair | None = None,
        token: bytes = b"",
        credentials: bytes = b"",
        pipes: Pipes | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.addresses = tuple(addresses)
        self.credentials = credentials
        self._trust = trust
        self._key = key
        self._token = token
        self._pipes = pipes
        self._proxy_pipes = ProxyPipes()
        self._wall_clock = wall_clock
        self._term = NO_TERM
        self._ownership = b"" if key is None else sign_statement(key, trust.run_id, Ownership())
        self._pinned: PinnedChannel | None = None  # shared by all calls but `connect`
        self._connect_lock = asyncio.Lock()
        # The host reads one packet upload at a time, so interleaved uploads would block the
        # connection. The next one may begin before the host has answered.
        self._packets_lock = asyncio.Lock()
        self._open_uploads = asyncio.Semaphore(MAX_OPEN_UPLOADS)

    async def describe(self) -> tuple[Manifest, PinnedChannel]:
        """Returns the run's manifest and the channel to its service, both verified."""
        async with self._shared_channel() as pinned:
            data = await pinned.call("Describe", dump(pb.Empty()), self._metadata)
            reply = parse(pb.DescribeReply, data)
            if not reply.manifest:
                raise Refused(
                    f"{pinned.address} serves the manifest to invited peers only; use an invite "
                    "with a token"
                )
            return self._trust.check_manifest(reply.manifest), pinned

    async def join(self, role: Role, process: str, name: str) -> None:
        """Joins the run, and stores the issued credentials in `credentials`.

        Args:
            role: The requested role.
            process: An id that differs each time the peer starts.
            name: The requested display name.
        """
        request = Join(role, process, name, token=self._token)
        async with self._shared_channel() as pinned:
            signed_request = pinned.sign_with_expiry(self._key, request)
            data = await pinned.call("Join", signed_request, self._metadata)
            admission = parse(pb.JoinReply, data).admission
            credentials = pack_credentials(pinned.signed_certificate, admission)
            self._trust.check_credentials(credentials)
        self.credentials = credentials

    async def check_join(self, role: Role, name: str) -> None:
        """Raises the error that `join` would currently raise, without using up the invite."""
        request = Join(role, "dry-run", name, token=self._token, is_dry_run=True)
        async with self._shared_channel() as pinned:
            await pinned.call("Join", pinned.sign_with_expiry(self._key, request), self._metadata)

    async def update_term(self, term: Term, addresses: Sequence[str]) -> None:
        """Records a verified term, so that the client no longer connects to replaced hosts.

        Args:
            term: The verified term, which identifies one process of one host.
            addresses: The addresses of that term's service. New addresses are tried first.
        """
        new_addresses = [address for address in addresses if address not in self.addresses]
        self.addresses = (*new_addresses, *self.addresses)[:MAX_ADDRESSES]
        self._term = max(self._term, term)
        if self._pinned is not None and self._pinned.certificate.host < self._term.host:
            await self.close_channel()

    async def connect(self, hello: Hello) -> GrpcSession:
        """Opens the peer's stream, and returns once the service has accepted the hello.

        The client rejoins if necessary, because a restarted or new host may have no record of this
        peer.
        """
        try:
            return await self._open_session(hello)
        except NotAdmitted:
            await self.join(hello.role, hello.process, hello.name)
        return await self._open_session(hello)

    async def _open_session(self, hello: Hello) -> GrpcSession:
        # The stream uses a dedicated channel, because the shared channel is closed when a call
        # times out.
        pinned = await self._open_channel()
        if self._pinned is not None and self._pinned.certificate != pinned.certificate:
            await self.close_channel()
        call = rpc.multicallable(pinned.channel, "Connect")(metadata=self._metadata)
        session = GrpcSession(pinned, call)
        try:
            with pinned.keepalive.during_transfer(self._metadata, is_upload=False):
                await session.send_hello(pinned.sign_with_expiry(self._key, hello))
        except BaseException:
            call.cancel()
            await asyncio.shield(pinned.channel.close())
            raise
        return session

    async def get_blob(self, request: GetBlob, on_chunk: ChunkCallback) -> None:
        """Downloads a blob from the host in chunks. The caller is responsible for timeouts."""
        frame = pb.Frame(messages=[serialization.pack(request)])
        async with self._shared_channel() as pinned:
            invoke = rpc.multicallable(pinned.channel, "GetBlob")
            call = invoke(dump(frame), metadata=self._metadata)
            try:
                with (
                    pinned.keepalive.during_transfer(self._metadata, is_upload=False),
                    client_errors(pinned.address, call),
                ):
                    while (data := await call.read()) is not grpc.aio.EOF:
                        pinned.keepalive.monitor.record_activity()
                        on_chunk(parse(pb.Frame, data).data)
            finally:
                call.cancel()

    async def upload(
        self, request: PutDeltas | PutUpdates | PutLog, chunks: AsyncIterable[Buffer]
    ) -> None:
        """Sends packets to the host, and returns once it has accepted them.

        There is no overall timeout. The host aborts an idle upload, and `KeepAlive` detects a
        host that has disconnected.

        Args:
            request: The header that describes the packets.
            chunks: The packet data. A chunk must not span two packets.
        """

        sending = AsyncExitStack()

        async def frames() -> AsyncIterator[bytes]:
            yield dump(pb.Frame(messages=[serialization.pack(request)]))
            async for chunk in chunks:
                yield dump(pb.Frame(data=bytes(chunk)))
            await sending.aclose()

        async with AsyncExitStack() as stack:
            if not isinstance(request, PutLog):
                await stack.enter_async_context(self._open_uploads)
                await sending.enter_async_context(self._packets_lock)
                stack.push_async_exit(sending)
            pinned = await stack.enter_async_context(self._shared_channel())
            invoke = rpc.multicallable(pinned.channel, "Upload")
            with pinned.keepalive.during_transfer(self._metadata, is_upload=True):
                call = invoke(frames(), metadata=self._metadata)
                with client_errors(pinned.address, call):
                    await call

    async def status(self, manifest: Manifest, *, with_counters: bool = True) -> RunStatus:
        """Returns the run's status as reported by the service.

        Args:
            manifest: The run's manifest.
            with_counters: Whether to include the losses, step counts and addresses that peers
                report.

        Raises:
            IntegrityError: The log is not signed by the run's service.
        """
        request = pb.StatusRequest(without_figures=not with_counters)
        messages = await self._read("ReadStatus", request)
        signed_log = SignedLog(resolve(manifest), self._trust)
        signed_log.extend(_extract_entries(messages))
        views = [message for message in messages if isinstance(message, SwarmView)]
        if not views or not signed_log.tail or not isinstance(messages[-1], Diagnostics):
            detail = "the status reply is missing the log, the peer list or the diagnostics"
            raise RejectedPayload("malformed", detail, peer="the averaging service")
        return RunStatus(
            manifest,
            signed_log.state,
            merge_views(views),
            messages[-1],
            entries=tuple(signed_log.tail),
        )

    async def evaluations(self) -> list[PeerEvaluation]:
        """Returns the losses that the trainers have reported, oldest first for each trainer."""
        messages = await self._read("ReadProgress", pb.Empty())
        return [message for message in messages if isinstance(message, PeerEvaluation)]

    async def log(self, after: int = 0, limit: int = 1000) -> list[bytes]:
        """Returns at most `limit` signed log entries, starting with number `after + 1`."""
        return _extract_entries(
            await self._read("ReadLog", pb.LogRequest(after=after, limit=limit))
        )

    async def command(self, run_key: Keypair, kind: str, argument: str = "") -> str:
        """Sends an admin command from the organiser, and returns the service's response.

        There is no timeout, because a rollback can take arbitrarily long. Keepalive pings detect a
        host that has disconnected.

        Args:
            run_key: The organiser's key, which signs the command.
            kind: The name of the command, such as "stop" or "revoke".
            argument: The command's argument, such as the peer to revoke.
        """
        async with self._shared_channel() as pinned:
            request = pinned.sign_with_expiry(run_key, Command(kind, argument))
            data = await pinned.call("Command", request, timeout_s=None)
        return parse(pb.CommandReply, data).answer

    async def close(self) -> None:
        """Closes the shared channel and the pipes. Sessions must be closed separately."""
        try:
            await self.close_channel()
        finally:
            await self._proxy_pipes.close()
            if self._pipes is not None:
                await self._pipes.close()

    async def close_channel(self) -> None:
        """Closes the shared channel. The next call opens a new one."""
        pinned = self._pinned
        self._pinned = None
        if pinned is not None:
            await pinned.channel.close()

    async def _read(self, method: str, request: Message) -> list[Any]:
        async with self._shared_channel() as pinned:
            return await pinned.read(method, dump(request), self._metadata)

    @asynccontextmanager
    async def _shared_channel(self) -> AsyncIterator[PinnedChannel]:
        """Yields the shared channel, opening it on demand and closing it if it turns out stale."""
        async with self._connect_lock:
            if self._pinned is None or self._pinned.keepalive.has_closed_channel:
                self._pinned = await self._open_channel()
            pinned = self._pinned
        try:
            yield pinned
        except Unreachable, Expired:
            # A restarted service may have a new certificate, or the clock offset may have changed.
            if self._pinned is pinned:
                await self.close_channel()
            raise

    async def _open_channel(self) -> PinnedChannel:
        pinned = await open_channel(
            self.addresses,
            self._trust,
            self._wall_clock,
            self._pipes,
            self._proxy_pipes,
            self._term,
        )
        # Try this address first next time, because each dead address costs a full timeout.
        others = [address for address in self.addresses if address != pinned.address]
        self.addresses = (pinned.address, *others)
        return pinned

    @property
    def _metadata(self) -> rpc.Metadata:
        return rpc.make_metadata(self.credentials, self._token, self._ownership)


def _extract_entries(messages: Sequence[Any]) -> list[bytes]:
    batches = [message for message in messages if isinstance(message, SignedEntries)]
    return [signed for batch in batches for signed in batch.entries]
