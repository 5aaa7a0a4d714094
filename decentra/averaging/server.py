"""The averaging service's gRPC server: checks who speaks and whether it is well-formed, then asks
the service. It decides nothing.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

import grpc
from google.protobuf.message import Message

from decentra.auth.credentials import (
    Admission,
    Command,
    Join,
    Ownership,
    Reach,
    TrustChain,
    sign_statement,
)
from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.error_mapping import answering
from decentra.averaging.frames import frames, parse_peer_frame
from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.averaging.ticket import TicketChecker
from decentra.averaging.tls import ServerTls
from decentra.averaging.tunnel import Tunnel
from decentra.errors import (
    ConfigError,
    PortTaken,
    Refused,
    RejectedPayload,
    Revoked,
    Unreachable,
    VersionMismatch,
)
from decentra.ids import PeerId
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log
from decentra.protocol.messages import Hello, PeerProgress, Rejected, Role
from decentra.protocol.views import split_view
from decentra.transport import limits
from decentra.transport.hostnames import LOOPBACK, join_address, split_address
from decentra.transport.listener import Connection, Listener, bind
from decentra.transport.protobuf import dump, parse

Metadata = dict[str, Any]

PAUSE_S, USUAL_BYTES = 0.002, 2048  # after a frame of a peer; a longer one counts as several
MAX_MALFORMED = 20  # in one stream, before it is ended
GRACE_S = 0.2  # for calls that are under way when the server closes
ANY_USES = 1 << 30
PAGE = 256  # lines of the log in a frame
# Connections without a ticket. Honest ones only come to learn that this is another run or version.
MAX_STRANGERS = 16
MAX_UNADMITTED_CALLS = 16  # on one connection, finished or not


@dataclass(frozen=True)
class ServiceIdentity:
    """A service's run, the documents signed by the run key, and the service's own two keys."""

    chain: TrustChain
    signed_manifest: bytes
    signed_certificate: bytes
    service_key: Keypair
    tls: ServerTls

    def check(self) -> None:
        """Raises ConfigError when keys and certificate do not belong together."""
        try:
            certificate = self.chain.check_certificate(self.signed_certificate)
        except Refused as error:
            raise ConfigError(f"{error}") from None
        if (certificate.service_public, certificate.tls_fingerprint) != (
            self.service_key.public,
            self.tls.fingerprint,
        ):
            raise ConfigError(
                "the service's certificate is for other keys; start the host where run.key is, which makes a new one"
            )


class AveragingServer:
    """Serves one run. ``tunnel``: serves a byte stream of a peer that reaches no other, once the
    host has started its storage peer.
    """

    def __init__(
        self,
        identity: ServiceIdentity,
        service: Service,
        progress: Callable[[], Iterable[PeerProgress]] = tuple,
    ) -> None:
        self.identity, self.service, self.progress = identity, service, progress
        # the same set: revocations count as soon as the log has them
        identity.chain.revoked = service.coordinator.revoked
        self.tunnel: Callable[[PeerId, Tunnel], Awaitable[None]] | None = None
        self._newest: tuple[list[Any], list[bytes]] = ([], [])  # frames
        self._tunnels = Counter[str]()
        self._servers: list[Any] = []
        self._listener: Listener | None = None
        self._streams: WeakSet[Any] = WeakSet()  # their tasks
        self._is_open = service.manifest.admission.mode == "open"

    async def start(self, listen: str) -> int:
        """Listen on ``host:port`` (port 0: any) and return the port. Raises PortTaken and
        ConfigError.
        """
        self.identity.check()
        try:
            listening = bind(*split_address(listen))
        except OSError:
            reason = "the port is in use, or it is not this machine's address"
            raise PortTaken(f"cannot listen on {listen}: {reason}; see --service-port") from None
        port = listening.getsockname()[1]
        server_port = await self._start_grpc(rpc.SERVER_OPTIONS)
        # A gRPC server has one queue for new calls, so strangers get a server of their own.
        strangers_port = await self._start_grpc(rpc.STRANGERS_SERVER_OPTIONS)
        self._listener = Listener(
            [listening],
            server_port,
            max_strangers=MAX_STRANGERS,
            strangers_port=strangers_port,
            has_ticket=TicketChecker(self.identity.chain.run_public).has_ticket,
        )
        self.service.events.emit(
            "service-listening", address=listen, port=port, run=self.identity.chain.run_id
        )
        return int(port)

    async def _start_grpc(self, options: Sequence[tuple[str, int]]) -> int:
        """Starts a gRPC server on loopback, and returns its port."""
        # No limit on all calls together: a stranger that reached it would lock the organiser out.
        server = grpc.aio.server(options=options)
        handlers = rpc.Handlers(self._handlers(), self._stream(self._unknown_method))
        server.add_generic_rpc_handlers((handlers,))
        tls = self.identity.tls
        credentials = grpc.ssl_server_credentials([(tls.key_pem, tls.certificate_pem)])
        port: int = server.add_secure_port(join_address(LOOPBACK, 0), credentials)
        await server.start()
        self._servers.append(server)
        return port

    async def close(self) -> None:
        """Stop listening and end every stream; peers come back when a service listens again."""
        if self._listener is not None:
            self._listener.stop_accepting()
            await asyncio.gather(*(server.stop(GRACE_S) for server in self._servers))
            await self._listener.close()
        # gRPC prints a traceback for each one that has not ended when the event loop does
        if self._streams:
            await asyncio.wait(self._streams, timeout=1.0)

    # ---------------------------------------------------------------- calls

    async def _describe(self, _data: bytes, metadata: Metadata, _context: Any) -> Message:
        version, run, now_s = (
            limits.PROTOCOL_VERSION,
            self.identity.chain.run_id,
            self.service.wall(),
        )
        reply = pb.DescribeReply(
            protocol_version=version,
            run=run,
            certificate=rpc.with_signer(self.identity.signed_certificate, b""),
            server_time_s=now_s,
        )
        if self._is_open or rpc.CREDENTIALS_KEY in metadata or rpc.TOKEN_KEY in metadata:
            self._check_reader(metadata)
            reply.manifest = self.identity.signed_manifest
        return reply

    async def _join(self, data: bytes, metadata: Metadata, context: Any) -> Message:
        chain = self.identity.chain
        join, peer = chain.open(Join, data, None, self.service.wall())
        earlier = chain.earlier_admission(metadata.get(rpc.CREDENTIALS_KEY, b""), peer)
        is_known = self.service.coordinator.known(peer) is not None
        if earlier is not None and earlier.role is join.role:
            # it needs no valid invite any more, and stays bound to the one that it came with
            chain.check_credentials(metadata[rpc.CREDENTIALS_KEY], peer)
            token: str | None = earlier.token
            if is_known or not join.is_returning:
                await self.service.join(peer, join.role, join.process, join.name, token, ANY_USES)
        else:
            token, most_uses = self._check_invite(join)
            await self.service.join(peer, join.role, join.process, join.name, token, most_uses)
        member = self.service.coordinator.known(peer)
        admission = Admission(peer, join.role, (token or "") if member is None else member.token)
        self._admit(context, _owner_of(admission, "peer"))
        return pb.JoinReply(
            admission=sign_statement(self.identity.service_key, chain.run_id, admission)
        )

    async def _command(self, data: bytes, _metadata: Metadata, context: Any) -> Message:
        chain = self.identity.chain
        command, _ = chain.open(Command, data, chain.run_public, self.service.wall())
        self._admit(context, "organiser")
        answer = await self.service.command(command.kind, command.argument)
        # its argument may let in who reads it
        self.service.events.emit("command", kind=command.kind, answer=answer)
        return pb.CommandReply(answer=answer[: limits.MAX_WHY_CHARS])

    async def _read_log(self, metadata: Metadata, context: Any) -> None:
        self._check_reader(metadata)
        request = parse(pb.LogRequest, await _read_request(context))
        if request.after < 0 or not 0 < request.limit <= limits.MAX_LINES:
            raise RejectedPayload(
                "malformed",
                f"expected at most {limits.MAX_LINES} lines, got {request.after}, {request.limit}",
            )
        at, end = request.after, request.after + request.limit
        while at < end and (page := await self.service.lines(at, min(PAGE, end - at))):
            await self._write(context, [log.SignedEntries(tuple(page))])
            at += len(page)

    async def _read_status(self, metadata: Metadata, context: Any) -> None:
        self._check_reader(metadata)
        request = parse(pb.StatusRequest, await _read_request(context))
        swarm, counts = await self.service.status(with_figures=not request.without_figures)
        await self._write(context, [*split_view(swarm), counts])

    async def _restore(self, data: bytes, metadata: Metadata, _context: Any) -> Message:
        if not self._check_reader(metadata):
            raise Refused("peers alone have a copy of the log")
        return pb.LogPosition(number=await self.service.restore(tuple(parse(pb.Frame, data).lines)))

    async def _read_progress(self, metadata: Metadata, context: Any) -> None:
        self._check_reader(metadata)
        await _read_request(context)
        await self._write(context, list(self.progress()))

    async def _unknown_method(self, _metadata: Metadata, _context: Any) -> None:
        raise Refused("the averaging service has no such method")

    async def _write(self, context: Any, messages: list[Any]) -> None:
        if messages != self._newest[0]:  # most peers get the same ones
            self._newest = messages, list(frames(messages))
        for frame in self._newest[1]:
            await context.write(frame)

    async def _attend(self, metadata: Metadata, context: Any) -> None:
        chain = self.identity.chain
        admission = chain.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""))
        await context.send_initial_metadata(((rpc.OPEN_KEY, "1"),))
        hello, _ = chain.open(
            Hello, await self._first(context), admission.peer, self.service.wall()
        )
        if (hello.peer, hello.role) != (admission.peer, admission.role):
            raise Refused(
                f"{admission.peer} was admitted as {admission.role.noun}, and its hello names {hello.peer[:64]}, {hello.role.noun}"
            )
        self._admit(context, _owner_of(admission, "peer"))
        mailbox = await self.service.attend(hello)
        try:
            async with asyncio.TaskGroup() as group:
                listening = group.create_task(self._listen(mailbox, context))
                while messages := await mailbox.get():
                    await self._write(context, messages)
                listening.cancel()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            self.service.detach(mailbox)
        if mailbox.reason:
            raise Revoked(mailbox.reason)

    async def _first(self, context: Any) -> bytes:
        """The statement in the first frame of a stream. Raises Refused, RejectedPayload."""
        return parse(pb.Frame, await _read_request(context)).hello

    async def _listen(self, mailbox: Mailbox, context: Any) -> None:
        num_malformed = 0
        while (data := await context.read()) is not grpc.aio.EOF:
            try:
                for message in parse_peer_frame(data, mailbox.peer):
                    self.service.deliver(mailbox.peer, message)
            except RejectedPayload as error:
                num_malformed += 1
                mailbox.put(Rejected(error.reason, error.detail))
                if num_malformed >= MAX_MALFORMED:
                    raise Refused(
                        f"{num_malformed} messages of this stream were refused, the last one: {error}"
                    ) from None
            # gRPC's flow control then slows down who floods
            await asyncio.sleep(PAUSE_S * (1 + len(data) // USUAL_BYTES))
        mailbox.close("")

    async def _tunnel(self, metadata: Metadata, context: Any) -> None:
        """Credentials alone are not enough: peers show theirs to each other."""
        chain = self.identity.chain
        _, peer = chain.open(Reach, await self._first(context), None, self.service.wall())
        admission = chain.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""), peer)
        self._admit(context, _owner_of(admission, "peer"))
        if self.tunnel is None:
            raise Unreachable(
                "this averaging service has no storage peer beside it: 'decentra host' has, some seconds after its start"
            )
        # an invite admits any number of observers, so they share its tunnels
        holder = admission.token if admission.role is Role.OBSERVER else peer
        if self._tunnels[holder] >= rpc.MAX_STREAMS_PER_CONNECTION:
            raise Refused("this peer has too many tunnels already")
        self._tunnels[holder] += 1
        try:
            await self.tunnel(peer, Tunnel(context.read, context.write, lambda: None))
        finally:
            self._tunnels -= Counter([holder])  # which also forgets who has none

    # ---------------------------------------------------------------- from gRPC to the methods
    # above

    def _handlers(self) -> dict[str, Any]:
        return {
            "Describe": self._unary(self._describe),
            "Join": self._unary(self._join),
            "Command": self._unary(self._command),
            "Restore": self._unary(self._restore),
            "Attend": self._stream(self._attend),
            "Tunnel": self._stream(self._tunnel),
            "ReadLog": self._stream(self._read_log),
            "ReadStatus": self._stream(self._read_status),
            "ReadProgress": self._stream(self._read_progress),
        }

    def _unary(self, method: Callable[[bytes, Metadata, Any], Awaitable[Message]]) -> Any:
        async def serve(_requests: Any, context: Any) -> bytes:
            self._streams.add(asyncio.current_task())
            async with answering(context, self._on_bug):
                metadata = self._begin_call(context)
                # A peer that restores the log sends megabytes, perhaps on a slow link.
                data = await _read_request(context, rpc.WRITE_S)
                try:
                    async with asyncio.timeout(rpc.WRITE_S):
                        return dump(await method(data, metadata, context))
                except TimeoutError:
                    reason = self.service.why_blocked or "it is busy"
                    raise Unreachable(
                        f"no result after {rpc.WRITE_S:.0f} s ({reason}); try again"
                    ) from None
            return b""  # the caller is gone

        return serve

    def _stream(self, method: Callable[[Metadata, Any], Awaitable[None]]) -> Any:
        async def serve(_requests: Any, context: Any) -> None:
            self._streams.add(asyncio.current_task())
            async with answering(context, self._on_bug):
                await method(self._begin_call(context), context)

        return serve

    def _on_bug(self, error: Exception) -> None:
        trace = "".join(traceback.format_exception(error))[-4000:]
        self.service.events.emit(
            "service-fault", error=repr(error)[:500], trace=trace, run=self.identity.chain.run_id
        )

    # ---------------------------------------------------------------- strangers

    def _begin_call(self, context: Any) -> Metadata:
        """Admits the call's connection if the metadata allows that, or else counts the call.

        Returns:
            The call's metadata.

        Raises:
            Unreachable: The connection has ended, or has made too many calls without credentials.
            VersionMismatch: The caller speaks another protocol.
        """
        connection = self._connection_of(context)
        if connection is None:
            raise Unreachable("this connection has ended; connect to the service's port again")
        if connection.is_admitted:
            return _metadata_in(context)
        connection.num_calls += 1
        if connection.num_calls > MAX_UNADMITTED_CALLS:
            connection.abort()
            raise Unreachable("too many calls without credentials; connect again")
        metadata = _metadata_in(context)
        owner = self._owner_in(metadata)
        if owner is None and self._is_open and connection.is_invited:
            owner = f"readers at {connection.address}"
        if owner is not None:
            self._admit(context, owner)
        return metadata

    def _owner_in(self, metadata: Metadata) -> str | None:
        """Returns whose valid credentials or token a call shows, if any.

        Peers see each other's credentials. So a connection only counts for the peer itself once it
        has carried a signature of that peer.
        """
        chain = self.identity.chain
        with suppress(Refused):
            admission = chain.check_credentials(metadata.get(rpc.CREDENTIALS_KEY, b""))
            return _owner_of(admission, "credentials of")
        if rpc.TOKEN_KEY in metadata:
            with suppress(Refused):
                token = chain.check_token(metadata[rpc.TOKEN_KEY], self.service.wall())
                return f"invite {token.id}"
        return None

    def _admit(self, context: Any, owner: str) -> None:
        connection = self._connection_of(context)
        if self._listener is not None and connection is not None:
            self._listener.admit(connection, owner)

    def _connection_of(self, context: Any) -> Connection | None:
        port = context.peer().rpartition(":")[2]
        if self._listener is None or not port.isdecimal():
            return None
        return self._listener.connection_from(int(port))

    # ---------------------------------------------------------------- checks

    def _check_reader(self, metadata: Metadata) -> bool:
        """Reading takes a peer's credentials or an invite's token; a run with open admission asks
        for neither. True for a trainer's or storage peer's.
        """
        chain = self.identity.chain
        try:
            if credentials := metadata.get(rpc.CREDENTIALS_KEY, b""):
                admission = chain.check_credentials(credentials)
                # a revoked peer has seen the credentials of all others
                chain.open(Ownership, metadata.get(rpc.OWNERSHIP_KEY, b""), admission.peer)
                return admission.role is not Role.OBSERVER
        except Refused:
            if not self._is_open:
                raise
        if not self._is_open:
            if not (token := metadata.get(rpc.TOKEN_KEY, b"")):
                raise Refused("this run is by invitation: show an admission or an invite's token")
            chain.check_token(token, self.service.wall())
        return False

    def _check_invite(self, join: Join) -> tuple[str | None, int]:
        """The token's id, None without one, and how many may come with it."""
        if not join.token:
            return None, ANY_USES
        token = self.identity.chain.check_token(join.token, self.service.wall())
        if token.role not in (None, join.role):
            raise Refused(
                f"this invite is for {token.role.noun}; "
                f"join as {token.role.noun} or ask for another invite"
            )
        return token.id, token.uses


