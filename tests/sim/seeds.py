"""Random swarms with random faults, which may overlap. One seed gives one history.

When the faults are over, every trainer's deltas must count again, and `stop` must end the run with
the same weights at all peers. Every third seed has fixed shares and no dense module, in every
fourth the trainers wait for each round, and in every fifth no peer is trusted. Half of the even
seeds have outer momentum, which each update must continue or reset.

Odd seeds are sync, half of them with int2, and have latecomers and the organiser's orders. Such a
run must reach its last round, with each slice in the weights once, unless its peer was late or
excused.
"""

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from decentra.errors import ConfigError, Refused, Unreachable
from decentra.ids import PeerId
from decentra.protocol.coordination.ending import BUDGET_USED
from decentra.protocol.messages import Role
from decentra.storage.contacts import read_contacts
from tests.sim.clock import now, run
from tests.sim.disk import MemoryDisk, MemoryLogStore
from tests.sim.epochs import LAYOUTS, check_coverage, with_epochs, with_shipped_rule
from tests.sim.invariants import SavedLog, check_all, check_final_weights, check_lost_rounds
from tests.sim.liar import LIES, Liar
from tests.sim.machine import Machine
from tests.sim.momentum import NESTEROV, check_momentum
from tests.sim.small_run import experts_only
from tests.sim.world import INVITE_ID, World

MAX_FAULTS = 7
MAX_FAULT_INTERVAL_S = 15.0
RESTART_PROBABILITY = 0.6  # that what is down comes back before the next fault


@dataclass(frozen=True)
class Outcome:
    """What happened with one seed. `violation` names the promise that was broken, if any."""

    seed: int
    num_commits: int
    num_crashes: int
    num_take_overs: int
    has_epochs: bool
    violation: str = ""


