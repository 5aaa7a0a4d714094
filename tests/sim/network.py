"""Simulated streams between peers, and from a peer to the averaging service."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from decentra.averaging.mailbox import Mailbox
from decentra.averaging.service import Service
from decentra.errors import DuplicateProcess, ManifestMismatch, NotAdmitted, Refused, Unreachable
from decentra.ids import Buffer, PeerId
from decentra.protocol import serialization
from decentra.protocol.messages import Hello, PeerMessage
from tests.sim.clock import now
from tests.sim.disk import Crash
from tests.sim.machine import Machine

if TYPE_CHECKING:
    from tests.sim.world import World

T = TypeVar("T")

INVITE_ID = "0" * 16
INVITE_USES = 5000
CRASH_POLL_S = 0.5


class _Pipe:
    """One direction of a stream. Bytes arrive in order, after both links and a delay."""

    def __init__(self, sender: Machine, receiver: Machine, delay_s: float) -> None:
        self.reader = asyncio.StreamReader()
        self.is_cut = False
        self._sender = sender
        self._receiver = receiver
        self._delay_s = delay_s
        self._sent_at = 0.0
        self._arrives_at = 0.0

    def write(self, data: Buffer) -> None:
        self._sent_at = max(
            self._sender.uplink.carry(len(data)), self._receiver.downlink.carry(len(data))
        )
        # Timers for the same moment have no order, so each write arrives a little later.
        self._arrives_at = max(self._arrives_at + 1e-9, self._sent_at + self._delay_s)
        asyncio.get_running_loop().call_at(self._arrives_at, self._arrive, bytes(data))

    async def drain(self) -> None:
        await self._sender.wait_until_awake()
        if self.is_cut:
            raise ConnectionResetError
        await asyncio.sleep(self._sent_at - now())

    def cut(self) -> None:
        if not self.is_cut:
            self.is_cut = True
            self.reader.feed_eof()

    def _arrive(self, data: bytes) -> None:
        if not self.is_cut:
            self.reader.feed_data(data)


@dataclass(eq=False)
class SimStream:
    """One end of a stream between the two peers in `ends`."""

    ends: frozenset[PeerId]
    writer: _Pipe
    incoming: _Pipe

    @property
    def reader(self) -> asyncio.StreamReader:
        return self.incoming.reader

    @property
    def is_closed(self) -> bool:
        return self.writer.is_cut or self.incoming.is_cut

    def abort(self) -> None:
        self.writer.cut()
        self.incoming.cut()


class SimNetwork:
    """Opens one process's streams to other peers."""

    def __init__(self, world: World, me: PeerId) -> None:
        self._world = world
        self._me = me
        self._idle: dict[PeerId, list[SimStream]] = defaultdict(list)

    async def open(self, peer: PeerId, _addresses: Sequence[str]) -> tuple[SimStream, bool]:
        while self._idle[peer]:
            stream = self._idle[peer].pop()
            if not stream.is_closed:
                return stream, False

        world = self._world
        await asyncio.sleep(world.delay_s())
        remote = world.machines.get(peer)
        if remote is None or remote.exchange is None or not world.is_connected(self._me, peer):
            raise Unreachable(f"{peer} does not answer")
        local = world.machines[self._me]
        outgoing = _Pipe(local, remote, world.delay_s())
        incoming = _Pipe(remote, local, world.delay_s())
        ends = frozenset((self._me, peer))
        stream = SimStream(ends, outgoing, incoming)
        world.streams.append(stream)

        remote_end = SimStream(ends, incoming, outgoing)
        serving = asyncio.create_task(remote.exchange.serve(self._me, remote_end))
        remote.serving.add(serving)
        serving.add_done_callback(remote.serving.discard)
        return stream, True

    def release(self, peer: PeerId, stream: SimStream) -> None:
        self._idle[peer].append(stream)


class _ServiceStream:
    """A peer's stream to one process of the service."""

    def __init__(self, world: World, service: Service, mailbox: Mailbox) -> None:
        self._world = world
        self._service = service
        self._mailbox = mailbox
        self._machine = world.machines[mailbox.peer]

    async def send(self, *messages: PeerMessage) -> None:
        is_intact = await self._travel()
        if not is_intact:
            raise Unreachable("the stream broke")
        for message in messages:
            received = serialization.from_bytes(type(message), serialization.to_bytes(message))
            self._service.deliver(self._machine.peer, received)

    async def messages(self) -> AsyncIterator[Any]:
        while batch := await self._mailbox.get():
            is_intact = await self._travel()
            if not is_intact:
                return
            self._machine.was_admitted = True
            for message in batch:
                yield message
        if self._mailbox.reason:
            raise Refused(self._mailbox.reason)

    async def close(self) -> None:
        self._service.detach(self._mailbox)

    async def _travel(self) -> bool:
        """Waits for a frame to reach the other end, and returns whether the stream still works."""
        await self._machine.wait_until_awake()
        await asyncio.sleep(self._world.delay_s())
        is_connected = self._world.is_connected(self._machine.peer, None)
        return is_connected and self._service is self._world.service


class SimServiceClient:
    """Calls the process of the service that is running at the moment."""

    def __init__(self, world: World) -> None:
        self._world = world

    async def attend(self, hello: Hello) -> _ServiceStream:
        await asyncio.sleep(self._world.delay_s())
        service = self._world.service
        if self._world.serves_other_run:
            raise ManifestMismatch("this run", "another one", what="the run served at the address")
        if service is None or not self._world.is_connected(hello.peer, None):
            raise Unreachable("the averaging service does not answer")
        try:
            with suppress(NotAdmitted):
                return await self._open(service, hello)
            joining = service.join(
                hello.peer, hello.role, hello.process, hello.name, INVITE_ID, INVITE_USES
            )
            await self.call(service, joining)
            return await self._open(service, hello)
        except DuplicateProcess as error:
            raise Unreachable(str(error)) from None

    async def restore(self, lines: Sequence[bytes]) -> int:
        await asyncio.sleep(self._world.delay_s())
        if self._world.service is None:
            raise Unreachable("the averaging service does not answer")
        try:
            return await self._world.service.restore(lines)
        except Crash:
            self._world.crash_service()
            raise Unreachable("the averaging service broke off") from None

    async def call(self, service: Service, request: Coroutine[Any, Any, T]) -> T:
        """Returns the result of a request, which breaks off if the service crashes."""
        answer = asyncio.create_task(request)
        while True:
            await asyncio.wait([answer], timeout=CRASH_POLL_S)
            if answer.done():
                return answer.result()
            if service is not self._world.service:
                answer.cancel()
                raise Unreachable("the averaging service broke off")

    async def _open(self, service: Service, hello: Hello) -> _ServiceStream:
        mailbox = await self.call(service, service.attend(hello))
        return _ServiceStream(self._world, service, mailbox)
