"""Decodes and inspects the nested values in a row's cells. No I/O."""

import json
import math
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from decentra.data.skipping import ExcludedRow, UnusableRow

MEDIA_REASON = "images or audio; only text is supported"
MAX_DIGEST_BYTES = 64  # A binary cell up to this length is an ID or a hash, not media.
# Arrow pads each object with the keys of all other objects in its column, so a null in an object
# may or may not have been in the original data. The readers represent it by this string, which
# starts with a Unicode noncharacter and survives being passed on as JSON.
NULL_OR_ABSENT = "\ufdd0null"
# Binary data is never trained on, so only its length is passed on as JSON, after this prefix.
_BINARY = "\ufdd0binary"
_JSON_START = re.compile(r"\s*[\[{]")


class StrictDecoder(json.JSONDecoder):
    """A JSON decoder that notices a key with two values, of which JSON keeps only the last."""

    def __init__(self) -> None:
        super().__init__(object_pairs_hook=self._make_object)
        self._repeated_key: str | None = None

    def pop_problem(self) -> str | None:
        """Returns what was lost in the values decoded since the last call, or None."""
        key, self._repeated_key = self._repeated_key, None
        if key is None:
            return None
        return f"the key {key!r:.60} is repeated in one object; check the braces around it"

    def _make_object(self, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        result = dict(pairs)
        if len(result) < len(pairs):
            lost_keys = (key for key, value in pairs if value != result[key])
            self._repeated_key = next(lost_keys, self._repeated_key)
        return result


def is_empty(value: Any) -> bool:
    """Returns whether a cell is empty or NaN, which is how pandas represents a missing value."""
    return value in (None, "", [], {}, NULL_OR_ABSENT) or (
        isinstance(value, float) and math.isnan(value)
    )


def filled(raw: dict[str, Any]) -> dict[str, Any]:
    """Returns the entries of an object that have a value."""
    return {key: value for key, value in raw.items() if not is_empty(value)}


def load_json(text: str) -> Any:
    """Like `json.loads`, but raises UnusableRow if a key is repeated."""
    decoder = StrictDecoder()
    value = decoder.decode(text)
    if problem := decoder.pop_problem():
        raise UnusableRow(problem)
    return value


def parse_json(value: Any, name: str, expected: type) -> Any:
    """Returns `value` as a list or dict, decoding it first if it is a JSON string.

    Tables and some APIs store nested values as JSON strings.

    Args:
        value: A list, a dict or a JSON string. None is converted to an empty list or dict.
        name: The name of the value in the error message.
        expected: The expected type, `list` or `dict`.

    Raises:
        UnusableRow: If the value does not have the expected type.
    """
    if isinstance(value, str):
        with suppress(ValueError):
            value = load_json(value)
    if value is None or value == NULL_OR_ABSENT:
        return expected()
    if not isinstance(value, expected):
        raise UnusableRow(f"{name} is not a JSON {'list' if expected is list else 'object'}")
    return value


def parse_if_json(value: Any) -> Any:
    """Decodes a cell that has a list or an object as JSON text. Other values are unchanged."""
    if isinstance(value, str) and _JSON_START.match(value):
        with suppress(ValueError):
            return json.loads(value)
    return value


def iter_leaves(value: Any) -> Iterator[Any]:
    """Yields the values in nested lists and objects that are neither, in order."""
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from iter_leaves(item)
    else:
        yield value


def to_text(value: Any) -> str:
    """Converts a value to a string, serializing numbers, dicts and lists as JSON.

    Raises:
        UnusableRow: If the value is None or contains binary data.
    """
    # The datasets library stores images and audio as dicts with these two keys.
    is_media = isinstance(value, dict) and value.keys() == {"bytes", "path"}
    if is_media or isinstance(value, bytes):
        raise ExcludedRow(MEDIA_REASON)
    if isinstance(value, int | float | dict | list):
        return json.dumps(value, ensure_ascii=False, default=to_text)
    if value is None:
        raise UnusableRow("a null in a list; expected text")
    return str(value)


def dump_row(row: dict[str, Any]) -> str:
    """Returns a raw row as JSON for `load_row`. Dates and other scalars become text."""

    def convert(value: Any) -> str:
        return f"{_BINARY}{len(value)}" if isinstance(value, bytes) else str(value)

    return json.dumps(row, default=convert, ensure_ascii=False)


def load_row(text: str) -> Any:
    """Reverses `dump_row`, except that binary data is replaced by a few zeros."""

    def restore(value: str) -> Any:
        match = re.fullmatch(f"{_BINARY}([0-9]{{1,20}})", value)
        return bytes(min(int(match[1]), MAX_DIGEST_BYTES + 1)) if match else value

    row = json.loads(text)
    return map_strings(restore, row) if _BINARY in text else row


def without_absent(value: Any) -> Any:
    """Returns a copy of a value without the entries that are `NULL_OR_ABSENT`, at any depth."""
    if isinstance(value, list):
        return list(map(without_absent, value))
    if isinstance(value, dict):
        return {key: without_absent(item) for key, item in value.items() if item != NULL_OR_ABSENT}
    return value


def map_strings(function: Callable[[str], str], value: Any) -> Any:
    """Returns a copy of a value in which `function` is applied to each string, including keys."""
    if isinstance(value, list):
        return [map_strings(function, item) for item in value]
    if isinstance(value, dict):
        return {function(key): map_strings(function, item) for key, item in value.items()}
    return function(value) if isinstance(value, str) else value
