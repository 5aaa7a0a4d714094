"""The averaging service's gRPC server. It authenticates and parses calls for `Service`."""

from __future__ import annotations

import asyncio
import socket
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

import grpc
from google.protobuf.message import Message

from decentra.auth.credentials import (
    Admission,
    Command,
    Join,
    TrustChain,
    TunnelRequest,
    sign_statement,
)
from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.access_control import AccessControl, CallMetadata
from decentra.averaging.error_mapping import server_errors
from decentra.averaging.frames import pack_frames, parse_peer_frame
from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.averaging.ticket import TicketChecker
from decentra.averaging.tls import ServerTls
from decentra.averaging.tunnel import Tunnel
from decentra.errors import ConfigError, PortTaken, Refused, RejectedPayload, Revoked, Unreachable
from decentra.ids import PeerId
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.messages import Hello, Rejected, Role
from decentra.protocol.views import split_view
from decentra.transport import limits
from decentra.transport.hostnames import LOOPBACK, join_address, split_address
from decentra.transport.listener import Listener, bind
from decentra.transport.protobuf import dump, parse

# The server pauses after each frame of a peer, and once more for each `USUAL_FRAME_BYTES` in it.
# gRPC's flow control then slows down a peer that floods.
FRAME_PAUSE_S = 0.002
USUAL_FRAME_BYTES = 2048
MAX_MALFORMED_FRAMES = 20  # in one stream, before it is ended
STOP_GRACE_S = 0.2  # for calls that are in progress when the server closes
STOP_HANDLERS_S = 1.0
UNLIMITED_USES = 1 << 30
ENTRIES_PER_PAGE = 256
# Connections without a ticket. Honest ones only come to learn that this is another run or version.
MAX_STRANGERS = 16

UnaryHandler = Callable[[bytes, CallMetadata, Any], Awaitable[Message]]
StreamingHandler = Callable[[CallMetadata, Any], Awaitable[None]]


@dataclass(frozen=True)
class ServiceIdentity:
    """The keys and statements with which a service proves that it belongs to a run.

    Attributes:
        chain: Verifies the run's statements.
        signed_manifest: The manifest, signed by the run key.
        signed_certificate: The run key's statement that names the two keys below.
        service_key: Signs admissions and the log.
        tls: The key and the certificate for TLS.
    """

    chain: TrustChain
    signed_manifest: bytes
    signed_certificate: bytes
    service_key: Keypair
    tls: ServerTls

    def check(self) -> None:
        """Raises `ConfigError` unless the certificate is valid and names these keys."""
        try:
            certificate = self.chain.check_certificate(self.signed_certificate)
        except Refused as error:
            raise ConfigError(str(error)) from None
        names_service_key = certificate.service_public == self.service_key.public
        names_tls_key = certificate.tls_fingerprint == self.tls.fingerprint
        if not (names_service_key and names_tls_key):
            raise ConfigError(
                "the service's certificate is for other keys; "
                "start the host on the machine that has run.key, which makes a new one"
            )


