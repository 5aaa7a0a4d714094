"""Writes and reads the frames of a stream between two peers.

A frame is:

    length   of the header, 4 bytes, big-endian
    header   a message of `messages`: its tag and its fields as canonical JSON
    bodies   as many as the header announces, with the lengths that it announces

Every length is checked against its limit before the bytes are read.
"""

from __future__ import annotations

import asyncio
from typing import Any

from decentra.errors import RejectedPayload
from decentra.gossip.messages import MAX_HEADER_BYTES, MESSAGES_BY_TAG
from decentra.gossip.pacer import Pacer
from decentra.gossip.ports import PeerStream
from decentra.ids import Buffer
from decentra.protocol import serialization

LENGTH_BYTES = 4
IDLE_S = 20.0  # the longest silence inside a frame
CHUNK_BYTES = 256 << 10
# A paced uplink sends small chunks, so that no stream is silent for `IDLE_S` while it waits.
PACED_CHUNK_BYTES = 8 << 10


class Framer:
    """Sends and receives frames on all streams of a peer, and counts the traffic.

    Attributes:
        pacer: The limit on all uploads together, if there is one.
        sent_bytes: The bytes sent so far, headers included.
        received_bytes: The bytes of bodies received so far.
    """

    def __init__(self, pacer: Pacer | None = None) -> None:
        self.pacer = pacer
        self.sent_bytes = 0
        self.received_bytes = 0

    async def send(self, stream: PeerStream, message: Any, *bodies: Buffer) -> None:
        """Sends one frame.

        Raises:
            TimeoutError: The other side read nothing for `IDLE_S`.
        """
        header = serialization.pack(message)
        parts: list[Buffer] = [len(header).to_bytes(LENGTH_BYTES, "big") + header, *bodies]
        if sum(len(part) for part in parts) <= CHUNK_BYTES:
            parts = [b"".join(parts)]  # one write instead of several small ones
        for part in parts:
            await self._write(stream, memoryview(part).cast("B"))

    async def _write(self, stream: PeerStream, data: memoryview) -> None:
        chunk_bytes = CHUNK_BYTES if self.pacer is None else PACED_CHUNK_BYTES
        for start in range(0, len(data), chunk_bytes):
            chunk = data[start : start + chunk_bytes]
            if self.pacer is not None:
                await self.pacer.take(len(chunk))
            stream.writer.write(chunk)
            async with asyncio.timeout(IDLE_S):
                await stream.writer.drain()
            self.sent_bytes += len(chunk)

    async def receive_header(
        self, stream: PeerStream, timeout_s: float | None, max_bytes: int = MAX_HEADER_BYTES
    ) -> Any:
        """Returns the message of the next frame. With a `timeout_s` of None it waits for ever.

        Raises:
            RejectedPayload: The header is longer than `max_bytes`, or malformed.
        """
        async with asyncio.timeout(timeout_s):
            length = await stream.reader.readexactly(LENGTH_BYTES)
            num_bytes = int.from_bytes(length, "big")
            if num_bytes > max_bytes:
                raise RejectedPayload(
                    "size", f"a header has at most {max_bytes} bytes, got {num_bytes}"
                )
            header = await stream.reader.readexactly(num_bytes)
        return serialization.unpack(header, MESSAGES_BY_TAG)

    async def receive_body(self, stream: PeerStream, num_bytes: int, max_bytes: int) -> bytes:
        """Returns the next body, whose length `num_bytes` the header has announced.

        Raises:
            RejectedPayload: It is longer than `max_bytes`. None of it was read.
            TimeoutError: Nothing arrived for `IDLE_S`.
        """
        if not 0 <= num_bytes <= max_bytes:
            raise RejectedPayload("size", f"expected at most {max_bytes} bytes, got {num_bytes}")
        chunks: list[bytes] = []
        missing_bytes = num_bytes
        async with asyncio.timeout(IDLE_S) as deadline:
            while missing_bytes:
                chunk = await stream.reader.read(missing_bytes)
                if not chunk:
                    raise asyncio.IncompleteReadError(b"", missing_bytes)
                chunks.append(chunk)
                missing_bytes -= len(chunk)
                self.received_bytes += len(chunk)
                if missing_bytes:
                    deadline.reschedule(asyncio.get_running_loop().time() + IDLE_S)
        return b"".join(chunks)
