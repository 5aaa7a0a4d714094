"""Controls one p2pd process, libp2p's daemon. `node` restarts it and runs the DHT on it.

p2pd has no limit on connections that have not finished their handshake, and dies when it runs out
of descriptors. A `Listener` in front of it bounds them, but costs CPU time for every byte. So p2pd
listens by itself until `Daemon.overload` finds it crowded, and its successor starts shielded by a
listener.
"""

from __future__ import annotations

import asyncio
import resource
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
from google.protobuf.message import DecodeError
from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.control import P2PDaemonError
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2
from hivemind.utils.multiaddr import Multiaddr

from decentra.auth.keys import load_key
from decentra.errors import ConfigError, IntegrityError, PortTaken, Unreachable
from decentra.gossip import hivemind_internals
from decentra.gossip.address import Address, claim_ports, dialable, parse_multiaddr
from decentra.gossip.guard import install_guard
from decentra.ids import PeerId
from decentra.protocol.messages import Route
from decentra.runtime.system import raise_file_limit
from decentra.transport.budget import Budget, holder_of_address
from decentra.transport.hostnames import LOOPBACK, multiaddress
from decentra.transport.listener import Connection, Listener, bind
from decentra.transport.relay_limits import RelayLimits

STARTUP_S = 60.0
CONTROL_S = 10.0  # for a request that p2pd answers without the network
READ_BUFFER_BYTES = 128 << 10
MAX_DHT_MESSAGE_BYTES = 256 << 10
MAX_REASON_CHARS = 600  # p2pd names each address that it has tried

CROWDED_FILES = 512  # connections and streams; about a hundred honest peers also reach it
CROWDED_MEMORY_BYTES = 128 << 20  # p2pd takes 62 MB when idle, and 73 MB with a large model
# Only a restart bounds the streams and libp2p's own DHT records inside a shielded p2pd.
MAX_SHIELDED_MEMORY_BYTES = 512 << 20
MAX_UNSHIELDED_FILES = 1024  # bounds a burst of connections between two calls of `overload`

MAX_STRANGERS = 64  # connections to a shielded p2pd whose peer has shown no credentials
MAX_UNADMITTED_STREAMS = 128
MAX_UNADMITTED_STREAMS_PER_PEER = 16
UNADMITTED_STREAM_S = 20.0

RELAY_PROTOCOL = "/libp2p/circuit/relay/0.2.0/hop"
# p2pd obeys a relay's flags only if its start is not interrupted; see `relay.start_relay`. One
# thread, few garbage collections and coarse timers (50 ms, on Linux) make that likely.
_RELAY_SCRIPT = """
echo 50000000 2>/dev/null >/proc/self/timerslack_ns
export GOMAXPROCS=1 GOGC=400
exec "$@"
"""

_NO_ANSWER = "p2pd does not answer"
# The binary forms of "/p2p" and "/p2p-circuit". p2pd refuses hivemind's encoding of a peer id.
_P2P_CODE = b"\xa5\x03"
_CIRCUIT_CODE = b"\xa2\x02"


@dataclass(slots=True, eq=False)
class Stream:
    """A bidirectional byte stream to another peer.

    Attributes:
        connection: The listener's connection that carries the stream, if p2pd is shielded.
        remote_host: Where an inbound stream comes from: the caller's address, or its relay's.
    """

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    connection: Connection | None = None
    remote_host: str = ""

    @property
    def is_open(self) -> bool:
        return not self.writer.is_closing() and not self.reader.at_eof()

    def abort(self) -> None:
        """Closes the stream at once and drops the bytes that were not sent yet."""
        self.writer.transport.abort()


StreamHandler = Callable[[PeerId, Stream], Awaitable[None]]


