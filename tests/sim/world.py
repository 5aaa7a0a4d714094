"""A whole swarm in one process: the real members, coordinator and service, with a network, disks and training loops made of memory.

A fault is a call of ``World``: a member or the service crashes, perhaps at a write, and loses what it did not sync; a line is cut. ``check`` compares what each
member trained with what the log says.
"""

from __future__ import annotations

import asyncio
import math
import random
import traceback
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import Any, TypeVar

import torch
from torch import Tensor

from decentra.averaging.service import Mailbox, Service
from decentra.config import Manifest, parse_config
from decentra.delta.packet import decode_packet
from decentra.delta.raw import float_view
from decentra.errors import AlreadyHere, DecentraError, ManifestMismatch, NotAMember, Refused, Unreachable
from decentra.identity import Keypair
from decentra.ids import Buffer, Digest, FragmentId, PeerId, digest_of
from decentra.member.agent import Agent
from decentra.member.exchange import Exchange, Ports, Sent
from decentra.member.loop import Taken, Totals
from decentra.modular.layout import Layout, build_layout
from decentra.protocol import canonical, log
from decentra.protocol.events import Hello, MemberMessage, Role

T = TypeVar("T")
SHAPES = [("embed.weight", (6, 4)), ("layers.0.mlp.experts.0.w", (5, 4)), ("layers.0.mlp.experts.1.w", (5, 4)), ("norm.weight", (4,))]
Backup = tuple[dict[int, bytes], dict[str, bytes], dict[str, bytes]]  # the host's lines, rows and files
CLOSE = 2e-3
SYNC_S = 0.002  # a write of the host's log; the next events gather meanwhile
KEY = Keypair.from_seed(bytes(32))  # the service's


class Crash(BaseException):
    """The machine loses power now."""


def small_run(**changes: Any) -> tuple[Manifest, Layout, dict[Digest, bytes]]:
    """Manifest, layout and first weights of a run with two experts. ``changes``: sections of the manifest."""
    layout = build_layout(SHAPES)
    blobs = {f.id: bytes(float_view(torch.zeros(f.num_elements))) for f in layout.fragments}
    raw: dict[str, Any] = {
        "name": "small", "model": {"num_experts": 2, "num_experts_per_token": 1, "norm_topk_prob": False}, "placement": {"experts_per_peer": 1},
        "rounds": {"inner_steps": 4, "every_s": 0, "cut_off_s": 20, "merge_s": 10, "rollback_s": 40}, "codec": {"name": "fp32"},
        "genesis": {f: digest_of(blob) for f, blob in blobs.items()},
    }  # fmt: skip
    for section, values in changes.items():
        raw[section] = {**raw.get(section, {}), **values} if isinstance(values, dict) else values
    return parse_config(Manifest, raw, "test"), layout, {digest_of(blob): blob for blob in blobs.values()}


# ---------------------------------------------------------------- a machine's disk


@dataclass
class MemoryDisk:
    """Files of one machine. ``crash_at``: before this number of writes more; what was not synced is lost then. ``is_full``: for the moment."""

    files: dict[str, bytes] = field(default_factory=dict)
    genesis: Mapping[Digest, bytes] = field(default_factory=dict)  # at the host, and only read
    unsynced: set[str] = field(default_factory=set)
    crash_at: int | None = None
    pins: Counter[str] = field(default_factory=Counter)
    is_full: bool = False

    def _write(self, *, needs_room: bool = True) -> None:
        if self.is_full and needs_room:
            raise OSError(28, "no space left")
        if self.crash_at is not None:
            self.crash_at -= 1
            if self.crash_at < 0:
                raise Crash

    def lose_power(self) -> None:
        for name in self.unsynced:
            self.files.pop(name, None)
        self.unsynced.clear()
        self.crash_at = None

    def put(self, name: str, *parts: Buffer) -> None:
        self._write()
        data = b"".join(parts)
        assert digest_of(data) == name, "bytes under another name"
        if name not in self.files:
            self.files[name] = data
            self.unsynced.add(name)

    def sync(self, *names: str) -> None:
        for name in names:
            self._write()
            if name not in self.files:
                raise FileNotFoundError(name)
            self.unsynced.discard(name)

    def flush(self) -> None:
        pass

    def has(self, name: str) -> bool:
        return name in self.files

    def read(self, name: str) -> bytes | None:
        return self.files.get(name) or self.genesis.get(Digest(name))

    def pin(self, *names: str, instead_of: Sequence[str] = ()) -> None:
        self.pins.update(names)
        for name in instead_of:
            self.pins[name] -= 1
            if not self.pins[name]:
                self._write(needs_room=False)
                self.files.pop(name, None)

    def replace(self, name: str, data: bytes) -> None:
        self._write()
        self.files[name] = data


