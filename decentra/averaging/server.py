"""The averaging service's gRPC server. It authenticates and parses calls for `Service`.

This module is the averaging service's transport layer. It serves peers, the organiser, and readers
(read-only clients such as `decentra status`).

Terms:
- run key: the organiser's signing key.
- frame: one gRPC message, which carries protocol messages or a chunk of data.
"""

import asyncio
import socket
import traceback
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet

import grpc
from google.protobuf.message import Message

from decentra.averaging import rpc
from decentra.averaging.access_control import AccessControl
from decentra.averaging.calls import Call
from decentra.averaging.error_mapping import server_errors
from decentra.averaging.frames import UPLOADS_BY_TAG, pack_frames, parse_peer_frame
from decentra.averaging.keepalive import answer_keepalive
from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.averaging.tls import ServerTls
from decentra.errors import (
    ConfigError,
    HostBusy,
    PortTaken,
    Refused,
    RejectedPayload,
    Revoked,
    Unreachable,
)
from decentra.ids import Buffer, PeerId, Principal
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import serialization, timing
from decentra.protocol.auth.credentials import Admission, Command, Join, TrustChain, sign_statement
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import MAX_BATCH_BYTES
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.views import split_view
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.log_encoding import SignedEntries, parse_link, without_signature
from decentra.protocol.messages import Hello, Rejected
from decentra.protocol.requests import MAX_OPEN_UPLOADS, GetBlob, PutLog
from decentra.runtime.transport import limits
from decentra.runtime.transport.hostnames import LOOPBACK, join_address, split_address
from decentra.runtime.transport.listener import Listener, bind
from decentra.runtime.transport.protobuf import dump, parse
from decentra.runtime.transport.transfer_queue import TransferQueue

MAX_LOGGED_ANSWER_CHARS = 1000
MAX_MALFORMED_FRAMES = 20  # Per stream. The stream is closed when it reaches this limit.
# Concurrent uploads per peer: its packets and its log. After a reconnect, all of them may also
# still be open on the old connection.
MAX_UPLOADS = 2 * (MAX_OPEN_UPLOADS + 1)
# The log is read in pages, which are limited both in entries and in bytes.
ENTRIES_PER_PAGE = 256
PAGE_BYTES = 512 << 10

UnaryHandler = Callable[[bytes, Call], Awaitable[Message]]
ReadingHandler = Callable[[bytes], AsyncIterator[list[Any]]]
StreamingHandler = Callable[[Call], Coroutine[Any, Any, bytes | None]]


@dataclass(frozen=True)
class ServiceIdentity:
    """The keys and certificates that authenticate a run's service.

    Attributes:
        chain: Verifies signatures against the run key.
        signed_manifest: The manifest, signed by the run key.
        signed_certificate: The certificate for the two keys below, signed by the run key.
        service_key: Signs the peers' credentials and the log.
        tls: The key and the certificate for TLS.
    """

    chain: TrustChain
    signed_manifest: bytes
    signed_certificate: bytes
    service_key: Keypair
    tls: ServerTls

    def check(self) -> None:
        """Raises `ConfigError` unless the certificate is valid and matches these keys."""
        try:
            certificate = self.chain.check_certificate(self.signed_certificate)
        except Refused as error:
            raise ConfigError(str(error)) from None
        names_service_key = certificate.service_public == self.service_key.public
        names_tls_key = certificate.tls_fingerprint == self.tls.fingerprint
        if not (names_service_key and names_tls_key):
            raise ConfigError(
                "the service's certificate does not match its keys; "
                "start the host on the machine that has run.key, which creates a new certificate"
            )


class Evaluations(Protocol):
    """The losses that the trainers have reported."""

    def read(self) -> Sequence[PeerEvaluation]:
        """Returns all evaluations, oldest first for each trainer."""
        ...

    def newest(self) -> tuple[PeerEvaluation, ...]:
        """Returns each trainer's most recent evaluation."""
        ...


