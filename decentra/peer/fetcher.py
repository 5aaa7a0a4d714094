"""Gets the updates and weights that pending changes need, from memory, disk or other peers."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from decentra.fragments.vectors import FLOAT_BYTES
from decentra.gossip.exchange import RETRY_S, Exchange
from decentra.gossip.messages import FetchRequest
from decentra.ids import Digest, FragmentId
from decentra.peer.log_follower import Backlog, LogFollower
from decentra.peer.ports import Ports
from decentra.peer.subscriptions import UpdateSubscriptions
from decentra.peer.tasks import TRANSIENT_ERRORS, Signal, describe_error, loop_time
from decentra.peer.update_cache import UpdateCache
from decentra.peer.view import RunView
from decentra.peer.weight_table import WeightTable
from decentra.runtime.system import EventSink
from decentra.storage.replica_state import PendingChange

MAX_CONCURRENT_FETCHES = 3
REDUCER_TIMEOUT_S = 2.0  # after this, a committed update is requested from other peers


@dataclass(frozen=True)
class ReadyChange:
    """A pending change with its payload: the update's packet, or the complete weights."""

    change: PendingChange
    payload: bytes


@dataclass(frozen=True)
class PayloadSources:
    """The places where a payload can be, each tried before the more expensive ones."""

    cache: UpdateCache
    weights: WeightTable
    subscriptions: UpdateSubscriptions
    exchange: Exchange
    view: RunView
    ports: Ports

    def cached(self, change: PendingChange) -> bytes | None:
        """Returns the change's update if it is in memory."""
        if change.update is None:
            return None
        return self.cache.find(change.fragment, change.update)

    async def get(self, change: PendingChange, *, is_newest: bool) -> bytes:
        """Returns a change's payload.

        Args:
            change: The pending change.
            is_newest: It is the newest one in the log, so its reducer may still be sending it.

        Raises:
            Unreachable: No peer gave it.
        """
        if change.update is None:
            return await self._get_weights(change)
        if is_newest:
            await self._wait_for_reducer(change.fragment, change.update)
        packet = self.cached(change)
        if packet is None:
            packet = await self.ports.compute(self.ports.blobs.read, change.update)
        if packet is not None:
            return packet
        # A silent stream may be dead. A busy one stays, or a slow link would never finish.
        if is_newest and not self.exchange.incoming_digests:
            self.subscriptions.drop_all()
        return await self._download(FetchRequest(change.update), change.fragment_state.num_bytes)

    async def _download(self, request: FetchRequest, max_bytes: int) -> bytes:
        is_wary = not self.view.is_current
        return await self.exchange.fetch(request, max_bytes, self.view.sources(), is_wary=is_wary)

    async def _wait_for_reducer(self, fragment: FragmentId, update: Digest) -> None:
        """Waits for an update to reach the cache, and keeps waiting while it is arriving."""
        deadline = loop_time() + REDUCER_TIMEOUT_S
        while self.cache.find(fragment, update) is None:
            try:
                async with asyncio.timeout_at(deadline):
                    await self.cache.arrived.next().wait()
            except TimeoutError:
                if update not in self.exchange.incoming_digests:
                    return
                deadline += REDUCER_TIMEOUT_S

    async def _get_weights(self, change: PendingChange) -> bytes:
        digest = change.fragment_state.weights
        local = await self.weights.read(change.fragment, digest)
        if local is not None:
            return local
        num_bytes = FLOAT_BYTES * self.weights.layout[change.fragment].num_elements
        return await self._download(FetchRequest(digest, change.fragment), num_bytes)


class Fetcher:
    """Fetches payloads in the background, for a few fragments at a time.

    Attributes:
        changed: Is set when a payload may have become available.
    """

    def __init__(
        self, sources: PayloadSources, follower: LogFollower, backlog: Backlog, events: EventSink
    ) -> None:
        self.changed = Signal(sources.cache.arrived)
        self._sources = sources
        self._follower = follower
        self._backlog = backlog
        self._events = events
        self._tasks: dict[FragmentId, asyncio.Task[None]] = {}
        self._fetched: dict[FragmentId, ReadyChange] = {}

    def collect(self) -> list[ReadyChange]:
        """Returns the next changes whose payloads are here, and starts to fetch the others."""
        ready = []
        now = loop_time()
        for change in self._backlog.next_changes():
            fragment = change.fragment
            self._backlog.note_waiting(fragment, now)
            payload = self._payload_of(change)
            if payload is not None:
                ready.append(ReadyChange(change, payload))
            elif fragment not in self._tasks and len(self._tasks) < MAX_CONCURRENT_FETCHES:
                self._tasks[fragment] = asyncio.create_task(self._fetch(change))
        return ready

    def needs_download(self, change: PendingChange) -> bool:
        """Returns whether a change's payload is neither on disk nor in the cache."""
        return not change.is_stored and self._sources.cached(change) is None

    def has_started(self, fragment: FragmentId) -> bool:
        """Returns whether a payload for a fragment is being fetched, or waits to be applied."""
        return fragment in self._tasks or fragment in self._fetched

    def discard(self, fragment: FragmentId) -> None:
        """Drops a fragment's payload, after it was applied or turned out to be unreadable."""
        self._fetched.pop(fragment, None)

    def cancel(self) -> None:
        """Cancels all fetches."""
        for task in self._tasks.values():
            task.cancel()

    def _payload_of(self, change: PendingChange) -> bytes | None:
        fetched = self._fetched.get(change.fragment)
        if fetched is not None and fetched.change == change:
            return fetched.payload
        return self._sources.cached(change)

    async def _fetch(self, change: PendingChange) -> None:
        fragment = change.fragment
        try:
            is_newest = change.fragment_state == self._follower.fragment_states[fragment]
            payload = await self._sources.get(change, is_newest=is_newest)
            self._fetched[fragment] = ReadyChange(change, payload)
        except TRANSIENT_ERRORS as error:
            # A missing update is no failure yet, since the complete weights replace it.
            event = "operation-failed" if change.update is None else "updates-late"
            self._events.emit(event, what=f"fetching {fragment}", reason=describe_error(error))
            self._backlog.skip_to_newest(fragment)
            await asyncio.sleep(RETRY_S)
        finally:
            del self._tasks[fragment]
            self.changed.set()
