"""hivemind's DHT protocol with a budget for what other nodes store here, ask for and announce.

Any node may use the DHT, so every sender counts as a stranger. Records that this node publishes
itself are outside of the budget.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import Any

from hivemind.dht import node, protocol
from hivemind.dht.routing import DHTID
from hivemind.dht.storage import DictionaryDHTValue
from hivemind.dht.validation import DHTRecord
from hivemind.p2p import P2PContext, PeerID
from hivemind.proto import dht_pb2

from decentra.errors import Refused
from decentra.gossip.p2p import hivemind_internals
from decentra.gossip.p2p.daemon import Daemon
from decentra.gossip.p2p.guard import CLOCK_SLACK_S, MAX_TTL_S, RecordValidator
from decentra.ids import PeerId
from decentra.protocol import timing
from decentra.runtime.transport.budget import Budget

MAX_RECORDS = 2048  # with `guard.MAX_RECORD_BYTES` each, 4 MB in all
MAX_RECORDS_PER_ADDRESS = 32  # too few to fill a key
MAX_UNFINISHED_STORES = 16
MAX_ROUTES = 1024
# An answer up to this size is always sent. Larger ones share a budget for each time window.
SMALL_ANSWER_BYTES = 8 << 10
ANSWER_WINDOW_S = timing.CALL_S
MAX_ANSWER_BYTES = 2 << 20
MAX_ANSWER_BYTES_PER_PEER = 256 << 10


def node_id_of(peer: PeerId) -> DHTID:
    """Returns the one DHT id that `peer` may have."""
    return DHTID.generate(source=peer)


async def start_dht(daemon: Daemon, validator: RecordValidator, *, is_client: bool) -> Any:
    """Returns a hivemind `DHTNode` that runs on `daemon`.

    Args:
        daemon: Carries the DHT's calls.
        validator: Signs and checks records.
        is_client: Whether the node only queries the DHT, and stores nothing for others.
    """
    dht = await hivemind_internals.create_dht_node(
        DHTNode,
        DHTProtocol,
        p2p=daemon.p2p,
        node_id=node_id_of(daemon.peer_id),  # stable across restarts, so others keep their routes
        client_mode=is_client,
        record_validator=validator,
        # A cached list of records would hide new ones until it expires.
        cache_locally=False,
        cache_nearest=0,
        cache_on_store=False,
        cache_size=1,
        # A search that fails must not fail concurrent searches for the same key.
        reuse_get_requests=False,
    )
    dht.protocol.address_of = daemon.address_of
    return dht


class DHTNode(node.DHTNode):  # type: ignore[misc]
    """Searches for the nodes near a key without downloading the key's records.

    A node answers a search with all records of that key. So a peer that stores its own record would
    get those of all peers from every node that it asks. The id beside the key has the same nearest
    nodes, and no records.
    """

    async def find_nearest_nodes(
        self,
        queries: Collection[DHTID],
        found_callback: Callable[..., Awaitable[None]] | None = None,
        **options: Any,
    ) -> dict[DHTID, Any]:
        async def on_found(query: DHTID, *nodes: Any) -> None:
            if found_callback is not None:
                await found_callback(_beside(query), *nodes)

        nearest = await super().find_nearest_nodes(
            [_beside(query) for query in queries], found_callback=on_found, **options
        )
        return {_beside(query): nodes for query, nodes in nearest.items()}


def _beside(key: DHTID) -> DHTID:
    """Returns the id that differs in the last bit. Applied twice, it returns `key`."""
    return DHTID(key ^ 1)


class DHTProtocol(protocol.DHTProtocol):  # type: ignore[misc]
    """Answers the DHT calls of other nodes within this module's limits.

    It keeps the name of its base class, from which hivemind derives the method names on the wire.

    Attributes:
        address_of: Returns a connected peer's address. Nothing is stored until it is set.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.address_of: Callable[[PeerId], Awaitable[str]] | None = None
        self._records = Budget[tuple[DHTID, bytes]](
            self._forget,
            max_items=MAX_RECORDS,
            max_per_holder=MAX_RECORDS_PER_ADDRESS,
            deadline_s=MAX_TTL_S + CLOCK_SLACK_S,
            grace_s=math.inf,  # a flood must not push out the records that were there before
        )
        self._num_unfinished_stores = 0
        self._answered_bytes = Counter[PeerID]()
        self._window_ends_at_s = 0.0

    async def rpc_ping(
        self, request: dht_pb2.PingRequest, context: P2PContext
    ) -> dht_pb2.PingResponse:
        request.validate = False  # validation would make this node call back and wait
        return await super().rpc_ping(request, context)

    async def rpc_store(
        self, request: dht_pb2.StoreRequest, context: P2PContext
    ) -> dht_pb2.StoreResponse:
        if len(request.keys) > MAX_RECORDS_PER_ADDRESS:
            raise Refused(f"expected at most {MAX_RECORDS_PER_ADDRESS} keys in one request")
        if self.address_of is None or self._num_unfinished_stores >= MAX_UNFINISHED_STORES:
            raise Refused("this node is busy; store the record again later")
        self._num_unfinished_stores += 1
        try:
            address = await self.address_of(PeerId(context.remote_id.to_base58()))
        finally:
            self._num_unfinished_stores -= 1

        response = dht_pb2.StoreResponse(peer=self.node_info)
        fields = (request.keys, request.subkeys, request.values, request.expiration_time)
        for key, subkey, value, expires_at_s in zip(*fields, strict=True):
            records = self._split(DHTRecord(key, subkey, value, expires_at_s))
            response.store_ok.append(self._store_all(records, address))
        await self.rpc_ping(dht_pb2.PingRequest(peer=request.peer), context)
        return response

    async def rpc_find(
        self, request: dht_pb2.FindRequest, context: P2PContext
    ) -> dht_pb2.FindResponse:
        if len(request.keys) > 1:
            raise Refused(f"expected one key in a request, got {len(request.keys)}")
        response = await super().rpc_find(request, context)
        if response.ByteSize() > SMALL_ANSWER_BYTES:
            self._charge_answer(context.remote_id, response.ByteSize())
        return response

    async def update_routing_table(
        self, node_id: DHTID | None, peer_id: PeerID, responded: bool = True
    ) -> None:
        if responded and node_id != node_id_of(PeerId(peer_id.to_base58())):
            return  # with ids of its choice, one peer could fill the table
        await super().update_routing_table(node_id, peer_id, responded)
        table = self.routing_table
        if len(table.uid_to_peer_id) > MAX_ROUTES:
            # Buckets are bounded, but their lists of replacements are not.
            for bucket in table.buckets:
                for replacement_id in list(bucket.replacement_nodes):
                    del table[replacement_id]

    def _validate_dictionary(self, key_bytes: bytes, dictionary: DictionaryDHTValue) -> bool:
        """Removes the invalid records from another node's answer. Returns whether any are left.

        hivemind would drop the whole answer. But an honest node may hold a stranger's record that
        is invalid here, for example because their clocks differ.
        """
        for subkey, (value, expires_at_s) in list(dictionary.items()):
            record = DHTRecord(key_bytes, self.serializer.dumps(subkey), value, expires_at_s)
            if not self.record_validator.validate(record):
                del dictionary[subkey]
        return bool(dictionary)

    def _split(self, record: DHTRecord) -> Iterator[DHTRecord]:
        """Yields the record itself, or one record per subkey if it holds a whole dictionary."""
        if record.subkey != self.IS_DICTIONARY:
            yield record
            return
        for subkey, (value, expires_at_s) in self.serializer.loads(record.value).items():
            yield DHTRecord(record.key, self.serializer.dumps(subkey), value, expires_at_s)

    def _store_all(self, records: Iterator[DHTRecord], address: str) -> bool:
        """Stores records until one is refused, and returns whether all were stored."""
        for record in records:
            is_stored = self._store(record, address)
            if not is_stored:
                return False
        return True

    def _store(self, record: DHTRecord, address: str) -> bool:
        if not self.record_validator.validate(record):
            return False
        key = DHTID.from_bytes(record.key)
        subkey = self.serializer.loads(record.subkey)
        present = self._subkeys_of(key).get(subkey)
        if present is not None and present.expiration_time >= record.expiration_time:
            return False
        # A record stays in the budget of its first sender, so no other node can get it evicted.
        place = (key, subkey)
        has_room = self._records.renew(place)
        if not has_room:
            has_room = self._records.add(place, address)
        if not has_room:
            return False
        is_stored = self.storage.store_subkey(key, subkey, record.value, record.expiration_time)
        _compact(self._subkeys_of(key))
        _compact(self.storage)
        return bool(is_stored)

    def _forget(self, place: tuple[DHTID, bytes]) -> None:
        key, subkey = place
        subkeys = self._subkeys_of(key)
        del subkeys[subkey]
        _compact(subkeys)
        if not subkeys:
            del self.storage[key]

    def _subkeys_of(self, key: DHTID) -> Any:
        stored = self.storage.get(key)
        return DictionaryDHTValue() if stored is None else stored.value

    def _charge_answer(self, peer: PeerID, num_bytes: int) -> None:
        if time.monotonic() > self._window_ends_at_s:
            self._window_ends_at_s = time.monotonic() + ANSWER_WINDOW_S
            self._answered_bytes.clear()
        is_spent = (
            self._answered_bytes[peer] >= MAX_ANSWER_BYTES_PER_PEER
            or self._answered_bytes.total() >= MAX_ANSWER_BYTES
        )
        if is_spent:
            raise Refused(f"this node is busy; ask again in {ANSWER_WINDOW_S:.0f} s")
        self._answered_bytes[peer] += num_bytes


def _compact(storage: Any) -> None:
    """Drops the heap entries that hivemind keeps for replaced values until they expire."""
    if len(storage.expiration_heap) > 2 * len(storage.key_to_heap):
        storage.expiration_heap = sorted(storage.key_to_heap.values())