@dataclass(frozen=True)
class Faults:
    """Injects faults. Each method in `FAULTS` gets a random machine, which it may ignore."""

    world: World
    rng: random.Random
    may_miss: set[PeerId] = field(default_factory=set)  # see `check_coverage`
    saved_logs: list[SavedLog] = field(default_factory=list)  # see `check_lost_rounds`

    @property
    def peers(self) -> list[PeerId]:
        """All machines but those of hosts that were replaced."""
        world = self.world
        return [
            peer for peer in world.machines if peer == world.host.peer or peer not in world.hosts
        ]

    async def inject(self) -> None:
        """Injects one random fault."""
        machine = self.world.machines[self.rng.choice(self.peers)]
        is_about_slices = self.world.manifest.is_sync and self.rng.random() < 0.4
        fault = self.rng.choice(FAULTS_WITH_EPOCHS if is_about_slices else FAULTS)
        self.world.recorder("world").emit(fault.__name__, machine=machine.peer)
        await fault(self, machine)
        if self.rng.random() < RESTART_PROBABILITY:
            await self._pause(15)
            _restart_all(self.world, self.peers)

    async def crash(self, machine: Machine) -> None:
        self.world.crash(machine.peer)

    async def crash_at_a_write(self, machine: Machine) -> None:
        if machine.agent is not None:
            machine.disk.writes_until_crash = self.rng.randrange(20)

    async def crash_service(self, _machine: Machine) -> None:
        if self.world.service is not None:
            self.world.crash_service()

    async def crash_service_at_a_write(self, _machine: Machine) -> None:
        if self.world.service is not None:
            self.world.log_store.writes_until_crash = self.rng.randrange(4)

    async def cut_from_peer(self, machine: Machine) -> None:
        self.world.cut(machine.peer, self.rng.choice(self.peers))

    async def cut_from_service(self, machine: Machine) -> None:
        self.world.cut(machine.peer, None)

    async def leave(self, machine: Machine) -> None:
        if machine.agent is not None and machine.role is Role.TRAINER:
            machine.agent.leave("it was asked to")

    async def suspend(self, machine: Machine) -> None:
        machine.suspend(self.rng.choice([0.5, 5, 30]))

    async def fill_disk(self, machine: Machine) -> None:
        self._fill_for_a_while(machine.disk)

    async def fill_disk_of_service(self, _machine: Machine) -> None:
        self._fill_for_a_while(self.world.log_store)

    async def restore_older_log(self, _machine: Machine) -> None:
        if self.world.service is None:
            return
        backup = self.world.backup()
        await self._pause(20)
        self.world.restore_log(backup)

    async def serve_other_run(self, _machine: Machine) -> None:
        self.world.serves_other_run = True
        self.world.crash_service()
        await self._pause(20)
        self.world.serves_other_run = False

    async def shift_clock(self, _machine: Machine) -> None:
        correct_s = self.world.wall_s
        self.world.wall_s += self.rng.choice([-1e6, 1e6, 1e9])
        await self._pause(20)
        self.world.wall_s = correct_s

    async def cut_all_power(self, _machine: Machine) -> None:
        self.world.crash_service()
        for peer in self.peers:
            self.world.crash(peer)

    async def roll_back(self, _machine: Machine) -> None:
        num_rounds = 0 if self.world.service is None else self.world.state.num_rounds
        with suppress(Unreachable, Refused):
            await self.world.roll_back(self.rng.randrange(num_rounds or 1))

    async def start_stage(self, _machine: Machine) -> None:
        """The budgets outlast the history, which ends with a stop."""
        requests = [
            {"learning_rate": self.rng.choice([0.01, 0.1])},
            {"is_cooldown": True, "num_rounds": 10**6},
            {"is_extension": True, "num_tokens": 10**9},
        ]
        with suppress(Unreachable, Refused, ConfigError):
            await self.world.start_stage(**self.rng.choice(requests))

    async def slow_down_machine(self, machine: Machine) -> None:
        machine.job_s = self.rng.choice([0.05, 0.5])  # for good

    async def slow_down_link(self, machine: Machine) -> None:
        bytes_per_s = self.rng.choice([2e3, 2e4])
        self.rng.choice([machine.uplink, machine.downlink]).bytes_per_s = bytes_per_s

    async def deliver_old_deltas(self, _machine: Machine) -> None:
        offers = self.world.offers
        for offer in self.rng.sample(offers, min(10, len(offers))):
            self.world.deliver_late(offer)
            await self._pause(1)

    async def lose_entries(self, _machine: Machine) -> None:
        """Restores an older log, while no peer that has the later entries can reach the service."""
        world = self.world
        if world.service is None:
            return
        backup = world.backup()
        host = world.host
        await self.inject()
        await self._pause(5)
        if world.host is not host:
            return
        for peer in sorted(set(self.peers) - {host.peer}):
            world.cut(peer, None)
            world.cut(peer, host.peer)
        world.restore_host(backup)
        await asyncio.sleep(20)
        for peer in self.peers:
            world.reconnect(peer, None)
            world.reconnect(peer, host.peer)

    async def restore_while_peers_are_off(self, _machine: Machine) -> None:
        """Restores an old backup of the host, whose term begins before any peer is back."""
        world = self.world
        if world.service is None:
            return
        backup = world.backup()
        await self._pause(40)
        for peer in sorted(set(self.peers) - {world.host.peer}):
            world.crash(peer)
            self.saved_logs.append(SavedLog.of(world, peer))
        world.restore_host(backup)
        await asyncio.sleep(20)

    async def take_over(self, machine: Machine) -> None:
        """Starts a new host from a peer's folder. The former one is gone, or goes on at first."""
        world = self.world
        former = world.host
        if machine.peer == former.peer or not world.take_over(machine.peer):
            return
        if not read_contacts(machine.disk):
            # A folder from a peer's first second names nobody; docs/organising.md says what to do.
            world.crash_service(former)
            for peer in [former.peer, *sorted(set(self.peers) - world.hosts.keys())]:
                world.machines[peer].invited_to = world.host.peer
                world.crash(peer)
        elif self.rng.random() < 0.7:
            world.crash_service(former)
            world.crash(former.peer)
            await self._pause(60)
            if self.rng.random() < 0.5:
                world.start_host(former)

    async def switch_host_off(self, machine: Machine) -> None:
        """Lets one peer fall behind, and leaves it to the others. It may restart meanwhile."""
        world = self.world
        others = [None, *self.peers]
        for other in others:
            world.cut(machine.peer, other)
        await self._pause(20)
        world.crash_service()
        world.crash(world.host.peer)
        if machine.peer != world.host.peer and self.rng.random() < 0.5:
            world.crash(machine.peer)
            world.start(machine.peer, machine.role)
        for other in others:
            world.reconnect(machine.peer, other)
        await self._pause(60)

    async def split_network(self, _machine: Machine) -> None:
        """Cuts a group off from the others and the service. One link may bridge the two."""
        group = self.rng.sample(self.peers, self.rng.randint(1, len(self.peers)))
        others = [peer for peer in self.peers if peer not in group]
        for peer in group:
            for other in (None, *others):
                self.world.cut(peer, other)
        if others and self.rng.random() < 0.5:
            self.world.reconnect(self.rng.choice(group), self.rng.choice(others))
        await self._pause(40)

    async def lie_to_neighbours(self, machine: Machine) -> None:
        """Makes a peer lie about the log while another one depends on gossip."""
        if machine.agent is not None and machine.peer not in self.world.hosts:
            Liar(self.world, machine.agent, self.rng.choice(LIES), self.rng).begin()
        self.world.cut(self.rng.choice(self.peers), None)
        await self._pause(40)

    async def come_late(self, _machine: Machine) -> None:
        if "late" not in self.world.machines:
            self.may_miss.add(PeerId("late"))
            _start_with_rows(self.world, self.rng, "late")

    async def excuse(self, machine: Machine) -> None:
        self.may_miss.add(machine.peer)
        with suppress(Unreachable, Refused):
            await self.world.order("excuse", machine.peer)
        await self._pause(30)
        self.world.cut(machine.peer, None)  # it is back once the cut has healed

    async def cut_host_off(self, machine: Machine) -> None:
        """Takes the host's link down for a while. One peer is on the host's side of it."""
        world = self.world
        inside = (None, world.host.peer, machine.peer)
        links = [(peer, other) for peer in self.peers if peer not in inside for other in inside]
        for link in links:
            world.cut(*link)
        await self._pause(90)
        for link in links:
            world.reconnect(*link)

    async def stop_and_resume(self, _machine: Machine) -> None:
        with suppress(Unreachable, Refused):
            await self.world.order("stop", "enough for today")
            await self._pause(10)
            await _resume_if_unfinished(self.world)

    def _fill_for_a_while(self, disk: MemoryDisk | MemoryLogStore) -> None:
        disk.is_full = True
        duration_s = self.rng.uniform(0, 30)
        asyncio.get_running_loop().call_later(duration_s, setattr, disk, "is_full", False)

    async def _pause(self, max_s: float) -> None:
        await asyncio.sleep(self.rng.uniform(0, max_s))


