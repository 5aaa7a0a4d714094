"""A whole swarm in one process: the real peers, coordinator and service, with a network, disks
and training loops made of memory.

A fault is a call of ``World``: a peer or the service crashes, perhaps at a write, and loses what
it did not sync; a line is cut. ``check`` compares what each peer trained with what the log says.
"""

from __future__ import annotations

import asyncio
import random
import traceback
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decentra.auth.keys import Keypair
from decentra.averaging.service import Service
from decentra.compression.packet import decode_packet
from decentra.config import Manifest, parse_config
from decentra.errors import DecentraError, Unreachable
from decentra.fragments.layout import Layout, build_layout
from decentra.fragments.raw import float_view
from decentra.gossip.messages import DeltaHeader
from decentra.ids import Digest, FragmentId, PeerId, digest_of, is_trained, module_of_fragment
from decentra.peer.agent import Agent
from decentra.peer.ports import Ports
from decentra.protocol import log
from decentra.protocol.messages import Hello, Role
from tests.sim.machine import Crash, Machine, MemoryJournal, Training
from tests.sim.network import Away, Line, Network

SHAPES: Shapes = [
    ("embed.weight", (6, 4)),
    ("layers.0.mlp.experts.0.w", (5, 4)),
    ("layers.0.mlp.experts.1.w", (5, 4)),
    ("norm.weight", (4,)),
]
Shapes = list[tuple[str, tuple[int, ...]]]
# the host's lines, rows and files
Backup = tuple[dict[int, bytes], dict[str, bytes], dict[str, bytes]]
CLOSE = 2e-3
SYNC_S = 0.002  # a write of the host's log; the next events gather meanwhile
KEY = Keypair.from_seed(bytes(32))  # the service's


def small_run(
    shapes: Shapes | None = None, **changes: Any
) -> tuple[Manifest, Layout, dict[Digest, bytes]]:
    """Manifest, layout and first weights of a run with two experts. ``changes``: sections of the
    manifest. ``shapes``: other parameters than ``SHAPES``.
    """
    layout = build_layout(shapes or SHAPES)
    blobs = {f.id: bytes(float_view(torch.zeros(f.num_elements))) for f in layout.fragments}
    raw: dict[str, Any] = {
        "name": "small",
        "model": {"num_experts": 2},
        "placement": {"experts_per_peer": 1},
        "rounds": {
            "inner_steps": 4,
            "every_s": 0,
            "cut_off_s": 20,
            "merge_s": 10,
            "rollback_s": 40,
        },
        "codec": {"name": "fp32"},
        "genesis": {f: digest_of(blob) for f, blob in blobs.items()},
    }
    for section, values in changes.items():
        raw[section] = {**raw.get(section, {}), **values} if isinstance(values, dict) else values
    return (
        parse_config(Manifest, raw, "test"),
        layout,
        {digest_of(blob): blob for blob in blobs.values()},
    )


def experts_only(num_experts: int, num_shares: int) -> dict[str, Any]:
    """Returns the arguments of ``World`` for a run with fixed shares and no dense module."""
    return {
        "shapes": [(f"layers.0.mlp.experts.{e}.w", (5, 4)) for e in range(num_experts)],
        "model": {"num_experts": num_experts},
        "placement": {"num_shares": num_shares, "experts_per_peer": None},
    }


