"""A peer's stream to the averaging service, and what that said last. It comes back by itself;
what is said meanwhile is lost, since it is asked again.
"""

from __future__ import annotations

import asyncio
import math
import random
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol

from decentra.errors import (
    DecentraError,
    Expired,
    LogBehind,
    Refused,
    Revoked,
    RunOver,
    Unreachable,
)
from decentra.ids import FragmentId, PeerId, is_trained, module_of_fragment
from decentra.protocol.messages import Hello, PeerMessage, PeerView, Plan, Role, SwarmView
from decentra.runtime.system import Events, backoff

# no longer: a service that starts again waits for peers a moment only
FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 8.0
GOODBYE_S = 2.0
MAX_TOGETHER = 64  # messages in a frame, which has a limit
NUM_SOURCES = 8  # peers that are asked for something, beside storage peers


class ServiceStream(Protocol):
    """One open stream."""

    async def send(self, *messages: PeerMessage) -> None: ...
    def messages(self) -> AsyncIterator[Any]:
        """log.Head, log.SignedEntries, and the service's messages of events.py. Raises Unreachable,
        Refused, IntegrityError, and LogBehind, see ``restore``.
        """
        ...

    async def close(self) -> None: ...


class AveragingService(Protocol):
    async def attend(self, hello: Hello) -> ServiceStream:
        """Raises Unreachable and Refused."""
        ...

    async def restore(self, lines: Sequence[bytes]) -> int:
        """Give lines of the log to a service that has an older copy. Returns the number of its
        newest entry then.
        """
        ...


class Signal:
    """Wakes all tasks that wait for a change, and those that wait for the signal ``also``."""

    def __init__(self, also: Signal | None = None) -> None:
        self._also = also
        self._event: asyncio.Event | None = None
        self._timer: asyncio.Handle | None = None
        self._due_at = math.inf

    def set(self) -> None:
        event, self._event = self._event, None
        for one in (event, self._also):
            if one is not None:
                one.set()

    def set_at(self, due_at: float) -> None:
        """At this time of the loop, or before: tasks that still have to wait then ask again."""
        if due_at < self._due_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._due_at = (
                asyncio.get_running_loop().call_at(due_at, self._ring),
                due_at,
            )

    def _ring(self) -> None:
        self._due_at = math.inf
        self.set()

    def next(self) -> asyncio.Event:
        """Taken before looking at the state, so that no change after that is missed."""
        self._event = self._event or asyncio.Event()
        return self._event