@dataclass
class MemoryJournal:
    """A host's log, or a member's copy of it. ``is_full``: the disk, for the moment."""

    lines: dict[int, bytes] = field(default_factory=dict)
    rows: dict[str, bytes] = field(default_factory=dict)
    crash_at: int | None = None
    is_full: bool = False

    def append(self, lines: Sequence[bytes], rows: Mapping[str, bytes] = MappingProxyType({}), *, first: int | None = None) -> None:
        if self.is_full:
            raise OSError(28, "no space left")
        torn = False
        if lines and self.crash_at is not None:
            self.crash_at -= 1
            torn = self.crash_at < 0
            if torn and not self.crash_at % 2:
                raise Crash
        start = first or 1 + next(reversed(self.lines), 0)
        if start in self.lines:
            self.lines = {number: line for number, line in self.lines.items() if number < start}
        self.lines |= dict(enumerate(lines, start))
        self.rows |= rows
        if torn:
            raise Crash

    def newest(self) -> tuple[int, list[bytes]]:
        first = max((number for number, line in self.lines.items() if log.is_beginning(line)), default=1)
        return first, self.read(first - 1, 1 << 30)

    def read(self, after: int, limit: int) -> list[bytes]:
        found = []
        while (line := self.lines.get(after + 1)) is not None and len(found) < limit:
            found.append(line)
            after += 1
        return found

    def row(self, peer: str) -> bytes | None:
        return self.rows.get(peer)

    def older(self) -> Iterable[bytes]:
        return ()


# ---------------------------------------------------------------- the network


@dataclass
class AccessLine:
    """One direction of a machine's line to other members, which all its streams share."""

    bytes_per_s: float = math.inf
    _free_at: float = 0.0

    def carry(self, num_bytes: int, now: float) -> float:
        """When these bytes are through."""
        self._free_at = max(self._free_at, now) + num_bytes / self.bytes_per_s
        return self._free_at


class _Writer:
    """One direction of a stream: bytes arrive in order, once the lines of both machines have carried them, and after a delay."""

    def __init__(self, sender: Machine, receiver: Machine, target: asyncio.StreamReader, delay_s: float) -> None:
        self._sender, self._receiver, self._target, self._delay_s = sender, receiver, target, delay_s
        self._sent_at = self._free_at = 0.0
        self.is_cut = False

    def write(self, data: Buffer) -> None:
        loop = asyncio.get_running_loop()
        self._sent_at = max(line.carry(len(data), loop.time()) for line in (self._sender.up, self._receiver.down))
        self._free_at = max(self._free_at + 1e-9, self._sent_at + self._delay_s)  # timers of one moment have no order
        loop.call_at(self._free_at, self._arrive, bytes(data))

    def _arrive(self, data: bytes) -> None:
        if not self.is_cut and not self._target.at_eof():
            self._target.feed_data(data)

    async def drain(self) -> None:
        await self._sender.awake()
        if self.is_cut:
            raise ConnectionResetError
        await asyncio.sleep(self._sent_at - asyncio.get_running_loop().time())

    def cut(self) -> None:
        if not self.is_cut:
            self.is_cut = True
            with suppress(AssertionError):
                self._target.feed_eof()


@dataclass(eq=False)
class _Line:
    reader: asyncio.StreamReader
    writer: Any
    other: Any = None  # the writer of the other direction

    @property
    def is_over(self) -> bool:
        return bool(self.writer.is_cut or self.other.is_cut)

    def abort(self) -> None:
        self.writer.cut()
        self.other.cut()


