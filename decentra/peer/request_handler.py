"""This peer's answers to the requests of other peers. `gossip.exchange` has the framing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from decentra.compression.packet import max_packet_bytes
from decentra.config import Manifest
from decentra.errors import Refused
from decentra.gossip.messages import DeltaHeader, FetchRequest, LogRequest, Subscribe, UpdatePacket
from decentra.ids import STATISTICS, Buffer, FragmentId, PeerId, is_trained, module_of_fragment
from decentra.outer.step import EXACT_CODEC
from decentra.peer.ports import Ports
from decentra.peer.reducer import Reducer
from decentra.peer.tasks import loop_time
from decentra.peer.update_cache import UpdateCache
from decentra.peer.view import RunView
from decentra.peer.weight_table import WeightTable
from decentra.protocol.messages import Role


class RequestHandler:
    """Implements `LocalPeer`, which the exchange calls for each request.

    Args:
        manifest: The run's rules.
        view: Says who may send what.
        weights: Are served to peers that lack them.
        cache: Holds the updates for subscribers, and gets those from subscriptions.
        reducer: Gets the deltas.
        ports: The disk, the worker and the events.
        answer_about_log: Answers the requests of gossip.
    """

    def __init__(
        self,
        *,
        manifest: Manifest,
        view: RunView,
        weights: WeightTable,
        cache: UpdateCache,
        reducer: Reducer,
        ports: Ports,
        answer_about_log: Callable[[PeerId, LogRequest], Awaitable[Sequence[bytes]]],
    ) -> None:
        self._answer_about_log = answer_about_log
        self._manifest = manifest
        self._view = view
        self._weights = weights
        self._cache = cache
        self._reducer = reducer
        self._ports = ports
        self._max_bytes: dict[FragmentId, int] = {}

    def max_bytes(self, fragment: FragmentId) -> int:
        """Returns the size of a fragment's largest packet, or 0 if this peer lacks the fragment."""
        if fragment not in self._weights:
            return 0
        if fragment not in self._max_bytes:
            densest = EXACT_CODEC if fragment.startswith(STATISTICS) else "int8"
            codecs = (self._manifest.codec_name, self._manifest.codec.updates or densest, densest)
            layout = self._weights.layout[fragment]
            self._max_bytes[fragment] = max(max_packet_bytes(layout, codec) for codec in codecs)
        return self._max_bytes[fragment]

    def check_sender(self, sender: PeerId, fragment: FragmentId) -> None:
        """Raises `Refused` unless the sender may send deltas of the fragment."""
        peer = self._view.peer(sender)
        if peer.role is not Role.TRAINER or not peer.is_live:
            raise Refused("only trainers that are present in the run send deltas")
        # If experts can move, a delta may be older than the move, so its owner is not checked.
        if not self._manifest.placement.has_fixed_shares or fragment not in self._weights:
            return
        if not is_trained(module_of_fragment(fragment), peer.experts):
            raise Refused(f"only the owners of {fragment} send deltas of it")

    def accept_delta(self, sender: PeerId, header: DeltaHeader, packet: bytes, /) -> None:
        """Keeps a delta for the next merge. Raises `Refused` if this peer lacks its fragment."""
        if header.fragment not in self._weights:
            raise Refused(f"this peer does not have {header.fragment}")
        self._reducer.receive(sender, header, packet, loop_time())

    async def wait_for_updates(
        self, subscription: Subscribe, after: int
    ) -> tuple[int, Sequence[UpdatePacket]]:
        """Waits for the next updates for a subscriber, see `UpdateCache.wait_for_new`."""
        return await self._cache.wait_for_new(subscription, after)

    def store_updates(self, updates: Sequence[UpdatePacket]) -> None:
        """Keeps updates that arrived on a subscription."""
        self._cache.add(updates)

    async def read_file(self, request: FetchRequest) -> Buffer | None:
        """Returns the requested weights or file, or None if this peer does not have them."""
        return await self._weights.read(request.fragment, request.digest)

    async def answer_about_log(self, caller: PeerId, request: LogRequest) -> Sequence[bytes]:
        """Returns the bodies of the reply, see `LogGossip.answer`."""
        return await self._answer_about_log(caller, request)