class AveragingServer:
    """Serves the calls of `averaging.proto` for one run.

    Args:
        identity: The service's keys and certificate.
        service: Makes the decisions and writes the log.
        evaluations: Returns the losses that the trainers have reported.

    Attributes:
        tunnel: Serves a peer's byte stream to the host. The host sets it once its storage peer has
            started.
    """

    def __init__(
        self,
        identity: ServiceIdentity,
        service: Service,
        evaluations: Callable[[], Iterable[PeerEvaluation]] = tuple,
    ) -> None:
        self.identity = identity
        self.service = service
        self._evaluations = evaluations
        self.tunnel: Callable[[PeerId, Tunnel], Awaitable[None]] | None = None

        self._trust = identity.chain
        # Both share one set, so a revocation takes effect as soon as the log has it.
        self._trust.revoked = service.coordinator.revoked
        is_open = service.manifest.admission.mode == "open"
        self._access = AccessControl(self._trust, lambda: service.wall_clock(), is_open=is_open)
        self._frame_cache = _FrameCache()
        self._num_tunnels = Counter[str]()
        self._grpc_servers: list[Any] = []
        self._handler_tasks: WeakSet[Any] = WeakSet()

    async def start(self, listen: str) -> int:
        """Starts to listen on `host:port`, and returns the port. Port 0 takes any free one.

        Raises:
            PortTaken: The port is in use, or the address is not this machine's.
            ConfigError: The address is malformed, or the identity is inconsistent.
        """
        self.identity.check()
        try:
            listening = bind(*split_address(listen))
        except OSError:
            reason = "the port is in use, or it is not this machine's address"
            raise PortTaken(f"cannot listen on {listen}: {reason}; see --service-port") from None
        port: int = listening.getsockname()[1]
        server_port = await self._start_grpc(rpc.SERVER_OPTIONS)
        # A gRPC server has one queue for new calls, so strangers get a server of their own.
        strangers_port = await self._start_grpc(rpc.STRANGERS_SERVER_OPTIONS)
        self._access.listener = Listener(
            [listening],
            server_port,
            max_strangers=MAX_STRANGERS,
            strangers_port=strangers_port,
            has_ticket=TicketChecker(self._trust.run_public).has_ticket,
        )
        self.service.events.emit(
            "service-listening", address=listen, port=port, run=self._trust.run_id
        )
        return port

    def accept(self, caller: socket.socket, address: str) -> None:
        """Takes over a connection that did not come to the port; see `Listener.accept`."""
        assert self._access.listener is not None, "the server has not started"
        self._access.listener.accept(caller, address)

    async def _start_grpc(self, options: Sequence[tuple[str, int]]) -> int:
        """Starts a gRPC server on loopback, and returns its port."""
        # No limit on all calls together: a stranger that reached it would lock the organiser out.
        server = grpc.aio.server(options=options)
        server.add_generic_rpc_handlers((self._handlers(),))
        tls = self.identity.tls
        credentials = grpc.ssl_server_credentials([(tls.key_pem, tls.certificate_pem)])
        port: int = server.add_secure_port(join_address(LOOPBACK, 0), credentials)
        await server.start()
        self._grpc_servers.append(server)
        return port

    async def close(self) -> None:
        """Stops listening and ends every stream. Peers reconnect when a service listens again."""
        listener = self._access.listener
        if listener is not None:
            listener.stop_accepting()
            await asyncio.gather(*(server.stop(STOP_GRACE_S) for server in self._grpc_servers))
            await listener.close()
        # gRPC prints a traceback for each handler that outlives the event loop.
        if self._handler_tasks:
            await asyncio.wait(self._handler_tasks, timeout=STOP_HANDLERS_S)

    # ---------------------------------------------------------------- dispatch

    def _handlers(self) -> rpc.Handlers:
        by_method = {
            "Describe": self._unary(self._describe),
            "Join": self._unary(self._join),
            "Command": self._unary(self._command),
            "Restore": self._unary(self._restore),
            "Attend": self._streaming(self._attend),
            "Tunnel": self._streaming(self._tunnel),
            "ReadLog": self._streaming(self._read_log),
            "ReadStatus": self._streaming(self._read_status),
            "ReadProgress": self._streaming(self._read_progress),
        }
        return rpc.Handlers(by_method, unknown=self._streaming(self._unknown_method))

    def _unary(self, handler: UnaryHandler) -> Any:
        async def serve(_requests: Any, context: Any) -> bytes:
            self._handler_tasks.add(asyncio.current_task())
            async with server_errors(context, self._report_bug):
                metadata = self._access.begin_call(context)
                # A peer that restores the log sends megabytes, perhaps on a slow link.
                request = await _read_request(context, rpc.WRITE_S)
                try:
                    async with asyncio.timeout(rpc.WRITE_S):
                        return dump(await handler(request, metadata, context))
                except TimeoutError:
                    reason = self.service.blocked_reason or "it is busy"
                    raise Unreachable(
                        f"no result after {rpc.WRITE_S:.0f} s ({reason}); try again"
                    ) from None
            return b""  # the caller is gone

        return serve

    def _streaming(self, handler: StreamingHandler) -> Any:
        async def serve(_requests: Any, context: Any) -> None:
            self._handler_tasks.add(asyncio.current_task())
            async with server_errors(context, self._report_bug):
                metadata = self._access.begin_call(context)
                await handler(metadata, context)

        return serve

    async def _unknown_method(self, _metadata: CallMetadata, _context: Any) -> None:
        raise Refused("the averaging service has no such method")

    def _report_bug(self, error: Exception) -> None:
        trace = "".join(traceback.format_exception(error))
        self.service.events.emit(
            "service-fault", error=repr(error)[:500], trace=trace[-4000:], run=self._trust.run_id
        )

    async def _send(self, context: Any, messages: list[Any]) -> None:
        for frame in self._frame_cache.frames_of(messages):
            await context.write(frame)

    # ---------------------------------------------------------------- calls with one reply

    async def _describe(self, _request: bytes, metadata: CallMetadata, _context: Any) -> Message:
        reply = pb.DescribeReply(
            protocol_version=limits.PROTOCOL_VERSION,
            run=self._trust.run_id,
            certificate=rpc.with_signer(self.identity.signed_certificate, b""),
            server_time_s=self.service.wall_clock(),
        )
        claims_access = rpc.CREDENTIALS_KEY in metadata or rpc.TOKEN_KEY in metadata
        if self._access.is_open or claims_access:
            self._access.check_reader(metadata)
            reply.manifest = self.identity.signed_manifest
        return reply

    async def _join(self, request: bytes, metadata: CallMetadata, context: Any) -> Message:
        join, peer = self._trust.verify(Join, request, signer=None, now_s=self.service.wall_clock())
        credentials = metadata.get(rpc.CREDENTIALS_KEY, b"")
        earlier = self._trust.earlier_admission(credentials, peer)
        if earlier is not None and earlier.role is join.role:
            invite_id = await self._join_with_credentials(peer, join, credentials)
        else:
            invite_id = await self._join_with_invite(peer, join)

        record = self.service.coordinator.find_peer(peer)
        if record is not None:
            invite_id = record.token
        admission = Admission(peer, join.role, invite_id)
        self._access.admit_peer(context, admission)
        signed = sign_statement(self.identity.service_key, self._trust.run_id, admission)
        return pb.JoinReply(admission=signed)

    async def _join_with_credentials(self, peer: PeerId, join: Join, credentials: bytes) -> str:
        """Readmits a peer without a valid invite, and returns the id of its original invite."""
        invite_id = self._trust.check_credentials(credentials, peer).token
        is_known = self.service.coordinator.find_peer(peer) is not None
        if is_known or not join.is_returning:
            await self._register(peer, join, invite_id, UNLIMITED_USES)
        return invite_id

    async def _join_with_invite(self, peer: PeerId, join: Join) -> str:
        """Admits a peer by its token, and returns the token's id, or "" if it has none."""
        if not join.token:
            await self._register(peer, join, None, UNLIMITED_USES)
            return ""
        token = self._trust.check_token(join.token, self.service.wall_clock())
        if token.role not in (None, join.role):
            raise Refused(
                f"this invite is for {token.role.noun}; "
                f"join as {token.role.noun} or ask for another invite"
            )
        await self._register(peer, join, token.id, token.uses)
        return token.id

    async def _register(
        self, peer: PeerId, join: Join, invite_id: str | None, max_uses: int
    ) -> None:
        await self.service.join(peer, join.role, join.process, join.name, invite_id, max_uses)

    async def _command(self, request: bytes, _metadata: CallMetadata, context: Any) -> Message:
        command, _ = self._trust.verify(
            Command, request, self._trust.run_public, self.service.wall_clock()
        )
        self._access.admit(context, "organiser")
        answer = await self.service.command(command.kind, command.argument)
        # The argument is not logged, because it may contain an invite.
        self.service.events.emit("command", kind=command.kind, answer=answer)
        return pb.CommandReply(answer=answer[: limits.MAX_COMMAND_REPLY_CHARS])

    async def _restore(self, request: bytes, metadata: CallMetadata, _context: Any) -> Message:
        role = self._access.check_reader(metadata)
        if role in (None, Role.OBSERVER):
            raise Refused("only trainers and storage peers have a copy of the log")
        entries = tuple(parse(pb.Frame, request).lines)
        return pb.LogPosition(number=await self.service.restore(entries))

    # ---------------------------------------------------------------- calls that read the run

    async def _read_log(self, metadata: CallMetadata, context: Any) -> None:
        self._access.check_reader(metadata)
        request = parse(pb.LogRequest, await _read_request(context))
        if request.after < 0 or not 0 < request.limit <= limits.MAX_ENTRIES_PER_CALL:
            raise RejectedPayload(
                "malformed",
                f"expected a request for 1 to {limits.MAX_ENTRIES_PER_CALL} entries, "
                f"got one for {request.limit} after number {request.after}",
            )
        position = request.after
        end = request.after + request.limit
        while position < end:
            page = await self.service.read_entries(position, min(ENTRIES_PER_PAGE, end - position))
            if not page:
                break
            await self._send(context, [log.SignedEntries(tuple(page))])
            position += len(page)

    async def _read_status(self, metadata: CallMetadata, context: Any) -> None:
        self._access.check_reader(metadata)
        request = parse(pb.StatusRequest, await _read_request(context))
        swarm, summary = await self.service.status(with_counters=not request.without_figures)
        await self._send(context, [*split_view(swarm), summary])

    async def _read_progress(self, metadata: CallMetadata, context: Any) -> None:
        self._access.check_reader(metadata)
        await _read_request(context)
        await self._send(context, list(self._evaluations()))

    # ---------------------------------------------------------------- a peer's streams

    async def _attend(self, metadata: CallMetadata, context: Any) -> None:
        hello = await self._receive_hello(metadata, context)
        mailbox = await self.service.attend(hello)
        try:
            async with asyncio.TaskGroup() as group:
                receiving = group.create_task(self._receive_frames(mailbox, context))
                while messages := await mailbox.get():
                    await self._send(context, messages)
                receiving.cancel()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            self.service.detach(mailbox)
        if mailbox.reason:
            raise Revoked(mailbox.reason)

    async def _receive_hello(self, metadata: CallMetadata, context: Any) -> Hello:
        admission = self._trust.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""))
        await context.send_initial_metadata(((rpc.OPEN_KEY, "1"),))
        signed_hello = await _read_first_statement(context)
        hello, _ = self._trust.verify(
            Hello, signed_hello, admission.peer, self.service.wall_clock()
        )
        if hello.peer != admission.peer or hello.role != admission.role:
            raise Refused(
                f"{admission.peer} was admitted as {admission.role.noun}, "
                f"but its hello names {hello.peer[:64]} as {hello.role.noun}"
            )
        self._access.admit_peer(context, admission)
        return hello

    async def _receive_frames(self, mailbox: Mailbox, context: Any) -> None:
        num_malformed = 0
        while (frame := await context.read()) is not grpc.aio.EOF:
            try:
                for message in parse_peer_frame(frame, mailbox.peer):
                    self.service.deliver(mailbox.peer, message)
            except RejectedPayload as error:
                num_malformed += 1
                mailbox.put(Rejected(error.reason, error.detail))
                if num_malformed >= MAX_MALFORMED_FRAMES:
                    raise Refused(
                        f"{num_malformed} messages of this stream were refused, "
                        f"the last one: {error}"
                    ) from None
            await asyncio.sleep(FRAME_PAUSE_S * (1 + len(frame) // USUAL_FRAME_BYTES))
        mailbox.close("")

    async def _tunnel(self, metadata: CallMetadata, context: Any) -> None:
        # The caller also has to sign a request, because peers see each other's credentials.
        signed_request = await _read_first_statement(context)
        _, peer = self._trust.verify(
            TunnelRequest, signed_request, signer=None, now_s=self.service.wall_clock()
        )
        admission = self._trust.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""), peer)
        self._access.admit_peer(context, admission)
        if self.tunnel is None:
            raise Unreachable(
                "this averaging service has no storage peer yet; "
                "'decentra host' starts one within a few seconds"
            )

        # An invite admits any number of observers, so they share its tunnels.
        holder = admission.token if admission.role is Role.OBSERVER else peer
        if self._num_tunnels[holder] >= rpc.MAX_STREAMS_PER_CONNECTION:
            raise Refused("this peer has too many tunnels already")
        self._num_tunnels[holder] += 1
        try:
            await self.tunnel(peer, Tunnel(context.read, context.write, close=lambda: None))
        finally:
            self._num_tunnels[holder] -= 1
            if self._num_tunnels[holder] == 0:
                del self._num_tunnels[holder]


class _FrameCache:
    """Keeps the frames that were packed last, because most peers get the same messages."""

    def __init__(self) -> None:
        self._messages: list[Any] = []
        self._frames: list[bytes] = []

    def frames_of(self, messages: list[Any]) -> list[bytes]:
        if messages != self._messages:
            self._frames = list(pack_frames(messages))
            self._messages = messages
        return self._frames


async def _read_request(context: Any, timeout_s: float = rpc.CALL_S) -> bytes:
    """Returns the first message of a call.

    Raises:
        Unreachable: It did not arrive in time, or the call ended without one.
    """
    try:
        async with asyncio.timeout(timeout_s):
            data = await context.read()
    except TimeoutError:
        raise Unreachable(f"expected a request within {timeout_s:.0f} s, none came") from None
    if data is grpc.aio.EOF:
        raise Unreachable("expected a request, but the call ended without one")
    return bytes(data)


async def _read_first_statement(context: Any) -> bytes:
    """Returns the signed statement in the first frame of a stream."""
    return parse(pb.Frame, await _read_request(context)).hello
