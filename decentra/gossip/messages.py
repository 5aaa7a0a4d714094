"""The requests and replies that peers send to each other. No I/O.

Each message is the header of a frame (see `framing`). Packets and files follow it as bodies, and
the message announces their lengths.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import serialization
from decentra.protocol.bounds import Count, Many, PerExpert, PerFragment, Signed, Text
from decentra.protocol.forks import Fork, ForkKind
from decentra.protocol.heads import LogState, SignedHead
from decentra.protocol.messages import NO_DIGEST, NO_PEER, PeerView, Stamp, SwarmView

MAX_HEADER_BYTES = 256 << 10
MAX_CACHED_UPDATES = (
    2  # updates of each fragment that a peer keeps in memory, and sends in one reply
)
NO_FRAGMENT = FragmentId("")

Forks = Annotated[tuple[Fork, ...], Field(max_length=len(ForkKind))]


@dataclass(frozen=True, slots=True)
class Introduction:
    """Carries the caller's credentials. It is the first frame of every stream."""

    TAG: ClassVar[str] = "introduction"

    credentials: Signed


@dataclass(frozen=True, slots=True)
class DeltaHeader:
    """Describes one fragment's delta in a `Push`.

    Attributes:
        fragment: The fragment that the delta changes.
        stamp: Identifies the delta among those of its trainer.
        tokens: The tokens trained, per expert. Empty if nothing was trained since the last delta.
        num_bytes: The length of the delta's packet.
        num_steps: The optimizer steps behind the delta.
        steps_per_epoch: The trainer's amount of data, rounded up; 0 if it counts no epochs.
    """

    fragment: FragmentId
    stamp: Stamp
    tokens: PerExpert[Count] = ()
    num_bytes: Count = 0
    num_steps: Count = 0
    steps_per_epoch: Count = 0


@dataclass(frozen=True, slots=True)
class Push:
    """Delivers deltas to a reducer. Their packets follow as bodies.

    Attributes:
        sender: The trainer that made the deltas.
        deltas: One header for each body.
        to: The reducer, if the host is to relay the deltas to it.
    """

    TAG: ClassVar[str] = "push"

    sender: PeerId
    deltas: PerFragment[DeltaHeader]
    to: PeerId = NO_PEER


@dataclass(frozen=True, slots=True)
class Subscribe:
    """Asks for each update of some fragments as it arrives. The stream carries no later request.

    Attributes:
        fragments: Each fragment with the point to resume from. That is the digest of the weights
            that the subscriber has, or of the last update that it received.
    """

    TAG: ClassVar[str] = "subscribe"

    fragments: PerFragment[tuple[FragmentId, Digest]]


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """Asks for a file, or for the current or recent weights of a fragment.

    Attributes:
        digest: The digest of the file or of the weights.
        fragment: The fragment whose weights are wanted. Empty for a file.
    """

    TAG: ClassVar[str] = "get"

    digest: Digest
    fragment: FragmentId = NO_FRAGMENT


@dataclass(frozen=True, slots=True)
class CompareHeads:
    """Asks for a `HeadReport`. The reply has no body if the two peers know the same.

    The callee has shown no credentials, so the request has only digests.

    Attributes:
        entry: The hash of the caller's newest entry.
        forks: A digest of the evidence that the caller has.
    """

    TAG: ClassVar[str] = "compare-heads"

    entry: Digest
    forks: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class HeadReport:
    """A peer's head and its evidence of forks, each only if the caller has something else."""

    head: SignedHead | None = None
    forks: Forks = ()


@dataclass(frozen=True, slots=True)
class ReadEntries:
    """Asks for at most `limit` signed entries after number `after`. Each is one body."""

    TAG: ClassVar[str] = "read-entries"

    after: Count
    limit: Count


@dataclass(frozen=True, slots=True)
class ReadState:
    """Asks for a `StateReport`."""

    TAG: ClassVar[str] = "read-state"


@dataclass(frozen=True, slots=True)
class StateReport:
    """The run as one peer knows it.

    Attributes:
        head: Its newest signed head.
        state: The state that the head names.
        me: Its own account of itself. Nothing verifies it.
        swarm: The peers as it has last heard of them from the service. Nothing verifies that.
        forks: Its evidence of forks.
    """

    head: SignedHead
    state: LogState
    me: PeerView
    swarm: SwarmView
    forks: Forks = ()


LogRequest = CompareHeads | ReadEntries | ReadState


@dataclass(frozen=True, slots=True)
class Blob:
    """Describes one body of a `Reply`: a file or an update.

    Attributes:
        digest: The digest of the body.
        num_bytes: The length of the body.
        fragment: For an update, the fragment that it changes.
        start: For an update, the digest of the weights that it applies to.
    """

    digest: Digest
    num_bytes: Count
    fragment: FragmentId = NO_FRAGMENT
    start: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class Reply:
    """Answers any request.

    Attributes:
        is_refused: Whether the request was refused.
        reason: Why it was refused, or why the reply has no body.
        blobs: One description for each body that follows.
    """

    TAG: ClassVar[str] = "reply"

    is_refused: bool = False
    reason: Text = ""
    blobs: Many[Blob] = ()


@dataclass(frozen=True, slots=True)
class UpdatePacket:
    """An update of a fragment in memory. On the wire it is a `Blob` and a body.

    Attributes:
        fragment: The fragment that it changes.
        start: The digest of the weights that it applies to.
        digest: The digest of `packet`.
        packet: The encoded update.
    """

    fragment: FragmentId
    start: Digest
    digest: Digest
    packet: bytes


MESSAGES_BY_TAG = serialization.classes_by_tag(
    Introduction,
    Push,
    Subscribe,
    FetchRequest,
    CompareHeads,
    ReadEntries,
    ReadState,
    Reply,
)
