"""The network below `Exchange`. The simulator has an implementation of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from decentra.ids import PeerId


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
