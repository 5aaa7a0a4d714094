"""A checked connection to an averaging service: its TLS certificate is pinned through the run key
before anything of ours is sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import grpc

from decentra.auth.credentials import Certificate, TrustChain, sign_statement
from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.error_mapping import calling
from decentra.averaging.frames import parse_service_frame
from decentra.averaging.ticket import new_ticket
from decentra.averaging.tls import TLS_NAME, fetch_certificate, fingerprint_of, takes_tickets
from decentra.errors import (
    ConfigError,
    DecentraError,
    IntegrityError,
    ManifestMismatch,
    Refused,
    RejectedPayload,
    Unreachable,
    VersionMismatch,
)
from decentra.ids import RunId
from decentra.pb import averaging_pb2 as pb
from decentra.protocol.bounds import MAX_TIME_S
from decentra.transport import limits
from decentra.transport.protobuf import dump, parse


@dataclass(frozen=True)
class PinnedChannel:
    """One channel to the service whose certificate the run key has signed. ``clock_offset_s``: add
    it to our Unix time to get the service's.
    """

    address: str
    channel: Any
    run: RunId
    certificate: Certificate
    signed_certificate: bytes
    clock_offset_s: float
    wall: Callable[[], float]  # our Unix time

    def seal(self, key: Keypair | None, paper: Any) -> bytes:
        """A paper that proves that its signer is there: it expires soon by the service's clock."""
        assert key is not None, "a client without a key can only read"
        return sign_statement(
            key, self.run, paper, self.wall() + self.clock_offset_s + limits.FRESH_S
        )

    def open(self, frame: bytes) -> list[Any]:
        """The messages of a frame. Raises RejectedPayload, and IntegrityError for lines that the
        run's service did not sign.
        """
        return parse_service_frame(frame, self.run, self.certificate.service_public)

    async def call(
        self, name: str, data: bytes, metadata: rpc.Metadata = rpc.metadata_of()
    ) -> bytes:
        """One request, one reply. The service's deadline comes first, since it knows the reason.
        Raises the errors of ``mapping``.
        """
        with calling(self.address):
            return bytes(
                await rpc.multicallable(self.channel, name)(
                    data, timeout=rpc.WRITE_S + rpc.CALL_S, metadata=metadata
                )
            )

    async def read(self, name: str, data: bytes, metadata: rpc.Metadata) -> list[Any]:
        """One request, the messages of a stream of frames. Raises the errors of ``mapping``, and
        those of ``open``.
        """
        call = rpc.multicallable(self.channel, name)(
            data, timeout=6 * rpc.CALL_S, metadata=metadata
        )
        with calling(self.address, call):
            return [message async for frame in call for message in self.open(frame)]


async def open_link(
    addresses: Sequence[str], trust: TrustChain, wall: Callable[[], float]
) -> PinnedChannel:
    """Connect to the first address behind which the right service answers.

    Raises Unreachable (no answer), IntegrityError (another service answers), VersionMismatch,
    ManifestMismatch (another run's service): of several failures the one that says most.
    """
    if not addresses:
        raise ConfigError(
            "no address of an averaging service is known; give one, or an invite that has one"
        )
    errors: list[DecentraError] = []
    for address in addresses:
        try:
            return await _open_one(address, trust, wall)
        except DecentraError as error:
            errors.append(error)
    raise next((error for error in errors if not isinstance(error, Unreachable)), errors[0])


async def _open_one(address: str, trust: TrustChain, wall: Callable[[], float]) -> PinnedChannel:
    pem = await fetch_certificate(address, new_ticket(trust.run_public), rpc.CALL_S)
    # A client must also reach an older host, to learn its version.
    server_name = new_ticket(trust.run_public) if takes_tickets(pem) else TLS_NAME
    options = [*rpc.CLIENT_OPTIONS, ("grpc.ssl_target_name_override", server_name)]
    channel = grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(pem), options=options)
    try:
        return await _check_service(address, channel, fingerprint_of(pem), trust, wall)
    except BaseException:
        await asyncio.shield(channel.close())
        raise


async def _check_service(
    address: str, channel: Any, fingerprint: bytes, trust: TrustChain, wall: Callable[[], float]
) -> PinnedChannel:
    asked_s = wall()
    with calling(address):
        # Nothing of ours goes out before the answer is checked: no credentials, no token, not even
        # which run we mean.
        data = await rpc.multicallable(channel, "Describe")(dump(pb.Empty()), timeout=rpc.CALL_S)
    now_s = wall()
    reply = parse(pb.DescribeReply, data)
    if reply.protocol_version != limits.PROTOCOL_VERSION:
        raise VersionMismatch(
            f"the host at {address} has {limits.other_version(reply.protocol_version, 'the organiser')}"
        )
    if reply.run != trust.run_id:
        raise ManifestMismatch(trust.run_id, reply.run[:64], what=f"the run served at {address}")
    try:
        signed_certificate = rpc.with_signer(reply.certificate, trust.run_public)
        certificate = trust.check_certificate(signed_certificate)
    except (Refused, RejectedPayload) as error:
        raise IntegrityError(
            f"the averaging service at {address} has no valid certificate of the run key: {error}"
        ) from None
    if certificate.tls_fingerprint != fingerprint:
        raise IntegrityError(
            f"the TLS certificate at {address} is not that of the run's service: the connection is intercepted"
        )
    if not 0 <= reply.server_time_s <= MAX_TIME_S:
        raise IntegrityError(
            f"expected a Unix time from the averaging service at {address}, "
            f"got {reply.server_time_s}; check its clock"
        )
    offset_s = reply.server_time_s - (asked_s + now_s) / 2
    return PinnedChannel(
        address, channel, trust.run_id, certificate, signed_certificate, offset_s, wall
    )
