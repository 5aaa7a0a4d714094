"""Random swarms with random faults, one after the other or together. One seed, one history.

Peers and the service crash at any write; lines break; peers come and go; machines sleep at any
moment, have full disks, and train, merge or send far slower than others; old deltas arrive; the
host comes back with an older copy of its log, and may lose the rest; another run answers at its
address; its clock jumps; the organiser goes back. When the faults are over, every trainer's deltas
have to count again, and ``stop`` has to end the run with the same weights at all peers.

Every third seed is a run with fixed shares and no dense module, and in every fifth the host is the reducer.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from unittest.mock import patch

from decentra.errors import Refused, Unreachable
from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.messages import Role
from tests.sim.clock import run
from tests.sim.world import World, experts_only

FAULTS_S = 60.0  # virtual time with faults
FAULTS = (
    "crash",
    "crash at a write",
    "service",
    "service at a write",
    "cut",
    "cut from the service",
    "leave",
    "sleep",
    "full disk",
    "full disk of the service",
    "older copy",
    "other run",
    "clock",
    "power cut",
    "rollback",
    "slow machine",
    "slow line",
    "late deltas",
    "lost entries",
)


@dataclass(frozen=True)
class Told:
    seed: int
    num_rounds: int
    num_crashes: int
    violation: str = ""


def simulate(seed: int) -> Told:
    """A violation names the promise that was broken, and the seed that shows it."""
    rng = random.Random(seed)
    rules: dict[str, Any] = {"stop": {"date": 1e9 + 1e5}, "rounds": {"overlap": seed % 4 != 3}}
    if seed % 5 == 1:
        rules["rounds"]["reducers"] = "host"
    if seed % 3 == 2:
        # one to four trainers come, so some runs have ownerless experts and some have overlaps
        rules |= experts_only(num_experts=4, num_shares=rng.randrange(1, 5))
    world = World(
        seed, latency_s=rng.choice([0.001, 0.02, 0.2]), step_s=rng.choice([0.05, 0.3, 1.0]), **rules
    )
    try:
        run(_story(world, rng))
        return Told(seed, world.num_rounds, world.num_crashes)
    except AssertionError as error:
        return Told(seed, world.num_rounds, world.num_crashes, f"seed {seed}: {error}")


def large(num_peers: int, num_rounds: int) -> float:
    """Virtual seconds that a swarm of this size needs for so many merges of the dense module, from its
    start on.
    """
    world = World(latency_s=0.02, step_s=1.0, admission={"max_peers": 4096})

    async def story() -> float:
        await world.start_service()
        host = world.start("host", Role.STORAGE).agent
        # a host prints its invite when it is ready
        await world.until(lambda: host is not None and host.replica.has_weights)
        for number in range(num_peers):
            world.start(f"t{number}")
        await world.until(
            lambda: (
                world.service is not None and world.service.coordinator.num_rounds >= num_rounds
            ),
            1e6,
        )
        return asyncio.get_running_loop().time()

    # a pure function, which all peers call with the same lines
    with patch.object(log, "parse", lru_cache(maxsize=1024)(log.parse)):
        return run(story())


async def _story(world: World, rng: random.Random) -> None:
    await world.start_service()
    storage_peers = ["host", *(["storage"] if rng.random() < 0.5 else [])]
    trainers = [f"t{i}" for i in range(rng.randrange(1, 5))]
    for name in storage_peers:
        world.start(name, Role.STORAGE)
    for name in trainers:
        world.start(name, step_s=world.step_s * rng.choice([1, 1, 1, 3, 10]))
    for _ in range(rng.randrange(1, 8)):
        await asyncio.sleep(rng.uniform(0, FAULTS_S / 4))
        await _fault(world, rng, [*storage_peers, *trainers])
    await asyncio.sleep(rng.uniform(0, 5))
    await _heal(world)
    await world.until_all_move(2, 400)
    world.check()
    for line in () if world.has_lost_lines else world.entries():
        assert not (isinstance(line.entry, log.Rollback) and line.entry.keeps_progress), (
            f"a merged update was lost: {line.entry.reason}"
        )
    await _stop(world)


async def _fault(world: World, rng: random.Random, names: list[str]) -> None:
    name = rng.choice(names)
    machine = world.machines[PeerId(name)]
    world.emitter("world").emit(fault := rng.choice(FAULTS), machine=name)
    match fault:
        case "crash" if machine.agent is not None:
            world.crash(name)
        case "crash at a write" if machine.agent is not None:
            machine.disk.crash_at = rng.randrange(20)
        case "service" if world.service is not None:
            world.crash_service()
        case "service at a write" if world.service is not None:
            world.journal.crash_at = rng.randrange(4)
        case "cut":
            world.cut(PeerId(name), PeerId(rng.choice(names)))
        case "cut from the service":
            world.cut(PeerId(name), None)
        case "sleep":
            machine.awake_at = asyncio.get_running_loop().time() + rng.choice([0.5, 5, 30])
        case "slow machine":  # and it stays so
            machine.job_s = rng.choice([0.05, 0.5])
        case "slow line":
            rng.choice([machine.up, machine.down]).bytes_per_s = rng.choice([2e3, 2e4])
        case "full disk":
            machine.disk.is_full = True
            asyncio.get_running_loop().call_later(
                rng.uniform(0, 30), setattr, machine.disk, "is_full", False
            )
        case "full disk of the service":
            world.journal.is_full = True
            asyncio.get_running_loop().call_later(
                rng.uniform(0, 30), setattr, world.journal, "is_full", False
            )
        case "older copy" if world.service is not None:
            copy = dict(world.journal.lines), dict(world.journal.rows)
            await asyncio.sleep(rng.uniform(0, 20))
            _go_back_to(world, *copy)
        case "lost entries" if world.service is not None:  # no peer that has them comes in time
            copy = dict(world.journal.lines), dict(world.journal.rows)
            await _fault(world, rng, names)
            await asyncio.sleep(rng.uniform(0, 5))
            _go_back_to(world, *copy)
            world.cuts |= (away := {frozenset((PeerId(one), None)) for one in names})
            await world.start_service()
            # with its admission the service writes an entry of its own
            world.start(f"storage peer {rng.random()}", Role.STORAGE)
            await asyncio.sleep(20)
            world.cuts -= away
        case "late deltas":
            for offer in rng.sample(world.offers, min(10, len(world.offers))):
                world.deliver_late(*offer)
                await asyncio.sleep(rng.uniform(0, 1))
        case "other run":
            world.is_other_run = True
            world.crash_service()
            await asyncio.sleep(rng.uniform(0, 20))
            world.is_other_run = False
        case "clock":
            right_s, world.wall_s = world.wall_s, world.wall_s + rng.choice([-1e6, 1e6, 1e9])
            await asyncio.sleep(rng.uniform(0, 20))
            world.wall_s = right_s
        case "power cut":
            world.crash_service()
            for one in names:
                world.crash(one)
        case "rollback" if world.journal.lines:
            with suppress(Unreachable, Refused):
                await world.order("return", str(rng.choice(list(world.journal.lines))))
        case "leave" if machine.agent is not None and machine.role is Role.TRAINER:
            machine.agent.leave("it was asked to")
        case _:
            pass
    if rng.random() < 0.6:
        await asyncio.sleep(rng.uniform(0, 15))
        await _restart(world)


def _go_back_to(world: World, lines: dict[int, bytes], rows: dict[str, bytes]) -> None:
    world.crash_service()
    world.lost |= set(world.journal.lines.values()) - set(lines.values())
    world.journal.lines, world.journal.rows = lines, rows


async def _restart(world: World) -> None:
    """What is down comes back."""
    if world.service is None:
        await world.start_service()
    for machine in list(world.machines.values()):
        if machine.agent is None:
            world.start(machine.peer, machine.role)


async def _heal(world: World) -> None:
    world.cuts.clear()
    world.journal.crash_at, world.journal.is_full, world.is_other_run = None, False, False
    for machine in world.machines.values():
        machine.disk.crash_at, machine.disk.is_full = None, False
    await world.until(
        lambda: not any(m.agent is not None and m.agent._why_left for m in world.machines.values()),
        90,
    )
    await _restart(world)


async def _stop(world: World) -> None:
    """All peers leave, with the weights that the log names. The host has them after a power cut."""
    assert world.service is not None
    coordinator = world.service.coordinator
    await world.order("stop", "enough")
    await world.until(lambda: all(one.agent is None for one in world.machines.values()), 120)
    assert not world.failures, world.failures[0]
    for one in world.machines.values():
        assert one.last_weights == {
            f: at.weights for f, at in coordinator.fragment_states.items()
        }, f"{one.peer} left without the last weights"
    host = world.machines[PeerId("host")]
    host.disk.lose_power()
    last, host.last_weights = host.last_weights, {}
    world.start("host", Role.STORAGE)
    await world.until(lambda: host.last_weights == last, 60)
