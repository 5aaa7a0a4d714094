"""The requests that move large things: over gRPC to the host, over libp2p between peers. No I/O.

A request is one message, and an upload is followed by the packets that it announces. The answer is
a sequence of chunks, or a refusal. `LocalPeer` answers on both transports.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import ClassVar, Protocol

from decentra.ids import Buffer, Digest, FragmentId, Party
from decentra.protocol.bounds import Count, Fraction, Many, PerExpert, PerFragment
from decentra.protocol.messages import DeltaId, LogPosition, PeerView, SwarmView, UpdateReport

# Each chunk wakes several event loops. At `timing.MIN_BYTES_PER_S` one takes half of `IDLE_S`.
CHUNK_BYTES = 256 << 10
NO_FRAGMENT = FragmentId("")


@dataclass(frozen=True, slots=True)
class GetBlob:
    """Asks for an update, weights, a residual or a file of the model.

    Attributes:
        digest: The digest of the whole blob.
        fragment: The fragment that it belongs to, if any. Weights are computed on demand.
        offset: The number of bytes that the caller has already.
        entry: The number of the entry that names it, if a callee that is still fetching it
            should hold the request; else 0.
    """

    TAG: ClassVar[str] = "get-blob"

    digest: Digest
    fragment: FragmentId = NO_FRAGMENT
    offset: Count = 0
    entry: Count = 0


@dataclass(frozen=True, slots=True)
class GetLog:
    """Asks for the signed entries that lead on from a position. Each is one chunk."""

    TAG: ClassVar[str] = "get-log"

    position: LogPosition


@dataclass(frozen=True, slots=True)
class GetSwarm:
    """Asks a peer for a `SwarmReport`, in one chunk. `status` does so while the host is away."""

    TAG: ClassVar[str] = "get-swarm"


@dataclass(frozen=True, slots=True)
class SwarmReport:
    """A peer's own account, and the swarm as it has last heard of it. Nothing verifies either."""

    me: PeerView
    swarm: SwarmView


@dataclass(frozen=True, slots=True)
class DeltaHeader:
    """Describes one fragment's delta.

    Attributes:
        fragment: The fragment that the delta changes.
        delta_id: Identifies the delta among those of its trainer.
        tokens: The tokens trained, per expert. Empty if nothing was trained since the last delta.
        num_bytes: The length of the delta's packet.
        trained_fraction: Below 1 if the loop ended before the end of its slice, or diverged.
    """

    fragment: FragmentId
    delta_id: DeltaId
    tokens: PerExpert[Count] = ()
    num_bytes: Count = 0
    trained_fraction: Fraction = 1.0


@dataclass(frozen=True, slots=True)
class PutDeltas:
    """Delivers the caller's deltas to their reducer."""

    TAG: ClassVar[str] = "put-deltas"

    deltas: PerFragment[DeltaHeader]


@dataclass(frozen=True, slots=True)
class PutUpdates:
    """Delivers a trusted reducer's updates to the host."""

    TAG: ClassVar[str] = "put-updates"

    updates: PerFragment[UpdateReport]


@dataclass(frozen=True, slots=True)
class PutLog:
    """Delivers a peer's signed entries, of these sizes, to a service whose log lacks some."""

    TAG: ClassVar[str] = "put-log"

    sizes: Many[Count]


PeerRequest = GetBlob | GetLog | GetSwarm | PutDeltas | PutUpdates

ReadPacket = Callable[[int], Awaitable[bytes]]  # takes the size, which the caller has checked
SendChunk = Callable[[Buffer], Awaitable[None]]
TakeChunk = Callable[[bytes], None]


class LocalPeer(Protocol):
    """The part of a peer that answers requests."""

    async def answer(
        self, caller: Party, request: PeerRequest, read: ReadPacket, send: SendChunk
    ) -> None:
        """Answers a request of an admitted party, or raises a `DecentraError`."""
        ...
