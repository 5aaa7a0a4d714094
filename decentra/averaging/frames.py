"""Frames between peers and the averaging service: messages as canonical JSON, signed lines of the
log. No network, no clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from decentra.auth.credentials import purpose_of
from decentra.auth.keys import Keypair, is_signed
from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import PeerId, RunId, digest_of
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log, serialization
from decentra.protocol.messages import (
    Dispute,
    Goodbye,
    Heartbeat,
    PeerProgress,
    Plan,
    ReducerComplaint,
    Rejected,
    SwarmView,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)
from decentra.transport import limits
from decentra.transport.protobuf import dump, parse

LOG = "log"
_FROM_PEERS = serialization.classes_by_tag(
    UpdateReport, WitnessReport, Dispute, ReducerComplaint, Heartbeat, Goodbye
)
_FROM_SERVICE = serialization.classes_by_tag(
    log.Head, Plan, SwarmView, Rejected, UpdateRejected, log.RunSummary, PeerProgress
)


def frames(
    messages: Iterable[Any], most_bytes: int = limits.MAX_MESSAGE_BYTES // 2
) -> Iterator[bytes]:
    """The messages in as few frames as fit. ``log.SignedEntries`` hold signed lines."""
    frame, num_bytes = pb.Frame(), 0
    for message in messages:
        lines = message.lines if isinstance(message, log.SignedEntries) else ()
        for part in lines or (serialization.pack(message),):
            if num_bytes and num_bytes + len(part) > most_bytes:
                yield dump(frame)
                frame, num_bytes = pb.Frame(), 0
            (frame.lines if lines else frame.messages).append(part)
            num_bytes += len(part)
    yield dump(frame)


def parse_peer_frame(data: bytes, peer: PeerId) -> list[Any]:
    """Raises RejectedPayload."""
    frame = parse(pb.Frame, data, max_bytes=limits.MAX_FRAME_BYTES)
    if not frame.messages:
        raise RejectedPayload("malformed", "expected a message, got an empty frame", peer=peer)
    return [serialization.unpack(one, _FROM_PEERS) for one in frame.messages]


def sign_entry(key: Keypair, run: RunId, line: bytes) -> bytes:
    """A line of the log after the service's signature."""
    return key.sign(purpose_of(LOG, run), digest_of(line).encode()) + line


def verify_entry(service_public: bytes, run: RunId, signed: bytes) -> bytes:
    """Raises IntegrityError for a line that the run's service did not sign."""
    line = log.line_of(signed)
    if not is_signed(
        service_public,
        purpose_of(LOG, run),
        digest_of(line).encode(),
        signed[: log.SIGNATURE_BYTES],
    ):
        raise IntegrityError(
            "a log line is not signed by the run's averaging service; a host needs log.db and service.key from one backup"
        )
    return line


def parse_service_frame(data: bytes, run: RunId, service_public: bytes) -> list[Any]:
    """Raises RejectedPayload, and IntegrityError for lines that the run's service did not sign."""
    frame = parse(pb.Frame, data)
    found: list[Any] = [
        serialization.unpack(one, _FROM_SERVICE, max_bytes=limits.MAX_MESSAGE_BYTES)
        for one in frame.messages
    ]
    if frame.lines:
        # it counts for all, since each line names the one before it
        verify_entry(service_public, run, frame.lines[-1])
        found.insert(
            sum(isinstance(one, log.Head) for one in found), log.SignedEntries(tuple(frame.lines))
        )
    return found
