"""The line to a training loop in another process: lines of JSON over a socket, and vectors in
memory that both processes have mapped. No network.

The other side is ``decentra.Swarm``. The memory of a fragment is lent to the loop from the request
that names it until the answer.

| the loop says | |
|---|---|
| ``{"parameters": {name: shape}, "frozen": {name: values}, "steps": 0, ...}`` | first; it may have trained with an earlier process |
| ``{"steps": 120, "tokens": 960, "loss": 1.5, "experts": [[expert, tokens], ...]}`` | so far; now and then |
| ``{"did": 7, "is_replaced": false, ...}`` | to request 7, and the same |
| ``{"done": true}`` | did the steps it was to do; trains on until the others are done |
| ``{"finish": true, "waits": true}`` | no step follows; whether it waits for others |
| ``{"show": true}`` | wants to evaluate the run's weights |

| this side says | |
|---|---|
| ``{"layout": {fragment: [[name, first row, last row + 1], ...]}}`` | how the memory is divided; first. No rows: the whole tensor |
| ``{"do": {"dense/0": "snapshot"}, "number": 7}`` | ``snapshot``, ``shift`` or ``load`` the weights of fragments between two steps |
| ``{"do": {"dense/0": "swap", ...}, "number": 8, "show": true}`` | these are the run's; answered when they were evaluated and swapped back |
| ``{"others": [name, ...], "foreign": [fragment, ...]}`` | not to be trained here; any other tensor is, from its next ``load`` on |
| ``{"go": seed}`` | the model holds the run's weights: train; a number of this peer's own |
| ``{"metrics": {name: value}}`` | about every second, while the run's host answers |
| ``{"limit": 130}`` | wait for the round before step 131 |
| ``{"hold": true}``, ``{"free": true}`` | make no step in between: vectors of a large model take the memory of its gradients |
| ``{"wait": [fragment, ...]}`` | the last weights of these follow, and stay in the memory |
| ``{"over": why, "result": {...}}`` | last; before ``go``: why it cannot take part |
"""

from __future__ import annotations

import asyncio
import json
import math
import mmap
import os
import socket
import sys
import threading
import time
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import torch
from torch import Tensor

from decentra.errors import ConfigError, ManifestMismatch, TrainingError
from decentra.fragments.layout import Layout, Slot
from decentra.ids import FragmentId, PeerId, experts_of, module_of_fragment

T = TypeVar("T")

HELLO_S, LOOK_S, RATE_S = 600.0, 0.5, 2.0  # the first: a large model is read from disk meanwhile
HOLD_S = 60.0  # longest wait for a loop that is to make no step
MAX_LINE_BYTES = 64 << 20
MAX_KEYS = 5
SAME_SHARE = 0.9  # equal values of a base model; a few are lost where it was loaded as fp16
# squared error of quantized weights over their squares: 4 bits have 0.01 to 0.02, another model's 2
MAX_ERROR = 0.1


@dataclass(frozen=True)
class Totals:
    """A loop's sums since it began. ``expert_tokens``: by expert. ``measured``: losses of the run's
    weights now and at first.
    """

    num_steps: int = 0
    num_tokens: int = 0
    tokens_per_s: float = 0.0
    loss: float | None = None
    expert_tokens: Mapping[int, int] = field(default_factory=dict)
    measured: tuple[float | None, float | None] = (None, None)


@dataclass(frozen=True)
class TrainerProgress:
    """The steps and tokens behind weights that were read. ``tokens``: in all, or of each expert of
    the fragment.
    """

    num_steps: int
    tokens: tuple[int, ...]


