"""Opens a gRPC channel to the averaging service, pinned to the TLS certificate of the run.

The averaging service's TLS certificate is self-signed, and the run key (the organiser's signing
key) signs the certificate's fingerprint. The client sends no credentials, token or run id until it
has verified that signature.

If the host is not directly reachable, the connection is tunnelled through a libp2p relay or an HTTP
proxy (see `Pipes`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import grpc

from decentra.averaging import rpc
from decentra.averaging.error_mapping import client_errors
from decentra.averaging.frames import parse_service_frame
from decentra.averaging.keepalive import KeepAlive
from decentra.averaging.proxy_pipes import proxied_addresses
from decentra.averaging.tls import TLS_NAME, compute_fingerprint, fetch_certificate
from decentra.config.formats import check_protocol
from decentra.errors import (
    ConfigError,
    DecentraError,
    IntegrityError,
    ManifestMismatch,
    Refused,
    RejectedPayload,
    Unreachable,
)
from decentra.ids import RunId
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import timing
from decentra.protocol.addresses import is_relayed
from decentra.protocol.auth.credentials import Certificate, TrustChain, sign_statement
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.bounds import MAX_TIME_S
from decentra.protocol.log_encoding import MAX_ENTRY_BYTES
from decentra.protocol.messages import Term
from decentra.runtime.transport import limits
from decentra.runtime.transport.hostnames import split_address
from decentra.runtime.transport.protobuf import dump, parse
from decentra.runtime.transport.streams import accepts_connections

# Longer than the service's own timeout, so that the client receives the service's error, which
# explains the delay.
UNARY_CALL_S = timing.WRITE_S + timing.CALL_S
# Maximum wait for the next frame of a response, which may be a whole snapshot. gRPC's pings detect
# a dead connection sooner.
FRAME_S = timing.transfer_s(MAX_ENTRY_BYTES)
MAX_ANSWER_BYTES = 1 << 30
# Time allowed for a direct connection before a relay or a proxy is tried.
DIRECT_PROBE_S = 1.5 * timing.RETRY_S


class Pipes(Protocol):
    """Tunnels to a service that is not directly reachable.

    See `gossip.service_pipe` and `proxy_pipes` for the implementations.
    """

    async def get_socket_path(self, address: str, /) -> Path:
        """Returns the path of a Unix socket that forwards connections to the address."""
        ...

    async def close(self) -> None:
        """Closes all forwarded connections."""
        ...


@dataclass(frozen=True)
class PinnedChannel:
    """A channel to a service whose certificate the run key has signed.

    Its calls raise the service's own errors, or `Unreachable` (see `error_mapping`).

    Attributes:
        address: The service's `host:port`, or its relayed address.
        channel: The gRPC channel.
        keepalive: Keeps the channel open during slow transfers.
        run: The id of the service's run.
        certificate: The service's verified certificate.
        signed_certificate: The serialised certificate with its signature, for use in a peer's
            credentials.
        clock_offset_s: The service's Unix time minus this machine's.
        wall_clock: Returns this machine's Unix time.
    """

    address: str
    channel: Any
    keepalive: KeepAlive
    run: RunId
    certificate: Certificate
    signed_certificate: bytes
    clock_offset_s: float
    wall_clock: Callable[[], float]

    def sign_with_expiry(self, key: Keypair | None, statement: Any) -> bytes:
        """Signs a statement with a short expiry (in service time) to limit replay attacks."""
        assert key is not None, "a client without a key is read-only"
        expires_at_s = self.wall_clock() + self.clock_offset_s + limits.STATEMENT_TTL_S
        return sign_statement(key, self.run, statement, expires_at_s)

    async def call(
        self,
        method: str,
        request: bytes,
        metadata: rpc.Metadata = rpc.make_metadata(),
        timeout_s: float | None = UNARY_CALL_S,
    ) -> bytes:
        """Calls a unary gRPC method and returns its response."""
        invoke = rpc.multicallable(self.channel, method)
        call = invoke(request, timeout=timeout_s, metadata=metadata)
        with client_errors(self.address, call):
            return bytes(await call)

    async def read(self, method: str, request: bytes, metadata: rpc.Metadata) -> list[Any]:
        """Calls a server-streaming gRPC method and returns the messages from all frames."""
        invoke = rpc.multicallable(self.channel, method)
        call = invoke(request, metadata=metadata)
        messages = []
        num_bytes = 0
        try:
            with self.keepalive.during_transfer(metadata, is_upload=False):
                while (frame := await self._read_frame(call)) is not grpc.aio.EOF:
                    self.keepalive.monitor.record_activity()
                    num_bytes += len(frame)
                    if num_bytes > MAX_ANSWER_BYTES:
                        detail = f"expected a response of at most {MAX_ANSWER_BYTES} bytes"
                        raise RejectedPayload("size", detail, peer=self.address)
                    messages.extend(parse_service_frame(frame))
        finally:
            call.cancel()
        return messages

    async def _read_frame(self, call: Any) -> Any:
        try:
            async with asyncio.timeout(FRAME_S):
                with client_errors(self.address, call):
                    return await call.read()
        except TimeoutError:
            raise Unreachable(
                f"the host at {self.address} did not respond for {FRAME_S:.0f} s"
            ) from None


async def open_channel(
    addresses: Sequence[str],
    trust: TrustChain,
    wall_clock: Callable[[], float],
    pipes: Pipes | None,
    proxy_pipes: Pipes,
    term: Term,
) -> PinnedChannel:
    """Connects to the first address at which the run's service answers.

    If all addresses fail, the first error that is more specific than `Unreachable` is raised, if
    there is one.

    Args:
        addresses: Candidates, as `host:port` or relayed addresses.
        trust: Verifies that the service belongs to the run.
        wall_clock: Returns this machine's Unix time.
        pipes: The tunnels to relayed addresses.
        proxy_pipes: The tunnels through the HTTP proxy. Used if a proxy is configured and the
            direct connection fails or stalls.
        term: Identifies the newest known host process, like a term in Raft. Hosts from before the
            latest failover are skipped.

    Raises:
        ConfigError: There is no address.
        Unreachable: No service answers.
        IntegrityError: A service answers without a valid certificate.
        VersionMismatch: This installation does not support the run's format.
        ManifestMismatch: The service belongs to another run.
    """
    if not addresses:
        raise ConfigError(
            "no averaging service address is known; pass one, or use an invite that contains one"
        )
    has_relay = any(map(is_relayed, addresses))

    async def connect_directly(address: str) -> PinnedChannel | None:
        if is_relayed(address):
            if pipes is None:
                raise Unreachable(f"this client cannot use the relayed address {address[:200]!r}")
            return await _connect(address, trust, wall_clock, await pipes.get_socket_path(address))
        # The direct addresses of a host that uses a relay are usually private and do not respond.
        if has_relay and not await accepts_connections(*split_address(address), DIRECT_PROBE_S):
            return None
        return await _connect(address, trust, wall_clock, pipe=None)

    async def connect_through_proxy(address: str) -> PinnedChannel:
        return await _connect(
            address, trust, wall_clock, await proxy_pipes.get_socket_path(address)
        )

    open_directly = partial(_open_first, addresses, connect_directly, term)
    proxied = proxied_addresses(addresses)
    if not proxied:
        return await open_directly()
    return await _race(open_directly, partial(_open_first, proxied, connect_through_proxy, term))


async def _open_first(
    addresses: Sequence[str],
    connect: Callable[[str], Awaitable[PinnedChannel | None]],
    term: Term,
) -> PinnedChannel:
    """Tries the addresses in order, skipping any for which `connect` returns None."""
    errors: list[DecentraError] = []
    for address in addresses:
        try:
            pinned = await connect(address)
            if pinned is None:
                continue
            if pinned.certificate.host >= term.host:
                return pinned
            await pinned.channel.close()
            raise Unreachable(f"the host at {address} was replaced, but is still running")
        except DecentraError as error:
            errors.append(error)
    specific_errors = [error for error in errors if not isinstance(error, Unreachable)]
    raise (specific_errors or errors)[0]


async def _race(
    open_directly: Callable[[], Awaitable[PinnedChannel]],
    open_through_proxy: Callable[[], Awaitable[PinnedChannel]],
) -> PinnedChannel:
    """Races a direct connection against a proxied one, and returns the first channel to open.

    The direct attempt gets a head start, as in RFC 8305. It keeps running during the proxy attempt,
    so a broken proxy cannot prevent the client from reaching the host.
    """
    direct = asyncio.ensure_future(open_directly())
    attempts = [direct]
    winner = None
    try:
        await asyncio.wait(attempts, timeout=DIRECT_PROBE_S)
        if not _has_succeeded(direct):
            attempts.append(asyncio.ensure_future(open_through_proxy()))
        pending = set(attempts)
        while pending and winner is None:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            winner = next(filter(_has_succeeded, attempts), None)
    finally:
        await _abandon([attempt for attempt in attempts if attempt is not winner])
    if winner is not None:
        return winner.result()

    direct_error, proxy_error = (attempt.exception() for attempt in attempts)
    for error in (direct_error, proxy_error):
        if error is not None and not isinstance(error, Unreachable):
            raise error
    raise Unreachable(f"{proxy_error}. Without the proxy, {direct_error}")


def _has_succeeded(attempt: asyncio.Future[PinnedChannel]) -> bool:
    return attempt.done() and not attempt.cancelled() and attempt.exception() is None


async def _abandon(attempts: Sequence[asyncio.Future[PinnedChannel]]) -> None:
    for attempt in attempts:
        attempt.cancel()
    for result in await asyncio.gather(*attempts, return_exceptions=True):
        if isinstance(result, PinnedChannel):
            await result.channel.close()


async def _connect(
    address: str, trust: TrustChain, wall_clock: Callable[[], float], pipe: Path | None
) -> PinnedChannel:
    pem = await fetch_certificate(address, timing.CALL_S, pipe)
    target = address if pipe is None else f"unix:{pipe}"
    options = [*rpc.CLIENT_OPTIONS, ("grpc.ssl_target_name_override", TLS_NAME)]
    channel = grpc.aio.secure_channel(target, grpc.ssl_channel_credentials(pem), options=options)
    try:
        return await _pin(address, channel, compute_fingerprint(pem), trust, wall_clock)
    except BaseException:
        await asyncio.shield(channel.close())
        raise


async def _pin(
    address: str,
    channel: Any,
    fingerprint: bytes,
    trust: TrustChain,
    wall_clock: Callable[[], float],
) -> PinnedChannel:
    """Calls `Describe` with an empty request, verifies the reply and returns a pinned channel."""
    sent_at_s = wall_clock()
    with client_errors(address):
        data = await rpc.multicallable(channel, "Describe")(dump(pb.Empty()), timeout=timing.CALL_S)
    received_at_s = wall_clock()
    reply = parse(pb.DescribeReply, data)

    check_protocol(reply.protocol_version, f"the host at {address}")
    if reply.run != trust.run_id:
        raise ManifestMismatch(trust.run_id, reply.run[:64], what=f"the run served at {address}")
    try:
        signed_certificate = rpc.with_signer(reply.certificate, trust.run_public)
        certificate = trust.check_certificate(signed_certificate)
    except (Refused, RejectedPayload) as error:
        raise IntegrityError(
            f"the averaging service at {address} has no valid certificate signed by the run key: "
            f"{error}"
        ) from None
    if certificate.tls_fingerprint != fingerprint:
        raise IntegrityError(
            f"the TLS certificate at {address} does not belong to the run's service: "
            "the connection is intercepted"
        )
    if not 0 <= reply.server_time_s <= MAX_TIME_S:
        raise IntegrityError(
            f"expected a Unix time from the averaging service at {address}, "
            f"got {reply.server_time_s}; check its clock"
        )

    return PinnedChannel(
        address=address,
        channel=channel,
        keepalive=KeepAlive(channel),
        run=trust.run_id,
        certificate=certificate,
        signed_certificate=signed_certificate,
        clock_offset_s=reply.server_time_s - (sent_at_s + received_at_s) / 2,
        wall_clock=wall_clock,
    )