class ServiceSession:
    """``hello``: as it is now. ``hear``: gets each message before it counts. ``lines``: gives those
    that this peer has of the log after a number.

    ``signal`` is set after each message, and when the stream begins or ends. ``for_merging`` is set
    with it, and when a delta or update comes.
    """

    def __init__(
        self,
        me: PeerId,
        service: AveragingService,
        events: Events,
        hello: Callable[[], Hello],
        hear: Callable[[Any], None],
        lines: Callable[[int], Awaitable[Sequence[bytes]]],
        *,
        was_welcome: bool = False,
    ) -> None:
        """``was_welcome``: an earlier process of this peer was let in, so another service at the
        address is something that passes.
        """
        self.me, self._service, self._events, self._hello, self._hear, self._lines = (
            me,
            service,
            events,
            hello,
            hear,
            lines,
        )
        self.for_merging = Signal()
        # ``swarm``: without its peers
        self.signal, self.plan, self.swarm = Signal(self.for_merging), Plan(), SwarmView()
        self.peers: dict[PeerId, PeerView] = {}
        self._outbox: asyncio.Queue[PeerMessage] = asyncio.Queue()
        self.is_open, self._is_welcome, self._was_welcome = False, False, was_welcome

    async def run(self) -> None:
        """Until it is cancelled. Raises Revoked and RunOver; whatever else keeps this peer out
        ends it only before it was let in.
        """
        jitter = random.Random(self.me)
        pauses = backoff(FIRST_PAUSE_S, MAX_PAUSE_S, jitter)
        while True:
            try:
                session = await self._service.attend(self._hello())
                self._events.emit("service-connected")
                pauses = backoff(FIRST_PAUSE_S, MAX_PAUSE_S, jitter)
                await self._listen(session)
                reason = "the service closed the stream"
            except Unreachable as error:
                reason = str(error)
            except LogBehind as error:
                if await self._give_lines(error.number):
                    continue
                reason = f"{error}; waits for a peer that has the next entries"
            except DecentraError as error:
                is_passing = self._is_welcome or (
                    self._was_welcome
                    and (isinstance(error, Expired) or not isinstance(error, Refused))
                )
                if isinstance(error, Revoked | RunOver) or not is_passing:
                    raise
                reason = str(error)
            finally:
                self.is_open = False
                self.signal.set()
            pause_s = next(pauses)
            self._events.emit("service-away", reason=reason, retry_s=round(pause_s, 1))
            await asyncio.sleep(pause_s)

    async def _give_lines(self, number: int) -> bool:
        """To a service whose log ends there. False where this did not help."""
        try:
            lines = await self._lines(number)
            return bool(lines) and await self._service.restore(lines) > number
        except (DecentraError, OSError):
            return False

    def say(self, message: PeerMessage) -> None:
        """The message is dropped while no stream is open."""
        if self.is_open:
            self._outbox.put_nowait(message)

    async def say_last(self) -> None:
        """Let the goodbye leave, for at most two seconds."""
        if self.is_open:
            with suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_S):
                    await self._outbox.join()

    async def _listen(self, session: ServiceStream) -> None:
        self._outbox, self.is_open = asyncio.Queue(), True
        self.signal.set()
        sending = asyncio.create_task(self._send(session, self._outbox))
        try:
            async for message in session.messages():
                self._is_welcome = True
                self._hear(message)
                if isinstance(message, Plan):
                    self.plan = message
                elif isinstance(message, SwarmView):
                    self.peers = self.peers if message.is_change else {}
                    self.peers |= {one.peer: one for one in message.peers}
                    for peer in message.gone:
                        self.peers.pop(peer, None)
                    self.swarm = replace(
                        message,
                        peers=(),
                        gone=(),
                        revoked=message.revoked or self.swarm.revoked,
                        shares=message.shares or self.swarm.shares,
                    )
                self.signal.set()
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            await session.close()

    async def _send(self, session: ServiceStream, outbox: asyncio.Queue[PeerMessage]) -> None:
        while True:
            messages = [await outbox.get()]
            while not outbox.empty() and len(messages) < MAX_TOGETHER:
                messages.append(outbox.get_nowait())
            await session.send(*messages)
            for _ in messages:
                outbox.task_done()

    # ------------------------------------------------------------ the peers

    def peer(self, peer: PeerId) -> PeerView:
        return self.peers.get(peer) or PeerView(peer, "", Role.OBSERVER, False)

    def trainers(self, fragment: FragmentId, among: Sequence[PeerId] = ()) -> list[PeerId]:
        """Present peers that train a fragment and have its weights. ``among`` limits the search
        unless it is empty.
        """
        module, found = (
            module_of_fragment(fragment),
            map(self.peer, among) if among else self.peers.values(),
        )
        return [
            m.peer
            for m in found
            if m.is_live and m.position and m.role is Role.TRAINER and is_trained(module, m.experts)
        ]

    def sources(self) -> Sequence[PeerId]:
        """Storage peers, and a few other peers, not the same ones for all. The host serves on when the
        run is over.
        """
        here = [
            m
            for m in self.peers.values()
            if (m.is_live or (self.swarm.is_over and m.peer == self.swarm.host))
            and m.peer != self.me
        ]
        others = [m.peer for m in here if m.position and m.role is not Role.STORAGE]
        first = zlib.crc32(self.me.encode()) % max(1, len(others))
        return [m.peer for m in here if m.role is Role.STORAGE] + (others[first:] + others[:first])[
            :NUM_SOURCES
        ]
