"""DHT records: only its publisher can replace one, and none is large or lasts for long."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from gossip_world import RUN, world
from hivemind.dht.validation import DHTRecord
from hivemind.utils.serializer import MSGPackSerializer

from decentra.gossip import records
from decentra.gossip.guard import MAX_RECORD_BYTES, MAX_TTL_S, RecordValidator
from decentra.ids import RunId

TEXT = MSGPackSerializer.dumps(b"text")
NOBODY = MSGPackSerializer.dumps(b"nobody")


def test_only_the_publisher_can_replace_a_record() -> None:
    validator, soon = RecordValidator(), time.time() + 60
    plain = DHTRecord(b"key", MSGPackSerializer.dumps(validator.local_public_key), TEXT, soon)
    signed = DHTRecord(plain.key, plain.subkey, validator.sign_value(plain), soon)
    assert validator.validate(signed)
    assert validator.validate(DHTRecord(b"key", NOBODY, TEXT, soon))
    lies = [
        plain,
        DHTRecord(plain.key, plain.subkey, signed.value.replace(b"text", b"lie!"), soon),
        DHTRecord(plain.key, plain.subkey, signed.value, soon + 1),
        DHTRecord(b"other", plain.subkey, signed.value, soon),
        DHTRecord(b"key", NOBODY, MSGPackSerializer.dumps(bytes(MAX_RECORD_BYTES)), soon),
        DHTRecord(b"key", MSGPackSerializer.dumps(bytes(MAX_RECORD_BYTES)), TEXT, soon),
        DHTRecord(bytes(MAX_RECORD_BYTES), NOBODY, TEXT, soon),
        DHTRecord(b"key", MSGPackSerializer.dumps(None), TEXT, soon),
        DHTRecord(b"key", NOBODY, b"\xc1", soon),
        DHTRecord(b"key", NOBODY, TEXT, soon + 2 * MAX_TTL_S),
        DHTRecord(b"key", NOBODY, TEXT, float("nan")),
    ]
    assert not any(map(validator.validate, lies))


def test_nodes_exchange_records(tmp_path: Path) -> None:
    async def main() -> None:
        async with world(tmp_path) as w:
            first = await w.node("first")
            second = await w.node("second", initial_peers=first.addresses)
            await records.publish(first, RUN, b"old", 30)
            await records.publish(first, RUN, b"new", 60)
            for node in (first, second):
                assert await records.lookup(node, RUN) == [b"new"]
                assert await records.lookup(node, RunId("0" * 64)) == []

    asyncio.run(main())
