"""This peer's node in the p2p network: one p2pd and one DHT node, supervised.

Background tasks run while the node is open. One restarts p2pd when it dies, freezes, grows too
large or reaches no peer. One pings known peers to keep the node attached to the network. One renews
the node's reservations at its relays.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.control import P2PDaemonError
from hivemind.proto import dht_pb2

from decentra.errors import DecentraError, Unreachable
from decentra.gossip.p2p import hivemind_internals
from decentra.gossip.p2p.address import parse_node_address
from decentra.gossip.p2p.address_book import (
    NUM_SAMPLED_PEERS,
    NUM_SAMPLED_WHILE_ATTACHED,
    AddressBook,
)
from decentra.gossip.p2p.daemon import Daemon, Stream, StreamHandler
from decentra.gossip.p2p.dht import node_id_of, start_dht
from decentra.gossip.p2p.dialer import CALL_BACK_PROTOCOL, Dialer
from decentra.gossip.p2p.guard import RecordValidator
from decentra.gossip.p2p.relay import start_relay
from decentra.gossip.p2p.reservations import Reservations
from decentra.ids import PeerId
from decentra.protocol.addresses import is_hidden, relayed_address
from decentra.protocol.auth.keys import load_or_create_key
from decentra.protocol.timing import CALL_S, DIAL_S, EXPIRY_S, FIRST_BACKOFF_S, GOSSIP_S, RETRY_S
from decentra.runtime.system import EventSink, backoff
from decentra.runtime.transport.relay_limits import RelayLimits

MAX_CLOCK_SKEW_S = 3.0  # DHT nodes refuse a peer whose clock differs more
MIN_WELL_CONNECTED_PEERS = 2
# p2pd takes 62 MB when idle. Only a restart bounds what strangers make it hold.
MAX_DAEMON_MEMORY_BYTES = 512 << 20
MAX_RENEW_S = 300.0  # p2pd's longest backoff


@dataclass(frozen=True, slots=True)
class Timing:
    """The intervals and deadlines of a node's supervision.

    Attributes:
        ping_s: The interval and the deadline of health checks of p2pd. It is also the interval of
            pings to known peers while few peers are connected.
        max_missed_pings: p2pd is restarted after this many failed checks in a row.
        connect_s: The deadline for connecting to a peer.
        refresh_s: The interval of pings to known peers once enough peers are connected.
        routes_s: The interval of lookups that refresh the DHT's routes. Each asks many nodes.
        renew_s: A p2pd that reaches no peer for this long is replaced, once the port of one is
            open. p2pd backs off for up to 5 minutes between two dials of an address, and a new
            process forgets that. The time doubles with each replacement that does not help.
        retry_s: The first pause after a failure. It doubles with each further failure.
        retry_max_s: The longest such pause. It is short because others cannot dial a peer behind
            a router, so its own retries decide how soon it is back after an outage.
    """

    ping_s: float = DIAL_S
    max_missed_pings: int = 3
    connect_s: float = DIAL_S
    refresh_s: float = 3 * GOSSIP_S
    routes_s: float = 1.5 * EXPIRY_S
    renew_s: float = FIRST_BACKOFF_S
    retry_s: float = RETRY_S
    retry_max_s: float = CALL_S


class GossipNode:
    """A p2p node that survives the loss of its p2pd and of its bootstrap nodes.

    Create it with `await GossipNode.start(...)`, and end it with `await node.close()`.

    Attributes:
        peer_id: This peer.
        is_client: Whether it has no open port. It then queries the DHT but stores for no others.
        is_attached: Whether a bootstrap node or a known peer answers, or there is none to ask.
        validator: Signs and checks DHT records.
    """

    def __init__(
        self,
        key_file: Path,
        *,
        listen: Sequence[str],
        announce: Sequence[str],
        initial_peers: Sequence[str],
        known_peers: Sequence[str],
        relays: Sequence[str],
        relay_limits: RelayLimits | None,
        events: EventSink,
        timing: Timing,
    ) -> None:
        key = load_or_create_key(key_file)
        self.peer_id = key.peer_id
        self.is_client = not listen
        self.is_attached = False
        self.validator = RecordValidator(key)

        self._key_file = key_file
        self._listen = tuple(listen)
        self._announce = tuple(announce)
        self._events = events
        self._timing = timing
        self._address_book = AddressBook(self.peer_id, initial_peers, known_peers)
        self._reservations = Reservations([parse_node_address(text) for text in relays], events)
        self._relay_limits = relay_limits
        self._handlers = _StreamHandlers(events)
        if relays or relay_limits is not None:
            self._handlers.add(CALL_BACK_PROTOCOL, self._answer_call_back)

        self._daemon: Daemon | None = None
        self._dialer = Dialer(
            lambda: self.daemon, self._reservations.relays, lambda: self.addresses
        )
        self._direct_addresses: tuple[str, ...] = ()
        self._dht: Any = None
        self._routes_due_at_s = 0.0
        self._renew_s = timing.renew_s
        self._supervisor: asyncio.Task[None] | None = None

    @classmethod
    async def start(
        cls,
        key_file: Path,
        *,
        listen: Sequence[str],
        announce: Sequence[str] = (),
        initial_peers: Sequence[str] = (),
        known_peers: Sequence[str] = (),
        relays: Sequence[str] = (),
        relay_limits: RelayLimits | None = None,
        events: EventSink,
        timing: Timing = Timing(),
    ) -> GossipNode:
        """Starts p2pd and the DHT node. If no peer answers, it starts anyway and keeps trying.

        Args:
            key_file: This peer's identity. The file is created if it is missing.
            listen: Multiaddresses to listen on. Without any, the peer only dials out.
            announce: Multiaddresses to advertise instead of those it listens on.
            initial_peers: The bootstrap nodes.
            known_peers: What `known_peers` returned in an earlier process.
            relays: The bootstrap nodes through which others can reach this peer.
            relay_limits: Makes this node a relay for anyone, within these limits.
            events: Receives reports of restarts and outages.
            timing: The intervals of the supervision.

        Raises:
            ConfigError: The key or an address cannot be used.
            PortTaken: Another process listens on one of the ports.
            Unreachable: p2pd or the DHT node did not start.
        """
        node = cls(
            key_file,
            listen=listen,
            announce=announce,
            initial_peers=initial_peers,
            known_peers=known_peers,
            relays=relays,
            relay_limits=relay_limits,
            events=events,
            timing=timing,
        )
        try:
            await node._start_daemon()
            await node._ping_known_peers()
        except BaseException:
            await node._stop_daemon()
            raise
        node._supervisor = asyncio.create_task(node._supervise(), name="gossip-node")
        return node

    async def close(self) -> None:
        """Leaves the network, ends p2pd and removes its sockets. It may be called twice."""
        if self._supervisor is not None:
            self._supervisor.cancel()
            await asyncio.wait({self._supervisor})
            self._supervisor = None
        await self._stop_daemon()

    @property
    def addresses(self) -> tuple[str, ...]:
        """Where others reach this peer, each with `/p2p/PEER` at its end.

        Only a peer without an open port names its relays, after its direct addresses.
        """
        if not self._reservations.is_hidden:
            return self._direct_addresses
        relayed = [relayed_address(str(relay), self.peer_id) for relay in self._reservations.relays]
        return (*self._direct_addresses, *relayed)

    @property
    def daemon(self) -> Daemon:
        """The current p2pd. Raises `Unreachable` during a restart."""
        if self._daemon is None:
            raise Unreachable(
                "the p2p daemon of this peer is being restarted; try again in a few seconds"
            )
        return self._daemon

    @property
    def dht(self) -> Any:
        """hivemind's `DHTNode`, for `records`. Raises `Unreachable` during a restart."""
        if self._dht is None:
            raise Unreachable(
                "the DHT node of this peer is being restarted; try again in a few seconds"
            )
        return self._dht

    def known_peers(self) -> tuple[str, ...]:
        """Returns addresses through which the next start can attach without a bootstrap node."""
        return self._address_book.known_addresses()

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout_s: float) -> None:
        """Connects to `peer`, or returns at once if it is connected.

        The connection is direct if either side has an open port. Otherwise it leads through a relay
        that `addresses` name, or one of this node's. `timeout_s` is the deadline of each step.

        Raises:
            Unreachable: The peer did not answer in time.
        """
        candidates = tuple(addresses)
        if self._reservations.relays:  # any direct address would spare the relay
            candidates += self._address_book.addresses_of(peer)
        await self._dialer.connect(peer, candidates, timeout_s)
        if not is_hidden(addresses):
            self._address_book.remember(peer, addresses)

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Passes each inbound stream of `protocol` to `handler`, also after a restart of p2pd.

        A stream is closed when `handler` returns.
        """
        supervised_handler = self._handlers.add(protocol, handler)
        if self._daemon is not None:
            await self._daemon.serve(protocol, supervised_handler)

    def exempt(self, stream: Stream) -> None:
        """Frees one inbound stream from strangers' limits, because its handler has its own."""
        if self._daemon is not None:
            self._daemon.exempt(stream)

    # ---------------------------------------------------------------- starting and stopping p2pd

    async def _start_daemon(self) -> None:
        if self._relay_limits is None:
            daemon = await self._spawn_daemon()
            self._daemon = daemon
            await daemon.stop_relaying()
        else:
            daemon = await start_relay(self._spawn_daemon, self._relay_limits)
            self._daemon = daemon
        for protocol, handler in self._handlers.by_protocol.items():
            await daemon.serve(protocol, handler)
        self._direct_addresses = await daemon.addresses()
        await self._reservations.renew(daemon, self._dialer, self._timing.connect_s)
        self.is_client = not self._listen or self._reservations.is_hidden
        try:
            async with asyncio.timeout(4 * self._timing.connect_s):
                self._dht = await start_dht(daemon, self.validator, is_client=self.is_client)
        except (P2PDaemonError, OSError) as error:
            reason = str(error) or type(error).__name__
            raise Unreachable(f"the DHT node did not start ({reason}); try again") from None

    async def _spawn_daemon(self) -> Daemon:
        daemon = await Daemon.start(
            self._key_file,
            listen=self._listen,
            announce=self._announce,
            may_route=not self._reservations.relays,
            relay_limits=self._relay_limits,
        )
        self._listen = daemon.listen
        return daemon

    async def _stop_daemon(self) -> None:
        self._reservations.forget()
        await self._handlers.cancel_running(self._timing.connect_s)
        if self._dht is not None:
            hivemind_internals.abandon_dht_node(self._dht)
            self._dht = None
        daemon = self._daemon
        self._daemon = None
        if daemon is not None:
            await daemon.close()

    # ---------------------------------------------------------------- keeping p2pd alive

    async def _supervise(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat(self._restart_after_failure))
            group.create_task(self._repeat(self._stay_attached))
            group.create_task(self._refresh_routes())
            if self._reservations.relays:
                group.create_task(self._repeat(self._renew_reservations))

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        retry_s = self._timing.retry_s
        while True:
            try:
                await step()
            except Exception as error:  # task boundary: without supervision the node would be lost
                reason = f"{_describe(error)}; trying again in {retry_s:.0f} s"
                self._events.emit("p2p-waiting", reason=reason)
                await asyncio.sleep(_jittered(retry_s))

    async def _restart_after_failure(self) -> None:
        if self._daemon is not None:
            event, reason = await self._wait_for_failure(self._daemon)
            self._events.emit(event, reason=f"{reason}; it is started again")

        failed_at_s = time.monotonic()
        self.is_attached = False
        await self._restart_daemon()
        self._events.emit(
            "p2p-restarted",
            reason="same identity, same addresses",
            restart_s=round(time.monotonic() - failed_at_s, 2),
        )

    async def _restart_daemon(self) -> None:
        for pause_s in backoff(self._timing.retry_s, self._timing.retry_max_s):
            await self._stop_daemon()
            try:
                await self._start_daemon()
                await self._attach()
                return
            except (DecentraError, OSError) as error:
                reason = f"p2pd did not come back: {error}; trying again in {pause_s:.0f} s"
                self._events.emit("p2p-waiting", reason=reason)
                await asyncio.sleep(pause_s)

    async def _wait_for_failure(self, daemon: Daemon) -> tuple[str, str]:
        """Waits until p2pd has to be restarted, and returns the event to report and its reason."""
        timing = self._timing
        exited = asyncio.create_task(daemon.wait_for_exit())
        attached_at_s = time.monotonic()
        num_missed_pings = 0
        try:
            while num_missed_pings < timing.max_missed_pings:
                await asyncio.wait({exited}, timeout=timing.ping_s)
                if exited.done():
                    return "p2p-died", exited.result()
                hivemind_internals.forget_cancelled_calls(daemon.p2p)
                memory_bytes = daemon.memory_bytes()
                if memory_bytes > MAX_DAEMON_MEMORY_BYTES:
                    return "p2p-died", f"p2pd takes {memory_bytes / 1e6:.0f} MB"
                if self._reservations.needs_new_daemon:
                    return "p2p-renewed", "the relay is back, but p2pd is backing off from it"

                if self.is_attached:
                    attached_at_s = time.monotonic()
                    self._renew_s = timing.renew_s
                is_overdue = time.monotonic() > attached_at_s + self._renew_s
                try:
                    self._direct_addresses = await daemon.addresses(timing.ping_s)
                    num_missed_pings = 0
                    if is_overdue and await self._may_renewal_help():
                        self._renew_s = min(2 * self._renew_s, MAX_RENEW_S)
                        return "p2p-renewed", "a peer's port is open, but p2pd is backing off"
                except Unreachable:
                    num_missed_pings += 1
            return "p2p-died", f"p2pd did not answer {num_missed_pings} times"
        finally:
            exited.cancel()

    # ---------------------------------------------------------------- relays

    async def _renew_reservations(self) -> None:
        await asyncio.sleep(_jittered(self._reservations.pause_s))
        if self._dht is not None:  # else a restart is under way, which renews them itself
            await self._reservations.renew(self.daemon, self._dialer, self._timing.connect_s)

    async def _answer_call_back(self, peer: PeerId, stream: Stream) -> None:
        await self._dialer.answer_call_back(peer, stream, self._timing.connect_s)

    # ---------------------------------------------------------------- staying attached

    async def _stay_attached(self) -> None:
        """Pings known peers regularly, with backoff while none answers.

        It returns during a restart of p2pd, which attaches the new process itself.
        """
        timing = self._timing
        pauses_s = backoff(timing.retry_s, timing.retry_max_s)
        while self._daemon is not None:
            if self.is_attached:
                pauses_s = backoff(timing.retry_s, timing.retry_max_s)
                is_well_connected = len(await self.daemon.peers()) >= MIN_WELL_CONNECTED_PEERS
                pause_s = timing.refresh_s if is_well_connected else timing.ping_s
            else:
                pause_s = next(pauses_s)
                self._report_detached(pause_s)
            await asyncio.sleep(_jittered(pause_s))
            if self._daemon is not None:
                await self._attach()
        await asyncio.sleep(timing.retry_s)

    async def _may_renewal_help(self) -> bool:
        """Returns whether p2pd has no connection although a known peer's port is open."""
        if await self.daemon.peers():
            return False
        targets = self._address_book.sample()
        probes = [self._dialer.may_answer(peer, addresses) for peer, addresses in targets.items()]
        return any(await asyncio.gather(*probes))

    def _report_detached(self, pause_s: float) -> None:
        addresses = ", ".join(self._address_book.bootstrap_addresses())
        if addresses:
            reason = f"bootstrap {addresses} does not answer, trying again in {pause_s:.0f} s"
            self._events.emit("bootstrap-waiting", reason=reason)

    async def _attach(self) -> None:
        was_attached = self.is_attached
        num_answers = await self._ping_known_peers()
        if not num_answers:
            return
        # A node that knows few others has few to ask, and may be lost with its bootstrap node.
        is_sparse = len(self.dht.protocol.routing_table.uid_to_peer_id) < MIN_WELL_CONNECTED_PEERS
        if is_sparse or not was_attached or time.monotonic() > self._routes_due_at_s:
            await self._refresh_routes()

    async def _ping_known_peers(self) -> int:
        """Pings the bootstrap nodes and some other peers, and returns how many answered."""
        num_others = NUM_SAMPLED_WHILE_ATTACHED if self.is_attached else NUM_SAMPLED_PEERS
        targets = self._address_book.sample(num_others)
        if not targets:  # this is the first node of a network
            self.is_attached = True
            return 0

        dht = self.dht
        daemon = self.daemon
        was_attached = self.is_attached
        dht.blacklist.clear()
        pings = [self._ping(daemon, dht, peer, addresses) for peer, addresses in targets.items()]
        answers = await asyncio.gather(*pings)
        num_answers = sum(answers)
        self.is_attached = num_answers > 0
        if not self.is_attached:
            return 0  # this machine may be offline, so no peer is forgotten

        for peer, has_answered in zip(targets, answers, strict=True):
            if not has_answered:
                self._address_book.forget(peer)
        if not was_attached:
            reason = f"{num_answers} of {len(targets)} known peers answer"
            self._events.emit("bootstrap-attached", reason=reason, num_peers=num_answers)
        return num_answers

    async def _ping(self, daemon: Daemon, dht: Any, peer: PeerId, addresses: Sequence[str]) -> bool:
        """Connects to `peer` and sends a DHT ping. Returns whether it answered."""
        timeout_s = self._timing.connect_s
        remote = PeerID.from_base58(peer)
        request = dht_pb2.PingRequest(peer=dht.protocol.node_info, validate=False)
        sent_at_s = time.time()
        try:
            if self.is_attached and not await self._dialer.may_answer(peer, addresses):
                return False
            await daemon.connect(peer, addresses, timeout_s)
            response = await dht.protocol.get_stub(remote).rpc_ping(request, timeout=timeout_s)
        except Exception:  # hivemind raises whatever the remote handler raised
            return False

        if response.dht_time:
            self._check_clock(peer, sent_at_s, response.dht_time)
        if response.peer.node_id:  # a peer that only dials out has none, and routes for no others
            await dht.protocol.update_routing_table(node_id_of(peer), remote, responded=True)
        self._address_book.remember(peer, addresses)
        return True

    def _check_clock(self, peer: PeerId, sent_at_s: float, remote_time_s: float) -> None:
        """Warns if the peer's time lies well outside of the interval that the ping took."""
        skew_s = max(sent_at_s - remote_time_s, remote_time_s - time.time(), 0.0)
        if skew_s > MAX_CLOCK_SKEW_S:
            reason = (
                f"this machine's clock and that of {peer} differ by {skew_s:.0f} s, "
                f"and at most {MAX_CLOCK_SKEW_S:.0f} s are tolerated; set the clock"
            )
            self._events.emit("clock-skew", peer=peer, skew_s=skew_s, reason=reason)

    async def _refresh_routes(self) -> None:
        """Looks up this node's own id, which refreshes its routes and those of its neighbours.

        That takes seconds if some peers are behind routers, so `start` does not wait for it.
        """
        self._routes_due_at_s = time.monotonic() + _jittered(self._timing.routes_s)
        try:
            async with asyncio.timeout(2 * self._timing.connect_s):
                await self.dht.find_nearest_nodes([self.dht.node_id])
        except Exception as error:  # hivemind raises whatever the remote handler raised
            self._events.emit("lookup-failed", key="own id", reason=_describe(error))


