"""Foreign bytes to protobuf messages, with a bound, and back. No network, no signatures."""

from __future__ import annotations

from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from decentra.errors import RejectedPayload
from decentra.transport import limits

PbMessage = TypeVar("PbMessage", bound=Message)


def parse(
    cls: type[PbMessage], data: bytes, *, max_bytes: int = limits.MAX_MESSAGE_BYTES
) -> PbMessage:
    """Raises RejectedPayload('malformed' or 'size')."""
    name = cls.DESCRIPTOR.name
    if len(data) > max_bytes:
        raise RejectedPayload(
            "size", f"expected a {name} of at most {max_bytes} bytes, got {len(data)}"
        )
    try:
        return cls.FromString(data)
    except DecodeError:
        raise RejectedPayload(
            "malformed", f"expected a {name}, got {len(data)} bytes that are none"
        ) from None


def dump(message: Message) -> bytes:
    """Equal messages give equal bytes."""
    return message.SerializeToString(deterministic=True)