def _owner_of(admission: Admission, kind: str) -> str:
    """Returns whom a connection counts for. An invite admits any number of observers, so they share
    one budget.
    """
    if admission.role is Role.OBSERVER:
        return f"observers of invite {admission.token}"
    return f"{kind} {admission.peer}"


async def _read_request(context: Any, timeout_s: float = rpc.CALL_S) -> bytes:
    """Returns the first message of a call.

    Raises:
        Unreachable: It did not come in time, or the call ended without one.
    """
    try:
        async with asyncio.timeout(timeout_s):
            data = await context.read()
    except TimeoutError:
        raise Unreachable(f"expected a request within {timeout_s:.0f} s, none came") from None
    if data is grpc.aio.EOF:
        raise Unreachable("expected a request, but the call ended without one")
    return bytes(data)


def _metadata_in(context: Any) -> Metadata:
    """Only a client's first question names no version: the answer tells ours."""
    metadata = dict(context.invocation_metadata() or ())
    theirs = metadata.get(rpc.PROTOCOL_KEY, str(limits.PROTOCOL_VERSION))
    if theirs != str(limits.PROTOCOL_VERSION):
        raise VersionMismatch(
            f"the service speaks protocol {limits.PROTOCOL_VERSION}, the caller {theirs[:20]}; update one"
        )
    return metadata