class SharedMemory:
    """A vector for each fragment, lent to the loop from a request until the answer; what is put
    meanwhile is kept aside. Threads may use it together.
    """

    def __init__(self, descriptor: int, layout: Layout) -> None:
        self._map, self.is_large = mmap.mmap(descriptor, 4 * layout.num_elements), layout.is_large
        os.close(descriptor)
        parts = torch.split(
            torch.frombuffer(self._map, dtype=torch.float32),
            [fragment.num_elements for fragment in layout.fragments],
        )
        self._vectors = {
            fragment.id: part_N for fragment, part_N in zip(layout.fragments, parts, strict=True)
        }
        self._lent: set[FragmentId] = set()
        # "shift" or "load", for the loop to do with what is in the vector
        self._owed: dict[FragmentId, str] = {}
        self._late: dict[FragmentId, tuple[str, Tensor]] = {}  # what came meanwhile
        self._guard = threading.RLock()

    def put(self, what: str, fragment: FragmentId, values_N: Tensor) -> None:
        """``shift`` the live weights by ``values_N``, or ``load`` these, once ``lend`` is called
        and the loop has time.
        """
        with self._guard:
            before, before_N = self._late.get(fragment, ("", None))
            if fragment in self._lent:
                self._late[fragment] = (
                    (what, values_N.clone())
                    if what == "load" or before_N is None
                    else (before, before_N + values_N)
                )
            elif what == "load" or fragment not in self._owed:
                self._vectors[fragment].copy_(values_N)
                self._owed[fragment] = what
            else:
                self._vectors[fragment].add_(values_N)

    def lend(self) -> dict[FragmentId, str]:
        """Requests for the loop: their vectors are lent until ``take_back``."""
        with self._guard:
            owed, self._owed = self._owed, {}
            self._lent |= owed.keys()
            return owed

    def borrow(self, fragments: Collection[FragmentId]) -> bool:
        """For a snapshot. False while the loop has yet to take something in."""
        with self._guard:
            is_free = not self._owed and not self._lent
            self._lent |= set(fragments) if is_free else set()
            return is_free

    def fill(self, fragment: FragmentId, values_N: Tensor) -> None:
        """What was borrowed."""
        self._vectors[fragment].copy_(values_N)

    def take_back(self, fragments: Collection[FragmentId]) -> None:
        with self._guard:
            self._lent -= set(fragments)
            for fragment in self._late.keys() & fragments:
                what, values_N = self._late.pop(fragment)
                self.put(what, fragment, values_N)
            if self.is_large and not self._lent and not self._owed and sys.platform == "linux":
                self._map.madvise(mmap.MADV_REMOVE)

    def live(self, fragment: FragmentId) -> Tensor:
        """After a snapshot: the live weights, fp32 [N], with what the loop has not taken in yet.
        Not to be changed.
        """
        what, values_N = self._late.get(fragment, ("", None))
        if values_N is None:
            return self._vectors[fragment]
        return values_N if what == "load" else self._vectors[fragment] + values_N


