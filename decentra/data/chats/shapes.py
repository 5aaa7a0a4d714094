"""Tells chats and content parts from other data, without converting them. No I/O."""

import json
import re
from typing import Any

from decentra.data.chats.schemas import (
    CALL_KEYS,
    CONTENT_KEYS,
    KNOWN_ROLES,
    MARKER_KEYS,
    TEXT_KEYS,
    Schema,
    Text,
    clean_role,
    find_part_schema,
)
from decentra.data.skipping import UnusableRow
from decentra.data.values import NULL_OR_ABSENT, is_empty, load_json

_STRUCTURE_START = re.compile(r"""\s*(\[\s*)?\{\s*["']""")
_ROLE_ENTRY = re.compile(r"""["'](role|from)["']\s*:\s*["']([^"']*)""")
_CONTENT_ENTRY = re.compile(rf"""["']({"|".join((*CONTENT_KEYS, *CALL_KEYS))})["']\s*:""")
_TEXT_PART_ENTRY = re.compile(r"""["']type["']\s*:\s*["'](input_|output_)?text["']""")
_TEXT_ENTRY = re.compile(r"""["']text["']\s*:""")


def is_chat(value: Any) -> bool:
    """Returns whether a value is a chat message or a list of chat messages."""
    first = value[0] if isinstance(value, list) and value else value
    if not isinstance(first, dict):
        return False
    if isinstance(value, list) and {"role", "content"} <= first.keys():
        return True
    roles = (first.get(key) for key in ("role", "from"))
    has_content = any(key in first for key in (*CONTENT_KEYS, *CALL_KEYS))
    return has_content and any(clean_role(str(role)) in KNOWN_ROLES for role in roles)


def looks_like_chat(text: str) -> bool:
    """Returns whether a text starts like one or more messages, in JSON or Python's notation."""
    start = _STRUCTURE_START.match(text)
    if not (start and _CONTENT_ENTRY.search(text)):
        return False
    roles = _ROLE_ENTRY.findall(text)
    if not start[1]:
        return bool(roles) and clean_role(roles[0][1]) in KNOWN_ROLES
    # Lists of emails or payments have the key "from" too.
    return any(key == "role" or clean_role(role) in KNOWN_ROLES for key, role in roles)


def looks_like_parts(text: str) -> bool:
    start = _STRUCTURE_START.match(text)
    return bool(start and start[1] and _TEXT_PART_ENTRY.search(text) and _TEXT_ENTRY.search(text))


def parse_if_chat(value: Any) -> Any:
    """Decodes a cell that has messages or content parts as JSON. Other values are unchanged.

    Raises:
        UnusableRow: If they are not valid JSON. pandas writes them to CSV in Python's notation.
    """
    if not isinstance(value, str) or not (looks_like_chat(value) or looks_like_parts(value)):
        return value
    try:
        parsed = load_json(value)
    except json.JSONDecodeError as error:
        if error.msg == "Extra data":  # The text only begins with a quotation.
            return value
        if error.doc[error.pos : error.pos + 1] == "'":
            raise UnusableRow("messages in Python's notation; save the table as .jsonl") from None
        raise UnusableRow("messages that are not valid JSON, or are cut off") from None
    # Other lists with a text item, such as a user interface's widgets, are data.
    is_parts = has_text_part(parsed) and all(map(find_schema, parsed))
    return parsed if is_chat(parsed) or is_parts else value


def find_kind(part: dict[str, Any]) -> Any:
    """Returns a part's `type`, or else its first key that names a kind of part."""
    if not is_empty(part.get("type")):
        return part["type"]
    return next(filter(find_part_schema, find_keys(part)), None)


def find_keys(part: dict[str, Any]) -> list[str]:
    """Returns the keys that are not null. Exports pad parts with nulls, but not with [] or ""."""
    return [key for key, value in part.items() if value not in (None, NULL_OR_ABSENT)]


def find_schema(item: Any) -> type[Schema] | None:
    """Returns the schema of a content part, or None if `item` may be ordinary data.

    For example, an entity annotation with the keys `text` and `label` is not a content part.
    """
    if not isinstance(item, dict):
        return None
    kind = find_kind(item)
    if not is_empty(item.get("type")):
        return find_part_schema(kind)
    others = set(find_keys(item)) - {kind, *MARKER_KEYS}
    if isinstance(item.get("thought"), bool):
        others.discard("thought")
    return None if others else find_part_schema(kind)


def has_part(value: Any) -> bool:
    """Returns whether a value is a content part, or a list with one."""
    if isinstance(value, dict) and is_empty(value.get("type")) and len(value) > 1:
        return False  # Only the parts in a list are padded, so a null here is data.
    return any(map(find_schema, value if isinstance(value, list) else [value]))


def has_text_part(value: Any) -> bool:
    """Returns whether a value is a list with a part that declares its type as text."""
    return isinstance(value, list) and any(
        isinstance(item, dict)
        and find_part_schema(item.get("type")) is Text
        and not item.keys().isdisjoint(TEXT_KEYS)
        for item in value
    )
