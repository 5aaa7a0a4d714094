"""This peer in the p2p network: one daemon and one DHT node, kept alive and kept attached. Moves no
tensors and decides no rounds.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hivemind.dht.node as hivemind_node
from hivemind.dht.routing import DHTID
from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.control import P2PDaemonError
from hivemind.proto import dht_pb2

from decentra.auth.keys import load_or_create_key
from decentra.errors import ConfigError, DecentraError, Unreachable
from decentra.gossip.address import dialable, parse_multiaddr
from decentra.gossip.daemon import Daemon, Stream, StreamHandler
from decentra.gossip.dht import DHTProtocol, node_id_of
from decentra.gossip.guard import RecordValidator
from decentra.ids import PeerId
from decentra.runtime.system import Events, backoff

MAX_CLOCK_SKEW_S = 3.0  # more, and other DHT nodes refuse us
FEW_PEERS = 2
MAX_KNOWN, NUM_GREETED = 256, 8  # other peers that are remembered, and of these tried at once
# A cached list hides newcomers until it expires, and one search that fails must not take others
# along.
_DHT_OPTIONS = {
    "cache_locally": False,
    "cache_nearest": 0,
    "cache_on_store": False,
    "cache_size": 1,
    "reuse_get_requests": False,
}


@dataclass(frozen=True, slots=True)
class Timing:
    """How often the node looks after itself."""

    ping_s: float = 5.0
    load_s: float = 0.5  # between two looks at whether p2pd is crowded
    num_missed_pings: int = 3
    connect_s: float = 5.0
    few_s: float = 5.0  # between two looks at the network while few peers are connected
    calm_s: float = 30.0
    renew_s: float = 30.0  # a p2pd that reaches no peer for this long is replaced
    retry_s: float = 1.0  # first wait when none answers; doubles
    # others cannot dial a peer behind a router: how soon it is back after an outage is up to itself
    retry_max_s: float = 10.0


class GossipNode:
    """Start with ``await GossipNode.start(...)``, end with ``await node.close()``. Outlives its
    daemon and its bootstrap nodes.
    """

    def __init__(
        self,
        key_file: Path,
        listen: Sequence[str],
        announce: Sequence[str],
        events: Events,
        timing: Timing,
    ) -> None:
        self.peer_id = load_or_create_key(key_file).peer_id
        self.events, self.validator = events, RecordValidator()
        self.is_client = not listen  # it asks the DHT but stores nothing for others
        self.is_attached = False  # a bootstrap node or known peer answers, or there is none
        self._key_file, self._listen, self._announce, self._timing = (
            key_file,
            tuple(listen),
            tuple(announce),
            timing,
        )
        self._bootstraps: dict[PeerId, tuple[str, ...]] = {}
        self._known: dict[PeerId, tuple[str, ...]] = {}  # others that answered, oldest first
        self._daemon: Daemon | None = None
        self._dht: Any = None
        # with /p2p/PEER, at which others reach this peer; none when it only dials out
        self.addresses: tuple[str, ...] = ()
        self._handlers: dict[str, StreamHandler] = {}
        self._handling: set[asyncio.Task[None]] = set()
        # p2pd waits longer and longer between two dials of an address, up to 5 min; a new one
        # forgets that
        self._is_stale = False
        self._is_shielded = False  # for good, once p2pd was crowded; see daemon.py
        self._life: asyncio.Task[None] | None = None

    @classmethod
    async def start(
        cls,
        key_file: Path,
        *,
        listen: Sequence[str],
        announce: Sequence[str] = (),
        initial_peers: Sequence[str] = (),
        known_peers: Sequence[str] = (),
        events: Events,
        timing: Timing = Timing(),
    ) -> GossipNode:
        """Start the p2p daemon and the DHT node; with no ``listen`` address the peer only dials
        out.

        ``initial_peers`` are the bootstrap nodes, ``known_peers`` what an earlier ``known_peers()``
        returned. When none of them answers the node starts all the same and goes on trying. Raises
        ConfigError (key, address), PortTaken, Unreachable (the daemon did not start).
        """
        node = cls(key_file, listen, announce, events, timing)
        for text in initial_peers:
            address = parse_multiaddr(text)
            if address.peer is None or address.port == 0:
                raise ConfigError(
                    f"bootstrap address {text}: expected a port and /p2p/PEER; copy the line the bootstrap node prints"
                )
            if address.peer != node.peer_id:
                node._bootstraps[address.peer] = (
                    *node._bootstraps.get(address.peer, ()),
                    address.dial,
                )
        for text in known_peers:
            with suppress(ConfigError):
                if (peer := parse_multiaddr(text).peer) is not None:
                    node._remember(peer, (text,))
        try:
            await node._build()
            await node._greet_others()
        except BaseException:
            await node._tear_down()
            raise
        node._life = asyncio.create_task(node._live(), name="gossip-node")
        return node

    @property
    def daemon(self) -> Daemon:
        if self._daemon is None:
            raise Unreachable(
                "the p2p daemon of this peer is being restarted; try again in a few seconds"
            )
        return self._daemon

    @property
    def dht(self) -> Any:
        """hivemind's DHTNode, for records.py."""
        if self._dht is None:
            raise Unreachable(
                "the DHT node of this peer is being restarted; try again in a few seconds"
            )
        return self._dht

    def known_peers(self) -> tuple[str, ...]:
        """Addresses of peers that answered, for the next start: through them it comes back when the
        bootstrap nodes are gone.
        """
        return tuple(f"{dial}/p2p/{peer}" for peer, dials in self._known.items() for dial in dials)

    def _remember(self, peer: PeerId, addresses: Sequence[str]) -> None:
        if peer != self.peer_id and (dials := dialable(peer, addresses)):
            self._known[peer] = tuple(dict.fromkeys((*dials, *self._known.pop(peer, ()))))[:4]
            if len(self._known) > MAX_KNOWN:
                del self._known[next(iter(self._known))]

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout_s: float) -> None:
        """Connect to ``peer``, at once when connected already. Raises Unreachable."""
        await self.daemon.connect(peer, addresses, timeout_s)
        self._remember(peer, addresses)

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Answer streams of ``protocol``, also after a restart of the daemon. They are closed when
        ``handler`` returns.
        """
        self._handlers[protocol] = self._tracked(protocol, handler)
        if self._daemon is not None:
            await self._daemon.serve(protocol, self._handlers[protocol])

    def admit(self, peer: PeerId) -> None:
        """Call it when ``peer`` has shown valid credentials: its streams are no stranger's."""
        if self._daemon is not None:
            self._daemon.admit(peer)

    async def close(self) -> None:
        """Leave: when this returns, the daemon has ended and its sockets are gone. Safe to call
        twice.
        """
        if self._life is not None:
            self._life.cancel()
            await asyncio.wait({self._life})
            self._life = None
        await self._tear_down()

    # ------------------------------------------------------------ building and rebuilding

    async def _build(self) -> None:
        announce = self._announce
        if self._is_shielded and not announce:
            announce = self.addresses  # p2pd would announce its port on loopback
        daemon = self._daemon = await Daemon.start(
            self._key_file, listen=self._listen, announce=announce, is_shielded=self._is_shielded
        )
        self._listen = daemon.listen
        for protocol, handler in self._handlers.items():
            await daemon.serve(protocol, handler)
        self._dht = await self._create_dht(daemon)
        self._dht.protocol.address_of = daemon.address_of
        self.addresses = await daemon.addresses()

    async def _create_dht(self, daemon: Daemon) -> Any:
        hivemind_node.DHTProtocol = DHTProtocol  # its node takes no argument for that
        try:
            async with asyncio.timeout(4 * self._timing.connect_s):
                # the same after a restart: others keep their routes
                node_id = node_id_of(self.peer_id)
                return await hivemind_node.DHTNode.create(
                    p2p=daemon.p2p,
                    node_id=node_id,
                    client_mode=self.is_client,
                    record_validator=self.validator,
                    **_DHT_OPTIONS,
                )
        except (P2PDaemonError, OSError) as error:
            raise Unreachable(
                f"the DHT node did not start ({str(error) or type(error).__name__}); try again"
            ) from None

    async def _tear_down(self) -> None:
        for task in self._handling:
            task.cancel()
        if self._handling:
            await asyncio.wait(self._handling, timeout=5)
        if self._dht is not None:
            # its own shutdown talks to the daemon, which may be dead, and takes back what ends with
            # it anyway
            self._dht.is_alive = False
            if self._dht.cache_refresh_task is not None:
                self._dht.cache_refresh_task.cancel()
        daemon, self._daemon, self._dht = self._daemon, None, None
        if daemon is not None:
            await daemon.close()

    def _tracked(self, protocol: str, handler: StreamHandler) -> StreamHandler:
        async def tracked(remote: PeerId, stream: Stream) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._handling.add(task)
            try:
                await handler(remote, stream)
            except asyncio.CancelledError:
                pass  # this node ends; asyncio would log every stream with its traceback
            except Exception as error:  # task boundary: one stream's failure ends that stream only
                if stream.is_open or not isinstance(
                    error, OSError | asyncio.IncompleteReadError | RuntimeError
                ):  # else the other side left
                    self.events.emit(
                        "stream-failed",
                        protocol=protocol,
                        peer=remote,
                        reason=f"{type(error).__name__}: {error}",
                    )
            finally:
                self._handling.discard(task)
                stream.writer.close()

        return tracked

    # ------------------------------------------------------------ staying alive

    async def _live(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._forever(self._watch_daemon))
            group.create_task(self._forever(self._stay_attached))
            group.create_task(self._look_up_self())

    async def _forever(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await step()
            except (
                Exception
            ) as error:  # task boundary: a node that no longer looks after itself is lost silently
                self.events.emit(
                    "p2p-waiting",
                    reason=f"{type(error).__name__}: {error}; trying again in {self._timing.retry_s:.0f} s",
                )
                await asyncio.sleep(_jittered(self._timing.retry_s))

    async def _watch_daemon(self) -> None:
        was_shielded = self._is_shielded
        reason = (
            "p2pd is not running" if self._daemon is None else await self._failure(self._daemon)
        )
        if self._is_shielded and not was_shielded:
            self.events.emit(
                "p2p-crowded", reason=f"{reason}; it restarts with a limit for strangers"
            )
        else:
            event = "p2p-renewed" if self._is_stale else "p2p-died"
            self.events.emit(event, reason=f"{reason}; it is started again")
        started, pauses, self.is_attached = (
            time.monotonic(),
            backoff(self._timing.retry_s, self._timing.retry_max_s),
            False,
        )
        while True:
            await self._tear_down()
            try:
                await self._build()
                await self._attach()
                break
            except (DecentraError, OSError) as error:
                wait_s = next(pauses)
                self.events.emit(
                    "p2p-waiting",
                    reason=f"p2pd did not come back: {error}; trying again in {wait_s:.0f} s",
                )
                await asyncio.sleep(wait_s)
        self._is_stale = False
        self.events.emit(
            "p2p-restarted",
            reason="same identity, same addresses",
            restart_s=round(time.monotonic() - started, 2),
        )

    async def _failure(self, daemon: Daemon) -> str:
        """Wait until the daemon has ended or stopped answering; why, in words."""
        died, num_missed = asyncio.create_task(daemon.died()), 0
        crowded = asyncio.create_task(self._until_crowded(daemon))
        try:
            while num_missed < self._timing.num_missed_pings:
                await asyncio.wait(
                    {died, crowded},
                    timeout=self._timing.ping_s,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if crowded.done():
                    self._is_shielded = True
                    return crowded.result()
                if died.done():
                    return died.result()
                if self._is_stale:
                    return f"p2pd reaches no peer for {self._timing.renew_s:.0f} s and dials less and less often"
                try:
                    self.addresses, num_missed = await daemon.addresses(self._timing.ping_s), 0
                except Unreachable:
                    num_missed += 1
            return f"p2pd did not answer {num_missed} times"
        finally:
            died.cancel()
            crowded.cancel()

    async def _until_crowded(self, daemon: Daemon) -> str:
        """Wait until the daemon is overloaded; why, in words."""
        while True:
            await asyncio.sleep(self._timing.load_s)
            daemon.forget_cancelled_calls()
            reason = daemon.overload()
            if reason:
                return reason

    # ------------------------------------------------------------ staying attached

    async def _stay_attached(self) -> None:
        """Greet the others again and again: soon while few are connected, with growing pauses while
        none answers.
        """
        timing = self._timing
        pauses, reached_at = backoff(timing.retry_s, timing.retry_max_s), time.monotonic()
        while self._daemon is not None:  # else its observer attaches the next one
            if self.is_attached:
                pauses, reached_at = backoff(timing.retry_s, timing.retry_max_s), time.monotonic()
                pause_s = (
                    timing.calm_s if len(await self.daemon.peers()) >= FEW_PEERS else timing.few_s
                )
            else:
                pause_s = next(pauses)
                if self._bootstraps:
                    names = ", ".join(
                        f"{dial}/p2p/{peer}"
                        for peer, dials in self._bootstraps.items()
                        for dial in dials
                    )
                    self.events.emit(
                        "bootstrap-waiting",
                        reason=f"bootstrap {names} does not answer, trying again in {pause_s:.0f} s",
                    )
                if time.monotonic() > reached_at + timing.renew_s and not await self.daemon.peers():
                    self._is_stale, reached_at = True, time.monotonic()
            await asyncio.sleep(_jittered(pause_s))
            if self._daemon is not None:
                await self._attach()
        await asyncio.sleep(timing.retry_s)

    async def _attach(self) -> None:
        """Greet the bootstrap nodes and some known peers, and look up our own id, so that our
        routes and theirs are fresh.
        """
        if await self._greet_others():
            await self._look_up_self()

    async def _greet_others(self) -> bool:
        """Whether one answers."""
        others = [peer for peer in self._known if peer not in self._bootstraps]
        targets = self._bootstraps | {
            peer: self._known[peer] for peer in random.sample(others, min(NUM_GREETED, len(others)))
        }
        if not targets:  # the first node of a network
            self.is_attached = True
            return False
        dht, daemon, was_attached = self.dht, self.daemon, self.is_attached
        dht.blacklist.clear()
        are_here = await asyncio.gather(
            *(self._greet(daemon, dht, peer, addresses) for peer, addresses in targets.items())
        )
        self.is_attached = any(are_here)
        for peer, is_here in zip(targets, are_here, strict=True):
            if self.is_attached and not is_here:  # while none answers the network may be away
                self._known.pop(peer, None)
        if self.is_attached and not was_attached:
            self.events.emit(
                "bootstrap-attached",
                reason=f"{sum(are_here)} of {len(targets)} known peers answer",
                num_peers=sum(are_here),
            )
        return self.is_attached

    async def _look_up_self(self) -> None:
        """Takes seconds where others are behind routers that admit no connection, so nothing waits
        for it.
        """
        try:
            async with asyncio.timeout(2 * self._timing.connect_s):
                await self.dht.find_nearest_nodes([self.dht.node_id])
        except Exception as error:  # hivemind's calls raise whatever the other side's handler raised; the next look is in some seconds
            self.events.emit(
                "lookup-failed", key="own id", reason=f"{type(error).__name__}: {error}"
            )

    async def _greet(
        self, daemon: Daemon, dht: Any, peer: PeerId, addresses: Sequence[str]
    ) -> bool:
        """Connect, and one DHT ping, which also compares clocks."""
        remote, asked = PeerID.from_base58(peer), time.time()
        request = dht_pb2.PingRequest(peer=dht.protocol.node_info, validate=False)
        try:
            await daemon.connect(peer, addresses, self._timing.connect_s)
            answer = await dht.protocol.get_stub(remote).rpc_ping(
                request, timeout=self._timing.connect_s
            )
        except (
            Exception
        ):  # hivemind's calls raise whatever the other side's handler raised; each means no answer
            return False
        skew_s = (
            max(asked - answer.dht_time, answer.dht_time - time.time(), 0.0)
            if answer.dht_time
            else 0.0
        )
        if skew_s > MAX_CLOCK_SKEW_S:
            reason = f"this machine's clock and that of {peer} differ by {skew_s:.0f} s, at most {MAX_CLOCK_SKEW_S:.0f} s work; set the clock"
            self.events.emit("clock-skew", peer=peer, skew_s=skew_s, reason=reason)
        if answer.peer.node_id:  # a peer that only dials out keeps no routes for others
            await dht.protocol.update_routing_table(
                DHTID.from_bytes(answer.peer.node_id), remote, responded=True
            )
        self._remember(peer, addresses)
        return True


def _jittered(seconds: float) -> float:
    # so that a swarm cut off together does not come back in one blow
    return seconds * random.uniform(0.8, 1.2)
