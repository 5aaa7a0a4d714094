"""A whole swarm in one process: the real peers and service, on simulated machines and networks.

The methods of `World` start processes, inject faults and wait for conditions. `invariants` has
what must hold afterwards.
"""

from __future__ import annotations

import asyncio
import random
import traceback
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from decentra.auth.keys import Keypair
from decentra.averaging.head_signatures import LogVerifier
from decentra.averaging.service import Service
from decentra.errors import DecentraError, Revoked, Unreachable
from decentra.gossip.messages import DeltaHeader
from decentra.ids import FragmentId, PeerId
from decentra.peer.agent import Agent
from decentra.peer.delta_tracker import Delta
from decentra.peer.ports import Ports
from decentra.protocol import log
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import Hello, Role
from tests.sim import probes
from tests.sim.clock import now
from tests.sim.disk import Crash, MemoryLogStore
from tests.sim.machine import Machine
from tests.sim.network import SimNetwork, SimServiceClient, SimStream
from tests.sim.small_run import HOST, small_run
from tests.sim.trainer import SimTrainer
from tests.sim.worker import SimWorker

LOG_WRITE_S = 0.002  # the service's next events gather meanwhile
POLL_S = 0.05
NUM_EVENTS_SHOWN = 30
SERVICE_KEY = Keypair.from_seed(bytes(32))


@dataclass(frozen=True)
class Event:
    """An event that a peer, the service or the simulation emitted."""

    time_s: float
    source: str
    name: str
    fields: dict[str, Any]


@dataclass(frozen=True)
class EventRecorder:
    """Appends the events of one source to a list."""

    events: list[Event]
    source: str

    def emit(self, event: str, **fields: Any) -> None:
        self.events.append(Event(round(now(), 3), self.source, event, fields))


@dataclass(frozen=True)
class Offer:
    """A delta that arrived at a reducer."""

    sender: PeerId
    header: DeltaHeader
    packet: bytes


@dataclass
class TrainerProcess:
    """One process of a trainer, which may have ended."""

    peer: PeerId
    process: str
    trainer: SimTrainer
    has_crashed: bool = False


@dataclass(frozen=True)
class Backup:
    """A copy of the host's folder."""

    entries: dict[int, bytes]
    rows: dict[str, bytes]
    files: dict[str, bytes]


