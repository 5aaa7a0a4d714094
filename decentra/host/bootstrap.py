"""Runs the standalone DHT bootstrap node behind `decentra bootstrap`.

Peers use the node to discover each other. It also relays connections to machines behind NAT. It
holds no keys of any run, and can serve many runs at once.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from decentra.runtime.event_loop import StopRequest, locked_dir
from decentra.runtime.system import EventSink
from decentra.runtime.transport.relay_limits import RelayLimits
lazy from decentra.gossip.p2p.node import GossipNode


async def run_bootstrap_node(
    state_dir: Path,
    *,
    listen: Sequence[str],
    announce: Sequence[str],
    peers: Sequence[str],
    limits: RelayLimits,
    stop: StopRequest,
    events: EventSink,
    on_ready: Callable[[Sequence[str]], None],
) -> None:
    """Runs a node until `stop` is set.

    Args:
        state_dir: The directory that stores the node's key.
        listen: The multiaddresses to listen on.
        announce: The multiaddresses to advertise instead of `listen`, for use behind a forwarded
            port.
        peers: Other bootstrap nodes of the same network.
        limits: The resource limits of the relay.
        stop: Shuts the node down when set.
        events: Receives the node's events.
        on_ready: Called once with the node's multiaddresses.

    Raises:
        ConfigError: A port or `state_dir` is in use.
    """
    with locked_dir(state_dir):
        node = await GossipNode.start(
            state_dir / "identity.key",
            listen=listen,
            announce=announce,
            initial_peers=peers,
            relay_limits=limits,
            events=events,
        )
        try:
            reason = f"bootstrap node {node.peer_id} is listening"
            events.emit("bootstrap-listening", addresses=node.addresses, reason=reason)
            on_ready(node.addresses)
            await stop.event.wait()
        finally:
            await node.close()
