"""A hostile DHT record gets its sender an error, and crashes no process."""

import asyncio
import time
from pathlib import Path

import pytest
from hivemind.dht.routing import DHTID
from hivemind.dht.storage import DHTLocalStorage
from hivemind.dht.validation import DHTRecord
from hivemind.p2p import PeerID
from hivemind.proto import dht_pb2
from hivemind.utils.serializer import MSGPackSerializer

from decentra.errors import RejectedPayload
from decentra.gossip import records
from decentra.gossip.p2p.guard import (
    MAX_EXT_DEPTH,
    MAX_STORED_BYTES,
    MAX_SUBKEYS,
    MAX_TTL_S,
    RecordValidator,
    install_guard,
)
from decentra.protocol.auth.keys import Keypair
from tests.support.local_nodes import (
    INVITE,
    eventually,
    local_nodes,
    positions_in_dht,
    publish,
)

# Type bytes of msgpack, and hivemind's extension type for tuples.
EMPTY_ARRAY = b"\x90"
ARRAY_OF_ONE = b"\x91"
EXT_8 = b"\xc7"
EXT_16 = b"\xc8"
TUPLE_TYPE = b"\x40"

FATAL_DEPTH = 900  # Without the guard, it crashes the process for some stack addresses.


def as_tuple(array: bytes) -> bytes:
    if len(array) < 256:
        return EXT_8 + bytes([len(array)]) + TUPLE_TYPE + array
    return EXT_16 + len(array).to_bytes(2, "big") + TUPLE_TYPE + array


def nested_tuples(depth: int) -> bytes:
    """Returns the msgpack bytes of `depth` tuples inside each other."""
    packed = as_tuple(EMPTY_ARRAY)
    for _ in range(depth - 1):
        packed = as_tuple(ARRAY_OF_ONE + packed)
    return packed


def test_the_guard_accepts_values_up_to_its_depth() -> None:
    install_guard()
    install_guard()  # a second call must not count each level twice
    assert MSGPackSerializer.loads(nested_tuples(MAX_EXT_DEPTH))
    for depth in (MAX_EXT_DEPTH + 1, FATAL_DEPTH):
        with pytest.raises(RejectedPayload, match=f"deeper than {MAX_EXT_DEPTH}"):
            MSGPackSerializer.loads(nested_tuples(depth))
    plain = (1, "two", b"three")
    assert MSGPackSerializer.loads(MSGPackSerializer.dumps(plain)) == plain


def test_a_full_key_refuses_new_subkeys_and_refreshes_old_ones() -> None:
    install_guard()
    storage = DHTLocalStorage()
    key = DHTID.generate("k")
    now_s = time.time()
    for index in range(MAX_SUBKEYS):
        assert storage.store_subkey(key, f"peer{index}", b"x", now_s + 60 + index)
    assert not storage.store_subkey(key, "stranger", b"x", now_s + 900)
    assert storage.store_subkey(key, "peer0", b"y", now_s + 900)


def test_the_bytes_under_one_key_are_limited() -> None:
    install_guard()
    storage = DHTLocalStorage()
    key = DHTID.generate("big")
    expires_at_s = time.time() + 60
    assert storage.store_subkey(key, "a", b"x" * (MAX_STORED_BYTES - 10), expires_at_s)
    assert not storage.store_subkey(key, "b", b"x" * 11, expires_at_s)


def test_hostile_records_do_not_crash_running_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            reader = await nodes.start("reader")
            hostile = await nodes.start("hostile", initial_peers=reader.addresses)
            await publish(reader, position=7)
            protocol = hostile.dht.protocol
            reader_id = PeerID.from_base58(reader.peer_id)
            key = DHTID.generate(records.contacts_key(INVITE))
            value = nested_tuples(FATAL_DEPTH)
            expires_at_s = time.time() + 60

            # The value is sent to the reader as one subkey.
            are_stored = await protocol.call_store(
                reader_id, [key], [value], [expires_at_s], subkeys=[hostile.peer_id]
            )
            assert are_stored == [False]

            # The value is sent as a whole dictionary.
            request = dht_pb2.StoreRequest(
                keys=[key.to_bytes()],
                subkeys=[b""],
                values=[value],
                expiration_time=[expires_at_s],
                in_cache=[False],
            )
            with pytest.raises(Exception, match="deeper"):
                await protocol.get_stub(reader_id).rpc_store(request, timeout=5)

            # The value waits in the hostile node until the reader looks the key up.
            protocol.storage.store_subkey(key, hostile.peer_id, value, expires_at_s)
            assert await positions_in_dht(reader) == [7]
            await eventually(lambda: reader.is_attached, 5, "the reader is attached")

    asyncio.run(scenario())


@pytest.mark.parametrize("key_bytes", [0, 19, 20, 21])
def test_only_a_key_of_the_exact_length_is_valid(key_bytes: int) -> None:
    packed = MSGPackSerializer.dumps(b"x")
    record = DHTRecord(bytes(key_bytes), packed, packed, time.time() + 60)
    assert RecordValidator(Keypair.generate()).validate(record) == (key_bytes == 20)


def test_invalid_records_in_an_answer_do_not_hide_the_others(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            server = await nodes.start("server")
            reader = await nodes.start("reader", listen=(), initial_peers=server.addresses)
            await publish(reader, position=7)
            storage = server.dht.protocol.storage
            key = DHTID.generate(records.contacts_key(INVITE))
            value = MSGPackSerializer.dumps(b"x")
            now_s = time.time()

            assert storage.store_subkey(key, b"too late", value, now_s + 2 * MAX_TTL_S)
            assert storage.store_subkey(key, b"unreadable", b"\xc1", now_s + 60)
            assert storage.store_subkey(key, server.validator.subkey, value + bytes(64), now_s + 60)
            assert await positions_in_dht(reader) == [7]

    asyncio.run(scenario())
