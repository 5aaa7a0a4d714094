"""Simulated streams between peers, and to the averaging service."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.errors import AlreadyHere, ManifestMismatch, NotAdmitted, Refused, Unreachable
from decentra.ids import Buffer, PeerId
from decentra.protocol import serialization
from decentra.protocol.messages import Hello, PeerMessage
from tests.sim.machine import Crash, Machine

if TYPE_CHECKING:
    from tests.sim.world import World

T = TypeVar("T")


class _Writer:
    """One direction of a stream: bytes arrive in order, once the lines of both machines have
    carried them, and after a delay.
    """

    def __init__(
        self, sender: Machine, receiver: Machine, target: asyncio.StreamReader, delay_s: float
    ) -> None:
        self._sender, self._receiver, self._target, self._delay_s = (
            sender,
            receiver,
            target,
            delay_s,
        )
        self._sent_at = self._free_at = 0.0
        self.is_cut = False

    def write(self, data: Buffer) -> None:
        loop = asyncio.get_running_loop()
        self._sent_at = max(
            line.carry(len(data), loop.time()) for line in (self._sender.up, self._receiver.down)
        )
        # timers of one moment have no order
        self._free_at = max(self._free_at + 1e-9, self._sent_at + self._delay_s)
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
class Line:
    reader: asyncio.StreamReader
    writer: Any
    other: Any = None  # the writer of the other direction

    @property
    def is_over(self) -> bool:
        return bool(self.writer.is_cut or self.other.is_cut)

    def abort(self) -> None:
        self.writer.cut()
        self.other.cut()


class Network:
    def __init__(self, world: World, me: PeerId) -> None:
        self._world, self._me = world, me
        self._idle: dict[PeerId, list[Line]] = defaultdict(list)

    async def open(self, peer: PeerId, addresses: Sequence[str]) -> tuple[Line, bool]:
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
        there, back = (
            _Writer(me, other, theirs, self._world.delay_s()),
            _Writer(other, me, ours, self._world.delay_s()),
        )
        mine, its = Line(ours, there, back), Line(theirs, back, there)
        self._world.lines.append((self._me, peer, mine))
        other.serving.add(task := asyncio.ensure_future(other.exchange.serve(self._me, its)))
        task.add_done_callback(other.serving.discard)
        return mine, True

    def give_back(self, peer: PeerId, line: Line) -> None:
        self._idle[peer].append(line)


class _Session:
    def __init__(self, world: World, mailbox: Mailbox) -> None:
        self._world, self._mailbox, self._service = world, mailbox, world.service

    async def send(self, *messages: PeerMessage) -> None:
        await self._world.machines[self._mailbox.peer].awake()
        await asyncio.sleep(self._world.delay_s())
        if self._service is not self._world.service or not self._world.is_connected(
            self._mailbox.peer, None
        ):
            raise Unreachable("the stream broke")
        for message in messages:
            self._service.deliver(
                self._mailbox.peer,
                serialization.from_bytes(type(message), serialization.to_bytes(message)),
            )

    async def messages(self) -> AsyncIterator[Any]:
        while found := await self._mailbox.get():
            await self._world.machines[self._mailbox.peer].awake()
            await asyncio.sleep(self._world.delay_s())
            if self._service is not self._world.service or not self._world.is_connected(
                self._mailbox.peer, None
            ):
                return
            self._world.machines[self._mailbox.peer].was_welcome = True
            for message in found:
                yield message
        if self._mailbox.reason:
            raise Refused(self._mailbox.reason)

    async def close(self) -> None:
        if self._service is not None:
            self._service.detach(self._mailbox)


class Away:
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
            with suppress(NotAdmitted):
                return _Session(self._world, await self.answer(service, service.attend(hello)))
            await self.answer(
                service,
                service.join(hello.peer, hello.role, hello.process, hello.name, "0" * 16, 5000),
            )
            return _Session(self._world, await self.answer(service, service.attend(hello)))
        except AlreadyHere as error:
            raise Unreachable(str(error)) from None

    async def answer(self, service: Service, call: Coroutine[Any, Any, T]) -> T:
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
