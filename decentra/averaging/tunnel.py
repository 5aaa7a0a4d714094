"""A byte stream through a gRPC call, for peers that can reach the host's service port alone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from decentra.pb import averaging_pb2 as pb
from decentra.transport.protobuf import dump, parse

CHUNK_BYTES = 256 << 10


class Tunnel:
    """Both ends of the call have ``read`` and ``write``. It is used as asyncio's reader and writer,
    and reads no more than it is asked for.
    """

    def __init__(
        self,
        read: Callable[[], Awaitable[Any]],
        write: Callable[[bytes], Awaitable[Any]],
        close: Callable[[], object],
    ) -> None:
        self.reader = self.writer = self
        self._read, self._write, self._close = read, write, close
        self._received, self._waiting, self._is_over = b"", bytearray(), False

    async def read(self, num_bytes: int) -> bytes:
        """At most ``num_bytes``; none at the end."""
        while not self._received and not self._is_over:
            try:
                data = await self._read()
            except (
                grpc.aio.AioRpcError,
                grpc.aio.UsageError,
                grpc.aio.InternalError,
                asyncio.InvalidStateError,
            ):
                data = grpc.aio.EOF  # the other side is gone
            except (
                asyncio.CancelledError
            ):  # a closed connection cancels the call, and not this task
                if (task := asyncio.current_task()) is None or task.cancelling():
                    raise
                data = grpc.aio.EOF
            self._is_over = data is grpc.aio.EOF
            self._received = b"" if self._is_over else parse(pb.Frame, data).data
        found, self._received = self._received[:num_bytes], self._received[num_bytes:]
        return found

    async def readexactly(self, num_bytes: int) -> bytes:
        found = b""
        while len(found) < num_bytes:
            if not (part := await self.read(num_bytes - len(found))):
                raise asyncio.IncompleteReadError(found, num_bytes)
            found += part
        return found

    def at_eof(self) -> bool:
        return self._is_over and not self._received

    def write(self, data: Any) -> None:
        self._waiting += data

    async def drain(self) -> None:
        waiting, self._waiting = self._waiting, bytearray()
        for start in range(0, len(waiting), CHUNK_BYTES):
            try:
                await self._write(dump(pb.Frame(data=bytes(waiting[start : start + CHUNK_BYTES]))))
            except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError) as error:
                raise ConnectionResetError(str(error)[:200]) from None

    def abort(self) -> None:
        self._is_over = True
        self._close()
