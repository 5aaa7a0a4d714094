"""A public TCP port in front of a server on loopback, which gives strangers a budget.

gRPC and uvicorn either accept without a limit or refuse all callers once they are full. So a
`Listener` accepts for them and forwards the bytes, which it neither decrypts nor changes.

A new connection is a stranger's: it counts for its address, and gets `MAX_UNADMITTED_BYTES` and
`UNADMITTED_S`. The server admits it once it has shown credentials. It then counts for their owner.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from decentra.runtime.system import raise_file_limit
from decentra.runtime.transport.budget import Budget, holder_of_address
from decentra.runtime.transport.hostnames import LOOPBACK
from decentra.runtime.transport.streams import FLUSH_S

UNADMITTED_S = 30.0
GRACE_S = 2.0  # for a handshake and the first call on a slow link
CLOSE_S = GRACE_S / 10  # to deliver a server's last bytes when the listener closes
MAX_UNADMITTED_BYTES = 64 << 10
# Accepting is paced. A stranger that reconnects at once then waits in the kernel's queue like
# any other caller, and cannot take all of the event loop's time.
ACCEPTS_PER_BATCH = 64
ACCEPT_PAUSE_S = 0.025
BACKLOG = 1 << 16  # the kernel caps it at its own limit

_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def bind(host: str, port: int) -> socket.socket:
    """Returns a listening socket.

    Args:
        host: A name or an IP address of this machine. "::" also listens for IPv4.
        port: 0 takes any free port.

    Raises:
        OSError: The port is in use, or the address is not this machine's.
    """
    return socket.create_server(
        (host, port),
        family=socket.AF_INET6 if ":" in host else socket.AF_INET,
        backlog=BACKLOG,
        dualstack_ipv6=host == "::",
    )


class Connection:
    """A caller's connection, and the one that carries its bytes to the server.

    Attributes:
        address: The caller's address, as budgets count it.
        num_calls: The calls made before admission. The server counts them.
        on_received: Gets the size of each piece that an admitted caller sends.
        on_closed: Is called when the connection has ended.
    """

    def __init__(self, caller: socket.socket, address: str) -> None:
        self.address = address
        self.num_calls = 0
        self.on_received: Callable[[int], None] = lambda _num_bytes: None
        self.on_closed: Callable[[], None] = lambda: None
        self._socket = caller
        self._caller = _Side(allowance_bytes=MAX_UNADMITTED_BYTES)
        self._caller.on_forwarded = lambda num_bytes: self.on_received(num_bytes)
        self._server = _Side(allowance_bytes=None)
        self._caller.other = self._server
        self._server.other = self._caller
        self._is_aborted = False

    @property
    def is_admitted(self) -> bool:
        return self._caller.allowance_bytes is None

    @property
    def is_aborted(self) -> bool:
        return self._is_aborted

    def set_paused(self, is_paused: bool) -> None:
        """Stops reading from the caller, or begins again. TCP holds the caller back meanwhile."""
        self._caller.set_paused(is_paused)

    def abort(self) -> None:
        """Ends the connection at once."""
        self._is_aborted = True
        self._caller.abort()
        self._server.abort()

    async def _forward(self, server_port: int, by_port: dict[int, Connection]) -> None:
        """Forwards until both sides have closed, and lists itself in `by_port` meanwhile."""
        loop = asyncio.get_running_loop()
        port = 0
        try:
            async with asyncio.timeout(FLUSH_S):
                # Bound first: `connect` alone may use one port for connections to two servers.
                transport, _ = await loop.create_connection(
                    lambda: self._server, LOOPBACK, server_port, local_addr=(LOOPBACK, 0)
                )
            port = transport.get_extra_info("sockname")[1]
            by_port[port] = self
            if self._socket.family in (socket.AF_INET, socket.AF_INET6):
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.connect_accepted_socket(lambda: self._caller, self._socket)
            if self._is_aborted:
                return
            self._server.start()
            self._caller.start()
            sides = (self._caller.closed, self._server.closed)
            await asyncio.wait(sides, return_when=asyncio.FIRST_COMPLETED)
            self._caller.close()
            self._server.close()
            await asyncio.wait(sides, timeout=FLUSH_S)
        except OSError:
            pass  # the caller has left or the server is down: either way the connection ends
        finally:
            if by_port.get(port) is self:
                del by_port[port]
            self.abort()
            if self._caller.transport is None:
                self._socket.close()


class _Side(asyncio.Protocol):
    """One of the two sockets of a `Connection`. It writes what it reads to the other one."""

    other: _Side

    def __init__(self, allowance_bytes: int | None) -> None:
        self.allowance_bytes = allowance_bytes  # None: no limit
        self.transport: Any = None
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.on_forwarded: Callable[[int], None] = lambda _num_bytes: None
        self.is_paused = False
        self._held_back = b""
        self._is_started = False
        self._is_full = False  # whether its write buffer is full

    def start(self) -> None:
        """Begins to forward, once both sides are connected."""
        self._is_started = True
        self._flush()

    def lift_limit(self) -> None:
        self.allowance_bytes = None
        self._flush()

    def set_paused(self, is_paused: bool) -> None:
        self.is_paused = is_paused
        self._pause_or_resume()

    def close(self) -> None:
        self.transport.close()

    def abort(self) -> None:
        self._held_back = b""
        if self.transport is not None and not self.closed.done():
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def connection_lost(self, _error: Exception | None) -> None:
        self.closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        if self.allowance_bytes is None and self._is_started:
            self.other._write(data)
            self.on_forwarded(len(data))
            return
        self._held_back += data
        self._flush()

    def pause_writing(self) -> None:
        self._is_full = True
        self.other._pause_or_resume()

    def resume_writing(self) -> None:
        self._is_full = False
        self.other._pause_or_resume()

    def _flush(self) -> None:
        if self._is_started and self._held_back:
            allowed = self._held_back[: self.allowance_bytes]
            self._held_back = self._held_back[len(allowed) :]
            if self.allowance_bytes is not None:
                self.allowance_bytes -= len(allowed)
            self.other._write(allowed)
        self._pause_or_resume()

    def _write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def _pause_or_resume(self) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        if self._held_back or self.other._is_full or self.is_paused:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()


class Listener:
    """Accepts connections as soon as it is created, and forwards them to a server on loopback.

    Args:
        sockets: Listening sockets, which `close` closes.
        server_port: Where the server listens on loopback.
        max_strangers: The limit on connections that are not admitted. One address gets half.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        server_port: int,
        *,
        max_strangers: int,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._sockets = sockets
        self._server_port = server_port
        self._by_port: dict[int, Connection] = {}
        self._tasks: set[asyncio.Task[None]] = set()

        # A host has two listeners, and a forwarded connection takes three descriptors.
        max_files = raise_file_limit()
        max_strangers = min(max_strangers, max_files // 16)
        self._strangers = Budget[Connection](
            Connection.abort,
            max_items=max_strangers,
            max_per_holder=max_strangers // 2,
            deadline_s=UNADMITTED_S,
            grace_s=GRACE_S,
        )
        self._admitted = Budget[Connection](
            Connection.abort,
            max_items=max_files // 6,
            max_per_holder=max_files // 8,
            grace_s=GRACE_S,
        )
        for listening in sockets:
            listening.setblocking(False)
            self._resume_accepting(listening)

    def accept(self, caller: socket.socket, address: str) -> None:
        """Takes over a connection, which counts for `address`. It is reset if there is no room."""
        caller.setblocking(False)
        connection = Connection(caller, address)
        has_room = self._strangers.add(connection, address)
        if not has_room:
            _reset(caller)
            return
        task = self._loop.create_task(self._forward(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def connection_from(self, port: int) -> Connection | None:
        """Returns the connection that the server sees coming from this port of loopback."""
        return self._by_port.get(port)

    def admit(self, connection: Connection, owner: str) -> None:
        """Exempts a connection from the limits for strangers.

        Args:
            connection: Its caller has shown credentials to the server.
            owner: Whose credentials they are.
        """
        if connection.is_aborted:
            return
        has_room = self._admitted.add(connection, owner)
        if not has_room:
            return
        self._strangers.discard(connection)
        connection._caller.lift_limit()

    def stop_accepting(self) -> None:
        """Frees the port. Connections that are forwarded go on."""
        for listening in self._sockets:
            if listening.fileno() >= 0:
                self._loop.remove_reader(listening.fileno())
                listening.close()

    async def close(self) -> None:
        """Ends all connections, after a moment for the last bytes of a server that has closed."""
        self.stop_accepting()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S)
        self._strangers.evict_all()
        self._admitted.evict_all()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=FLUSH_S)

    def _resume_accepting(self, listening: socket.socket) -> None:
        if listening.fileno() >= 0:
            self._loop.add_reader(listening.fileno(), self._accept_batch, listening)

    def _accept_batch(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_BATCH):
            try:
                caller, source = listening.accept()
            except ConnectionError:
                continue  # the caller left while it was queued
            except OSError:
                break  # no other caller waits, or there is no descriptor for now
            self.accept(caller, holder_of_address(source[0]))
        self._loop.remove_reader(listening.fileno())
        self._loop.call_later(ACCEPT_PAUSE_S, self._resume_accepting, listening)

    async def _forward(self, connection: Connection) -> None:
        try:
            await connection._forward(self._server_port, self._by_port)
        finally:
            self._admitted.discard(connection)
            connection.on_closed()
            # A stranger that has made calls keeps its place until it is evicted. That bounds how
            # many calls one address can begin in a second, however quickly it leaves.
            if not connection.num_calls:
                self._strangers.discard(connection)


def _reset(caller: socket.socket) -> None:
    """Closes a socket so that the kernel keeps nothing of it."""
    with suppress(OSError):
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
    caller.close()
