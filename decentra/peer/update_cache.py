"""The newest updates of all fragments: they come from their reducers as they are made, and from any
peer that has them once the log names them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence

from decentra.errors import DecentraError
from decentra.gossip.exchange import RETRY_S, Exchange
from decentra.gossip.messages import Get, Subscribe, UpdateHeader
from decentra.ids import Digest, FragmentId, PeerId, short
from decentra.peer.ports import Ports
from decentra.peer.session import ServiceSession, Signal
from decentra.protocol import log
from decentra.protocol.messages import Role

# an update that the log names, and of which nothing comes from its reducer, is asked for elsewhere
# after this
LATE_S = 2.0


class UpdateCache:
    """``num_kept``: updates of each fragment that stay in memory."""

    def __init__(
        self, connection: ServiceSession, exchange: Exchange, ports: Ports, num_kept: int
    ) -> None:
        self._connection, self._exchange, self._ports, self._num_kept = (
            connection,
            exchange,
            ports,
            num_kept,
        )
        # numbered in the order in which they came
        self._kept: dict[FragmentId, deque[tuple[int, UpdateHeader]]] = {}
        self._number, self._came = 0, Signal(connection.for_merging)
        self._streams: dict[PeerId, tuple[frozenset[FragmentId], asyncio.Task[None]]] = {}

    # ------------------------------------------------------------ exchange.Local

    def keep(self, updates: Sequence[UpdateHeader], *, is_own: bool = False) -> None:
        """Each becomes the newest of its fragment, which a witness checks. ``is_own``: this peer
        has just made them.

        One that comes a second time keeps its number, and is not passed on: two peers that listen
        to each other would send it back and forth.
        """
        for one in updates:
            kept = self._kept.setdefault(one.fragment, deque(maxlen=self._num_kept))
            if (known := next((pair for pair in kept if pair[1] == one), None)) is not None:
                kept.remove(known)
            self._number += 1
            kept.append((self._number, one) if is_own or known is None else known)
        self._came.set()

    async def new(self, want: Subscribe, after: int) -> tuple[int, Sequence[UpdateHeader]]:
        """As ``exchange.Local.updates``."""
        while True:
            found: list[tuple[int, UpdateHeader]] = []
            for fragment, known in want.fragments:
                kept = self._kept.get(fragment, ())
                newest = kept[-1][0] - 1 if kept else self._number  # the log may not have it yet
                first = after or next(
                    (
                        n - (one.start == known)
                        for n, one in kept
                        if known in (one.start, one.digest)
                    ),
                    newest,
                )
                found += [(number, one) for number, one in kept if number > first]
            if found:
                return max(number for number, _ in found), [
                    one for _, one in sorted(found, key=lambda pair: pair[0])
                ]
            after = after or self._number
            await self._came.next().wait()

    # ------------------------------------------------------------ from reducers

    def follow(self, reducers: Mapping[PeerId, Mapping[FragmentId, Digest]]) -> None:
        """Have the updates of these peers sent here, from these weights on."""
        for peer in list(self._streams):
            if self._streams[peer][0] != reducers.get(peer, {}).keys():
                self._streams.pop(peer)[1].cancel()
        for peer, weights in reducers.items():
            if peer not in self._streams:
                self._streams[peer] = (
                    frozenset(weights),
                    asyncio.create_task(self._listen(peer, Subscribe(tuple(weights.items())))),
                )

    async def _listen(self, reducer: PeerId, want: Subscribe) -> None:
        """To the reducer, or else to a storage peer, which has every update. Storage peers, which would wait
        for each other, to reducers only.
        """
        while True:
            storage_peers = [
                m.peer
                for m in self._connection.peers.values()
                if m.role is Role.STORAGE and m.is_live
            ]
            for source in (
                (reducer,)
                if self._connection.me in storage_peers
                else dict.fromkeys((reducer, *storage_peers))
            ):
                try:
                    await self._exchange.follow(source, want)
                except (DecentraError, TimeoutError) as error:
                    self._ports.events.emit("updates-late", peer=short(source), reason=str(error))
            await asyncio.sleep(RETRY_S)

    @property
    def is_listening(self) -> bool:
        return bool(self._streams)

    # ------------------------------------------------------------ from memory, and from others

    def newest(self, fragment: FragmentId, start: Digest) -> UpdateHeader | None:
        """That leads on from these weights."""
        return next(
            (one for _, one in reversed(self._kept.get(fragment, ())) if one.start == start), None
        )

    def find(self, fragment: FragmentId, update: Digest) -> bytes | None:
        return next(
            (one.packet for _, one in self._kept.get(fragment, ()) if one.digest == update), None
        )

    async def update(
        self, fragment: FragmentId, update: Digest, num_bytes: int, *, is_new: bool
    ) -> bytes:
        """The update that an entry names. ``is_new``: it may be on its way from its reducer. Raises
        Unreachable.
        """
        late_at = asyncio.get_running_loop().time() + LATE_S
        while (found := self.find(fragment, update)) is None and is_new:
            try:
                async with asyncio.timeout_at(late_at):
                    await self._came.next().wait()
            except TimeoutError:
                if update not in self._exchange.coming:
                    break
                late_at += LATE_S
        if found is not None:
            return found
        if (known := await self._ports.compute(self._ports.store.read, update)) is not None:
            return bytes(known)
        if is_new and not self._exchange.coming:  # else a slow line would begin again and again
            # a stream that says nothing may be dead; they begin again with what is missing then
            self.follow({})
            self._connection.signal.set()
        return await self._exchange.fetch(Get(update), num_bytes, self._connection.sources())

    async def weights(self, fragment_state: log.FragmentState, num_bytes: int) -> bytes:
        """Whole weights of a fragment. Raises Unreachable."""
        return await self._exchange.fetch(
            Get(fragment_state.weights, fragment_state.fragment),
            num_bytes,
            self._connection.sources(),
        )