FAULTS = (
    Faults.crash,
    Faults.crash_at_a_write,
    Faults.crash_service,
    Faults.crash_service_at_a_write,
    Faults.cut_from_peer,
    Faults.cut_from_service,
    Faults.leave,
    Faults.suspend,
    Faults.fill_disk,
    Faults.fill_disk_of_service,
    Faults.restore_older_log,
    Faults.serve_other_run,
    Faults.shift_clock,
    Faults.cut_all_power,
    Faults.roll_back,
    Faults.start_stage,
    Faults.slow_down_machine,
    Faults.slow_down_link,
    Faults.deliver_old_deltas,
    Faults.lose_entries,
    Faults.restore_while_peers_are_off,
    Faults.take_over,
    Faults.take_over,
    Faults.switch_host_off,
    Faults.split_network,
    Faults.lie_to_neighbours,
)
FAULTS_WITH_EPOCHS = (
    Faults.come_late,
    Faults.excuse,
    Faults.cut_host_off,
    Faults.stop_and_resume,
    Faults.roll_back,
)


def simulate(seed: int) -> Outcome:
    """Runs the history of one seed."""
    rng = random.Random(seed)
    has_epochs = seed % 2 == 1
    options: dict[str, Any] = {}
    if has_epochs:
        options = with_epochs(LAYOUTS[seed % 3], rounds=rng.choice([4, 6, 10]))
        options["outer"]["max_weight"] = 100
        if seed % 4 == 3:
            options = with_shipped_rule(options)
    elif seed % 3 == 2:
        # With one to four trainers, some runs have experts without owners and some have overlaps.
        options |= experts_only(num_experts=4, num_shares=rng.randrange(1, 5))
    has_momentum = seed % 8 in (4, 6)
    if has_momentum:
        options["outer"] = NESTEROV
    latency_s = rng.choice([0.001, 0.02, 0.2])
    step_s = rng.choice([0.05, 0.3, 1.0])
    world = World(seed, latency_s=latency_s, step_s=step_s, **options)
    world.blobs = {} if has_momentum else None
    violation = ""
    try:
        history = _history_with_epochs if has_epochs else _history
        run(history(world, rng, has_trusted=seed % 5 != 1))
        if has_momentum:
            check_momentum(world)
    except AssertionError as error:
        violation = f"seed {seed}: {error}"
    num_take_overs = len(world.hosts) - 1
    return Outcome(
        seed, world.num_commits, world.num_crashes, num_take_overs, has_epochs, violation
    )


def simulate_large_swarm(num_peers: int, num_rounds: int) -> float:
    """Returns the virtual seconds that a swarm without faults needs for its first rounds."""
    world = World(latency_s=0.02, step_s=1.0, admission={"max_peers": 4096})

    async def history() -> float:
        world.start_host()
        # A real host prints its invite only when it is ready.
        await world.until(lambda: world.agent(world.host.peer).replica.has_weights)
        for number in range(num_peers):
            world.start(f"t{number}")
        await world.until_rounds(num_rounds, timeout_s=1e6)
        return now()

    return run(history())


