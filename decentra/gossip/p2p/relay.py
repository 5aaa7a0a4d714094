"""Starts a p2pd that relays, and asks relays for reservations. p2pd carries the relayed bytes.

A relay leads only to peers that have a reservation. p2pd can ask for one by itself, but it waits an
hour before it asks the same relay again, as after the relay's restart. So this module sends the
request, a `HopMessage` of libp2p's "Circuit Relay v2".
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from hivemind.p2p.p2p_daemon_bindings.utils import read_unsigned_varint

from decentra.errors import Unreachable
from decentra.gossip.p2p.daemon import CONTROL_S, RELAY_PROTOCOL, Daemon, peer_id_bytes
from decentra.ids import PeerId
from decentra.protocol.auth.keys import load_or_create_key
from decentra.runtime.transport.hostnames import LOOPBACK, multiaddress
from decentra.runtime.transport.relay_limits import RelayLimits

MAX_REPLY_BYTES = 4096
MAX_STARTS = 200

# A `HopMessage` in protobuf, and the numbers of its fields.
_RESERVE = b"\x08\x00"
_CONNECT = b"\x08\x01"
_PEER_FIELD = 2
_PEER_ID_FIELD = 1
_LIMIT_FIELD = 4
_LIMIT_DURATION_FIELD = 1
_LIMIT_DATA_FIELD = 2
_STATUS_FIELD = 5

_OK = 100
_REFUSALS = {
    200: "it has no free reservation",
    201: "it is at its limit",
    203: "the peer does not answer it",
    204: "the peer is not connected to it",
}


async def reserve(daemon: Daemon, relay: PeerId, timeout_s: float) -> None:
    """Makes or renews a reservation at a connected relay. It ends with that connection.

    Raises:
        Unreachable: The relay does not answer, or refuses.
    """
    await _ask(daemon, relay, _RESERVE, timeout_s)


async def check_path(daemon: Daemon, relay: PeerId, peer: PeerId, timeout_s: float) -> None:
    """Checks that a connected relay leads to `peer`.

    Raises:
        Unreachable: It does not. The message says why.
    """
    peer_message = _bytes_field(_PEER_ID_FIELD, peer_id_bytes(peer))
    await _ask(daemon, relay, _CONNECT + _bytes_field(_PEER_FIELD, peer_message), timeout_s)


async def start_relay(start: Callable[[], Awaitable[Daemon]], limits: RelayLimits) -> Daemon:
    """Starts p2pd until it relays within `limits`.

    p2pd starts two relays at the same time, and the later one replaces the other. One has the
    limits of the flags. The other has libp2p's defaults, and resets a connection after 128 KiB.
    Only a reservation shows which of them has won, so a second p2pd asks for one.

    Args:
        start: Starts a p2pd with the flags of `limits`.
        limits: What a reservation has to show.

    Raises:
        Unreachable: p2pd did not start, or never with these limits.
    """
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="decentra-relay-"))
        key_file = Path(folder) / "inspector.key"
        load_or_create_key(key_file)
        inspector = await Daemon.start(
            key_file, listen=[multiaddress(LOOPBACK, 0)], may_route=False
        )
        stack.push_async_callback(inspector.close)

        for _ in range(MAX_STARTS):
            async with AsyncExitStack() as attempt:
                daemon = await start()
                attempt.push_async_callback(daemon.close)
                if await _has_limits(daemon, limits, inspector):
                    attempt.pop_all()
                    return daemon
                await inspector.disconnect(daemon.peer_id)
    raise Unreachable(
        f"p2pd ignored the relay's limits in {MAX_STARTS} starts; try again on a less busy machine"
    )


async def _has_limits(relay: Daemon, limits: RelayLimits, inspector: Daemon) -> bool:
    # The relay dials, because the inspector backs off from it after the previous attempt.
    await relay.connect(inspector.peer_id, inspector.listen, CONTROL_S)
    reply = await _ask(inspector, relay.peer_id, _RESERVE, CONTROL_S)
    limit = _fields_of(reply[_LIMIT_FIELD])
    expected = {
        _LIMIT_DURATION_FIELD: limits.connection_s,
        _LIMIT_DATA_FIELD: limits.connection_bytes,
    }
    return limit == expected


async def _ask(daemon: Daemon, relay: PeerId, request: bytes, timeout_s: float) -> dict[int, Any]:
    """Sends a request to a relay, and returns the fields of its reply unless that is a refusal."""
    stream = await daemon.open_stream(relay, RELAY_PROTOCOL, timeout_s)
    try:
        async with asyncio.timeout(timeout_s):
            stream.writer.write(_with_length(request))
            num_bytes = await read_unsigned_varint(stream.reader)
            if num_bytes > MAX_REPLY_BYTES:
                raise ValueError(f"a reply of {num_bytes} bytes")
            reply = _fields_of(await stream.reader.readexactly(num_bytes))
    except (OSError, EOFError, ValueError, DecodeError) as error:
        raise Unreachable(f"it gave no valid answer: {type(error).__name__}") from None
    finally:
        stream.abort()

    status = reply.get(_STATUS_FIELD)
    if status != _OK:
        raise Unreachable(_REFUSALS.get(status or 0, "it refuses"))
    return reply


def _fields_of(message: bytes) -> dict[int, Any]:
    """Returns the numbers and byte strings in a protobuf message, by field."""
    fields: Any = UnknownFieldSet(Empty.FromString(message))
    return {field.field_number: field.data for field in fields if _is_plain(field.data)}


def _is_plain(value: object) -> bool:
    return isinstance(value, int | bytes)


def _bytes_field(number: int, value: bytes) -> bytes:
    wire_type = 2
    return bytes([number << 3 | wire_type]) + _with_length(value)


def _with_length(value: bytes) -> bytes:
    assert len(value) < 128, "a longer length takes several bytes"
    return bytes([len(value)]) + value