class _Network:
    def __init__(self, world: World, me: PeerId) -> None:
        self._world, self._me = world, me
        self._idle: dict[PeerId, list[_Line]] = defaultdict(list)

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[_Line, bool]:
        del addresses
        while idle := self._idle[peer]:
            if not (line := idle.pop()).is_over:
                return line, False
        await asyncio.sleep(self._world.delay_s())
        other = self._world.machines.get(peer)
        if other is None or other.exchange is None or not self._world.is_connected(self._me, peer):
            raise Unreachable(f"{peer} does not answer")
        ours, theirs = asyncio.StreamReader(), asyncio.StreamReader()
        me = self._world.machines[self._me]
        there, back = _Writer(me, other, theirs, self._world.delay_s()), _Writer(other, me, ours, self._world.delay_s())
        mine, its = _Line(ours, there, back), _Line(theirs, back, there)
        self._world.lines.append((self._me, peer, mine))
        other.serving.add(task := asyncio.ensure_future(other.exchange.serve(self._me, its)))
        task.add_done_callback(other.serving.discard)
        return mine, True

    def give_back(self, peer: PeerId, line: _Line) -> None:
        self._idle[peer].append(line)


class _Session:
    def __init__(self, world: World, mailbox: Mailbox) -> None:
        self._world, self._mailbox, self._service = world, mailbox, world.service

    async def send(self, *messages: MemberMessage) -> None:
        await self._world.machines[self._mailbox.peer].awake()
        await asyncio.sleep(self._world.delay_s())
        if self._service is not self._world.service or not self._world.is_connected(self._mailbox.peer, None):
            raise Unreachable("the stream broke")
        for message in messages:
            self._service.deliver(self._mailbox.peer, canonical.from_bytes(type(message), canonical.to_bytes(message)))

    async def messages(self) -> AsyncIterator[Any]:
        while found := await self._mailbox.get():
            await self._world.machines[self._mailbox.peer].awake()
            await asyncio.sleep(self._world.delay_s())
            if self._service is not self._world.service or not self._world.is_connected(self._mailbox.peer, None):
                return
            self._world.machines[self._mailbox.peer].was_welcome = True
            for message in found:
                yield message
        if self._mailbox.reason:
            raise Refused(self._mailbox.reason)

    async def close(self) -> None:
        if self._service is not None:
            self._service.detach(self._mailbox)


class _Away:
    """The way to the service of now."""

    def __init__(self, world: World) -> None:
        self._world = world

    async def attend(self, hello: Hello) -> _Session:
        await asyncio.sleep(self._world.delay_s())
        service = self._world.service
        if self._world.is_other_run:
            raise ManifestMismatch("this run", "another one", what="the run served at the address")
        if service is None or not self._world.is_connected(hello.peer, None):
            raise Unreachable("the averaging service does not answer")
        try:
            with suppress(NotAMember):
                return _Session(self._world, await self._answer(service, service.attend(hello)))
            await self._answer(service, service.join(hello.peer, hello.role, hello.process, hello.name, "0" * 16, 5000))
            return _Session(self._world, await self._answer(service, service.attend(hello)))
        except AlreadyHere as error:
            raise Unreachable(str(error)) from None

    async def _answer(self, service: Service, call: Coroutine[Any, Any, T]) -> T:
        """A call breaks off when the service crashes."""
        answering = asyncio.ensure_future(call)
        while not (await asyncio.wait([answering], timeout=0.5))[0]:
            if service is not self._world.service:
                answering.cancel()
                raise Unreachable("the averaging service broke off")
        return answering.result()

    async def restore(self, lines: Sequence[bytes]) -> int:
        await asyncio.sleep(self._world.delay_s())
        if self._world.service is None:
            raise Unreachable("the averaging service does not answer")
        try:
            return await self._world.service.restore(lines)
        except Crash:  # at a write of the service
            self._world.crash_service()
            raise Unreachable("the averaging service broke off") from None


# ---------------------------------------------------------------- a training loop


