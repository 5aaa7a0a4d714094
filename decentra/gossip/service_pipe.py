"""Tunnels gRPC connections to the host's service over libp2p streams.

If the host has no open port, for example behind NAT, peers reach the service through a libp2p
relay:

    gRPC client -> Unix socket -> p2p stream, direct or relayed -> the service's `Listener`

Each tunnel only copies bytes, so TLS remains end-to-end. Importing hivemind takes several seconds,
so it is deferred until a relayed address is first used.
"""

import asyncio
import socket
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from decentra.errors import ConfigError, Unreachable
from decentra.ids import PeerId
from decentra.protocol import timing
from decentra.protocol.addresses import split_relayed
from decentra.runtime.system import DiscardedEvents
from decentra.runtime.transport.streams import StreamPair, splice
from decentra.runtime.transport.unix_sockets import UnixForwarder
lazy from decentra.gossip.p2p.daemon import Stream
lazy from decentra.gossip.p2p.node import GossipNode

PROTOCOL = "/decentra/service"
CONNECT_S = timing.CALL_S


async def serve_pipes(node: GossipNode, accept: Callable[[socket.socket, str], None]) -> None:
    """Passes each inbound tunnel to the service as if it were a connection to its port.

    Args:
        node: The host's p2p node.
        accept: Callback that takes ownership of a client socket. Its second argument is the
            client's peer id, which is used as the quota key.
    """

    async def handle(peer: PeerId, stream: Stream) -> None:
        # The service's listener enforces its own quotas and admits authenticated clients.
        node.exempt(stream)
        local_end, remote_end = socket.socketpair()
        accept(remote_end, peer)
        service = await asyncio.open_connection(sock=local_end)
        await splice((stream.reader, stream.writer), service)

    await node.serve(PROTOCOL, handle)


class ServicePipes:
    """The client side of the tunnels. Uses a temporary p2p node until `use_node` is called."""

    def __init__(self) -> None:
        self._node: GossipNode | None = None
        self._temporary_node = AsyncExitStack()
        self._start_lock = asyncio.Lock()
        self._forwarder = UnixForwarder(self._open_stream)

    async def get_socket_path(self, relayed: str) -> Path:
        """Connects to the host and returns the path of a Unix socket that forwards to its service.

        Raises:
            Unreachable: If the relay does not respond or cannot reach the host.
            ConfigError: If the address is malformed or hivemind is not installed.
        """
        _, host = split_relayed(relayed)
        node = await self._started_node()
        try:
            await node.connect(host, [relayed], CONNECT_S)
        except Unreachable as error:
            raise Unreachable(
                f"the host is not responding: {error}; check that the host and the relay are "
                "running"
            ) from None
        return await self._forwarder.get_socket_path(relayed)

    async def use_node(self, node: GossipNode) -> None:
        """Uses `node` for new tunnels and closes the temporary node along with its tunnels."""
        async with self._start_lock:
            self._node = node
            await self._temporary_node.aclose()

    async def close(self) -> None:
        """Closes all tunnels and the temporary node, if one was started."""
        await self._forwarder.close()
        self._node = None
        await self._temporary_node.aclose()

    async def _started_node(self) -> GossipNode:
        async with self._start_lock:
            if self._node is None:
                self._node = await _start_temporary_node(self._temporary_node)
            return self._node

    async def _open_stream(self, relayed: str) -> StreamPair:
        node = self._node
        if node is None:
            raise Unreachable("the tunnels are closed")
        _, host = split_relayed(relayed)
        await node.connect(host, [relayed], CONNECT_S)
        stream = await node.daemon.open_stream(host, PROTOCOL, CONNECT_S)
        return stream.reader, stream.writer


async def _start_temporary_node(stack: AsyncExitStack) -> GossipNode:
    try:
        from decentra.gossip.p2p.node import GossipNode
    except ImportError as error:
        raise ConfigError(
            f"this run's host is reached through a relay, which needs hivemind ({error}); install "
            "hivemind (on Windows, use WSL2)"
        ) from None

    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="decentra-pipe-"))
    node = await GossipNode.start(Path(folder) / "pipe.key", listen=(), events=DiscardedEvents())
    stack.push_async_callback(node.close)
    return node
