"""Packs and parses the frames between peers and the averaging service. No I/O, no clock.

A frame carries messages as canonical JSON, and log entries that each follow their signature.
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
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import (
    Dispute,
    Goodbye,
    Heartbeat,
    Plan,
    ReducerComplaint,
    Rejected,
    SwarmView,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)
from decentra.protocol.shards import ShardGrant, ShardReport
from decentra.transport import limits
from decentra.transport.protobuf import dump, parse

LOG_KIND = "log"
PEER_MESSAGES_BY_TAG = serialization.classes_by_tag(
    UpdateReport, WitnessReport, Dispute, ReducerComplaint, Heartbeat, ShardReport, Goodbye
)
SERVICE_MESSAGES_BY_TAG = serialization.classes_by_tag(
    log.Head,
    SignedHead,
    Plan,
    SwarmView,
    Rejected,
    UpdateRejected,
    ShardGrant,
    log.RunSummary,
    PeerEvaluation,
)


def pack_frames(
    messages: Iterable[Any], max_bytes: int = limits.MAX_MESSAGE_BYTES // 2
) -> Iterator[bytes]:
    """Packs messages into as few serialised frames as possible, and at least one.

    Args:
        messages: Tagged messages. The entries of a `SignedEntries` may span several frames.
        max_bytes: The limit on a frame's content. A larger message gets a frame of its own.
    """
    frame = pb.Frame()
    num_bytes = 0
    for message in messages:
        entries = message.entries if isinstance(message, log.SignedEntries) else ()
        parts = entries or (serialization.pack(message),)
        for part in parts:
            if num_bytes and num_bytes + len(part) > max_bytes:
                yield dump(frame)
                frame = pb.Frame()
                num_bytes = 0
            if entries:
                frame.lines.append(part)
            else:
                frame.messages.append(part)
            num_bytes += len(part)
    yield dump(frame)


def parse_peer_frame(data: bytes, peer: PeerId) -> list[Any]:
    """Returns the messages in a frame that `peer` sent to the service.

    Raises:
        RejectedPayload: The frame is too large, empty or malformed.
    """
    frame = parse(pb.Frame, data, max_bytes=limits.MAX_FRAME_BYTES)
    if not frame.messages:
        raise RejectedPayload("malformed", "expected a message, got an empty frame", peer=peer)
    return [serialization.unpack(packed, PEER_MESSAGES_BY_TAG) for packed in frame.messages]


def parse_service_frame(data: bytes, run: RunId, service_public: bytes) -> list[Any]:
    """Returns the messages in a frame from the service.

    Args:
        data: The serialised frame.
        run: The run that its log entries have to belong to.
        service_public: The key that has to have signed them.

    Returns:
        The messages. Log entries come as one `SignedEntries`, first or directly after the `Head`.

    Raises:
        RejectedPayload: The frame is too large or malformed.
        IntegrityError: The service did not sign the entries.
    """
    frame = parse(pb.Frame, data)
    messages: list[Any] = []
    for packed in frame.messages:
        message = serialization.unpack(
            packed, SERVICE_MESSAGES_BY_TAG, max_bytes=limits.MAX_MESSAGE_BYTES
        )
        messages.append(message)
    if frame.lines:
        # The last signature covers all entries, because each has the hash of the one before it.
        verify_entry(service_public, run, frame.lines[-1])
        num_heads = sum(isinstance(message, log.Head) for message in messages)
        messages.insert(num_heads, log.SignedEntries(tuple(frame.lines)))
    return messages


def sign_entry(key: Keypair, run: RunId, entry: bytes) -> bytes:
    """Returns the service's signature over a serialised log entry, followed by the entry."""
    return key.sign(purpose_of(LOG_KIND, run), digest_of(entry).encode()) + entry


def verify_entry(service_public: bytes, run: RunId, signed: bytes) -> bytes:
    """Verifies the result of `sign_entry`, and returns the entry without its signature.

    Raises:
        IntegrityError: The run's service did not sign it.
    """
    signature = signed[: log.SIGNATURE_BYTES]
    entry = log.without_signature(signed)
    digest = digest_of(entry).encode()
    if not is_signed(service_public, purpose_of(LOG_KIND, run), digest, signature):
        raise IntegrityError(
            "a log entry is not signed by the run's averaging service; "
            "a host needs log.db and service.key from the same backup"
        )
    return entry
