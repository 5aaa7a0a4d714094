"""A peer's interfaces to network and disk. The simulator passes in-memory implementations."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from decentra.gossip.ports import LogCopy, Network
from decentra.peer.session import AveragingService
from decentra.runtime.system import EventSink
from decentra.storage.files import BlobStore, Folder

T = TypeVar("T")


class Compute(Protocol):
    """Runs blocking jobs outside the event loop, one at a time and in the order of the calls."""

    def __call__(self, job: Callable[..., T], /, *args: Any) -> Awaitable[T]: ...


@dataclass(frozen=True)
class Ports:
    """The outside of a peer.

    Attributes:
        service: The connection to the averaging service.
        network: Opens streams to other peers.
        blobs: Holds snapshots and updates, named by their digests.
        disk: Holds the small files of the peer's state.
        log_copy: The peer's copy of the log. None at the host, which has the log itself.
        compute: The worker thread.
        events: Receives what the user should know.
    """

    service: AveragingService
    network: Network
    blobs: BlobStore
    disk: Folder
    log_copy: LogCopy | None
    compute: Compute
    events: EventSink
