"""All messages of the protocol, and strategies that fill them with extreme values."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import is_dataclass
from functools import partial
from typing import Any

from hypothesis import strategies as st

from decentra.auth import credentials
from decentra.gossip import messages as peer_messages
from decentra.protocol import log, messages, serialization
from decentra.storage import personalised

Schema = dict[str, Any]

# Not parsed from JSON: they stay in a process, or have a format of their own.
NOT_MESSAGES = {
    peer_messages.UpdateHeader,
    log.LogEntry,
    log.SignedEntries,
    log.HashChain,
    credentials.Token,
}
MESSAGES = [
    value
    for module in (messages, log, peer_messages, personalised, credentials)
    for value in vars(module).values()
    if is_dataclass(value) and value.__module__ == module.__name__ and value not in NOT_MESSAGES
]

INTEGERS = [10**400, 1 << 63, 1 << 40, 1, 0, -1, -(10**400)]
FLOATS = [1.7e308, 5e-324, 0.0, -1.7e308]
TEXTS = ["", "\x1b[2J\x7f\u202e", "[/bold] {0} %s <b>", "../../x", '"\\\n', "\U0001f40d" * 5000]
ABSURD = [*INTEGERS, *FLOATS, float("nan"), float("inf"), *TEXTS, None, [], {}, [[[]]] * 5000]
LIST_CHARS = 12_000  # of JSON in a long list


def parts_of(schema: Schema) -> Iterator[Schema]:
    """Yields the schema and all that it contains."""
    yield schema
    children = [
        *schema.get("$defs", {}).values(),
        *schema.get("properties", {}).values(),
        *schema.get("anyOf", ()),
        *schema.get("prefixItems", ()),
        *([schema["items"]] if "items" in schema else ()),
    ]
    for child in children:
        yield from parts_of(child)


def extreme(cls: type, known: Sequence[str] = ()) -> st.SearchStrategy[Any]:
    """Returns JSON values that the class allows, at its bounds. Texts may also be `known` ones."""
    schema = serialization.schema_of(cls)
    return _within(schema["prefixItems"][0], schema["$defs"], known)


@st.composite
def spoilt(draw: st.DrawFn, value: Any) -> Any:
    """Returns the JSON value with something absurd in one place."""
    if not isinstance(value, dict | list) or not value:
        return draw(st.sampled_from(ABSURD))
    key = draw(st.sampled_from(list(value) if isinstance(value, dict) else range(len(value))))
    changed = value.copy()
    changed[key] = draw(spoilt(value[key]))
    return changed


def _within(schema: Schema, named: Schema, known: Sequence[str]) -> st.SearchStrategy[Any]:
    def inner(part: Schema) -> st.SearchStrategy[Any]:
        return _within(part, named, known)

    if "$ref" in schema:
        return inner(named[schema["$ref"].rpartition("/")[2]])
    if "anyOf" in schema:
        return st.one_of(*map(inner, schema["anyOf"]))
    if "enum" in schema:
        return st.sampled_from(schema["enum"])
    if "prefixItems" in schema:
        return st.tuples(*map(inner, schema["prefixItems"])).map(list)
    match schema["type"]:
        case "object":
            fields = schema.get("properties", {})
            return st.fixed_dictionaries({name: inner(part) for name, part in fields.items()})
        case "array":
            item = inner(schema["items"])
            short = st.lists(item, min_size=schema.get("minItems", 0), max_size=2)
            return short | item.map(partial(_repeated, most=schema.get("maxItems", LIST_CHARS)))
        case "string":
            return st.sampled_from(_texts(schema, known))
        case "integer" | "number":
            return st.sampled_from(_numbers(schema))
        case "boolean":
            return st.booleans()
    return st.none()


def _repeated(value: Any, most: int) -> list[Any]:
    return [value] * min(most, 1 + LIST_CHARS // len(json.dumps(value)))


def _texts(schema: Schema, known: Sequence[str]) -> list[str]:
    length = schema.get("maxLength", 5000)
    if "format" in schema:  # bytes, in hex
        return ["ff" * schema.get("minLength", 0), "ff" * min(length, 8192)]
    texts = [text[:length] for text in (*known, '"' * 5000, *TEXTS)]
    return [text for text in texts if re.fullmatch(schema.get("pattern", "(?s).*"), text)]


def _numbers(schema: Schema) -> list[Any]:
    """A field without bounds gets the absurd values, too."""
    is_integer = schema["type"] == "integer"
    lowest = schema.get("minimum", -float("inf"))
    highest = schema.get("maximum", schema.get("exclusiveMaximum", float("inf")) - 1)
    bounds = [bound for bound in (highest, lowest) if abs(bound) != float("inf")]
    candidates = [*bounds, *(INTEGERS if is_integer else FLOATS)]
    return [number for number in candidates if lowest <= number <= highest]
