"""The messages that wait to be sent to one peer."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.coordination.views import merge_views, split_view
from decentra.protocol.messages import Plan, Rejected, SwarmView
from decentra.protocol.shards import ShardGrant

MAX_WAITING_BYTES = 2 * log.MAX_ENTRY_BYTES  # of entries, beside those that the peer had missed
MAX_WAITING_VIEWS = 64  # more are merged into one
MAX_QUEUED_FRAMES = 4  # the peer's places in the service's queue

StateMessage = Rejected | SwarmView | Plan | ShardGrant
ServiceMessage = log.SignedEntries | StateMessage


class Mailbox:
    """Holds what a peer has yet to get, in bounded memory however slowly the peer reads.

    The peer gets every entry, in order. Of all other messages, it gets the newest state.

    Attributes:
        peer: The receiver.
        process: The process of the peer that opened the stream.
        is_closed: The stream ends once the waiting messages are sent.
        reason: Why the service ended the stream; empty if the peer may simply connect again.
        places: One is taken for each frame of the peer that waits for the service.
    """

    def __init__(self, peer: PeerId, process: str, missed: Sequence[bytes] = ()) -> None:
        self.peer = peer
        self.process = process
        self.is_closed = False
        self.reason = ""
        self.places = asyncio.Semaphore(MAX_QUEUED_FRAMES)
        self._entries = list(missed)
        self._num_waiting_bytes = 0
        self._plan: Plan | None = None
        self._grant: ShardGrant | None = None
        self._views: list[SwarmView] = []
        self._rejections: dict[str, Rejected] = {}  # the newest for each reason
        self._wake = asyncio.Event()

    def put_entries(self, *entries: bytes) -> None:
        """Adds signed entries.

        If too many are waiting, the mailbox closes. The peer catches up when it connects again.
        """
        if self.is_closed:
            return
        self._entries.extend(entries)
        self._num_waiting_bytes += sum(map(len, entries))
        if self._num_waiting_bytes > MAX_WAITING_BYTES:
            self._entries = []
            self._views = []  # they are ahead of the peer's log now
            self.close("")
        self._wake.set()

    def put(self, message: StateMessage) -> None:
        """Adds a message, which may replace an older one."""
        if self.is_closed:
            return
        match message:
            case Plan():
                self._plan = message
            case ShardGrant():
                self._grant = message
            case SwarmView():
                self._views.append(message)
                if len(self._views) > MAX_WAITING_VIEWS:
                    self._views = [merge_views(self._views)]
            case Rejected():
                self._rejections[message.reason] = message
        self._wake.set()

    async def get(self) -> list[ServiceMessage]:
        """Waits for messages, and takes all of them.

        Returns:
            The entries, the rejections, the views, the plan and the shards, in this order. The
            list is empty if the mailbox is closed and nothing is left.
        """
        await self._wake.wait()
        messages: list[ServiceMessage] = []
        if self._entries:
            messages.append(log.SignedEntries(tuple(self._entries)))
        messages += self._rejections.values()
        if self._views:
            messages += split_view(merge_views(self._views))
        if self._plan is not None:
            messages.append(self._plan)
        if self._grant is not None:
            messages.append(self._grant)

        self._entries = []
        self._num_waiting_bytes = 0
        self._rejections = {}
        self._views = []
        self._plan = None
        self._grant = None
        if not self.is_closed:
            self._wake.clear()
        return messages

    def close(self, reason: str) -> None:
        """Ends the stream once the waiting messages are taken. The first reason stands."""
        if not self.is_closed:
            self.is_closed = True
            self.reason = reason
        self._wake.set()
