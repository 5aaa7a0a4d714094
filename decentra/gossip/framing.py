"""Writes and reads the frames of a stream between two peers.

A frame is:

    length   of the message, 4 bytes, big-endian
    message  its tag and its fields as canonical JSON
    body     as many bytes as the message announces

Every length is checked against its limit before the bytes are read. All functions raise
`TimeoutError` after a silence of `timing.IDLE_S`, and `OSError` or `IncompleteReadError` if the
stream breaks.
"""

from __future__ import annotations

import asyncio
from typing import Any

from decentra.errors import RejectedPayload
from decentra.gossip.ports import PeerStream
from decentra.ids import Buffer
from decentra.protocol import serialization, timing

LENGTH_BYTES = 4
WRITE_BYTES = 128 << 10  # between two checks of the deadline
MAX_MESSAGE_BYTES = 256 << 10


async def send_message(stream: PeerStream, message: Any, body: Buffer = b"") -> None:
    """Sends one frame."""
    packed = serialization.pack(message)
    await send_bytes(stream, len(packed).to_bytes(LENGTH_BYTES, "big") + packed + body)


async def send_bytes(stream: PeerStream, data: Buffer) -> None:
    """Sends bytes that a message has announced."""
    for start in range(0, len(data), WRITE_BYTES):
        stream.writer.write(data[start : start + WRITE_BYTES])
        async with asyncio.timeout(timing.IDLE_S):
            await stream.writer.drain()


async def receive_message(
    stream: PeerStream,
    expected: dict[str, type[Any]],
    timeout_s: float | None = timing.IDLE_S,
    max_bytes: int = MAX_MESSAGE_BYTES,
) -> Any:
    """Returns the message of the next frame.

    Args:
        stream: The stream.
        expected: The messages that may arrive, by their tags.
        timeout_s: How long the frame may take to begin. With None the caller has a deadline.
        max_bytes: The longest message.

    Raises:
        RejectedPayload: The message is too long, or malformed.
    """
    async with asyncio.timeout(timeout_s):
        num_bytes = int.from_bytes(await stream.reader.readexactly(LENGTH_BYTES), "big")
    if num_bytes > max_bytes:
        raise RejectedPayload("size", f"a message has at most {max_bytes} bytes, got {num_bytes}")
    return serialization.unpack(await receive_bytes(stream, num_bytes), expected)


async def receive_bytes(stream: PeerStream, num_bytes: int) -> bytes:
    """Returns the next bytes. The caller has checked their number."""
    data = bytearray()
    while len(data) < num_bytes:
        async with asyncio.timeout(timing.IDLE_S):
            part = await stream.reader.read(num_bytes - len(data))
        if not part:
            raise asyncio.IncompleteReadError(b"", num_bytes - len(data))
        data += part
    return bytes(data)
