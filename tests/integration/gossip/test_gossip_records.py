"""Only its publisher can replace a DHT record, and its size and lifetime are limited."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path

from hivemind.dht.validation import DHTRecord
from hivemind.utils.serializer import MSGPackSerializer

from decentra.gossip import records
from decentra.gossip.guard import MAX_RECORD_BYTES, MAX_TTL_S, RecordValidator
from decentra.ids import RunId
from tests.integration.gossip.local_nodes import RUN, local_nodes

pack = MSGPackSerializer.dumps


def record_under(subkey: bytes) -> DHTRecord:
    return DHTRecord(b"key", pack(subkey), pack(b"text"), expiration_time=time.time() + 60)


def test_only_the_publisher_can_replace_a_record() -> None:
    validator = RecordValidator()
    unsigned = record_under(validator.local_public_key)
    signed = replace(unsigned, value=validator.sign_value(unsigned))
    assert validator.validate(signed)

    forgeries = [
        unsigned,
        replace(signed, value=signed.value.replace(b"text", b"lie!")),
        replace(signed, expiration_time=signed.expiration_time + 1),
        replace(signed, key=b"other"),
    ]
    for forgery in forgeries:
        assert not validator.validate(forgery), forgery


def test_large_malformed_and_long_lived_records_are_refused() -> None:
    validator = RecordValidator()
    valid = record_under(b"no publisher")
    assert validator.validate(valid)

    invalid_records = [
        replace(valid, value=pack(bytes(MAX_RECORD_BYTES))),
        replace(valid, subkey=pack(bytes(MAX_RECORD_BYTES))),
        replace(valid, key=bytes(MAX_RECORD_BYTES)),
        replace(valid, subkey=pack(None)),
        replace(valid, value=b"\xc1"),  # msgpack never uses this byte
        replace(valid, expiration_time=valid.expiration_time + 2 * MAX_TTL_S),
        replace(valid, expiration_time=float("nan")),
    ]
    for record in invalid_records:
        assert not validator.validate(record), record


def test_all_nodes_see_the_newest_record(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with local_nodes(tmp_path) as nodes:
            first = await nodes.start("first")
            second = await nodes.start("second", initial_peers=first.addresses)
            await records.publish(first, RUN, b"old", ttl_s=30)
            await records.publish(first, RUN, b"new", ttl_s=60)
            for node in (first, second):
                assert await records.lookup(node, RUN) == [b"new"]
                assert await records.lookup(node, RunId("0" * 64)) == []

    asyncio.run(scenario())