class Daemon:
    """A running p2pd. Create it with `start`.

    Every call has a deadline, and raises `Unreachable` if p2pd or the other peer does not answer.

    Attributes:
        p2p: hivemind's handle of the process.
        listen: The public listen addresses, with the ports that were chosen for port 0.
        peer_id: This peer.
    """

    def __init__(self, p2p: P2P, listen: tuple[str, ...], socket_folder: Path) -> None:
        self.p2p = p2p
        self.listen = listen
        self.peer_id = PeerId(p2p.peer_id.to_base58())
        self._socket_folder = socket_folder
        self._control_path: str = p2p.daemon_listen_maddr["unix"]
        self._listener: Listener | None = None
        self._is_relay = False
        self._crowded_files = min(CROWDED_FILES, raise_file_limit() // 2)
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
        may_route: bool = True,
        relay_limits: RelayLimits | None = None,
    ) -> Daemon:
        """Starts p2pd. It connects to no bootstrap node yet, because that may be down.

        Args:
            key_file: This peer's identity.
            listen: Multiaddresses to listen on. Without any, p2pd only dials out.
            announce: Multiaddresses that p2pd advertises instead of those it listens on.
            is_shielded: Whether a `Listener` takes the `listen` addresses. p2pd then listens on
                loopback, so `announce` has to name the public addresses.
            may_route: Whether others may ask it for addresses. False if they may not reach it.
            relay_limits: Makes it a relay for anyone. Use `relay.start_relay` for that.

        Raises:
            ConfigError: The key or an address cannot be used.
            PortTaken: Another process listens on one of the ports.
            Unreachable: p2pd did not start.
        """
        install_guard()
        max_files = raise_file_limit()
        load_key(key_file)  # if the file were missing, p2pd would silently make an RSA identity
        announced = [parse_multiaddr(text) for text in announce]
        if any(address.port == 0 for address in announced):
            raise ConfigError(f"announced addresses need their port, got {', '.join(announce)}")

        public_listen = claim_ports(listen)
        p2pd_listen = public_listen
        if is_shielded:
            p2pd_listen = claim_ports([multiaddress(LOOPBACK, 0)])
        # TMPDIR may be too long for the path of a Unix socket.
        socket_folder = Path(tempfile.mkdtemp(prefix="decentra-p2p-", dir="/tmp"))
        is_router = bool(listen) and may_route
        p2p = await _start_p2pd(
            key_file, p2pd_listen, announced, socket_folder, relay_limits, is_router=is_router
        )

        daemon = cls(p2p, public_listen, socket_folder)
        daemon._is_relay = relay_limits is not None
        if is_shielded:
            await daemon._shield(parse_multiaddr(p2pd_listen[0]).port)
        elif listen and sys.platform == "linux":
            limit = min(MAX_UNSHIELDED_FILES, max_files)
            with suppress(OSError):
                resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE, (limit, limit))
        return daemon

    async def stop_relaying(self) -> None:
        """Removes the small relay that every p2pd runs for anyone, whatever its flags say."""

        async def refuse(_info: Any, _reader: Any, writer: asyncio.StreamWriter) -> None:
            writer.close()

        async with _p2pd_call(_NO_ANSWER, CONTROL_S):
            await self.p2p.add_binary_stream_handler(RELAY_PROTOCOL, refuse)
            await self.p2p.remove_binary_stream_handler(RELAY_PROTOCOL)

    async def _shield(self, p2pd_port: int) -> None:
        """Listens in p2pd's place. If a port is taken, it ends p2pd and raises `PortTaken`."""
        sockets = []
        try:
            with ExitStack() as stack:
                for text in self.listen:
                    address = parse_multiaddr(text)
                    listening = bind(address.host, address.port, is_dual_stack=False)
                    sockets.append(stack.enter_context(listening))
                stack.pop_all()
        except OSError as error:
            await self.close()
            raise PortTaken(f"cannot listen on {', '.join(self.listen)}: {error}") from None
        self._listener = Listener(sockets, p2pd_port, max_strangers=MAX_STRANGERS)

    async def close(self) -> None:
        """Ends p2pd and removes its sockets. The process is gone when this returns."""
        try:
            await hivemind_internals.stop_p2pd(self.p2p)
        finally:
            shutil.rmtree(self._socket_folder, ignore_errors=True)
            if self._listener is not None:
                await self._listener.close()

    # ---------------------------------------------------------------- the process

    @property
    def pid(self) -> int:
        return hivemind_internals.process_of(self.p2p).pid

    async def wait_for_exit(self) -> str:
        """Waits until the process ends, and returns a sentence that says how."""
        code = await hivemind_internals.process_of(self.p2p).wait()
        if code < 0:
            return f"p2pd was ended by signal {-code}"
        return f"p2pd ended with status {code}"

    def overload(self) -> str:
        """Returns why p2pd has to be replaced by a shielded one, or "" if it is not overloaded."""
        try:
            process = psutil.Process(self.pid)
            num_files = process.num_fds()
            memory_bytes = process.memory_info().rss
        except psutil.Error:
            return ""  # it has ended, which `wait_for_exit` reports
        is_shielded = self._listener is not None
        needs_shield = bool(self.listen) and not is_shielded
        if needs_shield and num_files > self._crowded_files:
            return f"p2pd has {num_files} connections and streams"
        # A relay also holds what its slow receivers have not read yet.
        is_small = needs_shield and not self._is_relay
        max_memory_bytes = CROWDED_MEMORY_BYTES if is_small else MAX_SHIELDED_MEMORY_BYTES
        if memory_bytes > max_memory_bytes:
            return f"p2pd takes {memory_bytes / 1e6:.0f} MB"
        return ""

    async def addresses(self, timeout_s: float = CONTROL_S) -> tuple[str, ...]:
        """Returns the addresses at which others can reach this peer. It doubles as a health check.

        Each ends in `/p2p/PEER`, and loopback comes last. A peer that only dials out has none.
        """
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.IDENTIFY)
        response = await self._request(request, timeout_s, _NO_ANSWER)
        if not self.listen:
            return ()
        addresses = []
        for encoded in response.identify.addrs:
            with suppress(ConfigError, ValueError, LookupError):
                address = parse_multiaddr(str(Multiaddr(encoded)))
                addresses.append(replace(address, peer=self.peer_id))
        ordered = sorted(dict.fromkeys(addresses), key=lambda address: address.is_loopback)
        return tuple(str(address) for address in ordered)

    # ---------------------------------------------------------------- other peers

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout_s: float) -> None:
        """Connects to `peer`, or returns at once if it is connected.

        Without `addresses`, p2pd asks its other peers for them.
        """
        connect = p2pd_pb2.ConnectRequest(
            peer=peer_id_bytes(peer),
            addrs=_encode_addresses(dialable(peer, addresses)),
            timeout=max(1, int(timeout_s)),
        )
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.CONNECT, connect=connect)
        failure = f"peer {peer} does not answer"
        if addresses:
            failure += f" at {', '.join(addresses)}"
        await self._request(request, timeout_s, failure)

    async def connect_through(self, relay: PeerId, peer: PeerId, timeout_s: float) -> None:
        """Connects to `peer` through a relay that is connected already."""
        relay_id = peer_id_bytes(relay)
        circuit = _P2P_CODE + bytes([len(relay_id)]) + relay_id + _CIRCUIT_CODE
        connect = p2pd_pb2.ConnectRequest(
            peer=peer_id_bytes(peer), addrs=[circuit], timeout=max(1, int(timeout_s))
        )
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.CONNECT, connect=connect)
        await self._request(request, timeout_s, "the peer does not answer")

    async def disconnect(self, peer: PeerId) -> None:
        """Ends all connections to `peer`, with their streams."""
        disconnect = p2pd_pb2.DisconnectRequest(peer=peer_id_bytes(peer))
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.DISCONNECT, disconnect=disconnect)
        await self._request(request, CONTROL_S, _NO_ANSWER)

    async def connections(self) -> dict[PeerId, Route]:
        """Returns the kind of connection that a new stream takes to each connected peer."""
        routes: dict[PeerId, Route] = {}
        for info in await self._list_peers():
            peer = PeerId(PeerID(info.id).to_base58())
            if _is_circuit(info.addrs[0]):
                routes.setdefault(peer, Route.RELAYED)
            else:
                routes[peer] = Route.DIRECT
        return routes

    async def peers(self) -> frozenset[PeerId]:
        """Returns the peers that are connected now."""
        infos = await self._list_peers()
        return frozenset(PeerId(PeerID(info.id).to_base58()) for info in infos)

    async def address_of(self, peer: PeerId) -> str:
        """Returns the address of a connected peer as budgets count it.

        Raises:
            Unreachable: The peer is not connected.
        """
        infos = await self._list_peers()
        wanted_id = peer_id_bytes(peer)
        for info in infos:
            if info.id == wanted_id and info.addrs:
                remote = Multiaddr(info.addrs[0])
                connection = self._connection_from(remote)
                if connection is not None:
                    return connection.address
                return holder_of_address(_host_of(remote))
        raise Unreachable(f"peer {peer} is not connected")

    async def _list_peers(self) -> Any:
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.LIST_PEERS)
        response = await self._request(request, CONTROL_S, _NO_ANSWER)
        return response.peers

    # ---------------------------------------------------------------- streams

    async def open_stream(self, peer: PeerId, protocol: str, timeout_s: float) -> Stream:
        """Opens a stream to the handler that `peer` has for `protocol`. The caller closes it."""
        stream_open = p2pd_pb2.StreamOpenRequest(
            peer=peer_id_bytes(peer), proto=[protocol], timeout=max(1, int(timeout_s))
        )
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.STREAM_OPEN, streamOpen=stream_open)
        failure = f"peer {peer} opened no stream for {protocol}"
        response, stream = await self._request_with_stream(request, timeout_s, failure)
        if self._listener is not None:
            # Streams are only opened to peers of the run, and may reuse an inbound connection.
            connection = self._connection_from(Multiaddr(response.streamInfo.addr))
            self._admit_connection(connection, peer)
        return stream

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Passes each inbound stream of `protocol` to `handler`, until the daemon ends.

        libp2p authenticates the peer id that `handler` gets. The stream counts as a stranger's
        until `admit` is called for that peer.
        """

        async def handle(
            info: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            peer = PeerId(info.peer_id.to_base58())
            connection = self._connection_from(info.addr)
            remote_host = _host_of(info.addr) if connection is None else connection.address
            stream = Stream(reader, writer, connection, remote_host)
            self._unadmitted_streams.add(stream, peer)
            try:
                await handler(peer, stream)
            finally:
                self._unadmitted_streams.discard(stream)

        async with _p2pd_call(f"p2pd did not register the handler {protocol}", CONTROL_S):
            await self.p2p.add_binary_stream_handler(protocol, handle)

    def admit(self, peer: PeerId) -> None:
        """Exempts the inbound streams of `peer` and their connections from strangers' limits.

        Call it whenever the peer has shown valid credentials.
        """
        for stream in self._unadmitted_streams.held_by(peer):
            self._unadmitted_streams.discard(stream)
            self._admit_connection(stream.connection, peer)

    def exempt(self, stream: Stream) -> None:
        """Frees one inbound stream from strangers' limits, because its handler has its own."""
        self._unadmitted_streams.discard(stream)

    async def admit_by_address(self) -> None:
        """Lets the connections that have finished their handshake share the limits by address.

        A shielded relay calls it regularly. It has no credentials by which to admit anyone.
        """
        if self._listener is None:
            return
        for info in await self._list_peers():
            connection = self._connection_from(Multiaddr(info.addrs[0]))
            if connection is not None and not connection.is_admitted:
                self._listener.admit(connection, connection.address)

    def _admit_connection(self, connection: Connection | None, peer: PeerId) -> None:
        if self._listener is not None and connection is not None:
            self._listener.admit(connection, peer)

    def _connection_from(self, remote: Multiaddr) -> Connection | None:
        """Returns the listener's connection that p2pd sees coming from `remote`, if any."""
        if self._listener is None:
            return None
        host, _, port = str(remote).partition("/tcp/")
        if host != f"/ip4/{LOOPBACK}" or not port.isdecimal():
            return None
        return self._listener.connection_from(int(port))

    # ---------------------------------------------------------------- the control socket

    async def _request(self, request: Any, timeout_s: float, failure: str) -> Any:
        response, stream = await self._request_with_stream(request, timeout_s, failure)
        stream.abort()
        return response

    async def _request_with_stream(
        self, request: Any, timeout_s: float, failure: str
    ) -> tuple[Any, Stream]:
        """Returns p2pd's response, and the open control connection on which it arrived."""
        async with _p2pd_call(failure, timeout_s):
            reader, writer = await asyncio.open_unix_connection(
                self._control_path, limit=READ_BUFFER_BYTES
            )
            response = p2pd_pb2.Response()
            try:
                await write_pbmsg(writer, request)
                await read_pbmsg_safe(reader, response)
                if response.type == p2pd_pb2.Response.ERROR:
                    raise P2PDaemonError(response.error.msg)
            except BaseException:
                # This includes cancellation: an abandoned control connection would stay open.
                writer.transport.abort()
                raise
            return response, Stream(reader, writer)


