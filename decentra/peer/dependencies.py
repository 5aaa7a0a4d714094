"""Defines a peer's interfaces to the network, the disk, the worker thread and the model's code.

`sidecar.app` supplies the real implementations, and the simulator replaces the I/O with in-memory
ones.

Shapes: N elements in a fragment, W words in a packed fragment.
"""

import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from decentra.deltas.fragments.layout import Fragment
from decentra.gossip.interfaces import Network
from decentra.ids import Buffer
from decentra.protocol.messages import Hello, PeerMessage, Term
from decentra.protocol.requests import ChunkCallback, GetBlob, PutDeltas, PutLog, PutUpdates
from decentra.runtime.system import EventSink
from decentra.storage.audit_log import AuditLog
from decentra.storage.files import BlobStore, Folder
from decentra.storage.rescued import RescuedCopies


class Compute(Protocol):
    """Runs blocking jobs outside the event loop, one at a time and in the order of the calls."""

    def __call__[T](self, job: Callable[..., T], /, *args: Any) -> Awaitable[T]: ...


class ServiceStream(Protocol):
    """One open stream to the averaging service."""

    async def send(self, *messages: PeerMessage) -> None:
        """Sends the messages in one frame."""
        ...

    def messages(self) -> AsyncIterator[Any]:
        """Yields `SignedEntries` and the service's messages.

        Raises:
            Unreachable: The stream broke.
            Refused: The service does not accept this peer.
        """
        ...

    async def close(self) -> None:
        """Closes the stream."""
        ...


class AveragingService(Protocol):
    """The calls that a peer makes to the host. `averaging.client` documents them."""

    async def update_term(self, term: Term, addresses: Sequence[str], /) -> None: ...

    async def connect(self, hello: Hello, /) -> ServiceStream: ...

    async def get_blob(self, request: GetBlob, on_chunk: ChunkCallback, /) -> None: ...

    async def upload(
        self, request: PutDeltas | PutUpdates | PutLog, chunks: AsyncIterable[Buffer], /
    ) -> None: ...


@dataclass(frozen=True)
class ModelFunctions:
    """The only computations of a peer that depend on the kind of model. Both must be pure.

    Attributes:
        compute_initial: Returns a fragment's initial weights, fp32 [N]. It is called only if
            `WeightRules.are_initial_computed`, and its result is checked against their digest.
        pack: Converts a fragment's weights, fp32 [N], to the form in which the trainer stores them
            while it does not train them, fp32 [W]. The mapping has the bits of each matrix.
    """

    compute_initial: Callable[[Fragment], Tensor]
    pack: Callable[[Fragment, Tensor, Mapping[str, int]], Tensor]


@dataclass(frozen=True)
class Dependencies:
    """The external dependencies of a peer: network, storage, worker thread and event sink.

    Attributes:
        service: The connection to the averaging service.
        network: Opens streams to other peers. None if p2p is unavailable on this machine.
        blobs: Holds checkpoints and updates, named by their digests.
        slices: Holds the deltas that the host of a synchronous run has received for the current
            round. They are never served to other peers.
        disk: Holds the small files of the peer's state.
        rescued: Holds backups of this peer's weights, made when the host has lost recent rounds.
        compute: Runs blocking jobs in the worker thread.
        events: Receives log events and messages for the user.
        model: The computations that depend on the kind of model.
        cpu_s: Returns the CPU time of the event loop's thread, which is used to rate-limit callers.
        num_threads: The number of parameter groups (fragments) that a `compute` job may process in
            parallel.
        audit_log: Records what this peer sends. None for a peer that does not train.
    """

    service: AveragingService
    network: Network | None
    blobs: BlobStore
    slices: BlobStore
    disk: Folder
    rescued: RescuedCopies
    compute: Compute
    events: EventSink
    model: ModelFunctions
    cpu_s: Callable[[], float] = time.thread_time
    num_threads: int = 1
    audit_log: AuditLog | None = None
