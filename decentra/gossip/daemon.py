"""One p2pd process and the talk with it: start, connect, open and serve streams, end. Restarts
nothing and knows no DHT.

p2pd has no limit on connections that have not finished their handshake, and dies when it runs out
of descriptors. A `Listener` in front of it bounds them, but costs CPU time for every byte. So p2pd
listens by itself until `overload` finds it crowded, and the next one is started `is_shielded`.
"""

from __future__ import annotations

import asyncio
import resource
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import hivemind.p2p.p2p_daemon as hivemind_daemon
import psutil
from google.protobuf.message import DecodeError
from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.control import P2PDaemonError
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2
from hivemind.utils.multiaddr import Multiaddr

from decentra.auth.keys import load_key
from decentra.errors import ConfigError, IntegrityError, PortTaken, Unreachable
from decentra.gossip.address import Address, claim_ports, dialable, parse_multiaddr
from decentra.gossip.guard import install_guard
from decentra.ids import PeerId
from decentra.runtime.system import raise_file_limit
from decentra.transport.budget import Budget, holder_of_address
from decentra.transport.hostnames import LOOPBACK, multiaddress
from decentra.transport.listener import Connection, Listener, bind

STARTUP_S = 60.0
CONTROL_S = 10.0
CLOSE_S = 3.0
READ_BUFFER_BYTES = 128 << 10
CROWDED_FILES = 512  # connections and streams; about a hundred honest peers also reach it
CROWDED_MEMORY_BYTES = 128 << 20  # it takes 62 MB when idle, 73 MB with a large model
# Streams and libp2p's own DHT records inside p2pd have no other bound than its restart.
MAX_SHIELDED_MEMORY_BYTES = 512 << 20
MAX_UNSHIELDED_FILES = 1024  # bounds a burst between two looks
MAX_STRANGERS = 64  # connections to a shielded p2pd whose peer has shown no credentials
MAX_UNADMITTED_STREAMS = 128
MAX_UNADMITTED_STREAMS_PER_PEER = 16
UNADMITTED_STREAM_S = 20.0
MAX_DHT_MESSAGE_BYTES = 256 << 10
_OPTIONS = {
    "nat_port_map": False,
    "auto_nat": False,
    "use_relay": False,
    "startup_timeout": STARTUP_S,
    "persistent_conn_max_msg_size": MAX_DHT_MESSAGE_BYTES,
}