class World:
    def __init__(
        self, seed: int = 0, *, latency_s: float = 0.01, step_s: float = 0.3, **changes: Any
    ) -> None:
        self.rng, self.latency_s, self.step_s = random.Random(seed), latency_s, step_s
        self.manifest, self.layout, self.blobs = small_run(**changes)
        self.machines: dict[PeerId, Machine] = {}
        self.journal, self.service, self._pump = MemoryJournal(), None, None
        self.lines: list[tuple[PeerId, PeerId, Line]] = []
        self.cuts: set[frozenset[PeerId | None]] = set()
        self.deltas: dict[tuple[PeerId, str, FragmentId, int], bytes] = {}
        self.offers: list[
            tuple[PeerId, DeltaHeader, bytes]
        ] = []  # all that ever arrived at a reducer
        # each process's, and whether it crashed
        self.loops: list[tuple[PeerId, str, Training, bool]] = []
        self.events: list[tuple[float, str, str, dict[str, Any]]] = []
        self.num_crashes = 0
        self.is_other_run = False  # at the service's address
        self.wall_s = 1e9
        self.lost: set[bytes] = set()  # lines that the host lost with its disk
        self.failures: list[str] = []  # errors that ended a process
        self.hostile: set[PeerId] = set()  # nothing is promised to these
        self.service: Service | None

    def emitter(self, name: str) -> Any:
        world = self

        class Emit:
            def emit(self, event: str, **fields: Any) -> None:
                world.events.append(
                    (round(asyncio.get_running_loop().time(), 3), name, event, fields)
                )

        return Emit()

    def delay_s(self) -> float:
        return self.latency_s * self.rng.uniform(0.5, 1.5)

    def is_connected(self, one: PeerId, other: PeerId | None) -> bool:
        """None: the service."""
        return frozenset((one, other)) not in self.cuts

    def cut(self, one: PeerId, other: PeerId | None) -> None:
        self.cuts.add(frozenset((one, other)))
        for a, b, line in self.lines:
            if {a, b} == {one, other}:
                line.abort()
        if (
            other is None
            and self.service is not None
            and (mailbox := self.service._mailboxes.get(one)) is not None
        ):
            mailbox.close("")

    async def start_service(self) -> None:
        async def compute(job: Callable[..., Any], *args: Any) -> Any:
            await asyncio.sleep(SYNC_S)
            return job(*args)

        self.service = service = Service(
            self.manifest,
            self.journal,
            self.emitter("service"),
            compute,
            KEY,
            lambda: self.wall_s,
            PeerId("host"),
        )
        service.recover(asyncio.get_running_loop().time())
        service.coordinator.scheduler.secret = ""  # a peer's name alone decides its tasks
        self._pump = asyncio.ensure_future(self._run_service(service))

    async def _run_service(self, service: Service) -> None:
        try:
            await service.run()
        except Crash:
            self.crash_service()
        except Exception:
            self.failures.append(f"the service failed: {traceback.format_exc()}")

    async def order(self, kind: str, argument: str) -> None:
        """An order of the organiser. Raises Unreachable, Refused."""
        if (service := self.service) is None or (
            host := self.machines[PeerId("host")].agent
        ) is None:
            raise Unreachable("the host is down")
        service.weights_until = host.replica.weights_until
        await Away(self).answer(service, service.command(kind, argument))

    def crash_service(self) -> None:
        """Peers hear of it when they write."""
        service, self.service = self.service, None
        self.num_crashes += 1
        self.journal.crash_at = None
        if service is not None:
            for mailbox in service._mailboxes.values():
                mailbox.close("")
        if self._pump is not None and self._pump is not asyncio.current_task():
            self._pump.cancel()

    async def restore_host(self, backup: Backup) -> None:
        """The host comes back with an older copy of its folder."""
        self.crash_service()
        self.crash("host")
        self.lost |= set(self.journal.lines.values()) - set(backup[0].values())
        self.journal.lines, self.journal.rows, self.machines[PeerId("host")].disk.files = backup
        await self.start_service()
        self.start("host", Role.STORAGE)

    def backup(self) -> Backup:
        return (
            dict(self.journal.lines),
            dict(self.journal.rows),
            dict(self.machines[PeerId("host")].disk.files),
        )

    def start(
        self,
        name: str,
        role: Role = Role.TRAINER,
        *,
        num_steps: int | None = None,
        step_s: float | None = None,
        num_experts: int | None = None,
    ) -> Machine:
        """A peer's process, on its machine."""
        peer = PeerId(name)
        machine = self.machines.setdefault(peer, Machine(peer, role, step_s or self.step_s))
        machine.num_processes += 1
        process = f"{name}.{machine.num_processes}"
        machine.disk.pins.clear()
        if name == "host":
            machine.disk.genesis = self.blobs
        loop = None
        if role is Role.TRAINER:
            loop = machine.loop = Training(
                self.layout,
                random.Random(self.rng.random()),
                machine.step_s,
                num_steps,
                machine.awake,
            )
            self.loops.append((peer, process, loop, False))

        done_at = 0.0

        async def compute(job: Callable[..., Any], *args: Any) -> Any:
            nonlocal done_at
            now = asyncio.get_running_loop().time()
            done_at = max(done_at, now) + machine.job_s  # one after the other
            await asyncio.sleep(done_at - now)
            await machine.awake()
            if machine.exchange is not agent.exchange:
                raise asyncio.CancelledError  # a process that crashed does not tidy up
            return job(*args)

        copy = None if name == "host" else machine.copy  # it is beside the log itself
        ports = Ports(
            Away(self),
            Network(self, peer),
            machine.disk,
            machine.disk,
            copy,
            compute,
            self.emitter(name),
        )
        hello = Hello(peer, process, role, name, num_experts=num_experts)
        machine.agent = agent = Agent(
            self.manifest, self.layout, hello, ports, loop, was_welcome=machine.was_welcome
        )
        machine.exchange = agent.exchange
        agent.merging.take_delta = partial(self._take_delta, agent.merging.take_delta)  # type: ignore[method-assign]
        agent.replica.is_large = self.rng.random() < 0.5
        machine.task = asyncio.ensure_future(self._run(machine, agent, loop))
        return machine

    def _take_delta(
        self, take: Callable[..., None], sender: PeerId, one: DeltaHeader, packet: bytes
    ) -> None:
        """Notes each delta that arrives, for ``check``."""
        if packet:
            self.deltas[sender, one.stamp.process, one.fragment, one.stamp.serial] = packet
            self.offers.append((sender, one, packet))
        take(sender, one, packet)

    def deliver_late(self, sender: PeerId, one: DeltaHeader, packet: bytes) -> None:
        """An old delta arrives at all peers that have its fragment."""
        for machine in self.machines.values():
            if machine.agent is not None and one.fragment in machine.agent.replica.weights:
                machine.agent.merging.take_delta(sender, one, packet)

    async def _run(self, machine: Machine, agent: Agent, loop: Training | None) -> None:
        training = None if loop is None else asyncio.ensure_future(loop.run())
        try:
            await agent.run()
            machine.last_weights = {
                fragment: one.digest for fragment, one in agent.replica.weights.items()
            }
        except* Crash:
            self._lose(machine)
        except* Exception as errors:
            if machine.was_welcome or not errors.subgroup(DecentraError):
                self.failures.append(f"{machine.peer} left for good: {traceback.format_exc()}")
        finally:
            if training is not None:
                training.cancel()
            if machine.agent is agent:
                machine.agent, machine.exchange = (
                    None,
                    agent.exchange if machine.peer == "host" else None,
                )
            for task in list(machine.serving):
                task.cancel()

    def crash(self, name: str) -> None:
        """kill -9, and a power cut."""
        machine = self.machines[PeerId(name)]
        if machine.task is not None and machine.agent is not None:
            machine.task.cancel()
            self._lose(machine)

    def _lose(self, machine: Machine) -> None:
        machine.agent = machine.exchange = None
        machine.disk.lose_power()
        self.num_crashes += 1
        self.loops = [
            (p, q, loop, has_crashed or loop is machine.loop)
            for p, q, loop, has_crashed in self.loops
        ]
        for a, b, line in self.lines:
            if machine.peer in (a, b):
                line.abort()

    async def until(self, holds: Callable[[], object], timeout_s: float = 600.0) -> None:
        """Raises AssertionError with the last events."""
        until = asyncio.get_running_loop().time() + timeout_s
        while not holds():
            assert not self.failures, self.failures[0]
            if asyncio.get_running_loop().time() > until:
                last = "\n".join(map(str, self.events[-30:]))
                waits = (
                    "no service"
                    if self.service is None
                    else self.service.coordinator.waits_for(asyncio.get_running_loop().time())
                )
                raise AssertionError(f"not within {timeout_s:g} s: {waits}\n{last}")
            await asyncio.sleep(0.05)

    @property
    def num_rounds(self) -> int:
        return 0 if self.service is None else self.service.coordinator.num_commits

    async def until_all_move(self, num_updates: int, timeout_s: float) -> None:
        """Wait until the log has this many more deltas of each trainer, in each fragment that it
        trains. Raises AssertionError.
        """
        assert self.service is not None
        coordinator, seen = (
            self.service.coordinator,
            defaultdict[tuple[PeerId, FragmentId], set[log.MergedDelta | None]](set),
        )

        def have_moved() -> bool:
            trained = [
                (m.peer, f)
                for m in self.machines.values()
                if m.loop is not None and m.peer not in self.hostile
                for f in m.loop.trained or coordinator.fragment_states
            ]
            for peer, fragment in trained:
                seen[peer, fragment].add(coordinator.state.roster.newest_delta(peer, fragment))
            return all(len(seen[one]) > num_updates for one in trained)

        await self.until(have_moved, timeout_s)

    def entries(self) -> list[log.LogEntry]:
        found = log.HashChain()
        return [
            found.accept(log.line_of(line), may_skip=True)
            for _, line in sorted(self.journal.lines.items())
        ]

    # ------------------------------------------------------------ what must hold

    def check(self) -> None:
        """Each peer's progress is once in the log or in its live weights; a crashed one's never
        twice. All agree on the weights. Raises AssertionError.
        """
        assert not self.failures, self.failures[0]
        self.check_equal()
        if len(self.journal.lines) < max(self.journal.lines):
            return  # the host went on from a checkpoint
        lines, merged, reset = (
            self.entries(),
            defaultdict[tuple[str, FragmentId], dict[int, Tensor]](dict),
            set[FragmentId](),
        )
        if self.manifest.placement.has_fixed_shares:
            check_shares(lines)
        lost, unknown = self._lost_deltas(lines)
        step_shares: dict[tuple[str, FragmentId], float] = {}  # of each process's newest delta
        for line in lines:
            for peer, one in log.taken(line.entry):
                step_shares[one.process, one.fragment] = one.step_share
                deltas = merged[one.process, one.fragment]
                assert one.serial not in deltas, f"{one} is in the log twice"
                deltas[one.serial] = self._decoded(peer, one)
            # the account of these fragments begins anew
            if isinstance(line.entry, log.Rollback) and not line.entry.keeps_progress:
                reset |= (returned := dict(line.entry.weights).keys())
                for delta_N in (
                    one
                    for (_, fragment), deltas in merged.items()
                    if fragment in returned
                    for one in deltas.values()
                ):
                    delta_N.zero_()
        for peer, process, loop, has_crashed in self.loops:
            if peer in self.hostile:
                continue
            machine = self.machines[peer]
            for fragment, total_N in loop.total.items():
                counted_N = sum(merged[process, fragment].values(), torch.zeros_like(total_N))
                gone = [
                    delta_N
                    for serial, delta_N in lost[process, fragment].items()
                    if serial not in merged[process, fragment]
                ]
                if (
                    fragment in unknown
                    or (gone and has_crashed)
                    or (self.has_lost_lines and fragment in loop.given_up)
                ):
                    continue
                if fragment in reset:
                    counted_N += loop.at_load.get(fragment, 0.0)
                elif has_crashed and step_shares.get((process, fragment), 1.0) == 1:
                    options = [torch.zeros_like(total_N), *loop.at_read[fragment]]
                    assert any(torch.allclose(counted_N, one, atol=CLOSE) for one in options), (
                        f"{process} {fragment}: counted wrongly"
                    )
                if (
                    machine.agent is None
                    or loop is not machine.loop
                    or fragment not in loop.trained
                ):
                    continue
                if (replica := machine.agent.replica).is_newest(fragment) and replica.heard[
                    0
                ] == lines[-1].number:
                    left_N = (loop.values[fragment] - replica.weights[fragment].values_N).double()
                    missing_N = (
                        total_N - counted_N - left_N
                    )  # the deltas in lost lines, but for one whose merge its trainer did not hear of
                    options = [sum(gone, torch.zeros_like(total_N)) - one for one in (0.0, *gone)]
                    assert any(torch.allclose(missing_N, one, atol=CLOSE) for one in options), (
                        f"{process} {fragment}: lost or counted twice"
                    )

    def _decoded(self, peer: PeerId, one: log.MergedDelta) -> Tensor:
        """Returns what the log has of a delta."""
        packet = self.deltas[peer, one.process, one.fragment, one.serial]
        return one.step_share * decode_packet(packet, self.layout[one.fragment]).dense()

    def _lost_deltas(
        self, lines: list[log.LogEntry]
    ) -> tuple[dict[tuple[str, FragmentId], dict[int, Tensor]], set[FragmentId]]:
        """The deltas in lines that the host lost for good, and the fragments whose account is
        unknown, since peers also dropped their progress.
        """
        entries = [
            log.parse(log.line_of(line))[2]
            for line in sorted(self.lost - set(self.journal.lines.values()))
        ]
        found = defaultdict[tuple[str, FragmentId], dict[int, Tensor]](dict)
        for peer, one in (taken for entry in entries for taken in log.taken(entry)):
            found[one.process, one.fragment][one.serial] = self._decoded(peer, one)
        both = [*entries, *(line.entry for line in lines)] if entries else []
        return found, {
            f
            for one in both
            if isinstance(one, log.Rollback) and not one.keeps_progress
            for f, _ in one.weights
        }

    @property
    def has_lost_lines(self) -> bool:
        """The host went on from an older copy of its log, since no peer with the newer lines came
        in time.
        """
        return not self.lost <= set(self.journal.lines.values())

    def check_equal(self) -> None:
        """Peers at the same entry have the same weights, bit for bit."""
        known: dict[tuple[FragmentId, int], bytes] = {}
        for machine in self.machines.values():
            for fragment, one in (
                machine.agent.replica.weights.items() if machine.agent is not None else ()
            ):
                data = bytes(float_view(one.values_N))
                assert digest_of(data) == one.digest, (
                    f"{machine.peer} {fragment}: its weights are not what it says"
                )
                assert known.setdefault((fragment, one.entry), data) == data, (
                    f"{machine.peer} {fragment}: other weights than others after entry {one.entry}"
                )


def check_shares(lines: list[log.LogEntry]) -> None:
    """Shares only grow, and only owners' deltas are in the log. Raises AssertionError."""
    shares = defaultdict[PeerId, set[int]](set)
    for line in lines:
        if isinstance(line.entry, log.Placed):
            peer, experts = line.entry.peer, set(line.entry.experts)
            assert shares[peer] <= experts, f"the share of {peer} moved in entry {line.number}"
            shares[peer] = experts
        for peer, delta in log.taken(line.entry):
            is_owner = is_trained(module_of_fragment(delta.fragment), shares[peer])
            assert is_owner, f"{peer} does not own {delta.fragment} in entry {line.number}"
