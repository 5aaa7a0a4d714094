"""Converts the values of a row into the messages and tools that chat templates read. No I/O."""

from __future__ import annotations

import json
import math
import re
from typing import Any

_ROLES = {
    "human": "user",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "model": "assistant",
    "bot": "assistant",
    "developer": "system",
    "observation": "tool",
    "function": "tool",
    "function_response": "tool",
    "tool_response": "tool",
}
_CALL_ROLES = ("function_call", "tool_call")  # the content of such a turn is a call in JSON
_CONTENT_KEYS = ("content", "value", "parts")
_REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
_CONVERTED_KEYS = ("role", "from", "tool_calls", "function_call", *_CONTENT_KEYS, *_REASONING_KEYS)
KNOWN_KEYS = {*_CONVERTED_KEYS, "name", "tool_call_id", "weight"}
_KNOWN_ROLES = {*_ROLES, *_ROLES.values(), *_CALL_ROLES}
_MESSAGES_AS_TEXT = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']""")

ChatMessage = dict[str, Any]


class UnusableRow(Exception):
    """A row cannot be trained on. The message is a short reason, by which such rows are counted."""


def is_empty(value: Any) -> bool:
    """Returns whether a cell has no value. pandas writes an empty cell as NaN."""
    return value in (None, "", [], {}) or (isinstance(value, float) and math.isnan(value))


def _first_value(raw: dict[str, Any], keys: tuple[str, ...]) -> Any:
    return next((raw[key] for key in keys if not is_empty(raw.get(key))), None)


def parse_json(value: Any) -> Any:
    """Parses a string and returns other values as they are, since tables hold objects as JSON."""
    return json.loads(value) if isinstance(value, str) else value


def is_chat(value: Any) -> bool:
    """Returns whether a value is a message or a list of messages, and not some other object."""
    first = value[0] if isinstance(value, list) and value else value
    if not isinstance(first, dict):
        return False
    role = str(first.get("role") or first.get("from")).lower()
    has_content = any(key in first for key in (*_CONTENT_KEYS, "tool_calls", "function_call"))
    return role in _KNOWN_ROLES and has_content


def parse_if_chat(value: Any) -> Any:
    """Returns the messages that a cell holds as JSON text, and any other value as it is.

    Raises:
        UnusableRow: The cell has messages in Python's notation, as pandas writes them to CSV.
    """
    if not isinstance(value, str) or not _MESSAGES_AS_TEXT.match(value):
        return value
    try:
        parsed = json.loads(value)
    except (ValueError, RecursionError):
        if "'role': " in value and "'content': " in value:
            raise UnusableRow("messages in Python's notation; save the table as .jsonl") from None
        return value
    return parsed if is_chat(parsed) else value


def to_messages(value: Any, role: str) -> list[ChatMessage]:
    """Returns the messages in a cell. Any other value becomes one message with this role."""
    if not is_chat(value):
        return [{"role": role, "content": to_text(value)}]
    return normalize_chat(value if isinstance(value, list) else [value])


def normalize_chat(messages: Any) -> list[ChatMessage]:
    """Applies `normalize_message` to a list of messages."""
    return [normalize_message(message) for message in messages]


def normalize_message(raw: Any) -> ChatMessage:
    """Returns a message as chat templates read it, from the forms of OpenAI, ShareGPT or Gemini."""
    role = (raw.get("role") or raw["from"]).lower()
    content = next((raw[key] for key in _CONTENT_KEYS if raw.get(key) is not None), None)
    calls = raw.get("tool_calls") or raw.get("function_call")
    if role in _CALL_ROLES:
        role = "assistant"
        calls = content
        content = None
    role = _ROLES.get(role, role)
    reasoning = _first_value(raw, _REASONING_KEYS)

    fields = {key: value for key, value in raw.items() if key not in _CONVERTED_KEYS}
    fields["content"] = _normalize_content(content, role)
    fields["reasoning_content"] = to_text(reasoning) if reasoning else None
    fields["tool_calls"] = _normalize_calls(calls)
    fields = {key: value for key, value in fields.items() if value is not None}
    if not fields.keys() & {"content", "tool_calls", "reasoning_content"}:
        raise UnusableRow("an empty message")
    if "tool_calls" not in fields:
        fields.setdefault("content", "")
    return {"role": role, **fields}


def _normalize_content(content: Any, role: str) -> str | None:
    if content is None or isinstance(content, str):
        return content
    is_parts = isinstance(content, list) and all(map(_is_text_part, content))
    if role == "tool" and not (is_parts and content):
        return json.dumps(content, ensure_ascii=False)
    if isinstance(content, list):
        return _join_text_parts(content)
    return to_text(content)


def _is_text_part(part: Any) -> bool:
    return isinstance(part, dict) and "text" in part and part.get("type", "text") == "text"


def _join_text_parts(content: list[Any]) -> str:
    parts = [{"text": part} if isinstance(part, str) else part for part in content]
    for part in parts:
        kind = part.get("type") or ("text" if "text" in part else next(iter(part), "text"))
        if kind.startswith(("image", "video", "audio", "input_audio", "inline", "file")):
            raise UnusableRow("pictures or sound")
        if kind not in ("text", "input_text", "output_text"):
            raise UnusableRow(f"content of the type '{kind:.40}'; expected text")
    return "".join(part["text"] for part in parts)


def _normalize_calls(calls: Any) -> list[dict[str, Any]] | None:
    """Returns tool calls in the form of transformers, whose arguments are an object."""
    try:
        calls = parse_json(calls) or []
        normalized = []
        for call in [calls] if isinstance(calls, dict) else calls:
            function = call.get("function") or call
            arguments = _first_value(function, ("arguments", "parameters", "args"))
            function = {
                "name": function["name"].strip(),
                "arguments": dict(parse_json(arguments or {})),
            }
            call_id = {"id": call["id"]} if call.get("id") else {}
            normalized.append(call_id | {"type": "function", "function": function})
    except (TypeError, ValueError, LookupError, AttributeError):
        raise UnusableRow("a tool call without a name and a JSON object of arguments") from None
    return normalized or None


def normalize_tools(tools: Any) -> list[dict[str, Any]] | None:
    """Returns tools as templates expect them. ShareGPT lists bare functions instead."""
    normalized = []
    for tool in map(parse_json, parse_json(tools or []) or []):
        is_bare = "name" in tool and "function" not in tool
        normalized.append({"type": "function", "function": tool} if is_bare else tool)
    return normalized or None


def to_text(value: Any) -> str:
    """Returns a string or a number as text. Raises UnusableRow for other values."""
    if not isinstance(value, str | int | float):
        raise UnusableRow(f"a value of the type {type(value).__name__}; expected text")
    return value if isinstance(value, str) else json.dumps(value)