@dataclass(slots=True, eq=False)
class Stream:
    """To another peer, both ways."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    connection: Connection | None = None  # that carries it, if that came through the listener

    @property
    def is_open(self) -> bool:
        return not self.writer.is_closing() and not self.reader.at_eof()

    def abort(self) -> None:
        self.writer.transport.abort()


StreamHandler = Callable[[PeerId, Stream], Awaitable[None]]


class Daemon:
    """A running p2pd. Every call has a deadline and raises Unreachable when p2pd or the other peer
    does not answer.
    """

    def __init__(self, p2p: P2P, listen: tuple[str, ...], sockets: Path) -> None:
        self.p2p, self.listen, self._sockets = p2p, listen, sockets
        self.peer_id = PeerId(p2p.peer_id.to_base58())
        self._control_path: str = p2p.daemon_listen_maddr["unix"]
        self._listener: Listener | None = None
        self._max_files = min(CROWDED_FILES, raise_file_limit() // 2)
        self._unadmitted_streams = Budget[Stream](
            Stream.abort,
            max_items=MAX_UNADMITTED_STREAMS,
            max_per_holder=MAX_UNADMITTED_STREAMS_PER_PEER,
            deadline_s=UNADMITTED_STREAM_S,
        )

    @classmethod
    async def start(
        cls,
        key_file: Path,
        *,
        listen: Sequence[str] = (),
        announce: Sequence[str] = (),
        is_shielded: bool = False,
    ) -> Daemon:
        """Start p2pd with the identity in ``key_file``; with no ``listen`` address it only dials
        out. With ``is_shielded`` a listener takes those addresses and p2pd listens on loopback, so
        ``announce`` has to name them.

        Raises ConfigError (key, address), PortTaken, Unreachable (it did not start).
        """
        install_guard()
        _isolate_children()
        max_files = raise_file_limit()
        load_key(key_file)  # p2pd would answer a missing file with a fresh RSA identity
        announced = [parse_multiaddr(text) for text in announce]
        if any(address.port == 0 for address in announced):
            raise ConfigError(
                f"announced addresses need their port, got {', '.join(map(str, announce))}"
            )
        claimed = claim_ports(listen)
        # TMPDIR may be too long for a socket's path
        sockets = Path(tempfile.mkdtemp(prefix="decentra-p2p-", dir="/tmp"))
        own_listen = claim_ports([multiaddress(LOOPBACK, 0)]) if is_shielded else claimed
        p2p = await _create(key_file, own_listen, [a.dial for a in announced], sockets)
        daemon = cls(p2p, claimed, sockets)
        if is_shielded:
            await daemon._shield(parse_multiaddr(own_listen[0]).port)
        elif listen and sys.platform == "linux":
            limit = min(MAX_UNSHIELDED_FILES, max_files)
            with suppress(OSError):
                resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE, (limit, limit))
        return daemon

    async def _shield(self, own_port: int) -> None:
        """Listens in p2pd's place. Raises PortTaken, and has ended p2pd then."""
        try:
            with ExitStack() as stack:
                listening = [
                    stack.enter_context(bind(address.host, address.port, is_dual_stack=False))
                    for address in map(parse_multiaddr, self.listen)
                ]
                stack.pop_all()
        except OSError as error:
            await self.close()
            raise PortTaken(f"cannot listen on {', '.join(self.listen)}: {error}") from None
        self._listener = Listener(listening, own_port, max_strangers=MAX_STRANGERS)

    def overload(self) -> str:
        """Returns in words why p2pd has to be replaced by a shielded one, or "" if all is well."""
        if not self.listen:
            return ""
        try:
            process = psutil.Process(self.pid)
            num_files = process.num_fds()
            memory_bytes = process.memory_info().rss
        except psutil.Error:
            return ""  # it has ended, which `died` reports
        is_shielded = self._listener is not None
        if not is_shielded and num_files > self._max_files:
            return f"p2pd has {num_files} connections and streams"
        if memory_bytes > (MAX_SHIELDED_MEMORY_BYTES if is_shielded else CROWDED_MEMORY_BYTES):
            return f"p2pd takes {memory_bytes / 1e6:.0f} MB"
        return ""

    def forget_cancelled_calls(self) -> None:
        """Frees the DHT calls that their callers gave up, which hivemind would keep for ever."""
        tasks = self.p2p._client.control._handler_tasks
        for call_id in [call_id for call_id, task in tasks.items() if task.done()]:
            del tasks[call_id]

    def admit(self, peer: PeerId) -> None:
        """Frees the streams that `peer` has opened, and their connections, from the limits for
        strangers. Call it whenever the peer has shown valid credentials.
        """
        for stream in self._unadmitted_streams.held_by(peer):
            self._unadmitted_streams.discard(stream)
            self._admit_connection(stream.connection, peer)

    async def address_of(self, peer: PeerId) -> str:
        """Returns the address of a connected peer as budgets count it.

        Raises:
            Unreachable: The peer is not connected.
        """
        answer = await self._ask(
            p2pd_pb2.Request(type=p2pd_pb2.Request.LIST_PEERS), CONTROL_S, "p2pd does not answer"
        )
        wanted_id = _to_hivemind(peer).to_bytes()
        for info in answer.peers:
            if info.id == wanted_id and info.addrs:
                remote = Multiaddr(info.addrs[0])
                connection = self._connection_from(remote)
                if connection is not None:
                    return connection.address
                return holder_of_address(str(remote).split("/")[2])
        raise Unreachable(f"peer {peer} is not connected")

    def _connection_from(self, remote: Multiaddr) -> Connection | None:
        """Returns the listener's connection that p2pd sees coming from `remote`, if any."""
        if self._listener is None:
            return None
        host, _, port = str(remote).partition("/tcp/")
        if host != f"/ip4/{LOOPBACK}" or not port.isdecimal():
            return None
        return self._listener.connection_from(int(port))

    def _admit_connection(self, connection: Connection | None, peer: PeerId) -> None:
        if self._listener is not None and connection is not None:
            self._listener.admit(connection, peer)

    @property
    def pid(self) -> int:
        return int(self.p2p._child.pid)

    async def died(self) -> str:
        """Wait until the process ends; how it ended, in words."""
        code = await self.p2p._child.wait()
        return f"p2pd was ended by signal {-code}" if code < 0 else f"p2pd ended with status {code}"

    async def addresses(self, timeout_s: float = CONTROL_S) -> tuple[str, ...]:
        """Where others can reach this peer, with /p2p/PEER, loopback last; also the ping. Empty for
        a peer that only dials out.
        """
        answer = await self._ask(
            p2pd_pb2.Request(type=p2pd_pb2.Request.IDENTIFY), timeout_s, "p2pd does not answer"
        )
        if not self.listen:
            return ()
        found: list[Address] = []
        for raw in answer.identify.addrs:
            with suppress(ConfigError, ValueError, LookupError):
                address = parse_multiaddr(str(Multiaddr(raw)))
                found.append(Address(address.kind, address.host, address.port, self.peer_id))
        return tuple(
            map(str, sorted(dict.fromkeys(found), key=lambda address: address.is_loopback))
        )

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout_s: float) -> None:
        """Connect to ``peer``; without addresses p2pd asks its other peers for them. At once when
        connected already.
        """
        dials = [Multiaddr(text).to_bytes() for text in dialable(peer, addresses)]
        connect = p2pd_pb2.ConnectRequest(
            peer=_to_hivemind(peer).to_bytes(), addrs=dials, timeout=max(1, int(timeout_s))
        )
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.CONNECT, connect=connect)
        where = f" at {', '.join(addresses)}" if addresses else ""
        await self._ask(request, timeout_s, f"peer {peer} does not answer{where}")

    async def peers(self) -> frozenset[PeerId]:
        """The peers that are connected now."""
        answer = await self._ask(
            p2pd_pb2.Request(type=p2pd_pb2.Request.LIST_PEERS), CONTROL_S, "p2pd does not answer"
        )
        return frozenset(PeerId(PeerID(info.id).to_base58()) for info in answer.peers)

    async def open_stream(self, peer: PeerId, protocol: str, timeout_s: float) -> Stream:
        """Open a stream to ``peer``'s handler of ``protocol``. The caller ends it."""
        wanted = p2pd_pb2.StreamOpenRequest(
            peer=_to_hivemind(peer).to_bytes(), proto=[protocol], timeout=max(1, int(timeout_s))
        )
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.STREAM_OPEN, streamOpen=wanted)
        answer, stream = await self._connected(
            request, timeout_s, f"peer {peer} opened no stream for {protocol}"
        )
        if self._listener is not None:
            # We only open streams to peers of the run, and this one may use the peer's connection.
            self._admit_connection(self._connection_from(Multiaddr(answer.streamInfo.addr)), peer)
        return stream

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Answer ``protocol`` with ``handler`` until the daemon ends. The remote id is
        authenticated by libp2p. A stream counts as a stranger's until ``admit``.
        """

        async def adapted(
            info: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            peer = PeerId(info.peer_id.to_base58())
            stream = Stream(reader, writer, self._connection_from(info.addr))
            self._unadmitted_streams.add(stream, peer)
            try:
                await handler(peer, stream)
            finally:
                self._unadmitted_streams.discard(stream)

        async with _talk(f"p2pd did not take the handler {protocol}", CONTROL_S):
            await self.p2p.add_binary_stream_handler(protocol, adapted)

    async def close(self) -> None:
        """End p2pd and remove its sockets; when this returns the process is gone."""
        try:
            await _end(self.p2p)
        finally:
            shutil.rmtree(self._sockets, ignore_errors=True)
            if self._listener is not None:
                await self._listener.close()

    async def _ask(self, request: Any, timeout_s: float, failing: str) -> Any:
        answer, stream = await self._connected(request, timeout_s, failing)
        stream.abort()
        return answer

    async def _connected(self, request: Any, timeout_s: float, failing: str) -> tuple[Any, Stream]:
        """p2pd's answer to a request, and the connection on which it came."""
        async with _talk(failing, timeout_s):
            reader, writer = await asyncio.open_unix_connection(
                self._control_path, limit=READ_BUFFER_BYTES
            )
            try:
                await write_pbmsg(writer, request)
                await read_pbmsg_safe(reader, answer := p2pd_pb2.Response())
                if answer.type == p2pd_pb2.Response.ERROR:
                    raise P2PDaemonError(answer.error.msg)
            except BaseException:
                # also when cancelled: an abandoned control connection would stay open
                writer.transport.abort()
                raise
            return answer, Stream(reader, writer)