class TrainerChannel:
    """Messages to the other process and its answers. ``hear`` gets all that it says; ``on_gone``
    the reason, once, when it is gone or wants to leave.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        hear: Callable[[dict[str, Any]], None],
        on_gone: Callable[[str], None],
    ) -> None:
        self._reader, self._writer, self._hear, self.on_gone = reader, writer, hear, on_gone
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._number, self._unsaid, self.is_gone = 0, b"", False
        self._tasks = (
            asyncio.create_task(self._listen()),
            asyncio.create_task(self._watch(os.getppid())),
        )

    def say(self, **message: object) -> None:
        """Messages of one moment are written together. Metrics are left out while the loop reads
        nothing: they would pile up.
        """
        if "metrics" in message and self._writer.transport.get_write_buffer_size():
            return
        if not self._unsaid:
            asyncio.get_running_loop().call_soon(self._write)
        self._unsaid += json.dumps(message).encode() + b"\n"

    def _write(self) -> None:
        if not self.is_gone:
            self._writer.write(self._unsaid)
        self._unsaid = b""

    def ask(self, what: Mapping[FragmentId, str], **more: object) -> asyncio.Future[dict[str, Any]]:
        """Have it done between two steps."""
        answer = asyncio.get_running_loop().create_future()
        if self.is_gone:
            answer.set_exception(TrainingError("the training loop is gone"))
            return answer
        self._number += 1
        self._answers[self._number] = answer
        self.say(do=what, number=self._number, **more)
        return answer

    async def close(self) -> None:
        with suppress(OSError):
            self._write()
            await self._writer.drain()
            self._writer.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _watch(self, parent: int) -> None:
        """Workers that the other process forked hold the socket open after it was killed."""
        while os.getppid() == parent:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
        self._gone("the process with its training loop is gone")

    async def _listen(self) -> None:
        """Until the other process closes its end."""
        reason = "its training loop left"
        try:
            async for line in self._reader:
                message = json.loads(line)
                self._hear(message)
                if (
                    answer := self._answers.pop(message.get("did", 0), None)
                ) is not None and not answer.done():
                    answer.set_result(message)
        except (
            Exception
        ) as error:  # task boundary: otherwise the end of the loop would go unnoticed
            reason = f"its training loop cannot be heard any more: {type(error).__name__}: {error}"
        self._gone(reason)

    def _gone(self, reason: str) -> None:
        if self.is_gone:
            return
        self.is_gone = True
        for answer in self._answers.values():
            if not answer.done():
                answer.set_exception(TrainingError(reason))
        self.on_gone(reason)


class TrainerProxy:
    """The training loop as the peer's process sees it. It keeps no state on disk: that is its
    owner's business.
    """

    memory: SharedMemory
    layout: Layout  # fragments of the loop's model

    def __init__(
        self,
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        inherited: int,
        hello: Mapping[str, Any],
        on_gone: Callable[[str], None],
    ) -> None:
        self._line, self._memory, self._hello = (
            TrainerChannel(*streams, self._hear, on_gone),
            inherited,
            hello,
        )
        self._reading, self._holding = asyncio.Lock(), asyncio.Lock()
        self._handing: set[asyncio.Task[None]] = set()
        self._seed = 0
        self._limit: int | None = None
        self.totals = Totals(hello["steps"], hello["tokens"])
        # when steps and tokens were last divided by the time, and how many there were
        self._rated = time.monotonic(), 0, 0
        self.on_steps: Callable[[], None] = lambda: None
        self.is_asked_for_weights = asyncio.Event()
        self.trained: frozenset[FragmentId] = frozenset()
        # Those that the loop's optimizer changes: also other peers' rows of a tensor with own rows.
        self.changing: list[FragmentId] = []
        self._routed_tokens: Mapping[int, int] = dict(
            hello["experts"]
        )  # by expert, where the loop counts them
        self.is_paused, self.is_done, self.is_finished, self.waits_for_others = (
            True,
            False,
            False,
            True,
        )

    @classmethod
    async def connect(
        cls, inherited: Sequence[int], on_gone: Callable[[str], None]
    ) -> TrainerProxy:
        """``inherited``: descriptors of a socket to the loop and of memory. ``on_gone``: called
        once, when the other process is gone or wants to leave.
        """
        there, memory = inherited
        streams = await asyncio.open_unix_connection(
            sock=socket.socket(fileno=there), limit=MAX_LINE_BYTES
        )
        async with asyncio.timeout(HELLO_S):
            if not (line := await streams[0].readline()):
                raise TrainingError("the training loop ended before it said anything")
        return cls(streams, memory, json.loads(line), on_gone)

    @property
    def has_crashed(self) -> bool:
        """Whether the loop went away without a last exchange: it was killed, or it raised."""
        return self._line.is_gone and not self.is_finished

    async def close(self) -> None:
        await self._line.close()

    def _hear(self, message: dict[str, Any]) -> None:
        if "steps" in message:
            self._count(
                message["steps"], message["tokens"], message["loss"], dict(message["experts"])
            )
            now, first = (
                one if one is not None and math.isfinite(one) else None
                for one in message["measured"]
            )
            self.totals = replace(self.totals, measured=(now, first))
        if "show" in message:
            self.is_asked_for_weights.set()
        if "done" in message or "finish" in message:
            self.is_done, self.is_finished, self.waits_for_others = (
                True,
                "finish" in message,
                message.get("waits", True),
            )
            self.on_steps()

    def _count(
        self, num_steps: int, num_tokens: int, loss: float | None, experts: Mapping[int, int]
    ) -> None:
        now, before = time.monotonic(), self.totals
        if num_steps == before.num_steps:
            return
        rate, (at_s, _, tokens) = before.tokens_per_s, self._rated
        if (passed_s := now - at_s) > RATE_S:
            self._rated, rate = (now, num_steps, num_tokens), (num_tokens - tokens) / passed_s
        trained = sorted(
            e for fragment in self.trained for e in experts_of(module_of_fragment(fragment))
        )
        self._routed_tokens = experts
        per_expert = {
            expert: experts.get(expert, 0) if experts else num_tokens for expert in trained
        }
        self.totals = Totals(
            num_steps,
            num_tokens,
            rate,
            loss if loss is not None and math.isfinite(loss) else None,
            per_expert,
        )
        self.on_steps()

    # ------------------------------------------------------------ as the peer sees it

    def start(self, layout: Layout, peer: PeerId) -> None:
        """Raises ManifestMismatch where the loop's model is not the run's."""
        parameters = {
            name: tuple(shape) for name, shape in self._hello.get("parameters", {}).items()
        }
        self._seed = zlib.crc32(peer.encode())
        check_parameters(parameters, self._hello.get("frozen", {}), layout)
        self.layout, self.memory = layout, SharedMemory(self._memory, layout)
        self._line.say(
            layout={
                fragment.id: [_told(slot) for slot in fragment.slots]
                for fragment in layout.fragments
            }
        )

    async def stop(
        self, last: Mapping[FragmentId, Tensor] | None, result: Mapping[str, Any]
    ) -> None:
        """``last``: the run's weights, with which the loop's model is to end. ``result``: for the
        loop's owner, with a ``reason``.
        """
        self._line.on_gone = lambda _: None  # as it should be
        if last is not None:
            if self.memory.is_large:  # the other fragments have followed the log already
                last = {fragment: last[fragment] for fragment in self.changing}
            # while it lasts, what is loaded would need as much memory again
            async with self._reading:
                self.memory.is_large = False  # the loop may load them again
                self._line.say(wait=list(last))
                for fragment, values_N in last.items():
                    await asyncio.to_thread(self.memory.put, "load", fragment, values_N)
                await self.settled()
        self._line.say(over=result["reason"], result=result)

    async def resume(self) -> None:
        """The loop trains once it has all that was loaded."""
        await self.settled()
        self.is_paused, self._rated = (
            False,
            (time.monotonic(), self.totals.num_steps, self.totals.num_tokens),
        )
        self._line.say(go=self._seed)

    def step_to(self, limit: int | None) -> None:
        if limit != self._limit:
            self._limit = limit
            self._line.say(limit=limit)

    def tell_metrics(self, metrics: Mapping[str, float]) -> None:
        self._line.say(metrics=metrics)

    def taken(self, fragment: FragmentId) -> TrainerProgress:
        """As after the newest step."""
        experts = experts_of(module_of_fragment(fragment))
        if experts and self._routed_tokens:
            tokens = tuple(self._routed_tokens.get(expert, 0) for expert in experts)
        else:
            tokens = (self.totals.num_tokens,) * max(1, len(experts))
        return TrainerProgress(self.totals.num_steps, tokens)

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        self.trained = trained
        own = {
            slot.name
            for fragment in self.layout.fragments
            if fragment.id in trained
            for slot in fragment.slots
        }
        self.changing = [
            fragment.id
            for fragment in self.layout.fragments
            if any(slot.name in own for slot in fragment.slots)
        ]
        others = [name for name in self.layout.shapes if name not in own]
        foreign = [fragment.id for fragment in self.layout.fragments if fragment.id not in trained]
        self._line.say(others=others, foreign=foreign)

    async def read(
        self, fragments: Collection[FragmentId], use: Callable[[bool], Awaitable[T]]
    ) -> T:
        """Have live weights copied to ``memory``, between two steps. ``use`` gets whether the loop
        loaded others: they are no progress.
        """
        asking = asyncio.ensure_future(self._read(frozenset(fragments), use))
        asking.add_done_callback(lambda task: task.cancelled() or task.exception())
        # the caller may be gone; the memory stays the loop's until it answers
        return await asyncio.shield(asking)

    async def _read(
        self, fragments: frozenset[FragmentId], use: Callable[[bool], Awaitable[T]]
    ) -> T:
        async with self._reading, self.held():
            while not self.memory.borrow(fragments):
                await self.settled()
            try:
                return await use(
                    (await self._line.ask(dict.fromkeys(fragments, "snapshot")))["is_replaced"]
                )
            finally:
                self.memory.take_back(fragments)
                self.hand_over()

    async def show(self, fill: Callable[[Collection[FragmentId]], Awaitable[None]]) -> None:
        """The loop evaluates the run's weights, which ``fill`` puts into ``memory``, and keeps its
        own there meanwhile.
        """
        fragments = self.changing  # the others hold the run's weights all the time
        async with self._reading:
            while not self.memory.borrow(fragments):
                await self.settled()
            try:
                await fill(fragments)
                await self._line.ask(dict.fromkeys(fragments, "swap"), show=True)
            finally:
                self.memory.take_back(fragments)
                self.hand_over()

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """The loop of a large model makes no step meanwhile, unless it evaluates for long."""
        if not self.memory.is_large or self.is_paused:
            yield
            return
        async with self._holding:  # what comes while the memory is lent would need as much again
            self._line.say(hold=True)
            try:
                try:
                    async with asyncio.timeout(HOLD_S):
                        await self._line.ask({})
                except (TimeoutError, TrainingError):
                    yield
                    return
                yield
                await self.settled()
            finally:
                self._line.say(free=True)

    def hand_over(self) -> None:
        """Ask the loop to take in all that was put into ``memory``. Does not wait: rounds go on
        while the loop evaluates.
        """
        if owed := self.memory.lend():
            self._handing.add(task := asyncio.create_task(self._hand(owed, self._line.ask(owed))))
            task.add_done_callback(self._handing.discard)

    async def settled(self) -> None:
        """Wait until the loop has taken in all that was put."""
        self.hand_over()
        while self._handing:
            await asyncio.wait(self._handing)

    async def _hand(self, owed: Mapping[FragmentId, str], answer: Awaitable[Any]) -> None:
        with suppress(TrainingError):  # the loop is gone
            await answer
        self.memory.take_back(owed.keys())
        self.hand_over()


def _told(slot: Slot) -> list[str | int]:
    return (
        [slot.name]
        if slot.rows is None
        else [slot.name, slot.rows[0], slot.rows[0] + slot.shape[0]]
    )


def check_parameters(
    ours: Mapping[str, tuple[int, ...]], frozen: Mapping[str, str], layout: Layout
) -> None:
    """Whether a loop shares what the run is about, of the same base model. Raises ManifestMismatch,
    with the names that differ.
    """
    theirs = layout.shapes
    if ours != theirs:
        differing = sorted(
            name for name in ours.keys() | theirs.keys() if ours.get(name) != theirs.get(name)
        )
        if any(".lora_A." in name for name in differing):
            way = "decentra.recipes.fetch_run(INVITE).adapted(model) puts it on yours"
            raise ConfigError(
                f"this run has a LoRA adapter of its own, which keeps its A matrices: {way}"
            )
        keys = tuple(
            f"{name} {list(ours.get(name, ())) or '-'} / {list(theirs.get(name, ())) or '-'}"
            for name in differing[:MAX_KEYS]
        )
        raise ManifestMismatch(
            f"{len(ours)} tensors",
            f"{len(theirs)} tensors, {len(differing)} of which differ",
            keys,
            what="the model",
        )
    known = {
        name: (frozen[name], values)
        for name, values in layout.frozen
        if len(frozen.get(name, "").strip("~")) == len(values.strip("~"))
    }
    different = tuple(name for name, (mine, values) in known.items() if not is_same(mine, values))
    if len(different) > (1 - SAME_SHARE) * len(known):
        raise ManifestMismatch(
            "another base model's",
            "the run's",
            different[:MAX_KEYS],
            what="what of the weights is frozen",
        )


def is_same(ours: str, theirs: str) -> bool:
    """Whether these are values of one matrix, see ``swarm.tensors.as_text``."""
    mine, values = (
        torch.frombuffer(bytearray.fromhex(text.strip("~")), dtype=torch.bfloat16).float()
        for text in (ours, theirs)
    )
    if "~" in ours + theirs:
        return bool((mine - values).square().sum() <= MAX_ERROR * values.square().sum())
    return bool((mine == values).float().mean() >= SAME_SHARE)
