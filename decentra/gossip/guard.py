"""Limits the size, nesting and lifetime of DHT values, so that they cannot crash the process.

hivemind unpacks a tuple (msgpack extension type 0x40) by calling the unpacker recursively, without
a limit. Every level takes a large piece of the C stack, so about 200 levels, less than 1 kB on the
wire, end the process with SIGSEGV.
"""

from __future__ import annotations

import threading
import time
from functools import cache, cached_property
from typing import Any

from hivemind.dht.crypto import RSASignatureValidator
from hivemind.dht.storage import DHTLocalStorage, DictionaryDHTValue
from hivemind.dht.validation import DHTRecord
from hivemind.utils.crypto import RSAPrivateKey
from hivemind.utils.logging import use_hivemind_log_handler
from hivemind.utils.multiaddr.codecs import domain
from hivemind.utils.serializer import MSGPackSerializer

from decentra.errors import RejectedPayload

MAX_EXT_DEPTH = 8
MAX_SUBKEYS = 128  # per DHT key
MAX_STORED_BYTES = 128 << 10  # per DHT key, subkeys included
MAX_RECORD_BYTES = 2 << 10  # key, subkey and value; a signed address takes about half of it
MAX_TTL_S = 600.0
CLOCK_SLACK_S = 60.0  # a storing node's clock may be behind the publisher's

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


class RecordValidator(RSASignatureValidator):  # type: ignore[misc]
    """hivemind's signature validator, with limits on the size and the lifetime of a record.

    Its RSA key is generated only when this process publishes its first record.
    """

    def __init__(self) -> None:
        pass  # the base class would generate the key here

    @cached_property
    def _private_key(self) -> RSAPrivateKey:
        return RSAPrivateKey.process_wide()

    @cached_property
    def _local_public_key(self) -> bytes:
        public_key = self._private_key.get_public_key().to_bytes()
        return bytes(self.PUBLIC_KEY_FORMAT.replace(b"_key_", public_key))

    def validate(self, record: DHTRecord) -> bool:
        """Returns whether the record is within the limits, and signed if its subkey has a key."""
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
            is_plain = isinstance(subkey, bytes) and isinstance(value, bytes)
            return is_plain and bool(super().validate(record))
        except Exception:  # hostile bytes can make the parsers raise anything
            return False
