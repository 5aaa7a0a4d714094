"""The methods, options and metadata that the gRPC client and server share. No state.

Calls carry raw bytes, which `transport.protobuf` parses. So untrusted bytes are checked in one
place, and signatures cover exactly what was sent.
"""

from __future__ import annotations

from typing import Any

import grpc

from decentra.averaging.tls import TLS_NAME
from decentra.pb import averaging_pb2
from decentra.protocol.version import PROTOCOL_VERSION
from decentra.runtime.transport import limits
from decentra.runtime.transport.protobuf import dump, parse

Metadata = tuple[tuple[str, str | bytes], ...]

SERVICE = averaging_pb2.DESCRIPTOR.services_by_name["Averaging"]
_ARITY = {False: "unary", True: "stream"}
# The kind of each method in gRPC's terms, such as "unary_stream".
METHOD_KINDS = {
    method.name: f"{_ARITY[method.client_streaming]}_{_ARITY[method.server_streaming]}"
    for method in SERVICE.methods
}

PROTOCOL_KEY = "decentra-protocol"
CREDENTIALS_KEY = "decentra-credentials-bin"
TOKEN_KEY = "decentra-token-bin"
OWNERSHIP_KEY = "decentra-ownership-bin"
# The server sends this key once a peer may write its hello. A peer that was refused during a
# write would only see a broken stream, and not the reason.
OPEN_KEY = "decentra-open"

KEEPALIVE_MS = 30_000
KEEPALIVE_TIMEOUT_MS = 20_000  # a saturated home uplink can hold a ping back for seconds
MAX_STREAMS_PER_CONNECTION = 64
# A caller may have this much under way: 440 Mbit/s at a round trip of 300 ms. It is `calls` that
# bounds the bytes which have arrived and are not read yet.
WINDOW_BYTES = 16 << 20
MAX_STRANGERS = 256  # connections that have not shown credentials yet
# gRPC cancels new calls, also those of peers, once this many wait for a handler. There is room for
# all calls of the strangers, and of as many strangers that have left.
MAX_PENDING_CALLS = 2 * MAX_STRANGERS * MAX_STREAMS_PER_CONNECTION

# Both sides limit the size of messages and metadata, and detect dead connections.
_COMMON_OPTIONS = [
    # The sender's limit is higher, so that the receiver refuses a message and names the reason.
    ("grpc.max_send_message_length", 2 * limits.MAX_SERVICE_MESSAGE_BYTES),
    ("grpc.max_metadata_size", limits.MAX_METADATA_BYTES),
    ("grpc.absolute_max_metadata_size", limits.MAX_METADATA_BYTES),
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    # gRPC also pings to measure bandwidth, and sends no keepalive while such a ping is unanswered.
    # So those pings need the same timeout.
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
]
SERVER_OPTIONS = [
    *_COMMON_OPTIONS,
    ("grpc.max_receive_message_length", limits.MAX_MESSAGE_BYTES),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
    # Otherwise another process could share the port.
    ("grpc.so_reuseport", 0),
    ("grpc.max_concurrent_streams", MAX_STREAMS_PER_CONNECTION),
    ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_CALLS),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
    # A busy client's pings bunch up, those that measure bandwidth among them; the default ends its
    # connection ("too_many_pings").
    ("grpc.http2.max_ping_strikes", 0),
]
CLIENT_OPTIONS = [
    *_COMMON_OPTIONS,
    ("grpc.max_receive_message_length", limits.MAX_SERVICE_MESSAGE_BYTES),
    ("grpc.default_authority", TLS_NAME),
    ("grpc.enable_http_proxy", 0),  # see `proxy_pipes`
    ("grpc.enable_retries", 0),
    # A new channel starts without the backoff of an old one.
    ("grpc.use_local_subchannel_pool", 1),
]


def multicallable(channel: grpc.aio.Channel, name: str) -> Any:
    """Returns the channel's callable for a method of the proto file, over raw bytes."""
    return getattr(channel, METHOD_KINDS[name])(f"/{SERVICE.full_name}/{name}")


class Handlers(grpc.GenericRpcHandler):  # type: ignore[misc]
    """The server's handlers, over raw bytes.

    To gRPC every method takes a stream, which looks the same on the wire. So a handler starts with
    the call's metadata and reads the request itself; gRPC would wait for it without a deadline.

    Args:
        handlers: One for each method of the proto file, by its name.
        unknown: Handles calls of any other method.
    """

    def __init__(self, handlers: dict[str, Any], unknown: Any) -> None:
        assert handlers.keys() == METHOD_KINDS.keys(), (
            f"the proto file has {sorted(METHOD_KINDS)}, there are handlers for {sorted(handlers)}"
        )
        self._unknown = grpc.stream_stream_rpc_method_handler(unknown)
        self._by_path: dict[str, Any] = {}
        for method in SERVICE.methods:
            wrap = getattr(grpc, f"stream_{_ARITY[method.server_streaming]}_rpc_method_handler")
            self._by_path[f"/{SERVICE.full_name}/{method.name}"] = wrap(handlers[method.name])

    def service(self, details: Any) -> Any:
        """Returns the handler of a call. gRPC calls this method."""
        return self._by_path.get(details.method, self._unknown)


def with_signer(statement: bytes, signer: bytes) -> bytes:
    """Returns a signed statement with another public key in it.

    The service leaves the run's public key out of what it shows to strangers, because the key that
    encrypts the peers' DHT records follows from it (`gossip.records`). The client puts it back from
    its invite.

    Raises:
        RejectedPayload: The bytes are not a signed statement.
    """
    parsed = parse(averaging_pb2.SignedStatement, statement)
    parsed.signer = signer
    return dump(parsed)


def metadata_of(credentials: bytes = b"", token: bytes = b"", ownership: bytes = b"") -> Metadata:
    """Returns a call's metadata: the protocol version, and each argument that is not empty.

    Args:
        credentials: The caller's credentials.
        token: The token of the caller's invite.
        ownership: The caller's signed `Ownership` statement.
    """
    metadata: list[tuple[str, str | bytes]] = [(PROTOCOL_KEY, str(PROTOCOL_VERSION))]
    if credentials:
        metadata.append((CREDENTIALS_KEY, credentials))
    if token:
        metadata.append((TOKEN_KEY, token))
    if ownership:
        metadata.append((OWNERSHIP_KEY, ownership))
    return tuple(metadata)
