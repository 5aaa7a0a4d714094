"""Limits the size, nesting and lifetime of DHT values, so that they cannot crash the process.

hivemind unpacks a tuple (msgpack extension type 0x40) by calling the unpacker recursively, without
a limit. Every level takes a large piece of the C stack, so about 200 levels, less than 1 kB on the
wire, end the process with SIGSEGV.
"""

from __future__ import annotations

import threading
import time
from functools import cache
from typing import Any

from hivemind.dht.routing import DHTID
from hivemind.dht.storage import DHTLocalStorage, DictionaryDHTValue
from hivemind.dht.validation import DHTRecord, RecordValidatorBase
from hivemind.utils.logging import use_hivemind_log_handler
from hivemind.utils.multiaddr.codecs import domain
from hivemind.utils.serializer import MSGPackSerializer

from decentra.errors import RejectedPayload
from decentra.protocol import timing
from decentra.protocol.auth.keys import SIGNATURE_BYTES, Keypair, is_signed

MAX_EXT_DEPTH = 8
MAX_SUBKEYS = 128  # per DHT key
MAX_STORED_BYTES = 128 << 10  # per DHT key, subkeys included
MAX_RECORD_BYTES = 2 << 10  # key, subkey and value
MAX_TTL_S = timing.EXPIRY_S
CLOCK_SLACK_S = timing.EXPIRY_S / 10  # a storing node's clock may be behind the publisher's
PUBLISHER_PREFIX = b"by:"  # in a subkey, before the public key of the only node that may store
RECORD_PURPOSE = "dht-record"

_unpacking = threading.local()  # `depth` counts the extensions that this thread is inside of


@cache
def install_guard() -> None:
    """Patches hivemind for this process. Call it before a DHT node starts; repeats do nothing.

    Afterwards hivemind's unpacker raises `RejectedPayload` for extensions that nest deeper than
    `MAX_EXT_DEPTH`, and a full DHT key accepts no new subkeys.
    """
    _guard_unpacker()
    _guard_storage()
    # hivemind rejects DNS names with underscores, although resolvers accept them. `address` checks
    # every name instead, both outbound and inbound.
    domain.to_bytes = lambda _kind, name: name.encode("ascii")
    domain.to_string = lambda _kind, name: name.decode("ascii")
    # hivemind would print to the terminal. This leaves its messages to the root logger.
    use_hivemind_log_handler("nowhere")


def _guard_unpacker() -> None:
    decode = MSGPackSerializer._decode_ext_types.__func__

    def bounded_decode(cls: Any, type_code: int, data: bytes) -> Any:
        depth = getattr(_unpacking, "depth", 0)
        if depth >= MAX_EXT_DEPTH:
            raise RejectedPayload(
                "malformed",
                f"a DHT value nests extensions deeper than {MAX_EXT_DEPTH}; it is ignored",
            )
        _unpacking.depth = depth + 1
        try:
            return decode(cls, type_code, data)
        finally:
            _unpacking.depth = depth

    MSGPackSerializer._decode_ext_types = classmethod(bounded_decode)


def _guard_storage() -> None:
    store_subkey = DHTLocalStorage.store_subkey

    def bounded_store_subkey(
        self: Any, key: Any, subkey: Any, value: bytes, expiration_time: float
    ) -> bool:
        stored = self.get(key)
        has_subkeys = stored is not None and isinstance(stored.value, DictionaryDHTValue)
        if has_subkeys and not _has_room(stored.value, subkey, value):
            return False  # nothing is evicted, so a flood of strangers cannot push out a peer
        return bool(store_subkey(self, key, subkey, value, expiration_time))

    DHTLocalStorage.store_subkey = bounded_store_subkey


def _has_room(subkeys: DictionaryDHTValue, subkey: Any, value: bytes) -> bool:
    num_subkeys = 1
    num_bytes = len(subkey) + len(value)
    for other_subkey, other in subkeys.items():
        if other_subkey != subkey:
            num_subkeys += 1
            num_bytes += len(other_subkey) + len(other.value)
    return num_subkeys <= MAX_SUBKEYS and num_bytes <= MAX_STORED_BYTES


def publisher_of(subkey: object) -> bytes | None:
    """Returns the public key that a subkey names, or None if anyone may write under it."""
    if isinstance(subkey, bytes) and subkey.startswith(PUBLISHER_PREFIX):
        return subkey.removeprefix(PUBLISHER_PREFIX)
    return None


class RecordValidator(RecordValidatorBase):  # type: ignore[misc]
    """Signs and checks records with the identities of their publishers, and limits them.

    hivemind's own validator makes a new RSA key in each process. A restarted peer could not
    replace its record then, and each record would be three times as large.

    Args:
        key: This node's identity.

    Attributes:
        subkey: The subkey under which only this node can store.
    """

    def __init__(self, key: Keypair) -> None:
        self.subkey = PUBLISHER_PREFIX + key.public
        self._key = key

    def sign_value(self, record: DHTRecord) -> bytes:
        """Returns the value, followed by a signature if the subkey is this node's."""
        value: bytes = record.value
        if _publisher_of(record) != self._key.public:
            return value
        return value + self._key.sign(RECORD_PURPOSE, _signed_content(record, value))

    def strip_value(self, record: DHTRecord) -> bytes:
        """Returns the value without its signature."""
        value: bytes = record.value
        return value if _publisher_of(record) is None else value[:-SIGNATURE_BYTES]

    def validate(self, record: DHTRecord) -> bool:
        """Returns whether the record is within the limits, and signed if its subkey has a key."""
        # Keys are stored as numbers, so one of another length would be filed under a different key.
        if len(record.key) != DHTID.HASH_NBYTES:
            return False
        if len(record.key) + len(record.subkey) + len(record.value) > MAX_RECORD_BYTES:
            return False
        latest_expiry_s = time.time() + MAX_TTL_S + CLOCK_SLACK_S
        if not record.expiration_time <= latest_expiry_s:  # this form also rejects NaN
            return False
        try:
            # A value without a subkey would replace the records of all publishers.
            subkey = MSGPackSerializer.loads(record.subkey)
            # One unreadable value would make hivemind fail every lookup of its key.
            value = MSGPackSerializer.loads(self.strip_value(record))
        except Exception:  # hostile bytes can make the parser raise anything
            return False
        if not isinstance(subkey, bytes) or not isinstance(value, bytes):
            return False
        publisher = publisher_of(subkey)
        if publisher is None:
            return True
        content = _signed_content(record, self.strip_value(record))
        return is_signed(publisher, RECORD_PURPOSE, content, record.value[-SIGNATURE_BYTES:])


def _publisher_of(record: DHTRecord) -> bytes | None:
    return publisher_of(MSGPackSerializer.loads(record.subkey))


def _signed_content(record: DHTRecord, value: bytes) -> bytes:
    return bytes(MSGPackSerializer.dumps([record.key, value, float(record.expiration_time)]))
