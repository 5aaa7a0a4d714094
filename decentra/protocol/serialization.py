"""Converts messages and log entries to canonical JSON, and back. No I/O.

Unknown fields are ignored in messages, so that a long run survives an update of some of its peers.
They are refused in whatever is stored, since all parties have to read that in the same way.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any, ClassVar, Literal, Protocol, TypeVar

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic.json_schema import GenerateJsonSchema

from decentra.errors import RejectedPayload

T = TypeVar("T")

MAX_TAG_BYTES = 40
DEFAULT_MAX_BYTES = 1 << 20

Extra = Literal["forbid", "ignore"]


@cache
def _adapter(cls: Any, extra: Extra = "forbid") -> TypeAdapter[Any]:
    config = ConfigDict(
        strict=True, extra=extra, allow_inf_nan=False, ser_json_bytes="hex", val_json_bytes="hex"
    )
    # pydantic takes no configuration for a dataclass, but the dataclass inherits that of its
    # container. So every value is wrapped in a tuple of one.
    return TypeAdapter(tuple[cls], config=config)


def schema_of(cls: Any, generator: type[GenerateJsonSchema] = GenerateJsonSchema) -> dict[str, Any]:
    """Returns the JSON Schema of what `from_bytes` accepts for a class, in a list of one."""
    return _adapter(cls).json_schema(schema_generator=generator)


def to_bytes(value: Any) -> bytes:
    """Returns a dataclass as UTF-8 JSON. Equal values give equal bytes."""
    cls: Any = type(value)
    wrapped = _adapter(cls).dump_json((value,))
    return wrapped[1:-1]


def from_bytes(
    cls: type[T], data: bytes, *, max_bytes: int = DEFAULT_MAX_BYTES, extra: Extra = "forbid"
) -> T:
    """Parses what `to_bytes` returned. Unprintable characters in strings become spaces.

    Args:
        cls: The expected dataclass.
        data: Bytes from anyone.
        max_bytes: The longest JSON that is parsed.
        extra: What happens to unknown fields.

    Raises:
        RejectedPayload: The bytes are too long, or are not exactly a value of this class.
    """
    if len(data) > max_bytes:
        raise RejectedPayload(
            "size", f"{len(data)} bytes of {cls.__name__}, at most {max_bytes} are read"
        )
    hashable_cls: Any = cls
    may_be_unprintable = b"\\" in data or b"\x7f" in data or not data.isascii()
    try:
        if may_be_unprintable:
            data = json.dumps(_printable(json.loads(data))).encode()
        value: T = _adapter(hashable_cls, extra).validate_json(b"[" + data + b"]")[0]
    except ValidationError as error:
        raise RejectedPayload("malformed", _describe(cls, error)) from None
    except (ValueError, RecursionError) as error:
        raise RejectedPayload("malformed", f"expected JSON of {cls.__name__}: {error}") from None
    return value


def _describe(cls: type, error: ValidationError) -> str:
    first = error.errors(include_url=False, include_context=False)[0]
    path = ".".join(str(part) for part in (cls.__name__, *first["loc"][1:]))
    safe_path = _printable(path[:200])  # the sender chose the name of an unknown key
    return f"{safe_path}: {first['msg']}, got {str(first['input'])[:40]!r}"


def _printable(value: Any) -> Any:
    """Replaces the characters in a JSON value that could repaint the terminal that shows them."""
    if isinstance(value, str):
        return "".join(char if char.isprintable() else " " for char in value)
    if isinstance(value, list):
        return [_printable(item) for item in value]
    if isinstance(value, dict):
        return {key: _printable(item) for key, item in value.items()}
    return value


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


def unpack(
    data: bytes,
    classes: dict[str, type[Any]],
    *,
    max_bytes: int = DEFAULT_MAX_BYTES,
    extra: Extra = "ignore",
) -> Any:
    """Parses what `pack` returned.

    Args:
        data: Bytes from anyone.
        classes: The messages that may arrive, from `classes_by_tag`.
        max_bytes: The longest JSON that is parsed.
        extra: What happens to unknown fields.

    Raises:
        RejectedPayload: The bytes are none of these messages.
    """
    tag, _, body = data.partition(b" ")
    tag = tag[:MAX_TAG_BYTES]
    cls = classes.get(tag.decode(errors="replace"))
    if cls is None:
        raise RejectedPayload("malformed", f"expected one of {', '.join(classes)}, got {tag!r}")
    return from_bytes(cls, body, max_bytes=max_bytes, extra=extra)
