"""A whole swarm in one process: the real peers and service, on simulated machines and networks.

The methods of `World` start processes, inject faults and wait for conditions. `invariants` has
what must hold afterwards.
"""

import asyncio
import random
import traceback
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from decentra.averaging.admin_commands import encode_stage_command
from decentra.averaging.rollbacks import RollbackCommand
from decentra.averaging.service import Service
from decentra.config.resolve import resolve
from decentra.errors import DecentraError, RunOver, Superseded, Unreachable
from decentra.host.take_over import verifiable_state
from decentra.ids import MAX_EXPERTS, FragmentId, PeerId, compute_digest
from decentra.models.moe.packing import pack_fragment
from decentra.models.new_adapter import new_adapter_vector
from decentra.peer.agent import Agent
from decentra.peer.dependencies import Dependencies, ModelFunctions
from decentra.peer.sending.delta_tracker import Delta
from decentra.protocol import log
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.coordination.coordinator import Coordinator, ParticipantCommand
from decentra.protocol.log_encoding import HashChain, NumberedEntry, parse_link, without_signature
from decentra.protocol.messages import Hello, Role, next_number
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.run_state import RunState
from decentra.storage.replica_state import STATE_FILE, read_replica_state
from tests.sim import probes
from tests.sim.clock import now
from tests.sim.disk import Crash, MemoryLogStore, ServiceBlobs, SliceBlobs
from tests.sim.hosts import RUN_KEY, SimHost
from tests.sim.machine import Machine
from tests.sim.network import SimNetwork, SimServiceClient, SimStream, call
from tests.sim.slice_trainer import Data, SliceTrainer
from tests.sim.small_run import HOST, small_run
from tests.sim.trainer import SimTrainer
from tests.sim.worker import SimWorker
from tests.support.staging import next_stage

LOG_WRITE_S = 0.002  # the service's next events gather meanwhile
POLL_S = 0.05
NUM_EVENTS_SHOWN = 30
INVITE_ID = "0" * 16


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
    files: dict[str, bytes]


