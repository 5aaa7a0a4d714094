"""Decides whether the nulls inside the objects of a Parquet or Arrow file are data. No I/O.

These files do not distinguish a null from an absent key (`NULL_OR_ABSENT`). In a message, a content
part or a tool definition, both mean the same. An argument of a tool call is null if the tool
requires it, and otherwise absent. In an object that is written as JSON, the user has to decide.
"""

import json
from typing import Any

from decentra.data.chats import ChatMessage
from decentra.data.values import NULL_OR_ABSENT, map_strings

AMBIGUOUS_NULL = (
    "an object has a null, which Parquet and Arrow cannot tell from an absent key; pass "
    "--columns nulls=keep to train on such keys, or --columns nulls=drop to omit them"
)
_AS_JSON = json.dumps(NULL_OR_ABSENT, ensure_ascii=False)


def restore_required_arguments(messages: list[ChatMessage], tools: list[dict[str, Any]]) -> None:
    """Sets the undecided arguments of calls to None if their tool requires them."""
    schemas = {}
    for tool in tools:
        match tool:
            case {"function": {"name": str(name), "parameters": schema}}:
                schemas[name] = schema
    for message in messages:
        for call in message.get("tool_calls", ()):
            function = call["function"]
            function["arguments"] = _restore(function["arguments"], schemas.get(function["name"]))


def _restore(value: Any, schema: Any) -> Any:
    match value, schema:
        case list(), {"items": items}:
            return [_restore(item, items) for item in value]
        case dict(), {"properties": dict(properties)}:
            required = schema.get("required") if isinstance(schema.get("required"), list) else ()
            return {
                key: None
                if item == NULL_OR_ABSENT and key in required
                else _restore(item, properties.get(key))
                for key, item in value.items()
            }
    return value


def has_undecided(value: Any) -> bool:
    """Returns whether a text in `value` was serialized from an object with such a null."""
    return NULL_OR_ABSENT in json.dumps(value, ensure_ascii=False, default=str)


def keep_nulls(value: Any) -> Any:
    """Returns a copy of `value` in whose texts those entries are null."""
    return map_strings(lambda text: text.replace(_AS_JSON, "null"), value)