class AveragingServer:
    """Serves the calls of `averaging.proto` for one run.

    Args:
        identity: The service's keys and certificate.
        service: The service that processes the calls and writes the log.
        evaluations: The reported losses, which are served to clients that read the run.
    """

    def __init__(
        self, identity: ServiceIdentity, service: Service, evaluations: Evaluations
    ) -> None:
        self.identity = identity
        self.service = service
        self._evaluations = evaluations
        self._trust = service.trust
        self._frame_cache = _FrameCache()
        self._log_transfers = TransferQueue(timing.transfer_s)
        self._reader_transfers = TransferQueue(timing.transfer_s)
        self._uploads = Counter[PeerId]()
        self._handler_tasks: WeakSet[Any] = WeakSet()

    async def start(self, listen: str) -> int:
        """Starts listening on `host:port`, and returns the port. Port 0 selects a free port.

        Raises:
            PortTaken: The port is in use, or the address is not this machine's.
            ConfigError: The address is malformed, or the identity is inconsistent.
        """
        self.identity.check()
        try:
            listen_sockets = bind(*split_address(listen))
        except OSError:
            reason = "the port is in use, or it is not this machine's address"
            raise PortTaken(f"cannot listen on {listen}: {reason}; see --service-port") from None
        port: int = listen_sockets.getsockname()[1]

        # There is no global limit on concurrent calls, because an unauthenticated client could
        # exhaust it and lock the organiser out.
        self._grpc_server = grpc.aio.server(options=rpc.SERVER_OPTIONS)
        self._grpc_server.add_generic_rpc_handlers((self._handlers(),))
        tls = self.identity.tls
        credentials = grpc.ssl_server_credentials([(tls.key_pem, tls.certificate_pem)])
        server_port = self._grpc_server.add_secure_port(join_address(LOOPBACK, 0), credentials)
        await self._grpc_server.start()

        self._listener = Listener(
            [listen_sockets],
            server_port,
            max_unauthenticated=rpc.MAX_UNAUTHENTICATED,
            closes_when_idle=True,
        )
        self._access = AccessControl(
            self._trust,
            self.service.wall_clock,
            self._listener,
            self.service.host,
            self.service.coordinator.state,
            self.service.has_quota,
        )
        self.service.on_revoked = self._access.end_revoked
        self.service.events.emit(
            "service-listening", address=listen, port=port, run=self._trust.run_id
        )
        return port

    def accept(self, caller: socket.socket, address: str) -> None:
        """Accepts a connection that did not arrive on the listening port. See `Listener.accept`."""
        self._listener.accept(caller, address)

    async def close(self) -> None:
        """Stops listening and closes all streams. Peers reconnect when the service is back."""
        self._listener.stop_accepting()
        await self._grpc_server.stop(timing.TICK_S)
        await self._listener.close()
        # gRPC prints a traceback for each handler that outlives the event loop.
        if self._handler_tasks:
            await asyncio.wait(self._handler_tasks, timeout=timing.RETRY_S)

    # ---------------------------------------------------------------- Dispatch

    def _handlers(self) -> rpc.Handlers:
        by_method = {
            "Describe": self._unary(self._describe),
            "Join": self._unary(self._join),
            "Command": self._unary(self._command),
            "Connect": self._streaming(self._connect),
            "GetBlob": self._streaming(self._get_blob),
            "Upload": self._streaming(self._upload),
            "KeepAlive": self._streaming(self._keep_alive),
            "ReadLog": self._reading(self._read_log),
            "ReadStatus": self._reading(self._read_status),
            "ReadProgress": self._reading(self._read_progress),
        }
        return rpc.Handlers(by_method, unknown=self._streaming(self._unknown_method))

    def _unary(self, handler: UnaryHandler) -> Any:
        async def answer(call: Call) -> bytes:
            return dump(await handler(await _read_only_request(call), call))

        return self._streaming(answer, disconnect_reply=b"")

    def _reading(self, handler: ReadingHandler) -> Any:
        """Wraps a handler that streams information about the run to a reader.

        Readers wait in a queue. To bound memory, a response is built only when its reader is
        served.
        """

        async def answer(call: Call) -> None:
            self._access.check_reader(call.metadata)
            request = await _read_only_request(call)
            async with self._reader_transfers.take(self._get_principal(call)) as transfer:
                async for messages in handler(request):
                    for frame in pack_frames(messages):
                        transfer.num_transferred_bytes += len(frame)
                        await call.write(frame)

        return self._streaming(answer)

    def _streaming(self, handler: StreamingHandler, disconnect_reply: bytes | None = None) -> Any:
        async def serve(_requests: Any, context: Any) -> bytes | None:
            self._handler_tasks.add(asyncio.current_task())
            async with server_errors(context, self._report_bug):
                call = self._access.begin_call(context)
                with call.quotas.counting(call):
                    return await call.timed(handler(call))
            return disconnect_reply

        return serve

    def _get_principal(self, call: Call) -> Principal:
        return call.principal or Principal(self.service.host, has_quota=True)

    async def _unknown_method(self, _call: Call) -> None:
        raise Refused("unknown averaging service method")

    def _report_bug(self, error: Exception) -> None:
        trace = "".join(traceback.format_exception(error))
        self.service.events.emit(
            "service-fault", error=repr(error)[:500], trace=trace[-4000:], run=self._trust.run_id
        )

    async def _send(self, call: Call, messages: list[Any]) -> None:
        for frame in self._frame_cache.get_frames(messages):
            await call.write(frame)

    # ---------------------------------------------------------------- Unary calls

    async def _describe(self, _request: bytes, call: Call) -> Message:
        reply = pb.DescribeReply(
            protocol_version=self.service.rules.protocol_number,
            run=self._trust.run_id,
            certificate=rpc.with_signer(self.identity.signed_certificate, b""),
            server_time_s=self.service.wall_clock(),
        )
        claims_access = rpc.CREDENTIALS_KEY in call.metadata or rpc.TOKEN_KEY in call.metadata
        if self._access.is_open or claims_access:
            self._access.check_reader(call.metadata)
            reply.manifest = self.identity.signed_manifest
        return reply

    async def _join(self, request: bytes, call: Call) -> Message:
        join, peer = self._trust.verify(Join, request, signer=None, now_s=self.service.wall_clock())
        applicant = self._applicant(peer, join, call.metadata.get(rpc.CREDENTIALS_KEY, b""))
        if join.is_dry_run:
            self.service.check_join(applicant)
            return pb.JoinReply()
        rights = await self.service.join(applicant, call.connection.address)
        admission = Admission(peer, join.role, rights)
        self._access.grant_quota(call, admission.principal)
        signed = sign_statement(self.identity.service_key, self._trust.run_id, admission)
        return pb.JoinReply(admission=signed)

    def _applicant(self, peer: PeerId, join: Join, credentials: bytes) -> Applicant:
        """Verifies a joining peer's credentials or invite token, and returns its `Applicant`.

        An existing member does not need a valid invite. Credentials from this service also suffice,
        even if the log has lost the record of that join. Credentials from a replaced host grant no
        rights.
        """
        applicant = Applicant(peer, join.role, join.process, join.name)
        if peer in self.service.coordinator.state.members:
            with suppress(Refused):
                applicant = self._with_invite(applicant, join)
            return applicant
        previous_admission = self._trust.earlier_admission(
            credentials, peer, self.identity.service_key.public
        )
        if previous_admission is not None and previous_admission.role is join.role:
            rights = self._trust.check_credentials(credentials).rights
            return replace(applicant, rights=rights, was_admitted=True)
        return self._with_invite(applicant, join)

    def _with_invite(self, applicant: Applicant, join: Join) -> Applicant:
        if not join.token:
            return applicant
        token = self._trust.check_token(join.token, self.service.wall_clock())
        if token.role not in (None, join.role):
            raise Refused(
                f"this invite is for {token.role.noun}; "
                f"join as {token.role.noun} or ask for another invite"
            )
        return replace(
            applicant,
            name=token.name or join.name,
            rights=token.rights,
            max_uses=token.uses,
            is_replacement=token.is_replacement,
            is_named=bool(token.name),
        )

    async def _command(self, request: bytes, call: Call) -> Message:
        command, _ = self._trust.verify(
            Command, request, self._trust.run_public, self.service.wall_clock()
        )
        self._access.exempt(call, "the organiser")
        answer = await self.service.command(command.kind, command.argument)
        # The argument is not logged, because it may contain an invite.
        self.service.events.emit(
            "command", kind=command.kind, answer=answer[:MAX_LOGGED_ANSWER_CHARS]
        )
        return pb.CommandReply(answer=answer)

    # ---------------------------------------------------------------- Uploads and downloads

    async def _get_blob(self, call: Call) -> None:
        admission = self._access.check_peer(call.metadata)
        data = await _read_only_request(call)
        request = _parse_request(data, admission, {GetBlob.TAG: GetBlob})
        await asyncio.wait([self.service.host_peer], timeout=timing.CALL_S)
        await self._transfer(call, request)

    async def _upload(self, call: Call) -> bytes:
        try:
            admission = self._access.check_peer(call.metadata)
            request = _parse_request(await _read_request(call), admission, UPLOADS_BY_TAG)
            with self._track_upload(admission.peer):
                await self._transfer(call, request)
        except Refused, RejectedPayload:
            await _discard_input(call)
            raise
        return dump(pb.Empty())

    async def _keep_alive(self, call: Call) -> None:
        self._access.check_reader(call.metadata)
        await answer_keepalive(call)

    @contextmanager
    def _track_upload(self, peer: PeerId) -> Iterator[None]:
        """Counts an upload towards the peer's `MAX_UPLOADS`, raising `HostBusy` at the limit.

        The limit is needed because each queued upload can buffer a full flow-control window.
        """
        if self._uploads[peer] >= MAX_UPLOADS:
            raise HostBusy(f"this peer has {MAX_UPLOADS} uploads in progress; try again")
        self._uploads[peer] += 1
        try:
            yield
        finally:
            self._uploads -= Counter([peer])

    async def _transfer(self, call: Call, request: Any) -> None:
        read = partial(_read_packet, call)
        principal = self._get_principal(call)
        if isinstance(request, PutLog):
            await self._receive_log(call, principal, request)
            return
        if not self.service.host_peer.done():
            raise HostBusy("the host has just started and is still loading its weights")
        host_peer = self.service.host_peer.result()
        await host_peer.answer(principal, request, read, partial(_send_chunk, call))

    async def _receive_log(self, call: Call, principal: Principal, request: PutLog) -> None:
        if principal.is_observer:
            raise Refused("only trainers and storage peers have a copy of the log")
        if sum(request.sizes) > MAX_BATCH_BYTES:
            raise RejectedPayload("size", f"expected a log of at most {MAX_BATCH_BYTES} bytes")
        read = partial(_read_packet, call)
        async with self._log_transfers.take(principal) as transfer:
            call.hold(sum(request.sizes))
            await self.service.receive_log(
                [await transfer.receive(read, size) for size in request.sizes]
            )

    # ---------------------------------------------------------------- Read-only calls

    async def _read_log(self, data: bytes) -> AsyncIterator[list[Any]]:
        request = parse(pb.LogRequest, data)
        if request.after < 0 or not 0 < request.limit <= limits.MAX_ENTRIES_PER_CALL:
            raise RejectedPayload(
                "malformed",
                f"expected a request for 1 to {limits.MAX_ENTRIES_PER_CALL} entries, "
                f"got one for {request.limit} after number {request.after}",
            )
        position = request.after
        num_left = request.limit
        while num_left:
            limit = min(ENTRIES_PER_PAGE, num_left)
            page = await self.service.read_entries(position, limit, PAGE_BYTES)
            if not page:
                break
            num_left -= len(page)
            yield [SignedEntries(tuple(page))]
            position, _ = parse_link(without_signature(page[-1]))

    async def _read_status(self, data: bytes) -> AsyncIterator[list[Any]]:
        request = parse(pb.StatusRequest, data)
        swarm, diagnostics = self.service.status(with_counters=not request.without_figures)
        if not request.without_figures:
            diagnostics = replace(diagnostics, evaluations=self._evaluations.newest())
        tail = SignedEntries(self.service.signed_log.tail)
        if not tail.entries:
            raise HostBusy("the host has just started; try again")
        yield [tail, *split_view(swarm), diagnostics]

    async def _read_progress(self, _request: bytes) -> AsyncIterator[list[Any]]:
        yield list(self._evaluations.read())

    # ---------------------------------------------------------------- Peer streams

    async def _connect(self, call: Call) -> None:
        admission = self._trust.check_credentials(call.metadata.get(rpc.CREDENTIALS_KEY, b""))
        hello = await self._receive_hello(call, admission)
        mailbox = await self.service.connect(hello, call.charge, call.connection.address)
        try:
            self._access.grant_quota(call, admission.principal)
            async with asyncio.TaskGroup() as group:
                receive_task = group.create_task(call.timed(self._receive_frames(mailbox, call)))
                while messages := await mailbox.get():
                    await self._send(call, messages)
                receive_task.cancel()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            self.service.detach(mailbox)
        if mailbox.reason:
            raise Revoked(mailbox.reason)

    async def _receive_hello(self, call: Call, admission: Admission) -> Hello:
        await call.context.send_initial_metadata(((rpc.OPEN_KEY, "1"),))
        signed_hello = parse(pb.Frame, await _read_request(call)).hello
        hello, _ = self._trust.verify(
            Hello, signed_hello, admission.peer, self.service.wall_clock()
        )
        if hello.peer != admission.peer or hello.role != admission.role:
            raise Refused(
                f"{admission.peer} was admitted as {admission.role.noun}, "
                f"but its handshake identifies {hello.peer[:64]} as {hello.role.noun}"
            )
        self._access.admit(call, admission.principal)
        return hello

    async def _receive_frames(self, mailbox: Mailbox, call: Call) -> None:
        """Reads a peer's frames and passes their messages to the service.

        Reading pauses while the peer has too many unprocessed frames, so gRPC applies backpressure.
        """
        num_malformed = 0
        while (frame := await call.read()) is not None:
            try:
                messages = parse_peer_frame(frame, mailbox.peer)
            except RejectedPayload as error:
                num_malformed += 1
                mailbox.put(Rejected(error.reason, error.detail))
                if num_malformed >= MAX_MALFORMED_FRAMES:
                    raise Refused(
                        f"{num_malformed} messages on this stream were rejected; last error: "
                        f"{error}"
                    ) from None
            else:
                await self.service.deliver(mailbox, messages, call.charge)
        mailbox.close("")


