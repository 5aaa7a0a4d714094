"""Keeps hostile DHT bytes from killing the process: bounds on size, nesting and lifetime, set
before hivemind unpacks anything.

hivemind unpacks a tuple (msgpack extension type 0x40) by calling the unpacker again from inside the
unpacker, with no limit; every level costs a large piece of C stack, so about 200 levels (less than
1 kB on the wire) end the process with SIGSEGV.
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

_state = threading.local()


@cache
def install_guard() -> None:
    """Bound what hivemind unpacks and stores in this process. Call it before the first DHT node
    starts; only the first call does something.

    After it, hivemind's unpacker raises RejectedPayload for extensions nested deeper than
    ``MAX_EXT_DEPTH``; a key that is full takes no new subkeys.
    """
    _guard_unpacker()
    _guard_storage()
    # hivemind refuses names with underscores, which resolvers know; ours were checked by
    # address.py, and so are those that it reads
    domain.to_bytes = lambda _kind, name: name.encode("ascii")
    domain.to_string = lambda _kind, name: name.decode("ascii")
    # hivemind prints to the terminal by itself; its messages go to the root logger instead, where
    # the program decides
    use_hivemind_log_handler("nowhere")


def _guard_unpacker() -> None:
    decode = MSGPackSerializer._decode_ext_types.__func__

    def bounded_decode(cls: Any, type_code: int, data: bytes) -> Any:
        depth = getattr(_state, "depth", 0)
        if depth >= MAX_EXT_DEPTH:
            raise RejectedPayload(
                "malformed",
                f"a DHT value nests extensions deeper than {MAX_EXT_DEPTH}; it is ignored",
            )
        _state.depth = depth + 1
        try:
            return decode(cls, type_code, data)
        finally:
            _state.depth = depth

    MSGPackSerializer._decode_ext_types = classmethod(bounded_decode)


def _guard_storage() -> None:
    store_subkey = DHTLocalStorage.store_subkey

    def bounded_store_subkey(
        self: Any, key: Any, subkey: Any, value: bytes, expiration_time: float
    ) -> bool:
        present = self.get(key)
        if present is not None and isinstance(present.value, DictionaryDHTValue):
            others = [
                len(name) + len(item.value)
                for name, item in present.value.items()
                if name != subkey
            ]
            num_bytes = sum(others) + len(subkey) + len(value)
            if len(others) >= MAX_SUBKEYS or num_bytes > MAX_STORED_BYTES:
                # those who are in stay in: a flood of strangers must not push peers out
                return False
        return bool(store_subkey(self, key, subkey, value, expiration_time))

    DHTLocalStorage.store_subkey = bounded_store_subkey


class RecordValidator(RSASignatureValidator):  # type: ignore[misc]
    """hivemind's, with bounds on size and lifetime. Its key is made for the first record that this
    process publishes.
    """

    def __init__(self) -> None:
        pass

    @cached_property
    def _private_key(self) -> RSAPrivateKey:
        return RSAPrivateKey.process_wide()

    @cached_property
    def _local_public_key(self) -> bytes:
        return bytes(
            self.PUBLIC_KEY_FORMAT.replace(b"_key_", self._private_key.get_public_key().to_bytes())
        )

    def validate(self, record: DHTRecord) -> bool:
        if len(record.key) + len(record.subkey) + len(record.value) > MAX_RECORD_BYTES:
            return False
        # written so that NaN also fails
        if not record.expiration_time <= time.time() + MAX_TTL_S + CLOCK_SLACK_S:
            return False
        try:
            # A value without a subkey would replace the records of all publishers.
            subkey = MSGPackSerializer.loads(record.subkey)
            # hivemind would answer no question about a key that has a value which cannot be read.
            value = MSGPackSerializer.loads(self.strip_value(record))
            is_plain = isinstance(subkey, bytes) and isinstance(value, bytes)
            return is_plain and bool(super().validate(record))
        except Exception:
            return False
