"""Limits the size, nesting and lifetime of DHT values, so that they cannot crash the process.

hivemind deserializes tuples (msgpack extension type 0x40) by calling the unpacker recursively
without a depth limit. Each level uses a large amount of C stack, so about 200 levels (less than
1 kB on the wire) exhaust it. Python does not always notice that before it crashes with SIGSEGV.
"""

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
MAX_STORED_BYTES = 128 << 10  # per DHT key, including subkeys
MAX_RECORD_BYTES = 2 << 10  # Combined size of the key, subkey and value.
MAX_TTL_S = timing.EXPIRY_S
CLOCK_SLACK_S = timing.EXPIRY_S / 10  # A storing node's clock may lag behind the publisher's.
PUBLISHER_PREFIX = b"by:"  # Subkey prefix, followed by the public key of the only allowed writer.
RECORD_PURPOSE = "dht-record"

_unpack_state = threading.local()  # `depth` is the current thread's extension nesting depth.


@cache
def install_guard() -> None:
    """Patches hivemind in this process to enforce the limits on DHT values.

    After patching, hivemind's unpacker raises `RejectedPayload` for extensions nested deeper than
    `MAX_EXT_DEPTH`, and a DHT key that has reached `MAX_SUBKEYS` or `MAX_STORED_BYTES` rejects new
    subkeys. This function is idempotent and must be called before starting a DHT node.
    """
    _guard_unpacker()
    _guard_storage()
    # hivemind rejects DNS names with underscores, although resolvers accept them. Replace its DNS
    # codec with plain ASCII. This is safe because the `address` module validates all names.
    domain.to_bytes = lambda _kind, name: name.encode("ascii")
    domain.to_string = lambda _kind, name: name.decode("ascii")
    # Send hivemind's log messages to the root logger instead of printing them to the terminal.
    use_hivemind_log_handler("nowhere")


def _guard_unpacker() -> None:
    decode = MSGPackSerializer._decode_ext_types.__func__

    def bounded_decode(cls: Any, type_code: int, data: bytes) -> Any:
        depth = getattr(_unpack_state, "depth", 0)
        if depth >= MAX_EXT_DEPTH:
            raise RejectedPayload(
                "malformed",
                f"ignoring a DHT value whose extensions are nested deeper than {MAX_EXT_DEPTH} "
                "levels",
            )
        _unpack_state.depth = depth + 1
        try:
            return decode(cls, type_code, data)
        finally:
            _unpack_state.depth = depth

    MSGPackSerializer._decode_ext_types = classmethod(bounded_decode)


def _guard_storage() -> None:
    store_subkey = DHTLocalStorage.store_subkey

    def bounded_store_subkey(
        self: Any, key: Any, subkey: Any, value: bytes, expiration_time: float
    ) -> bool:
        stored = self.get(key)
        has_subkeys = stored is not None and isinstance(stored.value, DictionaryDHTValue)
        if has_subkeys and not _has_capacity(stored.value, subkey, value):
            return False  # Rejecting instead of evicting protects existing records from a flood.
        return bool(store_subkey(self, key, subkey, value, expiration_time))

    DHTLocalStorage.store_subkey = bounded_store_subkey


def _has_capacity(subkeys: DictionaryDHTValue, subkey: Any, value: bytes) -> bool:
    num_subkeys = 1
    num_bytes = len(subkey) + len(value)
    for other_subkey, other in subkeys.items():
        if other_subkey != subkey:
            num_subkeys += 1
            num_bytes += len(other_subkey) + len(other.value)
    return num_subkeys <= MAX_SUBKEYS and num_bytes <= MAX_STORED_BYTES


def parse_publisher(subkey: object) -> bytes | None:
    """Returns the public key embedded in a subkey, or None if any node may write to the subkey."""
    if isinstance(subkey, bytes) and subkey.startswith(PUBLISHER_PREFIX):
        return subkey.removeprefix(PUBLISHER_PREFIX)
    return None


class RecordValidator(RecordValidatorBase):  # type: ignore[misc]
    """Signs and verifies records with their publishers' identity keys, and enforces record limits.

    hivemind's built-in validator generates a new RSA key in each process, which would prevent a
    restarted peer from replacing its record and would triple the record size.

    Args:
        key: This node's identity key pair.

    Attributes:
        subkey: The subkey that only this node can write to.
    """

    def __init__(self, key: Keypair) -> None:
        self.subkey = PUBLISHER_PREFIX + key.public
        self._key = key

    def sign_value(self, record: DHTRecord) -> bytes:
        """Returns the value, with a signature appended if the subkey belongs to this node."""
        value: bytes = record.value
        if _get_publisher(record) != self._key.public:
            return value
        return value + self._key.sign(RECORD_PURPOSE, _signed_content(record, value))

    def strip_value(self, record: DHTRecord) -> bytes:
        """Returns the value without its signature."""
        value: bytes = record.value
        return value if _get_publisher(record) is None else value[:-SIGNATURE_BYTES]

    def validate(self, record: DHTRecord) -> bool:
        """Returns whether a record is within the limits and has a valid signature, if required."""
        # Keys are stored as integers, so a key with leading zeros would alias a shorter key.
        if len(record.key) != DHTID.HASH_NBYTES:
            return False
        if len(record.key) + len(record.subkey) + len(record.value) > MAX_RECORD_BYTES:
            return False
        latest_expiry_s = time.time() + MAX_TTL_S + CLOCK_SLACK_S
        if not record.expiration_time <= latest_expiry_s:  # The negated form also rejects NaN.
            return False
        try:
            # A value without a subkey would replace the records of all publishers.
            subkey = MSGPackSerializer.loads(record.subkey)
            # A single unparsable value would make every hivemind lookup of this key fail.
            value = MSGPackSerializer.loads(self.strip_value(record))
        except Exception:  # Malicious input can make the parser raise any exception.
            return False
        if not isinstance(subkey, bytes) or not isinstance(value, bytes):
            return False
        publisher = parse_publisher(subkey)
        if publisher is None:
            return True
        content = _signed_content(record, self.strip_value(record))
        return is_signed(publisher, RECORD_PURPOSE, content, record.value[-SIGNATURE_BYTES:])


def _get_publisher(record: DHTRecord) -> bytes | None:
    return parse_publisher(MSGPackSerializer.loads(record.subkey))


def _signed_content(record: DHTRecord, value: bytes) -> bytes:
    return bytes(MSGPackSerializer.dumps([record.key, value, float(record.expiration_time)]))