class _FrameCache:
    """Caches the most recently packed frames, because most peers receive the same messages."""

    def __init__(self) -> None:
        self._messages: list[Any] = []
        self._frames: list[bytes] = []

    def get_frames(self, messages: list[Any]) -> Iterable[bytes]:
        batches = [message.entries for message in messages if isinstance(message, SignedEntries)]
        if sum(len(signed) for batch in batches for signed in batch) > limits.MAX_FRAME_BYTES:
            return pack_frames(messages)  # Pack lazily, since the peer may never read them.
        if messages != self._messages:
            self._frames = list(pack_frames(messages))
            self._messages = messages
        return self._frames


async def _read_request(call: Call, timeout_s: float = timing.CALL_S) -> bytes:
    """Returns the next message of a call.

    Raises:
        Unreachable: The message did not arrive in time, or the call ended without a message.
    """
    try:
        data = await call.read(timeout_s)
    except TimeoutError:
        raise Unreachable(f"expected a request within {timeout_s:.0f} s, but got none") from None
    if data is None:
        raise Unreachable("expected a request, but the call ended without one")
    return data


async def _read_only_request(call: Call) -> bytes:
    """Reads the single request of a call, and raises `Unreachable` unless the input ends there.

    Any further messages would remain buffered in memory.
    """
    request = await _read_request(call)
    call.hold(len(request))
    with suppress(TimeoutError):
        if await call.read(timing.CALL_S) is None:
            return request
    raise Unreachable("expected one request, but the request stream did not end")


