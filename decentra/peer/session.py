"""A peer's stream to the averaging service, which reconnects by itself.

Messages that are sent while no stream is open are dropped. The service sends its whole state on
each new stream, and the peer then repeats whatever that state still asks for.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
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
from decentra.ids import PeerId
from decentra.peer.tasks import Signal
from decentra.peer.view import RunView
from decentra.protocol.messages import Hello, PeerMessage, Plan, SwarmView
from decentra.runtime.system import EventSink, backoff

FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 8.0  # short, because a restarted service waits only a moment for its peers
FLUSH_TIMEOUT_S = 2.0
MAX_MESSAGES_PER_FRAME = 64  # the size of a frame is limited


class ServiceStream(Protocol):
    """One open stream to the averaging service."""

    async def send(self, *messages: PeerMessage) -> None:
        """Sends the messages in one frame."""
        ...

    def messages(self) -> AsyncIterator[Any]:
        """Yields `log.Head`, `log.SignedEntries` and the service's messages.

        Raises:
            Unreachable: The stream broke.
            Refused: The service does not accept this peer.
            IntegrityError: A signature is wrong.
            LogBehind: The service has an older log, see `AveragingService.restore`.
        """
        ...

    async def close(self) -> None:
        """Ends the stream."""
        ...


class AveragingService(Protocol):
    """The calls that a peer makes to the averaging service."""

    async def attend(self, hello: Hello) -> ServiceStream:
        """Opens a stream. Raises `Unreachable` or `Refused`."""
        ...

    async def restore(self, signed_entries: Sequence[bytes]) -> int:
        """Gives signed entries to a service with an older log, and returns its newest number."""
        ...


class ServiceSession:
    """Keeps a stream to the service open, and keeps `view` up to date.

    Args:
        me: This peer's id.
        service: Opens the streams.
        events: Gets an event when the service comes and goes.
        make_hello: Returns the first message for a new stream.
        dispatch: Receives each message of the service, before `view` shows it.
        read_entries: Returns this peer's signed log entries after a number.
        was_admitted: An earlier process of this peer took part in the run. Another service at
            the run's address is then taken for a temporary fault.

    Attributes:
        view: What the service last said.
        changed: Is set after each message, and when a stream begins or ends.
        has_failed: An attempt to reach the service has failed in this process.
    """

    def __init__(
        self,
        me: PeerId,
        service: AveragingService,
        events: EventSink,
        make_hello: Callable[[], Hello],
        dispatch: Callable[[Any], None],
        read_entries: Callable[[int], Awaitable[Sequence[bytes]]],
        *,
        was_admitted: bool = False,
    ) -> None:
        self.view = RunView(me)
        self.changed = Signal()
        self.has_failed = False
        self._service = service
        self._events = events
        self._make_hello = make_hello
        self._dispatch = dispatch
        self._read_entries = read_entries
        self._was_admitted = was_admitted
        self._has_been_answered = False
        self._is_reopening = False
        self._outbox: asyncio.Queue[PeerMessage] | None = None  # None without an open stream

    @property
    def is_open(self) -> bool:
        return self._outbox is not None

    @property
    def expects_entries(self) -> bool:
        """Whether a stream is open or about to be, so that gossip has to leave the log alone.

        The service has the first word. It also has it once gossip has spoilt an attempt, because
        in a busy run gossip would spoil every one.
        """
        return self.is_open or not self.has_failed or self._is_reopening

    def send(self, message: PeerMessage) -> None:
        """Queues a message for the service, or drops it if no stream is open."""
        if self._outbox is not None:
            self._outbox.put_nowait(message)

    async def flush(self) -> None:
        """Waits a moment for the queued messages to leave."""
        if self._outbox is None:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                await self._outbox.join()

    async def run(self) -> None:
        """Connects and reconnects until the task is cancelled.

        Raises:
            Revoked: The organiser revoked this peer.
            RunOver: The run has ended.
            DecentraError: Something else keeps out a peer that the run has never let in.
        """
        jitter = random.Random(self.view.me)
        pauses_s = backoff(FIRST_PAUSE_S, MAX_PAUSE_S, jitter)
        while True:
            try:
                stream = await self._attend()
                self._events.emit("service-connected")
                pauses_s = backoff(FIRST_PAUSE_S, MAX_PAUSE_S, jitter)
                await self._use(stream)
                reason = "the service closed the stream"
            except LogBehind as error:
                has_helped = await self._restore_log(error.number)
                if has_helped:
                    continue
                reason = f"{error}; waits for a peer that has the next entries"
            except DecentraError as error:
                if not self._is_temporary(error):
                    raise
                reason = str(error)
            self.has_failed = True
            pause_s = next(pauses_s)
            self._events.emit("service-away", reason=reason, retry_s=round(pause_s, 1))
            await asyncio.sleep(pause_s)

    async def _attend(self) -> ServiceStream:
        """Opens a stream whose first entries fit, although gossip may move the log meanwhile."""
        try:
            while True:
                hello = self._make_hello()
                stream = await self._service.attend(hello)
                current = self._make_hello()
                if (current.position, current.entry_hash) == (hello.position, hello.entry_hash):
                    return stream
                self._is_reopening = True
                await stream.close()
        finally:
            self._is_reopening = False

    def _is_temporary(self, error: DecentraError) -> bool:
        if isinstance(error, Unreachable):
            return True
        if isinstance(error, Revoked | RunOver):
            return False
        if self._has_been_answered:
            return True
        is_final_refusal = isinstance(error, Refused) and not isinstance(error, Expired)
        return self._was_admitted and not is_final_refusal

    async def _restore_log(self, number: int) -> bool:
        """Sends the entries after `number` to the service, and returns whether its log grew."""
        try:
            entries = await self._read_entries(number)
            if not entries:
                return False
            return await self._service.restore(entries) > number
        except (DecentraError, OSError):
            return False

    async def _use(self, stream: ServiceStream) -> None:
        """Sends and receives on a stream until it ends."""
        self._outbox = asyncio.Queue()
        self.view.is_current = True
        self.changed.set()
        sending = asyncio.create_task(_send_queued(self._outbox, stream))
        try:
            async for message in stream.messages():
                self._has_been_answered = True
                self._dispatch(message)
                if isinstance(message, Plan | SwarmView):
                    self.view.update(message)
                self.changed.set()
        finally:
            self._outbox = None
            self.view.is_current = False
            self.changed.set()
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            await stream.close()


async def _send_queued(outbox: asyncio.Queue[PeerMessage], stream: ServiceStream) -> None:
    while True:
        messages = [await outbox.get()]
        while not outbox.empty() and len(messages) < MAX_MESSAGES_PER_FRAME:
            messages.append(outbox.get_nowait())
        await stream.send(*messages)
        for _ in messages:
            outbox.task_done()
