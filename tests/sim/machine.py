"""A simulated machine: its disk, its line and its training loop, all made of memory."""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, TypeVar

import torch
from torch import Tensor

from decentra.fragments.layout import Layout
from decentra.gossip.exchange import Exchange
from decentra.ids import Buffer, Digest, FragmentId, PeerId, digest_of, experts_of
from decentra.ipc.trainer_proxy import Totals, TrainerProgress
from decentra.peer.agent import Agent
from decentra.protocol import log
from decentra.protocol.messages import Role

T = TypeVar("T")


class Crash(BaseException):
    """The machine loses power now."""


# ---------------------------------------------------------------- its disk


@dataclass
class MemoryDisk:
    """Files of one machine. ``crash_at``: before this number of writes more; what was not synced is
    lost then. ``is_full``: for the moment.
    """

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
    """A host's log, or a peer's copy of it. ``is_full``: the disk, for the moment."""

    lines: dict[int, bytes] = field(default_factory=dict)
    rows: dict[str, bytes] = field(default_factory=dict)
    crash_at: int | None = None
    is_full: bool = False

    def append(
        self,
        lines: Sequence[bytes],
        rows: Mapping[str, bytes] = MappingProxyType({}),
        *,
        first: int | None = None,
    ) -> None:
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
        first = max(
            (number for number, line in self.lines.items() if log.is_beginning(line)), default=1
        )
        return first, self.read(first - 1, 1 << 30)

    def read(self, after: int, limit: int) -> list[bytes]:
        found = []
        while (line := self.lines.get(after + 1)) is not None and len(found) < limit:
            found.append(line)
            after += 1
        return found

    def row(self, peer: str) -> bytes | None:
        return self.rows.get(peer)


# ---------------------------------------------------------------- its training loop


class Training:
    """Stands for the loop of a user: each step adds something to the live weights, and remembers
    how much in all.
    """

    def __init__(
        self,
        layout: Layout,
        rng: random.Random,
        step_s: float,
        num_steps: int | None,
        awake: Callable[[], Awaitable[None]],
    ) -> None:
        self.layout, self.rng, self.step_s, self.last, self._awake = (
            layout,
            rng,
            step_s,
            num_steps,
            awake,
        )
        self.trained, self.is_paused, self.is_done, self.is_finished = (
            frozenset[FragmentId](),
            True,
            False,
            False,
        )
        # with an expert a peer gives up its progress there
        self.waits_for_others, self.given_up = True, frozenset[FragmentId]()
        self.values = {f.id: torch.zeros(f.num_elements) for f in layout.fragments}
        # trained by this process
        self.total = {
            f.id: torch.zeros(f.num_elements, dtype=torch.float64) for f in layout.fragments
        }
        self.copied: dict[FragmentId, Tensor] = {}  # while it is read
        self.at_read: dict[FragmentId, list[Tensor]] = defaultdict(list)
        # ``total`` when live weights were replaced last
        self.at_load: dict[FragmentId, Tensor] = {}
        self._awaits_load = set[FragmentId]()  # adopted, and trained from their next load on
        self.expert_tokens_per_step = 8  # fewer where a router sends each expert a part
        self.drift = 0.0  # that each step adds to every weight, beside its noise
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
            for fragment in sorted(self.trained - self._awaits_load):
                step_N = (
                    torch.frombuffer(
                        bytearray(self.rng.randbytes(self.values[fragment].numel())),
                        dtype=torch.int8,
                    )
                    / 4096
                    + self.drift
                )
                self.values[fragment] = self.values[fragment] + step_N
                self.total[fragment] += step_N
            self.num_steps += 1
            self.on_steps()
        self.is_done = self.is_finished = True
        self.on_steps()

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        self._awaits_load |= trained - self.trained
        self.trained, self.given_up = trained, self.given_up | (self.trained - trained)

    async def read(
        self, fragments: Collection[FragmentId], use: Callable[[bool], Awaitable[T]]
    ) -> T:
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

    def taken(self, fragment: FragmentId) -> TrainerProgress:
        is_expert = bool(experts_of(self.layout[fragment].module))
        tokens_per_step = self.expert_tokens_per_step if is_expert else 8
        return TrainerProgress(self.num_steps, (tokens_per_step * self.num_steps,))

    def live(self, fragment: FragmentId) -> Tensor:
        return self.copied[fragment]

    @property
    def memory(self) -> Training:
        return self

    def put(self, what: str, fragment: FragmentId, values_N: Tensor) -> None:
        if what == "load":
            self._awaits_load.discard(fragment)
            self.at_load[fragment] = self.total[fragment].clone()
        for place in (self.values, self.copied):
            if fragment in place:
                place[fragment] = (
                    place[fragment] + values_N if what == "shift" else values_N.clone()
                )

    def hand_over(self) -> None:
        pass

    async def resume(self) -> None:
        self.is_paused = False

    def step_to(self, limit: int | None) -> None:
        self._limit = limit


# ---------------------------------------------------------------- the machine


@dataclass
class AccessLine:
    """One direction of a machine's line to other peers, which all its streams share."""

    bytes_per_s: float = math.inf
    _free_at: float = 0.0

    def carry(self, num_bytes: int, now: float) -> float:
        """When these bytes are through."""
        self._free_at = max(self._free_at, now) + num_bytes / self.bytes_per_s
        return self._free_at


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
    # while the process lives: the host's serves on after the run's end
    exchange: Exchange | None = None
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
