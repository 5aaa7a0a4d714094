"""A byte stream inside a gRPC call, for peers that can only reach the host's service port."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from decentra.pb import averaging_pb2 as pb
from decentra.transport.protobuf import dump, parse

CHUNK_BYTES = 256 << 10

_CALL_ERRORS = (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError)


class Tunnel:
    """Makes either end of a streaming call look like the reader and writer of an asyncio stream.

    It takes a frame from the call only when its buffer is empty, so gRPC's flow control applies.

    Args:
        read: Returns the call's next message.
        write: Sends a message on the call.
        close: Ends the call.
    """

    def __init__(
        self,
        read: Callable[[], Awaitable[Any]],
        write: Callable[[bytes], Awaitable[Any]],
        close: Callable[[], object],
    ) -> None:
        self.reader = self
        self.writer = self
        self._read_message = read
        self._write_message = write
        self._close = close
        self._received = b""
        self._unsent = bytearray()
        self._has_ended = False

    async def read(self, num_bytes: int) -> bytes:
        """Returns at most `num_bytes`, or no bytes at the end of the stream."""
        while not self._received and not self._has_ended:
            message = await self._next_message()
            self._has_ended = message is grpc.aio.EOF
            if not self._has_ended:
                self._received = parse(pb.Frame, message).data
        data = self._received[:num_bytes]
        self._received = self._received[num_bytes:]
        return data

    async def _next_message(self) -> Any:
        try:
            return await self._read_message()
        except (*_CALL_ERRORS, grpc.aio.InternalError):
            return grpc.aio.EOF  # the other side is gone
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return grpc.aio.EOF  # a closed connection cancelled the call, and not this task

    async def readexactly(self, num_bytes: int) -> bytes:
        """Returns exactly `num_bytes`, or raises `asyncio.IncompleteReadError`."""
        data = b""
        while len(data) < num_bytes:
            chunk = await self.read(num_bytes - len(data))
            if not chunk:
                raise asyncio.IncompleteReadError(data, num_bytes)
            data += chunk
        return data

    def at_eof(self) -> bool:
        """Returns whether the stream has ended and all its bytes were read."""
        return self._has_ended and not self._received

    def write(self, data: Any) -> None:
        """Buffers bytes until the next `drain`."""
        self._unsent += data

    async def drain(self) -> None:
        """Sends the buffered bytes, or raises `ConnectionResetError`."""
        unsent = self._unsent
        self._unsent = bytearray()
        for start in range(0, len(unsent), CHUNK_BYTES):
            frame = pb.Frame(data=bytes(unsent[start : start + CHUNK_BYTES]))
            try:
                await self._write_message(dump(frame))
            except _CALL_ERRORS as error:
                raise ConnectionResetError(str(error)[:200]) from None

    def abort(self) -> None:
        """Ends the stream at once."""
        self._has_ended = True
        self._close()