class World:
    """One simulated run.

    Args:
        seed: Determines the whole history.
        latency_s: The mean delay of the network.
        step_s: The usual duration of a training step.
        run_options: The arguments of `small_run`.

    Attributes:
        max_trainers: With epochs, so many have tallies in the weights; see `slice_trainer`.
        invited: The names that each host awaits from its start on, with their invites.
        hosts: The run's hosts, oldest first. The last one is in charge.
        written: Every entry that any host has stored, by its hash.
        serves_other_run: Another run answers at the service's address.
        wall_s: The Unix time on the host's clock at the start of the simulation.
        cuts: The pairs that cannot reach each other. None stands for the service.
        hostile: The peers to which nothing is promised.
        offers: Every delta that has arrived at a reducer, while `records_offers` is set.
        records_offers: Unset it to save memory. `check_all` cannot be used then.
        blobs: If set to a dict, it gets every blob that a peer stores from its next start on.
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
        self.max_trainers = 5
        self.invited: dict[str, str] = {}
        self._seed = seed
        self._rng = random.Random(seed)

        self.written: dict[str, bytes] = {}
        self.hosts = {HOST: SimHost(HOST, 0, MemoryLogStore(written=self.written))}
        self.serves_other_run = False
        self.wall_s = 1e9

        self.machines = {HOST: Machine(HOST, Role.STORAGE, step_s)}
        self.machines[HOST].disk.initial_checkpoint = run.initial_checkpoint
        self.streams: list[SimStream] = []
        self.cuts: set[frozenset[PeerId | None]] = set()
        self.hostile: set[PeerId] = set()

        self.events: list[Event] = []
        self.offers: list[Offer] = []
        self.records_offers = True
        self.blobs: dict[str, bytes] | None = None
        self.trainer_processes: list[TrainerProcess] = []
        self.failures: list[str] = []
        self.num_crashes = 0

    # ------------------------------------------------------------ reading the state

    @property
    def host(self) -> SimHost:
        """The host that is in charge."""
        return next(reversed(self.hosts.values()))

    @property
    def service(self) -> Service | None:
        """The process of its service, or None while that is down."""
        return self.host.service

    @property
    def log_store(self) -> MemoryLogStore:
        return self.host.log_store

    @property
    def coordinator(self) -> Coordinator:
        """The coordinator of the service, which must be running."""
        assert self.service is not None
        return self.service.coordinator

    @property
    def state(self) -> RunState:
        return self.coordinator.state

    @property
    def num_commits(self) -> int:
        """The number of entries with updates, or 0 while the service is down."""
        return 0 if self.service is None else self.state.num_commits

    @property
    def lost_entries(self) -> set[bytes]:
        """The entries that some host has written, and that do not lead to the present log."""
        return set(self.written.values()) - set(self._history())

    def history_until(self, digest: str) -> list[bytes]:
        """Returns the signed entries that lead to the one with this hash, from the first on."""
        entries = []
        while digest in self.written:
            entries.append(self.written[digest])
            _, digest = parse_link(without_signature(entries[-1]))
        return entries[::-1]

    def _history(self) -> list[bytes]:
        newest = next(reversed(self.log_store.entries.values()), b"")
        return self.history_until(compute_digest(without_signature(newest)))

    def get_reducer(self, fragment: FragmentId) -> PeerId:
        """Returns the peer that the plan names for a fragment."""
        return dict(self.coordinator.plan.reducers).get(fragment, self.host.peer)

    def is_running(self, service: Service) -> bool:
        return any(host.service is service for host in self.hosts.values())

    def new_trust(self) -> TrustChain:
        return TrustChain(self.manifest.run_id(), RUN_KEY.public)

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

    def entries(self) -> list[NumberedEntry]:
        """Returns the run's log, also the entries from before its present host."""
        chain = HashChain()
        return [chain.accept(without_signature(signed)) for signed in self._history()]

    def updates(self) -> list[log.Update]:
        """Returns the updates in the run's log, oldest first."""
        return [update for item in self.entries() for update, _ in log.get_updates(item.entry)]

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
        for host in self.hosts.values():
            if other is None and host.service is not None:
                probes.close_streams(host.service, only=peer)

    def reconnect(self, peer: PeerId, other: PeerId | None) -> None:
        """Undoes a `cut`."""
        self.cuts.discard(frozenset((peer, other)))

    def deliver_late(self, offer: Offer) -> None:
        """Makes an old delta arrive at all peers that have its fragment."""
        for machine in self.machines.values():
            agent = machine.agent
            if agent is not None and offer.header.fragment in agent.replica.weights:
                agent.delta_queues.receive(offer.sender, offer.header, offer.packet, now())

    # ------------------------------------------------------------ the service

    def start_service(self, host: SimHost | None = None) -> None:
        """Starts a process of a host's service. By default that is the host in charge."""
        host = host or self.host

        async def compute(job: Callable[..., Any], *args: Any) -> Any:
            await asyncio.sleep(LOG_WRITE_S)
            return job(*args)

        service = Service(
            rules=resolve(self.manifest),
            trust=self.new_trust(),
            certificate=host.certificate(self.manifest.run_id()),
            key=host.key,
            store=host.log_store,
            blobs=ServiceBlobs(self.machines[host.peer].disk),
            events=self.recorder("service"),
            compute=compute,
            wall_clock=lambda: self.wall_s + now(),
            host=host.peer,
            host_peer=asyncio.get_running_loop().create_future(),
        )
        try:
            service.recover(now())
        except Superseded:
            self._stop_host(host)
            return
        host.service = service
        host.task = asyncio.create_task(self._run_service(host, service))

    async def _run_service(self, host: SimHost, service: Service) -> None:
        orders = (log.Advertised((host.peer,)), ParticipantCommand(tuple(self.invited.items())))
        tasks = [asyncio.create_task(service.submit_command(order)) for order in orders]
        try:
            await service.run()
        except Crash:
            self.crash_service(host)
        except Superseded:
            self._stop_host(host)
            if host is self.host:  # it was only outdated, and its supervisor starts it again
                self.start_host()
        except Exception:
            self.failures.append(f"the service failed: {traceback.format_exc()}")
        finally:
            for task in tasks:
                task.cancel()

    def _stop_host(self, host: SimHost) -> None:
        self.recorder(host.peer).emit("superseded")
        host.has_stopped = True
        self.crash_service(host)
        self.crash(host.peer)

    def crash_service(self, host: SimHost | None = None) -> None:
        """Kills a host's service. By default that is the host in charge."""
        host = host or self.host
        if host.service is not None:
            probes.close_streams(host.service)
        host.service = None
        self.num_crashes += 1
        host.log_store.writes_until_crash = None
        if host.task is not None and host.task is not asyncio.current_task():
            host.task.cancel()

    async def order(self, kind: str, argument: str) -> str:
        """Sends an order of the organiser. Raises `Unreachable` or `Refused`."""
        service = self.service
        server = self.machines[self.host.peer].server
        if service is None or server is None:
            raise Unreachable("the host is down")
        service.host_peer = asyncio.get_running_loop().create_future()
        service.host_peer.set_result(server.handler)  # here that peer can restart by itself
        return await call(self, service, service.command(kind, argument))

    async def roll_back(self, number: int, lr_factor: float | None = None) -> str:
        """Orders a rollback to a round. Raises like `order`."""
        return await self.order("rollback", str(RollbackCommand(number, lr_factor=lr_factor)))

    async def start_stage(self, **request: Any) -> str:
        """Orders a stage, given the fields of `StageRequest`. Raises like `order`."""
        if self.service is None:
            raise Unreachable("the host is down")
        staged = next_stage(self.manifest, self.state, RUN_KEY, **request)
        return await self.order("stage", encode_stage_command(staged))

    def backup(self) -> Backup:
        """Returns a copy of the host's folder."""
        return Backup(dict(self.log_store.entries), dict(self.machines[self.host.peer].disk.files))

    def restore_log(self, backup: Backup) -> None:
        """Kills the service and replaces its log with an older copy."""
        self.crash_service()
        self.log_store.entries = dict(backup.entries)

    def restore_host(self, backup: Backup) -> None:
        """Restarts the service and its storage peer with an older copy of their folder."""
        self.restore_log(backup)
        self.crash(self.host.peer)
        self.machines[self.host.peer].disk.files = dict(backup.files)
        self.start_host()

    def take_over(self, source: PeerId) -> bool:
        """Starts a new host from a copy of a peer's folder. Returns False if that has no state.

        The former host goes on if it is running.
        """
        disk = self.machines[source].disk
        state = read_replica_state(disk)
        if state is None or len(state.files) < len(self.layout.fragments):
            return False
        signed_log = SignedLog(resolve(self.manifest), self.new_trust())
        first = signed_log.extend(state.entries).entries[0].position.number

        peer = PeerId(f"host{len(self.hosts) + 1}")
        generation = next_number(self.host.generation, self.wall_s + now())
        self.hosts[peer] = SimHost(peer, generation, MemoryLogStore(written=self.written))
        self.log_store.append(state.entries, first=first)
        self.machines[peer] = Machine(peer, Role.STORAGE, self.step_s)
        self.machines[peer].disk.files = dict(disk.files)
        state = verifiable_state(state, self.manifest)
        self.machines[peer].disk.files[STATE_FILE] = state.to_bytes()
        self.start_host()
        return True

    # ------------------------------------------------------------ the peers

    def start_host(self, host: SimHost | None = None) -> Machine:
        """Starts a host's service and its storage peer. By default that is the host in charge."""
        host = host or self.host
        self.start_service(host)
        if host.service is None:
            return self.machines[host.peer]
        return self.start(host.peer, Role.STORAGE)

    def start(
        self,
        name: str,
        role: Role = Role.TRAINER,
        *,
        max_steps: int | None = None,
        step_s: float | None = None,
        num_experts: int | None = None,
        total_steps: int = 0,
        is_trusted: bool = True,
        has_open_port: bool = True,
    ) -> Machine:
        """Starts a process of a peer, on the machine of its earlier processes if it had any.

        Args:
            name: The peer's name and id.
            role: Its role.
            max_steps: Its trainer finishes after this many steps.
            step_s: The duration of a step on a new machine, if it is not the usual one.
            num_experts: The number of experts that it asks for.
            total_steps: With epochs, the size of the data on its machine from now on.
            is_trusted: What the invite of a new machine says. It also allows `num_experts`.
            has_open_port: What a new machine says of itself.
        """
        peer = PeerId(name)
        rights = log.Rights(INVITE_ID, is_trusted=is_trusted, max_experts=MAX_EXPERTS * is_trusted)
        new_machine = Machine(peer, role, step_s or self.step_s, rights, has_open_port)
        machine = self.machines.setdefault(peer, new_machine)
        machine.num_processes += 1
        process = f"{name}.{machine.num_processes}"
        machine.disk.pins.clear()
        if role is Role.TRAINER:
            machine.total_steps = total_steps or machine.total_steps
            machine.trainer = self._build_trainer(machine, max_steps)
            machine.trainer.keeps_ledgers = self.records_offers
            self.trainer_processes.append(TrainerProcess(peer, process, machine.trainer))
        machine.worker = SimWorker(machine, random.Random(f"{self._seed} {process}"), self.failures)

        hello = Hello(
            peer, process, role, name, num_experts=num_experts, has_open_port=machine.has_open_port
        )
        agent = self._build_agent(machine, hello)
        machine.agent = agent
        machine.server = agent
        machine.task = asyncio.create_task(self._run_peer(machine, agent, machine.trainer))
        return machine

    def _build_trainer(self, machine: Machine, max_steps: int | None) -> SimTrainer:
        build: Callable[..., SimTrainer] = SimTrainer
        if self.manifest.is_sync:
            trainers = [peer for peer, each in self.machines.items() if each.role is Role.TRAINER]
            index = trainers.index(machine.peer)
            data = Data(index, machine.total_steps, self.manifest.stop.num_sync_rounds)
            build = partial(SliceTrainer, data, self.max_trainers)
        return build(
            self.layout,
            random.Random(self._rng.random()),
            step_s=machine.step_s,
            max_steps=max_steps,
            wait_until_awake=machine.wait_until_awake,
        )

    def _build_agent(self, machine: Machine, hello: Hello) -> Agent:
        is_host = machine.peer in self.hosts
        # A process starts with an invite to the host in charge only if it is new to the run.
        if not machine.was_admitted:
            machine.invited_to = self.host.peer
        address = machine.peer if is_host else machine.invited_to
        machine.disk.held = {}
        machine.disk.archive = self.blobs
        ports = Dependencies(
            service=SimServiceClient(self, machine, address),
            network=SimNetwork(self, machine.peer),
            blobs=machine.disk,
            slices=SliceBlobs(machine.disk),
            disk=machine.disk,
            rescued=machine.disk.rescued,
            compute=machine.worker,
            events=self.recorder(machine.peer),
            model=ModelFunctions(compute_initial=new_adapter_vector, pack=pack_fragment),
            cpu_s=lambda: 0.0,  # real time would make a seed's history vary
        )
        agent = Agent(
            resolve(self.manifest),
            self.layout,
            hello,
            ports,
            machine.trainer,
            trust=self.new_trust(),
            is_host=is_host,
            was_admitted=machine.was_admitted,
        )
        agent.replica.weights.saves_memory = self._rng.random() < 0.5
        agent.delta_queues.receive = partial(self._record_offer, agent.delta_queues.receive)
        return agent

    def _record_offer(
        self,
        receive: Callable[..., bool],
        sender: PeerId,
        header: DeltaHeader,
        packet: bytes,
        at: float,
    ) -> bool:
        if packet and self.records_offers:
            self.offers.append(Offer(sender, header, packet))
        return receive(sender, header, packet, at)

    async def _run_peer(self, machine: Machine, agent: Agent, trainer: SimTrainer | None) -> None:
        training = None if trainer is None else asyncio.create_task(trainer.run())
        try:
            await agent.run()
            machine.last_weights = agent.replica.weights.digests()
        except* Crash:
            self._cut_power(machine)
        except* Exception as errors:
            may_be_refused = RunOver if machine.was_admitted else DecentraError
            if not errors.subgroup(may_be_refused):
                self.failures.append(f"{machine.peer} left for good: {traceback.format_exc()}")
        finally:
            if training is not None:
                training.cancel()
            if machine.agent is agent:
                machine.agent = None
                if machine.peer not in self.hosts:
                    machine.server = None
                    machine.worker = None
                    for task in list(machine.serving):
                        task.cancel()

    def crash(self, name: str) -> None:
        """Kills a peer's process and cuts its machine's power."""
        machine = self.machines[PeerId(name)]
        if machine.task is not None and machine.server is not None:
            machine.task.cancel()
            self._cut_power(machine)

    def _cut_power(self, machine: Machine) -> None:
        machine.agent = None
        machine.server = None
        machine.worker = None
        for task in list(machine.serving):
            task.cancel()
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
        target = self.state.num_rounds + num_more
        await self.until(lambda: self.state.num_rounds >= target, timeout_s)

    async def let_trainers_catch_up(self, max_s: float = 5.0) -> None:
        """Waits for a moment at which all have applied the log, so `check_all` skips no trainer.

        There may be none while a slow machine takes part.
        """

        def is_behind(machine: Machine) -> bool:
            agent = machine.agent
            return agent is not None and agent.replica.position != self.state.number

        deadline = now() + max_s
        trainers = [machine for machine in self.machines.values() if machine.trainer is not None]
        while now() < deadline and any(map(is_behind, trainers)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S / 5)

    async def until_all_move(self, num_deltas: int, timeout_s: float) -> None:
        """Waits for this many more merged deltas of each honest trainer and trained fragment."""
        seen: dict[tuple[PeerId, FragmentId], set[log.MergedDelta | None]] = defaultdict(set)

        def have_all_moved() -> bool:
            counts = []
            for peer, machine in self.machines.items():
                if machine.trainer is None or peer in self.hostile:
                    continue
                for fragment in machine.trainer.trained or self.manifest.initial_checkpoint:
                    seen[peer, fragment].add(self.state.newest_delta(peer, fragment))
                    counts.append(len(seen[peer, fragment]))
            return all(count > num_deltas for count in counts)

        await self.until(have_all_moved, timeout_s)


async def start_run(
    *trainers: PeerId, max_steps: int | None = None, is_trusted: bool = True, **options: Any
) -> World:
    """Returns a run with a host, once two deltas of each trainer are merged.

    Args:
        trainers: The trainers' names.
        max_steps: They finish after this many steps.
        is_trusted: What their invites say.
        options: The arguments of `World`.
    """
    world = World(**options)
    world.start_host()
    for name in trainers:
        world.start(name, max_steps=max_steps, is_trusted=is_trusted)
    await world.until_all_move(2, 60)
    return world