async def _start_p2pd(
    key_file: Path,
    listen: Sequence[str],
    announce: Sequence[Address],
    socket_folder: Path,
    relay_limits: RelayLimits | None,
    *,
    is_router: bool,
) -> P2P:
    is_relay = relay_limits is not None
    try:
        return await hivemind_internals.start_p2pd(
            socket_folder,
            flags={} if relay_limits is None else relay_limits.p2pd_flags(),
            launcher=("/bin/sh", "-c", _RELAY_SCRIPT, "sh") if is_relay else (),
            identity_path=str(key_file),
            host_maddrs=listen,
            announce_maddrs=[address.dial for address in announce],
            no_listen=not listen,
            dht_mode="server" if is_router else "client",
            nat_port_map=False,
            auto_nat=False,
            use_relay=True,
            force_reachability="public" if is_relay else None,
            startup_timeout=STARTUP_S,
            persistent_conn_max_msg_size=MAX_DHT_MESSAGE_BYTES,
        )
    except BaseException as error:
        shutil.rmtree(socket_folder, ignore_errors=True)
        if isinstance(error, P2PDaemonError | OSError):
            raise Unreachable(
                f"p2pd did not start: {error}; "
                "check for a firewall or a full disk, or reinstall hivemind"
            ) from None
        raise