async def _create(
    key_file: Path, listen: Sequence[str], announce: Sequence[str], sockets: Path
) -> P2P:
    """Bootstrap nodes may be down, so they are connected later, see node.py."""
    made: list[P2P] = []

    class Placed(P2P):  # type: ignore[misc]
        _UNIX_SOCKET_PREFIX = f"/unix{sockets}/"

        def __init__(self) -> None:
            super().__init__()
            made.append(self)

    try:
        mode = "server" if listen else "client"
        return await Placed.create(
            identity_path=str(key_file),
            host_maddrs=listen,
            announce_maddrs=announce,
            no_listen=not listen,
            dht_mode=mode,
            **_OPTIONS,
        )
    except BaseException as error:
        for p2p in made:  # hivemind leaves a process that was half started to the garbage collector
            await _end(p2p)
        shutil.rmtree(sockets, ignore_errors=True)
        if isinstance(error, P2PDaemonError | OSError):
            raise Unreachable(
                f"p2pd did not start: {error}; look for a firewall or a full disk, or install hivemind again"
            ) from None
        raise


async def _end(p2p: P2P) -> None:
    """End the process and wait for it, by force if it does not go."""
    child, listening = p2p._child, p2p._listen_task
    p2p._terminate()
    if child is None:
        return
    try:
        async with asyncio.timeout(CLOSE_S):
            await child.wait()
    except TimeoutError:
        with suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    finally:
        # its output pipe; left to the garbage collector it complains after the loop has ended
        child._transport.close()
        if listening is not None:
            await asyncio.wait({listening}, timeout=CLOSE_S)


@asynccontextmanager
async def _talk(failing: str, timeout_s: float) -> AsyncIterator[None]:
    """With p2pd: it has a deadline, and foreign exceptions become Unreachable."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise Unreachable(f"{failing} (no answer within {timeout_s:g} s)") from None
    except (P2PDaemonError, OSError, EOFError, ValueError, DecodeError, RuntimeError) as error:
        raise Unreachable(f"{failing} ({str(error)[:300] or type(error).__name__})") from None


def _to_hivemind(peer: PeerId) -> PeerID:
    try:
        return PeerID.from_base58(peer)
    except ValueError:
        raise IntegrityError(f"expected a base58 peer id, got {peer[:60]!r}") from None


def _isolate_children() -> None:
    """p2pd gets a session of its own: Ctrl-C in a terminal would end it before we could say
    goodbye. It ends with us all the same.
    """
    own = {
        **vars(asyncio.subprocess),
        "create_subprocess_exec": partial(asyncio.create_subprocess_exec, start_new_session=True),
    }
    hivemind_daemon.asyncio = SimpleNamespace(
        **{**vars(asyncio), "subprocess": SimpleNamespace(**own)}
    )
