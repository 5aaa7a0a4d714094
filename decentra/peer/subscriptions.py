"""The streams on which reducers send this peer their updates, as soon as they have made them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from decentra.errors import DecentraError
from decentra.gossip.exchange import RETRY_S, Exchange
from decentra.gossip.messages import Subscribe
from decentra.ids import Digest, FragmentId, PeerId, short
from decentra.peer.tasks import Signal
from decentra.peer.update_cache import UpdateCache
from decentra.peer.view import RunView
from decentra.peer.weight_table import WeightTable
from decentra.protocol.addresses import is_hidden
from decentra.protocol.messages import Assignment
from decentra.runtime.system import EventSink

FIRST_DETOUR_S = 30.0
MAX_DETOUR_S = 3600.0


@dataclass(frozen=True)
class _Subscription:
    fragments: frozenset[FragmentId]
    task: asyncio.Task[None]


class UpdateSubscriptions:
    """Keeps one stream open to each reducer. The updates that arrive go into the cache.

    Attributes:
        dropped: Is set when the streams were closed, so that `refresh` is called again.
    """

    def __init__(
        self,
        view: RunView,
        weights: WeightTable,
        cache: UpdateCache,
        exchange: Exchange,
        events: EventSink,
    ) -> None:
        self.dropped = Signal()
        self._view = view
        self._weights = weights
        self._cache = cache
        self._exchange = exchange
        self._events = events
        self._open: dict[PeerId, _Subscription] = {}
        # The assignments and the number of fragments with weights at the last refresh.
        self._refreshed_for: tuple[tuple[Assignment, ...], int] = ((), 0)

    def refresh(self) -> None:
        """Opens and closes streams to match the plan and the fragments that this peer has."""
        situation = (self._view.plan.assignments, len(self._weights))
        if self._open and situation == self._refreshed_for:
            return
        self._refreshed_for = situation

        wanted = self._wanted()
        for reducer, subscription in list(self._open.items()):
            if subscription.fragments != wanted.get(reducer, {}).keys():
                subscription.task.cancel()
                del self._open[reducer]
        for reducer, known in wanted.items():
            if reducer not in self._open:
                task = asyncio.create_task(self._receive(reducer, Subscribe(tuple(known.items()))))
                self._open[reducer] = _Subscription(frozenset(known), task)

    def drop_all(self) -> None:
        """Closes all streams. The next `refresh` opens them again from what is missing then."""
        for subscription in self._open.values():
            subscription.task.cancel()
        self._open.clear()
        self.dropped.set()

    def _wanted(self) -> dict[PeerId, dict[FragmentId, Digest]]:
        """Returns each reducer's fragments, with the newest weights or update that are here."""
        wanted: dict[PeerId, dict[FragmentId, Digest]] = {}
        for assignment in self._view.plan.assignments:
            fragment = assignment.fragment
            if assignment.reducer == self._view.me or fragment not in self._weights:
                continue
            weights = self._weights[fragment].digest
            update = self._cache.newest(fragment, weights)
            known = weights if update is None else update.digest
            wanted.setdefault(assignment.reducer, {})[fragment] = known
        return wanted

    async def _receive(self, reducer: PeerId, request: Subscribe) -> None:
        detour_s = FIRST_DETOUR_S
        while True:
            for source in self._sources(reducer):
                # A hidden storage peer may send through a relay, so the reducer is tried again.
                # The time doubles, so that even a large update arrives in the end.
                deadline_s = None
                if source != reducer and is_hidden(self._view.peer(source).addresses):
                    deadline_s = detour_s
                    detour_s = min(2 * detour_s, MAX_DETOUR_S)
                try:
                    async with asyncio.timeout(deadline_s):
                        await self._exchange.subscribe(source, request)
                except (DecentraError, TimeoutError) as error:
                    self._events.emit("updates-late", peer=short(source), reason=str(error))
            await asyncio.sleep(RETRY_S)

    def _sources(self, reducer: PeerId) -> list[PeerId]:
        """Returns the reducer, then the storage peers, which get every update."""
        storage_peers = self._view.storage_peers()
        if self._view.me in storage_peers:
            return [reducer]  # two storage peers would wait for each other
        return [reducer] + [peer for peer in storage_peers if peer != reducer]
