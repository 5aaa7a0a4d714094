"""One p2pd process and the talk with it: start, connect, open and serve streams, end. Restarts
nothing and knows no DHT.
"""

from __future__ import annotations

import asyncio
import resource
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import hivemind.p2p.p2p_daemon as hivemind_daemon
from google.protobuf.message import DecodeError
from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.control import P2PDaemonError
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2
from hivemind.utils.multiaddr import Multiaddr

from decentra.errors import ConfigError, IntegrityError, Unreachable
from decentra.gossip.address import Address, claim_ports, dialable, parse_multiaddr
from decentra.gossip.guard import install_guard
from decentra.identity import load_key
from decentra.ids import PeerId

STARTUP_S = 60.0
CONTROL_S = 10.0
CLOSE_S = 3.0
READ_BUFFER_BYTES = 128 << 10
NUM_OPEN_FILES = 1 << 15  # every stream is a socket here and one in p2pd
_OPTIONS = {
    "nat_port_map": False,
    "auto_nat": False,
    "use_relay": False,
    "startup_timeout": STARTUP_S,
}


@dataclass(slots=True, eq=False)
class Stream:
    """To another peer, both ways."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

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

    @classmethod
    async def start(
        cls, key_file: Path, *, listen: Sequence[str] = (), announce: Sequence[str] = ()
    ) -> Daemon:
        """Start p2pd with the identity in ``key_file``; with no ``listen`` address it only dials
        out.

        Raises ConfigError (key, address), PortTaken, Unreachable (it did not start).
        """
        install_guard()
        _isolate_children()
        _raise_file_limit()
        load_key(key_file)  # p2pd would answer a missing file with a fresh RSA identity
        announced = [parse_multiaddr(text) for text in announce]
        if any(address.port == 0 for address in announced):
            raise ConfigError(
                f"announced addresses need their port, got {', '.join(map(str, announce))}"
            )
        claimed = claim_ports(listen)
        # TMPDIR may be too long for a socket's path
        sockets = Path(tempfile.mkdtemp(prefix="decentra-p2p-", dir="/tmp"))
        return cls(
            await _create(key_file, claimed, [a.dial for a in announced], sockets), claimed, sockets
        )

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
        _, stream = await self._connected(
            request, timeout_s, f"peer {peer} opened no stream for {protocol}"
        )
        return stream

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Answer ``protocol`` with ``handler`` until the daemon ends. The remote id is
        authenticated by libp2p.
        """

        async def adapted(
            info: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            await handler(PeerId(info.peer_id.to_base58()), Stream(reader, writer))

        async with _talk(f"p2pd did not take the handler {protocol}", CONTROL_S):
            await self.p2p.add_binary_stream_handler(protocol, adapted)

    async def close(self) -> None:
        """End p2pd and remove its sockets; when this returns the process is gone."""
        try:
            await _end(self.p2p)
        finally:
            shutil.rmtree(self._sockets, ignore_errors=True)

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


def _raise_file_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = NUM_OPEN_FILES if hard == resource.RLIM_INFINITY else min(NUM_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