class Training:
    """Stands for the loop of a user: each step adds something to the live weights, and remembers how much in all."""

    def __init__(
        self, layout: Layout, rng: random.Random, step_s: float, num_steps: int | None, awake: Callable[[], Awaitable[None]]
    ) -> None:  # fmt: skip
        self.layout, self.rng, self.step_s, self.last, self._awake = layout, rng, step_s, num_steps, awake
        self.trained, self.is_paused, self.is_done, self.is_finished = frozenset[FragmentId](), True, False, False
        self.waits_for_others = True
        self.values = {f.id: torch.zeros(f.num_elements) for f in layout.fragments}
        self.total = {f.id: torch.zeros(f.num_elements, dtype=torch.float64) for f in layout.fragments}  # trained by this process
        self.copied: dict[FragmentId, Tensor] = {}  # while it is read
        self.at_read: dict[FragmentId, list[Tensor]] = defaultdict(list)
        self.at_load: dict[FragmentId, Tensor] = {}  # ``total`` when live weights were replaced last
        self.num_steps = 0
        self._limit: int | None = None
        self.on_steps: Callable[[], None] = lambda: None

    @property
    def totals(self) -> Totals:
        return Totals(self.num_steps, 8 * self.num_steps, loss=1.0)

    async def run(self) -> None:
        while self.last is None or self.num_steps < self.last:
            await asyncio.sleep(self.step_s)
            await self._awake()
            if self.is_paused or (self._limit is not None and self.num_steps >= self._limit):
                continue
            for fragment in sorted(self.trained):
                step_N = torch.frombuffer(bytearray(self.rng.randbytes(self.values[fragment].numel())), dtype=torch.int8) / 4096
                self.values[fragment] = self.values[fragment] + step_N
                self.total[fragment] += step_N
            self.num_steps += 1
            self.on_steps()
        self.is_done = self.is_finished = True
        self.on_steps()

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        self.trained = trained

    async def read(self, fragments: Collection[FragmentId], use: Callable[[bool], Awaitable[T]]) -> T:
        await asyncio.sleep(self.step_s / 2)
        for fragment in fragments:
            self.at_read[fragment].append(self.total[fragment].clone())
        self.copied = {fragment: self.values[fragment].clone() for fragment in fragments}
        try:
            return await use(False)
        finally:
            self.copied = {}

    def held(self) -> nullcontext[None]:
        return nullcontext()

    def taken(self, fragment: FragmentId) -> Taken:
        return Taken(self.num_steps, (8 * self.num_steps,))

    def live(self, fragment: FragmentId) -> Tensor:
        return self.copied[fragment]

    @property
    def memory(self) -> Training:
        return self

    def put(self, what: str, fragment: FragmentId, values_N: Tensor) -> None:
        if what == "load":
            self.at_load[fragment] = self.total[fragment].clone()
        for place in (self.values, self.copied):
            if fragment in place:
                place[fragment] = place[fragment] + values_N if what == "shift" else values_N.clone()

    def hand_over(self) -> None:
        pass

    async def resume(self) -> None:
        self.is_paused = False

    def step_to(self, limit: int | None) -> None:
        self._limit = limit


# ---------------------------------------------------------------- the swarm


@dataclass
class Machine:
    """What survives a crash, and the process that runs on it."""

    peer: PeerId
    role: Role
    step_s: float
    disk: MemoryDisk = field(default_factory=MemoryDisk)
    copy: MemoryJournal = field(default_factory=MemoryJournal)
    num_processes: int = 0
    agent: Agent | None = None
    exchange: Exchange | None = None  # while the process lives: the host's serves on after the run's end
    loop: Training | None = None
    task: asyncio.Task[Any] | None = None
    serving: set[asyncio.Task[Any]] = field(default_factory=set)
    was_welcome: bool = False
    last_weights: dict[FragmentId, Digest] = field(default_factory=dict)  # when it left
    awake_at: float = 0.0  # its processes are suspended until then
    job_s: float = 0.001  # that each job in its thread for tensors takes
    up: AccessLine = field(default_factory=AccessLine)
    down: AccessLine = field(default_factory=AccessLine)

    async def awake(self) -> None:
        while (left_s := self.awake_at - asyncio.get_running_loop().time()) > 0:  # noqa: ASYNC110 - it may sleep again meanwhile
            await asyncio.sleep(left_s)