def _parse_request(data: bytes, admission: Admission, requests: dict[str, type[Any]]) -> Any:
    """Parses a transfer request, with a higher size limit for trusted peers.

    Only trusted peers may aggregate deltas. Their requests are large because they list all deltas
    that went into each update.
    """
    max_bytes = limits.MAX_MESSAGE_BYTES if admission.rights.is_trusted else limits.MAX_FRAME_BYTES
    frame = parse(pb.Frame, data, max_bytes=max_bytes)
    return serialization.unpack(b"".join(frame.messages), requests)


async def _read_packet(call: Call, num_bytes: int) -> bytes:
    """Returns the next packet of an upload. A frame never spans two packets."""
    packet = bytearray()
    while len(packet) < num_bytes:
        chunk = parse(pb.Frame, await _read_request(call, timing.IDLE_S)).data
        if not 0 < len(chunk) <= num_bytes - len(packet):
            raise RejectedPayload("size", f"expected a packet of {num_bytes} bytes")
        packet += chunk
    return bytes(packet)


async def _discard_input(call: Call) -> None:
    """Reads and discards the rest of an upload.

    gRPC does not report the reason for a refusal to a client that is still writing.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(timing.CALL_S):
            while await call.read() is not None:
                pass


async def _send_chunk(call: Call, chunk: Buffer) -> None:
    await call.write(dump(pb.Frame(data=bytes(chunk))))