class _StreamHandlers:
    """A node's handlers of inbound streams, and the tasks in which they run."""

    def __init__(self, events: EventSink) -> None:
        self.by_protocol: dict[str, StreamHandler] = {}
        self._events = events
        self._running: set[asyncio.Task[None]] = set()

    def add(self, protocol: str, handler: StreamHandler) -> StreamHandler:
        """Registers `handler`, and returns the wrapper that p2pd is to call."""
        self.by_protocol[protocol] = partial(self._run, protocol, handler)
        return self.by_protocol[protocol]

    async def cancel_running(self, timeout_s: float) -> None:
        for task in self._running:
            task.cancel()
        if self._running:
            await asyncio.wait(set(self._running), timeout=timeout_s)

    async def _run(
        self, protocol: str, handler: StreamHandler, peer: PeerId, stream: Stream
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        try:
            await handler(peer, stream)
        except asyncio.CancelledError:
            pass  # p2pd is being stopped, and asyncio would log a traceback for every stream
        except Exception as error:  # task boundary: a failure ends this stream only
            is_io_error = isinstance(error, OSError | asyncio.IncompleteReadError | RuntimeError)
            has_peer_left = is_io_error and not stream.is_open
            if not has_peer_left:
                reason = _describe(error)
                self._events.emit("stream-failed", protocol=protocol, peer=peer, reason=reason)
        finally:
            self._running.discard(task)
            stream.writer.close()


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


def _jittered(pause_s: float) -> float:
    """Varies a pause, so that peers that were cut off together do not all retry at once."""
    return pause_s * random.uniform(0.8, 1.2)