class World:
    def __init__(self, seed: int = 0, *, latency_s: float = 0.01, step_s: float = 0.3, **changes: Any) -> None:
        self.rng, self.latency_s, self.step_s = random.Random(seed), latency_s, step_s
        self.manifest, self.layout, self.blobs = small_run(**changes)
        self.machines: dict[PeerId, Machine] = {}
        self.journal, self.service, self._pump = MemoryJournal(), None, None
        self.lines: list[tuple[PeerId, PeerId, _Line]] = []
        self.cuts: set[frozenset[PeerId | None]] = set()
        self.deltas: dict[tuple[PeerId, str, FragmentId, int], bytes] = {}
        self.loops: list[tuple[PeerId, str, Training, bool]] = []  # each process's, and whether it crashed
        self.events: list[tuple[float, str, str, dict[str, Any]]] = []
        self.num_crashes = 0
        self.is_other_run = False  # at the service's address
        self.wall_s = 1e9
        self.lost: set[bytes] = set()  # lines that the host lost with its disk
        self.failures: list[str] = []  # errors that ended a process
        self.service: Service | None

    def emitter(self, name: str) -> Any:
        world = self

        class Emit:
            def emit(self, event: str, **fields: Any) -> None:
                world.events.append((round(asyncio.get_running_loop().time(), 3), name, event, fields))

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
        if other is None and self.service is not None and (mailbox := self.service._mailboxes.get(one)) is not None:
            mailbox.close("")

    async def start_service(self) -> None:
        async def compute(job: Callable[..., Any], *args: Any) -> Any:
            await asyncio.sleep(SYNC_S)
            return job(*args)

        self.service = service = Service(
            self.manifest, self.journal, self.emitter("service"), compute, KEY, lambda: self.wall_s, PeerId("host")
        )
        service.recover(asyncio.get_running_loop().time())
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
        if (service := self.service) is None or (host := self.machines[PeerId("host")].agent) is None:
            raise Unreachable("the host is down")
        service.weights_until = host.follower.weights_until
        await _Away(self)._answer(service, service.command(kind, argument))

    def crash_service(self) -> None:
        """Members hear of it when they write."""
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
        self.start("host", Role.KEEPER)

    def backup(self) -> Backup:
        return dict(self.journal.lines), dict(self.journal.rows), dict(self.machines[PeerId("host")].disk.files)

    def start(self, name: str, role: Role = Role.TRAINER, *, num_steps: int | None = None, step_s: float | None = None) -> Machine:
        """A member's process, on its machine."""
        peer = PeerId(name)
        machine = self.machines.setdefault(peer, Machine(peer, role, step_s or self.step_s))
        machine.num_processes += 1
        process = f"{name}.{machine.num_processes}"
        machine.disk.pins.clear()
        if name == "host":
            machine.disk.genesis = self.blobs
        loop = None
        if role is Role.TRAINER:
            loop = machine.loop = Training(self.layout, random.Random(self.rng.random()), machine.step_s, num_steps, machine.awake)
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

        ports = Ports(_Away(self), _Network(self, peer), machine.disk, machine.disk, machine.copy, compute, self.emitter(name))
        hello = Hello(peer, process, role, name)
        machine.agent = agent = Agent(self.manifest, self.layout, hello, ports, loop, was_welcome=machine.was_welcome)
        machine.exchange = agent.exchange
        agent.merging.take_delta = partial(self._take_delta, agent.merging.take_delta)  # type: ignore[method-assign]
        agent.follower.is_large = self.rng.random() < 0.5
        machine.task = asyncio.ensure_future(self._run(machine, agent, loop))
        return machine

    def _take_delta(self, take: Callable[..., None], sender: PeerId, one: Sent, packet: bytes) -> None:
        """Notes each delta that arrives, for ``check``."""
        if packet:
            self.deltas[sender, one.stamp.process, one.fragment, one.stamp.serial] = packet
        take(sender, one, packet)

    async def _run(self, machine: Machine, agent: Agent, loop: Training | None) -> None:
        training = None if loop is None else asyncio.ensure_future(loop.run())
        try:
            await agent.run()
            machine.last_weights = {fragment: one.digest for fragment, one in agent.follower.weights.items()}
        except* Crash:
            self._lose(machine)
        except* Exception as errors:
            if machine.was_welcome or not errors.subgroup(DecentraError):
                self.failures.append(f"{machine.peer} left for good: {traceback.format_exc()}")
        finally:
            if training is not None:
                training.cancel()
            if machine.agent is agent:
                machine.agent, machine.exchange = None, agent.exchange if machine.peer == "host" else None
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
        self.loops = [(p, q, loop, has_crashed or loop is machine.loop) for p, q, loop, has_crashed in self.loops]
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
                waits = "no service" if self.service is None else self.service.coordinator.waits_for(asyncio.get_running_loop().time())
                raise AssertionError(f"not within {timeout_s:g} s: {waits}\n{last}")
            await asyncio.sleep(0.05)

    @property
    def num_rounds(self) -> int:
        return 0 if self.service is None else self.service.coordinator.num_merged

    async def until_all_move(self, num_moves: int, timeout_s: float) -> None:
        """Wait until the log has this many more deltas of each trainer, in each fragment that it trains. Raises AssertionError."""
        assert self.service is not None
        coordinator, seen = self.service.coordinator, defaultdict[tuple[PeerId, FragmentId], set[log.Taken | None]](set)

        def have_moved() -> bool:
            trained = [(m.peer, f) for m in self.machines.values() if m.loop is not None for f in m.loop.trained or coordinator.standings]
            for peer, fragment in trained:
                seen[peer, fragment].add(coordinator.taken.get(peer, {}).get(fragment))
            return all(len(seen[one]) > num_moves for one in trained)

        await self.until(have_moved, timeout_s)

    def entries(self) -> list[log.Line]:
        found = log.Log()
        return [found.accept(log.line_of(line)) for _, line in sorted(self.journal.lines.items())]

    # ------------------------------------------------------------ what must hold

    def check(self) -> None:
        """Each member's progress is once in the log or in its live weights; a crashed one's never twice. All agree on the weights. Raises AssertionError."""
        assert not self.failures, self.failures[0]
        self.check_equal()
        if self.has_lost_lines:
            return
        lines, merged, reset = self.entries(), defaultdict[tuple[str, FragmentId], dict[int, Tensor]](dict), set[FragmentId]()
        for line in lines:
            for peer, one in log.taken(line.entry):
                deltas = merged[one.process, one.fragment]
                assert one.serial not in deltas, f"{one} is in the log twice"
                packet = self.deltas[peer, one.process, one.fragment, one.serial]
                deltas[one.serial] = decode_packet(packet, self.layout[one.fragment]).dense()
            if isinstance(line.entry, log.Returned) and not line.entry.keeps_progress:  # the account of these fragments begins anew
                reset |= (returned := dict(line.entry.weights).keys())
                for delta_N in (one for (_, fragment), deltas in merged.items() if fragment in returned for one in deltas.values()):
                    delta_N.zero_()
        for peer, process, loop, has_crashed in self.loops:
            machine = self.machines[peer]
            for fragment, total_N in loop.total.items():
                counted_N = sum(merged[process, fragment].values(), torch.zeros_like(total_N))
                if fragment in reset:
                    counted_N += loop.at_load.get(fragment, 0.0)
                elif has_crashed:
                    options = [torch.zeros_like(total_N), *loop.at_read[fragment]]
                    assert any(torch.allclose(counted_N, one, atol=CLOSE) for one in options), f"{process} {fragment}: counted wrongly"
                if machine.agent is None or loop is not machine.loop or fragment not in loop.trained:
                    continue
                if (follower := machine.agent.follower).is_newest(fragment) and follower.heard[0] == lines[-1].number:
                    left_N = (loop.values[fragment] - follower.weights[fragment].values_N).double()
                    assert torch.allclose(left_N, total_N - counted_N, atol=CLOSE), f"{process} {fragment}: lost or counted twice"

    @property
    def has_lost_lines(self) -> bool:
        """The host went on from an older copy of its log, since no member with the newer lines came in time."""
        return not self.lost <= set(self.journal.lines.values())

    def check_equal(self) -> None:
        """Members at the same entry have the same weights, bit for bit."""
        known: dict[tuple[FragmentId, int], bytes] = {}
        for machine in self.machines.values():
            for fragment, one in machine.agent.follower.weights.items() if machine.agent is not None else ():
                data = bytes(float_view(one.values_N))
                assert digest_of(data) == one.digest, f"{machine.peer} {fragment}: its weights are not what it says"
                assert known.setdefault((fragment, one.entry), data) == data, (
                    f"{machine.peer} {fragment}: other weights than others after entry {one.entry}"
                )