class World:
    """One simulated run.

    Args:
        seed: Determines the whole history.
        latency_s: The mean delay of the network.
        step_s: The usual duration of a training step.
        run_options: The arguments of `small_run`.

    Attributes:
        service: The process of the service, or None while it is down.
        serves_other_run: Another run answers at the service's address.
        wall_s: The Unix time on the host's clock at the start of the simulation.
        cuts: The pairs that cannot reach each other. None stands for the service.
        hostile: The peers to which nothing is promised.
        offers: Every delta that has arrived at a reducer.
        dropped_entries: The entries that the host had, and lost when it was restored.
        signed_heads: Every head that a peer has taken, oldest first.
        failures: The errors that ended a process, and the races that a worker found.
    """

    def __init__(
        self, seed: int = 0, *, latency_s: float = 0.01, step_s: float = 0.3, **run_options: Any
    ) -> None:
        run = small_run(**run_options)
        self.manifest = run.manifest
        self.layout = run.layout
        self.latency_s = latency_s
        self.step_s = step_s
        self._genesis = run.genesis
        self._seed = seed
        self._rng = random.Random(seed)

        self.service: Service | None = None
        self.log_store = MemoryLogStore()
        self.serves_other_run = False
        self.wall_s = 1e9
        self._service_task: asyncio.Task[None] | None = None

        self.machines: dict[PeerId, Machine] = {}
        self.streams: list[SimStream] = []
        self.cuts: set[frozenset[PeerId | None]] = set()
        self.hostile: set[PeerId] = set()

        self.events: list[Event] = []
        self.offers: list[Offer] = []
        self.trainer_processes: list[TrainerProcess] = []
        self.dropped_entries: set[bytes] = set()
        self.signed_heads: dict[SignedHead, None] = {}
        self.failures: list[str] = []
        self.num_crashes = 0

    # ------------------------------------------------------------ reading the state

    @property
    def coordinator(self) -> Coordinator:
        """The coordinator of the service, which must be running."""
        assert self.service is not None
        return self.service.coordinator

    @property
    def num_commits(self) -> int:
        """The number of entries with updates, or 0 while the service is down."""
        return 0 if self.service is None else self.coordinator.num_commits

    @property
    def lost_entries(self) -> set[bytes]:
        """The entries that a restored host did not get back from any peer in time."""
        return self.dropped_entries - set(self.log_store.entries.values())

    def agent(self, peer: PeerId) -> Agent:
        """Returns a peer that is running."""
        agent = self.machines[peer].agent
        assert agent is not None, f"{peer} is not running"
        return agent

    def delta_in_flight(self, peer: PeerId, fragment: FragmentId) -> Delta | None:
        """Returns the delta of a running trainer that the log has not settled yet."""
        return self.agent(peer).trainer_sync.trackers[fragment].delta

    def offer_of(self, peer: PeerId, fragment: FragmentId) -> Offer:
        """Returns a trainer's delta in flight as it would offer it now."""
        pusher = self.agent(peer).sender.pusher
        header, packet = pusher.outgoing(fragment, self.delta_in_flight(peer, fragment))
        return Offer(peer, header, packet)

    def entries(self) -> list[log.NumberedEntry]:
        """Returns the host's log."""
        chain = log.HashChain()
        signed_entries = [signed for _, signed in sorted(self.log_store.entries.items())]
        return [
            chain.accept(log.without_signature(signed), may_skip=True) for signed in signed_entries
        ]

    def rollbacks(self) -> list[log.Rollback]:
        """Returns the rollbacks in the host's log."""
        return [logged.entry for logged in self.entries() if isinstance(logged.entry, log.Rollback)]

    def events_of(self, source: str, name: str) -> list[dict[str, Any]]:
        """Returns the fields of the events with this source and name."""
        return [e.fields for e in self.events if e.source == source and e.name == name]

    def recorder(self, source: str) -> EventRecorder:
        """Returns an `EventSink` that writes to `events`."""
        return EventRecorder(self.events, source)

    # ------------------------------------------------------------ the network

    def delay_s(self) -> float:
        """Draws the delay of one message or stream."""
        return self.latency_s * self._rng.uniform(0.5, 1.5)

    def is_connected(self, peer: PeerId, other: PeerId | None) -> bool:
        """Returns whether a peer can reach another peer, or the service if `other` is None."""
        return frozenset((peer, other)) not in self.cuts

    def cut(self, peer: PeerId, other: PeerId | None) -> None:
        """Disconnects a peer from another peer, or from the service if `other` is None."""
        ends = frozenset((peer, other))
        self.cuts.add(ends)
        for stream in self.streams:
            if stream.ends == ends:
                stream.abort()
        if other is None and self.service is not None:
            probes.close_streams(self.service, only=peer)

    def reconnect(self, peer: PeerId, other: PeerId | None) -> None:
        """Undoes a `cut`."""
        self.cuts.discard(frozenset((peer, other)))

    def deliver_late(self, offer: Offer) -> None:
        """Makes an old delta arrive at all peers that have its fragment."""
        for machine in self.machines.values():
            agent = machine.agent
            if agent is not None and offer.header.fragment in agent.replica.weights:
                agent.exchange.local.accept_delta(offer.sender, offer.header, offer.packet)

    # ------------------------------------------------------------ the service

    def start_service(self) -> None:
        """Starts a process of the service on the host's log."""

        async def compute(job: Callable[..., Any], *args: Any) -> Any:
            await asyncio.sleep(LOG_WRITE_S)
            return job(*args)

        self.service = Service(
            manifest=self.manifest,
            store=self.log_store,
            events=self.recorder("service"),
            compute=compute,
            key=SERVICE_KEY,
            wall_clock=lambda: self.wall_s + now(),
            host=HOST,
            weights_until=lambda number: self.agent(HOST).replica.weights_until(number),
        )
        self.service.recover(now())
        probes.set_secret(self.coordinator, "")  # so a peer's name alone decides about its tasks
        self._service_task = asyncio.create_task(self._run_service(self.service))

    async def _run_service(self, service: Service) -> None:
        try:
            await service.run()
        except Crash:
            self.crash_service()
        except Exception:
            self.failures.append(f"the service failed: {traceback.format_exc()}")

    def crash_service(self) -> None:
        """Kills the service."""
        if self.service is not None:
            probes.close_streams(self.service)
        self.service = None
        self.num_crashes += 1
        self.log_store.writes_until_crash = None
        if self._service_task is not None and self._service_task is not asyncio.current_task():
            self._service_task.cancel()

    async def order(self, kind: str, argument: str) -> None:
        """Sends an order of the organiser. Raises `Unreachable` or `Refused`."""
        service = self.service
        if service is None or self.machines[HOST].agent is None:
            raise Unreachable("the host is down")
        await SimServiceClient(self).call(service, service.command(kind, argument))

    def backup(self) -> Backup:
        """Returns a copy of the host's folder."""
        return Backup(
            entries=dict(self.log_store.entries),
            rows=dict(self.log_store.rows),
            files=dict(self.machines[HOST].disk.files),
        )

    def restore_log(self, backup: Backup) -> None:
        """Kills the service and replaces its log with an older copy."""
        self.crash_service()
        self.dropped_entries |= set(self.log_store.entries.values()) - set(backup.entries.values())
        self.log_store.entries = backup.entries
        self.log_store.rows = backup.rows

    def restore_host(self, backup: Backup) -> None:
        """Restarts the service and its storage peer with an older copy of their folder."""
        self.restore_log(backup)
        self.crash(HOST)
        self.machines[HOST].disk.files = backup.files
        self.start_host()

    # ------------------------------------------------------------ the peers

    def start_host(self) -> Machine:
        """Starts the service and its storage peer."""
        self.start_service()
        return self.start(HOST, Role.STORAGE)

    def start(
        self,
        name: str,
        role: Role = Role.TRAINER,
        *,
        max_steps: int | None = None,
        step_s: float | None = None,
        num_experts: int | None = None,
        steps_per_epoch: float | None = None,
    ) -> Machine:
        """Starts a process of a peer, on the machine of its earlier processes if it had any.

        Args:
            name: The peer's name and id.
            role: Its role.
            max_steps: Its trainer finishes after this many steps.
            step_s: The duration of a step on a new machine, if it is not the usual one.
            num_experts: The number of experts that it asks for.
            steps_per_epoch: The size of the data on its machine, from now on.
        """
        peer = PeerId(name)
        machine = self.machines.setdefault(peer, Machine(peer, role, step_s or self.step_s))
        machine.num_processes += 1
        process = f"{name}.{machine.num_processes}"
        machine.disk.pins.clear()
        if peer == HOST:
            machine.disk.genesis = self._genesis
        if role is Role.TRAINER:
            machine.trainer = SimTrainer(
                self.layout,
                random.Random(self._rng.random()),
                step_s=machine.step_s,
                max_steps=max_steps,
                wait_until_awake=machine.wait_until_awake,
            )
            machine.steps_per_epoch = steps_per_epoch or machine.steps_per_epoch
            machine.trainer.steps_per_epoch = machine.steps_per_epoch
            self.trainer_processes.append(TrainerProcess(peer, process, machine.trainer))
        machine.worker = SimWorker(machine, random.Random(f"{self._seed} {process}"), self.failures)

        hello = Hello(peer, process, role, name, num_experts=num_experts)
        agent = self._build_agent(machine, hello)
        machine.agent = agent
        machine.exchange = agent.exchange
        machine.task = asyncio.create_task(self._run_peer(machine, agent, machine.trainer))
        return machine

    def _build_agent(self, machine: Machine, hello: Hello) -> Agent:
        ports = Ports(
            service=SimServiceClient(self),
            network=SimNetwork(self, machine.peer),
            blobs=machine.disk,
            disk=machine.disk,
            log_copy=None if machine.peer == HOST else machine.log_copy,
            compute=machine.worker,
            events=self.recorder(machine.peer),
        )
        revoked: set[str] = set()

        def check_credentials(caller: PeerId, _credentials: bytes) -> str:
            if caller in revoked:
                raise Revoked(f"the organiser revoked {caller}")
            return ""

        agent = Agent(
            self.manifest,
            self.layout,
            hello,
            ports,
            machine.trainer,
            verifier=LogVerifier(self.manifest.run_id(), SERVICE_KEY.public),
            check_credentials=check_credentials,
            revoked=revoked,
            was_admitted=machine.was_admitted,
        )
        if machine.peer == HOST:
            agent.gossip.read_entries = self._read_log
        agent.replica.weights.saves_memory = self._rng.random() < 0.5
        replica = agent.replica
        replica.receive_signed_head = partial(self._record_head, replica.receive_signed_head)
        handler = agent.exchange.local
        handler.accept_delta = partial(self._record_offer, handler.accept_delta)
        return agent

    def _record_head(self, receive: Callable[[SignedHead], None], head: SignedHead) -> None:
        self.signed_heads[head] = None
        receive(head)

    async def _read_log(self, after: int, limit: int) -> list[bytes]:
        return self.log_store.read(after, limit)

    def _record_offer(
        self, accept_delta: Callable[..., None], sender: PeerId, header: DeltaHeader, packet: bytes
    ) -> None:
        if packet:
            self.offers.append(Offer(sender, header, packet))
        accept_delta(sender, header, packet)

    async def _run_peer(self, machine: Machine, agent: Agent, trainer: SimTrainer | None) -> None:
        training = None if trainer is None else asyncio.create_task(trainer.run())
        try:
            await agent.run()
            machine.last_weights = agent.replica.weights.digests()
        except* Crash:
            self._cut_power(machine)
        except* Exception as errors:
            if machine.was_admitted or not errors.subgroup(DecentraError):
                self.failures.append(f"{machine.peer} left for good: {traceback.format_exc()}")
        finally:
            if training is not None:
                training.cancel()
            if machine.agent is agent:
                machine.agent = None
                if machine.peer != HOST:
                    machine.exchange = None
                    machine.worker = None
            for task in list(machine.serving):
                task.cancel()

    def crash(self, name: str) -> None:
        """Kills a peer's process and cuts its machine's power."""
        machine = self.machines[PeerId(name)]
        if machine.task is not None and machine.agent is not None:
            machine.task.cancel()
            self._cut_power(machine)

    def _cut_power(self, machine: Machine) -> None:
        machine.agent = None
        machine.exchange = None
        machine.worker = None
        machine.disk.lose_power()
        self.num_crashes += 1
        for process in self.trainer_processes:
            if process.trainer is machine.trainer:
                process.has_crashed = True
        for stream in self.streams:
            if machine.peer in stream.ends:
                stream.abort()

    # ------------------------------------------------------------ waiting

    async def until(self, condition: Callable[[], object], timeout_s: float = 600.0) -> None:
        """Waits for a condition. Raises `AssertionError` with the last events after the timeout."""
        deadline = now() + timeout_s
        while not condition():
            assert not self.failures, self.failures[0]
            if now() > deadline:
                state = "no service" if self.service is None else self.coordinator.waits_for(now())
                events = "\n".join(map(str, self.events[-NUM_EVENTS_SHOWN:]))
                raise AssertionError(f"not within {timeout_s:g} s: {state}\n{events}")
            await asyncio.sleep(POLL_S)

    async def until_commits(self, num_more: int, timeout_s: float = 600.0) -> None:
        """Waits for this many more entries with updates."""
        target = self.num_commits + num_more
        await self.until(lambda: self.num_commits >= target, timeout_s)

    async def until_rounds(self, num_more: int, timeout_s: float = 600.0) -> None:
        """Waits for this many more rounds."""
        coordinator = self.coordinator
        target = coordinator.num_rounds + num_more
        await self.until(lambda: coordinator.num_rounds >= target, timeout_s)

    async def until_all_move(self, num_deltas: int, timeout_s: float) -> None:
        """Waits for this many more merged deltas of each honest trainer and trained fragment."""
        coordinator = self.coordinator
        seen: dict[tuple[PeerId, FragmentId], set[log.MergedDelta | None]] = defaultdict(set)

        def have_all_moved() -> bool:
            counts = []
            for peer, machine in self.machines.items():
                if machine.trainer is None or peer in self.hostile:
                    continue
                for fragment in machine.trainer.trained or coordinator.fragment_states:
                    seen[peer, fragment].add(probes.newest_delta(coordinator, peer, fragment))
                    counts.append(len(seen[peer, fragment]))
            return all(count > num_deltas for count in counts)

        await self.until(have_all_moved, timeout_s)


async def start_run(*trainers: PeerId, max_steps: int | None = None, **options: Any) -> World:
    """Returns a run with a host, once two deltas of each trainer are merged.

    Args:
        trainers: The trainers' names.
        max_steps: They finish after this many steps.
        options: The arguments of `World`.
    """
    world = World(**options)
    world.start_host()
    for name in trainers:
        world.start(name, max_steps=max_steps)
    await world.until_all_move(2, 60)
    return world