@asynccontextmanager
async def _p2pd_call(failure: str, timeout_s: float) -> AsyncIterator[None]:
    """Sets a deadline, and turns errors into an `Unreachable` that starts with `failure`."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise Unreachable(f"{failure} (no answer within {timeout_s:g} s)") from None
    except (P2PDaemonError, OSError, EOFError, ValueError, DecodeError, RuntimeError) as error:
        reason = str(error)[:MAX_REASON_CHARS] or type(error).__name__
        raise Unreachable(f"{failure} ({reason})") from None


def _encode_addresses(texts: Sequence[str]) -> list[bytes]:
    """Returns untrusted addresses in libp2p's binary form, except for those that it refuses."""
    encoded = []
    for text in texts:
        with suppress(ValueError):
            encoded.append(Multiaddr(text).to_bytes())
    return encoded


def _host_of(remote: Multiaddr) -> str:
    """Returns the IP address with which a connection's address begins, or "" if it has none."""
    first = remote.split(maxsplit=1)[0]
    kind, _, host = str(first).removeprefix("/").partition("/")
    return host if kind.startswith("ip") else ""


def _is_circuit(encoded: bytes) -> bool:
    return any(protocol.name == "p2p-circuit" for protocol in Multiaddr(encoded).protocols())


def peer_id_bytes(peer: PeerId) -> bytes:
    """Returns a peer id as libp2p's messages have it."""
    try:
        return bytes(PeerID.from_base58(peer).to_bytes())
    except ValueError:
        raise IntegrityError(f"expected a base58 peer id, got {peer[:60]!r}") from None