async def _history(world: World, rng: random.Random, *, has_trusted: bool) -> None:
    world.start_host()
    if rng.random() < 0.5:
        world.start("storage", Role.STORAGE, is_trusted=has_trusted)
    for number in range(rng.randrange(1, 5)):
        step_s = world.step_s * rng.choice([1, 1, 1, 3, 10])
        world.start(
            f"t{number}",
            step_s=step_s,
            is_trusted=has_trusted and rng.random() < 0.8,
        )

    faults = await _inject_and_heal(world, rng)
    await world.until_all_move(2, 400)
    await world.let_trainers_catch_up()
    check_all(world)
    check_lost_rounds(world, faults.saved_logs)
    # A new host may have a log whose weights were only at the former one.
    if not world.lost_entries and len(world.hosts) == 1:
        for rollback in world.rollbacks():
            assert not rollback.keeps_progress, f"a merged update was lost: {rollback.reason}"
    await _check_stop(world, faults.peers)


async def _history_with_epochs(world: World, rng: random.Random, *, has_trusted: bool) -> None:
    world.invited = {f"t{number}": INVITE_ID for number in range(rng.randrange(2, 5))}
    world.start_host()
    for name in world.invited:
        _start_with_rows(world, rng, name, is_trusted=has_trusted)
        await asyncio.sleep(rng.choice([0, 0, 10]))
    faults = await _inject_and_heal(world, rng)

    deadline = now() + 1000
    while not _is_finished(world):
        await world.until(lambda: now() < deadline, 0)
        _retire_finished_hosts(world)
        _restart_all(world, faults.peers)
        with suppress(Unreachable, Refused):
            await _resume_if_unfinished(world)
        await asyncio.sleep(5)
    check_coverage(world, may_miss=faults.may_miss)
    check_lost_rounds(world, faults.saved_logs)


def _start_with_rows(world: World, rng: random.Random, name: str, **options: Any) -> None:
    total_steps = max(rng.choice([3, 20, 45, 200]), world.manifest.stop.num_sync_rounds)
    total_s = rng.choice([5, 50, 100])
    world.start(name, total_steps=total_steps, step_s=total_s / total_steps, **options)


def _retire_finished_hosts(world: World) -> None:
    """Peers that end the run at a former host before they hear of the new one get its invite."""
    for former in list(world.hosts.values())[:-1]:
        if former.service is not None and former.service.coordinator.state.is_over:
            world.crash_service(former)
            for machine in world.machines.values():
                machine.invited_to = world.host.peer
                if machine.peer != world.host.peer:
                    world.crash(machine.peer)


def _is_finished(world: World) -> bool:
    state = world.state
    is_complete = state.num_rounds >= world.manifest.stop.num_sync_rounds
    assert is_complete or state.stop_reason != BUDGET_USED, "the run ends before its last round"
    host = world.machines[world.host.peer].server
    return state.is_over and is_complete and host.replica.position >= state.last_weight_change


async def _resume_if_unfinished(world: World) -> None:
    if world.service is not None and world.state.num_rounds < world.manifest.stop.num_sync_rounds:
        await world.order("resume", "")


async def _inject_and_heal(world: World, rng: random.Random) -> Faults:
    faults = Faults(world, rng)
    for _ in range(rng.randint(1, MAX_FAULTS)):
        await asyncio.sleep(rng.uniform(0, MAX_FAULT_INTERVAL_S))
        if world.service is not None and world.state.is_over:
            break
        await faults.inject()
    await asyncio.sleep(rng.uniform(0, 5))

    await _heal(world, faults.peers)
    # Until its term begins, a new host copies the former one's rounds. Those prove nothing.
    await world.until(lambda: world.state.host == world.host.peer, 400)
    return faults


def _restart_all(world: World, peers: Sequence[PeerId]) -> None:
    """Starts the service and the peers that are down."""
    if world.service is None:
        world.start_service()
    for machine in map(world.machines.__getitem__, peers):
        if machine.agent is None:
            world.start(machine.peer, machine.role)


async def _heal(world: World, peers: Sequence[PeerId]) -> None:
    """Ends all faults, except for slow machines and links."""
    world.cuts.clear()
    world.serves_other_run = False
    machines = world.machines.values()
    for disk in (world.log_store, *(machine.disk for machine in machines)):
        disk.writes_until_crash = None
        disk.is_full = False

    def is_leaving(machine: Machine) -> bool:
        return machine.agent is not None and bool(machine.agent.leave_reason)

    await world.until(lambda: not any(map(is_leaving, machines)), 90)
    _restart_all(world, peers)


async def _check_stop(world: World, peers: Sequence[PeerId]) -> None:
    """Checks that all leave with the last weights, which survive a power cut at the host."""
    await world.order("stop", "enough")
    await world.until(lambda: all(world.machines[peer].agent is None for peer in peers), 120)
    assert not world.failures, world.failures[0]
    check_final_weights(world, peers, world.state.fragment_states)

    host = world.machines[world.host.peer]
    final_weights = host.last_weights
    host.last_weights = {}
    host.disk.lose_power()
    world.start(host.peer, Role.STORAGE)
    await world.until(lambda: host.last_weights == final_weights, 60)
