"""Downloads the data that a peer needs to catch up with the global model.

The host announces each update by its hash only. The peer queues the outstanding work in a
`Backlog`, which has one FIFO queue per fragment. A queue item, called a change, refers to either an
update or the fragment's full weights.

This module prefetches the bytes (the payload) for the head of each queue, with limits on
concurrency and memory. It tries the local disk first, computes initial weights where it can,
and otherwise downloads from other peers or the host. Failed fetches are retried, and an unavailable
update is replaced by a download of the full weights.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.errors import Refused, describe_error
from decentra.ids import Digest, FragmentId
from decentra.peer.network.links import Links
from decentra.peer.tasks import TRANSIENT_ERRORS, Signal, loop_time
from decentra.peer.view import RunView
from decentra.peer.weights.backlog import Backlog
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import timing
from decentra.protocol.messages import NO_PEER
from decentra.protocol.requests import GetBlob
from decentra.runtime.system import EventSink
from decentra.storage.replica_state import PendingChange

MAX_FETCHES = 8
# No new fetch starts while this many bytes are downloading or waiting to be applied.
MAX_FETCHED_BYTES = 64 << 20


@dataclass(frozen=True)
class ReadyChange:
    """A pending change with its payload: the encoded update, or the full weights."""

    change: PendingChange
    payload: bytes


class Fetcher:
    """Fetches payloads in the background, for a few fragments at a time.

    Attributes:
        changed: A signal that is set when a fetch finishes.
    """

    def __init__(
        self, view: RunView, backlog: Backlog, weights: WeightTable, links: Links, events: EventSink
    ) -> None:
        self.changed = Signal()
        self._view = view
        self._backlog = backlog
        self._weights = weights
        self._links = links
        self._events = events
        self._fetching: dict[FragmentId, PendingChange] = {}
        self._fetched: dict[FragmentId, ReadyChange] = {}
        self._num_failures = Counter[FragmentId]()  # fragments with failures are fetched last
        self._failed: dict[FragmentId, Digest] = {}  # weights that no source could provide

    def collect(self, tasks: asyncio.TaskGroup) -> list[ReadyChange]:
        """Starts new fetches, and returns the changes whose payloads have arrived."""
        self._start_fetches(tasks)
        return sorted(self._fetched.values(), key=lambda ready: self._fetch_priority(ready.change))

    async def prefetch(self, tasks: asyncio.TaskGroup) -> bool:
        """Starts more fetches while earlier payloads are being applied.

        Always returns False, which makes `tasks.run_steps` sleep until the next fetch finishes.
        """
        if self._fetched:
            self._start_fetches(tasks)
        return False

    def get_payload(self, request: GetBlob) -> bytes | None:
        """Returns the requested payload if it has been fetched but not yet applied."""
        fetched = self._fetched.get(request.fragment)
        if fetched is None or fetched.change.digest != request.digest:
            return None
        return fetched.payload

    def can_compute(self, change: PendingChange) -> bool:
        """Returns whether a change's payload is initial weights that this peer can compute."""
        rules = self._view.state.rules.weights
        is_initial = change.digest == rules.initial[change.fragment]
        return is_initial and rules.are_initial_computed

    def has_started(self, fragment: FragmentId) -> bool:
        """Returns whether a payload for a fragment is being fetched, or waits to be applied."""
        return fragment in self._fetching or fragment in self._fetched

    def stuck_fragments(self) -> list[FragmentId]:
        """Returns the fragments whose latest weights no source has been able to provide."""
        fragments = []
        for fragment, digest in sorted(self._failed.items()):
            if any(change.digest == digest for change in self._backlog.queued(fragment)):
                fragments.append(fragment)
        return fragments

    @property
    def progress_bytes(self) -> int:
        """The number of bytes downloaded so far, excluding excessive retransmissions."""
        return self._links.downloader.progress_bytes

    def discard(self, fragment: FragmentId) -> None:
        """Drops a fragment's payload, after it was applied or turned out to be unreadable."""
        del self._num_failures[fragment]
        self._fetched.pop(fragment, None)

    def _start_fetches(self, tasks: asyncio.TaskGroup) -> None:
        for fragment, ready in list(self._fetched.items()):
            if not self._backlog.is_next(ready.change):
                self.discard(fragment)
        for change in sorted(self._backlog.next_changes(), key=self._fetch_priority):
            if self.has_started(change.fragment):
                continue
            if not self._has_capacity():
                return
            self._fetching[change.fragment] = change
            tasks.create_task(self._fetch(change))

    def _fetch_priority(self, change: PendingChange) -> tuple[int, int, FragmentId]:
        """Returns the sort key that determines the fetch order.

        Peers download from each other. Because they all use the same order, a source usually has a
        payload by the time it is requested.
        """
        return self._num_failures[change.fragment], change.fragment_state.entry, change.fragment

    def _has_capacity(self) -> bool:
        num_bytes = sum(map(self._payload_bytes, self._fetching.values()))
        num_bytes += sum(len(ready.payload) for ready in self._fetched.values())
        return len(self._fetching) < MAX_FETCHES and num_bytes < MAX_FETCHED_BYTES

    def _payload_bytes(self, change: PendingChange) -> int:
        if change.update is not None:
            return change.fragment_state.num_bytes
        return FLOAT_BYTES * self._weights.layout[change.fragment].num_elements

    async def _fetch(self, change: PendingChange) -> None:
        fragment = change.fragment
        downloader = self._links.downloader
        earlier_bytes = downloader.get_progress_bytes(fragment, change.digest)
        started_at = loop_time()
        try:
            self._fetched[fragment] = ReadyChange(change, await self._get(change))
            self._failed.pop(fragment, None)
        except TRANSIENT_ERRORS as error:
            self._num_failures[fragment] += 1
            num_bytes = downloader.get_progress_bytes(fragment, change.digest) - earlier_bytes
            bytes_per_s = num_bytes / (loop_time() - started_at + timing.RETRY_S)
            await self._handle_failure(change, error, is_slow=bytes_per_s < timing.MIN_BYTES_PER_S)
            await asyncio.sleep(timing.RETRY_S)
        finally:
            del self._fetching[fragment]
            self.changed.set()

    async def _get(self, change: PendingChange) -> bytes:
        payload = await self._weights.read(change.fragment, change.digest)
        if payload is None and self.can_compute(change):
            payload = await self._weights.compute_initial(change.fragment, change.digest)
        if payload is not None:
            return payload
        state = change.fragment_state
        request = GetBlob(change.digest, change.fragment, entry=state.entry)
        origin = NO_PEER if change.update is None else state.reducer
        return await self._links.download(request, self._payload_bytes(change), origin)

    async def _handle_failure(
        self, change: PendingChange, error: BaseException, *, is_slow: bool
    ) -> None:
        # A missing update is not reported as a failure, because full weights can replace it.
        event = "operation-failed" if change.update is None else "updates-late"
        self._events.emit(event, what=f"fetching {change.fragment}", reason=describe_error(error))
        if change.update is None:
            self._failed[change.fragment] = change.digest
        view = self._view
        if isinstance(error, Refused) or (view.is_host and is_slow):
            self._backlog.skip_to_newest(change.fragment)
        elif not view.is_current and is_slow:
            await self._try_newest_weights(change)

    async def _try_newest_weights(self, failed: PendingChange) -> None:
        """Tries to download the latest full weights from other peers while the host is offline.

        If no peer provides them, the updates stay pending.
        """
        fragment = failed.fragment
        newest = self._backlog.newest_change(fragment)
        if newest == failed:
            return
        request = GetBlob(newest.digest, fragment)
        sources = self._view.other_sources()
        self._fetching[fragment] = newest
        with suppress(*TRANSIENT_ERRORS):
            payload = await self._links.downloader.download(
                request, self._payload_bytes(newest), sources
            )
            if newest == self._backlog.newest_change(fragment):
                self._backlog.skip_to_newest(fragment)
                self._fetched[fragment] = ReadyChange(newest, payload)
