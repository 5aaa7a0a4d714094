"""Requests that transfer weights, deltas, updates and log entries.

The host process has two components. The averaging service (or "service") is a gRPC server that
coordinates the run and writes its log. The host peer stores and serves the weights.
Requests to the host process are sent over gRPC, and requests between peers over libp2p.

A request is a single message. An upload request is followed by the packets that it announces. The
response is a sequence of chunks or an error. `LocalPeer` handles requests from both transports.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, ClassVar, Protocol

from pydantic import Field

from decentra.ids import Buffer, Digest, FragmentId, Principal
from decentra.protocol.bounds import Count, Fraction, Many, PerExpert, PerFragment
from decentra.protocol.messages import DeltaId, LogPosition, PeerView, SwarmView, UpdateReport

# Large chunks reduce overhead, but each must arrive within the inactivity timeout, `timing.IDLE_S`.
# At the slowest supported download speed, a chunk of this size takes about half of that time.
CHUNK_BYTES = 256 << 10
# The uploads of packets that a peer may have open at the host. With only one, its link would idle
# for a round trip after each.
MAX_OPEN_UPLOADS = 2
NO_FRAGMENT = FragmentId("")


@dataclass(frozen=True, slots=True)
class GetBlob:
    """Requests a blob: an update, weights, an error feedback residual or a model file.

    Attributes:
        digest: The digest of the whole blob.
        fragment: The fragment that the blob belongs to, if any. Required for weights, which the
            responding peer reconstructs on demand from the fragment's stored updates.
        offset: The byte offset to start from, for resuming an interrupted download.
        entry: The number of the log entry that references the blob, or 0. If it is set and the
            responding peer is still downloading the blob, the response is delayed instead of
            failing.
    """

    TAG: ClassVar[str] = "get-blob"

    digest: Digest
    fragment: FragmentId = NO_FRAGMENT
    offset: Count = 0
    entry: Count = 0


@dataclass(frozen=True, slots=True)
class GetLog:
    """Requests the signed log entries after `position`, the caller's latest entry.

    Each entry is sent as one chunk.
    """

    TAG: ClassVar[str] = "get-log"

    position: LogPosition


@dataclass(frozen=True, slots=True)
class GetSwarm:
    """Requests a peer's `SwarmReport`, which is sent as one chunk.

    `decentra status` falls back to this request if the service is unreachable.
    """

    TAG: ClassVar[str] = "get-swarm"


@dataclass(frozen=True, slots=True)
class SwarmReport:
    """A peer's own status (`me`) and the last known status of the run and its peers (`swarm`).

    Both are self-reported and are not verified.
    """

    me: PeerView
    swarm: SwarmView


@dataclass(frozen=True, slots=True)
class DeltaHeader:
    """Describes one fragment's delta.

    Attributes:
        fragment: The fragment that the delta changes.
        delta_id: The delta's ID, which is unique per trainer and fragment.
        tokens: The number of tokens that the delta was trained on: one count per expert, or a
            single count if the fragment has no experts. Empty if nothing was trained since the last
            delta.
        num_bytes: The length of the delta's packet.
        trained_fraction: The fraction of the round's local steps that were completed. Below 1 if
            the training loop ended early or diverged.
        num_steps: In an asynchronous run, the number of local steps that the delta contains. 0 in
            runs before format 15.
    """

    fragment: FragmentId
    delta_id: DeltaId
    tokens: PerExpert[Count] = ()
    num_bytes: Count = 0
    trained_fraction: Fraction = 1.0
    num_steps: Annotated[Count, Field(exclude_if=lambda value: value == 0)] = 0


@dataclass(frozen=True, slots=True)
class PutDeltas:
    """Uploads a trainer's deltas to a reducer. One packet follows for each header."""

    TAG: ClassVar[str] = "put-deltas"

    deltas: PerFragment[DeltaHeader]


@dataclass(frozen=True, slots=True)
class PutUpdates:
    """Uploads a reducer's updates to the host peer. Only trusted peers may send this request."""

    TAG: ClassVar[str] = "put-updates"

    updates: PerFragment[UpdateReport]


@dataclass(frozen=True, slots=True)
class PutLog:
    """Uploads signed log entries that the service lacks, such as after a restore from backup.

    `sizes` lists the length in bytes of each entry that follows.
    """

    TAG: ClassVar[str] = "put-log"

    sizes: Many[Count]


PeerRequest = GetBlob | GetLog | GetSwarm | PutDeltas | PutUpdates

ReadPacket = Callable[[int], Awaitable[bytes]]  # reads n bytes; the caller validates n
SendChunk = Callable[[Buffer], Awaitable[None]]
ChunkCallback = Callable[[bytes], None]


class LocalPeer(Protocol):
    """The interface through which a peer handles requests."""

    async def answer(
        self, caller: Principal, request: PeerRequest, read: ReadPacket, send: SendChunk
    ) -> None:
        """Handles a request from an authenticated caller, or raises a `DecentraError`."""
        ...
