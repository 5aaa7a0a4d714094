"""What a peer needs from outside. The simulator passes parts that are made of memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from decentra.gossip.ports import LogCopy, Network
from decentra.peer.session import AveragingService
from decentra.runtime.system import Events
from decentra.storage.files import Blobs, Folder


@dataclass
class Ports:
    """The outside of a peer. ``compute`` runs blocking functions, one after the other."""

    service: AveragingService
    network: Network
    store: Blobs
    disk: Folder
    copy: LogCopy | None  # none beside the log itself
    compute: Callable[..., Awaitable[Any]]
    events: Events
