"""Frozen dataclasses to JSON and strictly back: for messages and the log. No I/O, no clock, no
randomness.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any, ClassVar, Protocol, TypeVar

from pydantic import ConfigDict, TypeAdapter, ValidationError

from decentra.errors import RejectedPayload

T = TypeVar("T")

MAX_TAG_BYTES = 40

_STRICT = ConfigDict(
    strict=True, extra="forbid", allow_inf_nan=False, ser_json_bytes="hex", val_json_bytes="hex"
)


@cache
def _adapter(cls: Any) -> TypeAdapter[Any]:
    """The value in a tuple of one: dataclasses take no settings themselves, but those of what they
    are in.
    """
    return TypeAdapter(tuple[cls], config=_STRICT)


def schema_of(cls: Any) -> dict[str, Any]:
    """Returns the JSON Schema of what ``from_bytes`` takes for a class, in a list of one."""
    return _adapter(cls).json_schema()


def to_bytes(value: Any) -> bytes:
    """UTF-8 JSON of a dataclass, fields in their order, without spaces: equal values give equal
    bytes.
    """
    kind: Any = type(value)
    return _adapter(kind).dump_json((value,))[1:-1]


def from_bytes(cls: type[T], data: bytes, *, max_bytes: int = 1 << 20) -> T:
    """Strict inverse of ``to_bytes``. Raises RejectedPayload('malformed') for anything that is not
    exactly such a value.
    """
    if len(data) > max_bytes:
        raise RejectedPayload(
            "size", f"{len(data)} bytes of {cls.__name__}, at most {max_bytes} are read"
        )
    kind: Any = cls
    try:
        if b"\\" in data or b"\x7f" in data or not data.isascii():
            data = json.dumps(_printable(json.loads(data))).encode()
        value: T = _adapter(kind).validate_json(b"[" + data + b"]")[0]
    except ValidationError as error:
        first = error.errors(include_url=False, include_context=False)[0]
        # an unknown key is the sender's text
        where = _printable(".".join(map(str, (cls.__name__, *first["loc"][1:])))[:200])
        raise RejectedPayload(
            "malformed", f"{where}: {first['msg']}, got {str(first['input'])[:40]!r}"
        ) from None
    except (ValueError, RecursionError) as error:
        raise RejectedPayload("malformed", f"expected JSON of {cls.__name__}: {error}") from None
    return value


def _printable(raw: Any) -> Any:
    """Other characters could repaint the terminal that shows them."""
    if isinstance(raw, str):
        return "".join(char if char.isprintable() else " " for char in raw)
    if isinstance(raw, list):
        return list(map(_printable, raw))
    return {key: _printable(one) for key, one in raw.items()} if isinstance(raw, dict) else raw


class Tagged(Protocol):
    """A message or a log entry.

    Its tag and the names of its fields are the format on the wire and on disk. The name of its
    class is not.
    """

    TAG: ClassVar[str]


def classes_by_tag(*classes: type[Any]) -> dict[str, type[Any]]:
    """Returns the table that `unpack` needs, for the `Tagged` classes that may arrive."""
    table = {cls.TAG: cls for cls in classes}
    assert len(table) == len(classes), "two classes have the same tag"
    return table


def pack(message: Any) -> bytes:
    """Returns the tag of a `Tagged` message, a space, and its fields as JSON."""
    tag: str = message.TAG
    return tag.encode() + b" " + to_bytes(message)


def unpack(data: bytes, classes: dict[str, type[Any]], *, max_bytes: int = 1 << 20) -> Any:
    """Parses what `pack` returned.

    Args:
        data: Bytes from anyone.
        classes: The messages that may arrive, from `classes_by_tag`.
        max_bytes: The longest JSON that is parsed.

    Raises:
        RejectedPayload: The bytes are none of these messages.
    """
    tag, _, body = data.partition(b" ")
    tag = tag[:MAX_TAG_BYTES]
    cls = classes.get(tag.decode(errors="replace"))
    if cls is None:
        raise RejectedPayload("malformed", f"expected one of {', '.join(classes)}, got {tag!r}")
    return from_bytes(cls, body, max_bytes=max_bytes)
