"""The interfaces that `Exchange` needs: a network below it, and a peer that answers above it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from decentra.gossip.messages import DeltaHeader, FetchRequest, LogRequest, Subscribe, UpdatePacket
from decentra.ids import Buffer, FragmentId, PeerId


class PeerStream(Protocol):
    """A byte stream to another peer, with the reader and the writer of an asyncio stream."""

    reader: Any
    writer: Any

    def abort(self) -> None:
        """Closes the stream at once and drops the bytes that were not sent yet."""
        ...


class Network(Protocol):
    """Opens streams to other peers."""

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[PeerStream, bool]:
        """Returns a stream to `peer`, and whether it is new rather than reused.

        Raises:
            Unreachable: No stream could be opened.
        """
        ...

    def release(self, peer: PeerId, stream: PeerStream, /) -> None:
        """Takes back a stream whose request is answered, so that `open` can reuse it."""
        ...


class LogCopy(Protocol):
    """A peer's copy of the log, for a host that loses its own. See `storage.log_store`."""

    def append(self, lines: Sequence[bytes], *, first: int | None = None) -> None: ...
    def newest(self) -> tuple[int, list[bytes]]: ...
    def read(self, after: int, limit: int) -> list[bytes]: ...


class LocalPeer(Protocol):
    """The part of this peer that answers other peers' requests."""

    def max_bytes(self, fragment: FragmentId) -> int:
        """Returns the size limit of the fragment's packets, or 0 for an unknown fragment."""
        ...

    def check_sender(self, sender: PeerId, fragment: FragmentId) -> None:
        """Raises `Refused` unless `sender` may send a delta of the fragment."""
        ...

    def accept_delta(self, sender: PeerId, header: DeltaHeader, packet: bytes, /) -> None:
        """Accepts a delta for the next outer step, or raises `Refused`."""
        ...

    async def wait_for_updates(
        self, subscription: Subscribe, after: int, /
    ) -> tuple[int, Sequence[UpdatePacket]]:
        """Waits for updates that a subscriber has not received yet.

        Args:
            subscription: The subscription.
            after: The cursor that the previous call returned, or 0 in the first call.

        Returns:
            The cursor for the next call, and the updates.
        """
        ...

    def store_updates(self, updates: Sequence[UpdatePacket]) -> None:
        """Stores updates that arrived through a subscription."""
        ...

    async def read_file(self, request: FetchRequest, /) -> Buffer | None:
        """Returns the requested file or weights, or None if this peer does not have them."""
        ...

    async def answer_about_log(self, caller: PeerId, request: LogRequest, /) -> Sequence[bytes]:
        """Returns the bodies of the reply to a request about the log, or raises `Refused`."""
        ...
