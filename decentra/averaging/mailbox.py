"""The messages that wait to be sent to one peer."""

from __future__ import annotations

import asyncio

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import Plan, Rejected, SwarmView, UpdateRejected
from decentra.protocol.shards import ShardGrant
from decentra.protocol.views import merge_views, split_view

# Enough for the entries that a peer gets when it connects, and one batch of the service on top.
MAX_WAITING_ENTRIES = 768
MAX_WAITING_VIEWS = 64  # more are merged into one

StateMessage = SignedHead | Rejected | UpdateRejected | SwarmView | Plan | ShardGrant
ServiceMessage = log.Head | log.SignedEntries | StateMessage


class Mailbox:
    """Holds what a peer has yet to get, in bounded memory however slowly the peer reads.

    The peer gets every entry, in order. Of all other messages, it gets the newest state.

    Attributes:
        peer: The receiver.
        process: The process of the peer that opened the stream.
        is_closed: The stream ends once the waiting messages are sent.
        reason: Why the service ended the stream; empty if the peer may simply connect again.
    """

    def __init__(self, peer: PeerId, process: str) -> None:
        self.peer = peer
        self.process = process
        self.is_closed = False
        self.reason = ""
        self._entries: list[log.Head | bytes] = []
        self._signed_head: SignedHead | None = None
        self._plan: Plan | None = None
        self._grant: ShardGrant | None = None
        self._views: list[SwarmView] = []
        # The newest for each reason and each fragment. A reducer waits for every fragment's answer.
        self._rejections: dict[str, Rejected | UpdateRejected] = {}
        self._wake = asyncio.Event()

    def put_entries(self, *entries: log.Head | bytes) -> None:
        """Adds signed entries, or the head of the log.

        If too many are waiting, the mailbox closes. The peer catches up when it connects again.
        """
        if self.is_closed:
            return
        self._entries.extend(entries)
        if len(self._entries) > MAX_WAITING_ENTRIES:
            self._entries = []
            self._signed_head = None
            self._plan = None  # a peer may offer deltas only to a process whose head it has
            self.close("")
        self._wake.set()

    def put(self, message: StateMessage) -> None:
        """Adds a message, which may replace an older one."""
        if self.is_closed:
            return
        match message:
            case SignedHead():
                self._signed_head = message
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
            case UpdateRejected():
                self._rejections[message.fragment] = message
        self._wake.set()

    async def get(self) -> list[ServiceMessage]:
        """Waits for messages, and takes all of them.

        Returns:
            The head, the entries, the rejections, the views, the signed head, the plan and the
            shards, in this order. The list is empty if the mailbox is closed and nothing is left.
        """
        await self._wake.wait()
        messages: list[ServiceMessage] = []
        messages += [head for head in self._entries if isinstance(head, log.Head)]
        signed_entries = tuple(entry for entry in self._entries if isinstance(entry, bytes))
        if signed_entries:
            messages.append(log.SignedEntries(signed_entries))
        messages += self._rejections.values()
        if self._views:
            messages += split_view(merge_views(self._views))
        if self._signed_head is not None:
            messages.append(self._signed_head)
        if self._plan is not None:
            messages.append(self._plan)
        if self._grant is not None:
            messages.append(self._grant)

        self._entries = []
        self._rejections = {}
        self._views = []
        self._signed_head = None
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
