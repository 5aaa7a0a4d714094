"""Converts one raw row into a row that TRL trains on. No I/O, and nothing is tokenized."""

from __future__ import annotations

import json
from typing import Any

# The columns that TRL trains on. Each is one of the data set formats in TRL's documentation.
Columns = tuple[str, ...]
MESSAGES: Columns = ("messages",)
PROMPT_COMPLETION: Columns = ("prompt", "completion")
TEXT: Columns = ("text",)
SHAREGPT: Columns = ("conversations",)  # converted to `MESSAGES`
ALPACA: Columns = ("instruction", "output")  # converted to `MESSAGES`
OPTIONAL_COLUMNS = ("tools", "chat_template_kwargs")

_MEDIA_COLUMNS = ("images", "image", "videos", "video", "audio")
_CHAT_COLUMNS = ("messages", "conversations", "contents")  # the last is Gemini's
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

ChatMessage = dict[str, Any]


class UnusableRow(Exception):
    """A row cannot be trained on. The message is a short reason, by which such rows are counted."""


def is_conversation(raw: dict[str, Any]) -> bool:
    """Returns whether a raw row becomes `MESSAGES`."""
    has_chat = "messages" in raw or "conversations" in raw or isinstance(raw.get("contents"), list)
    return has_chat or ("instruction" in raw and ("output" in raw or "response" in raw))


def normalize_row(raw: Any, columns: Columns, *, is_chat: bool) -> dict[str, Any]:
    """Returns a row with `columns` and `OPTIONAL_COLUMNS`.

    Args:
        raw: A row from `read_raw_rows`.
        columns: `MESSAGES`, `PROMPT_COMPLETION` or `TEXT`.
        is_chat: The values become lists of messages. Otherwise they become strings.

    Raises:
        UnusableRow: The row is damaged or incomplete, or holds more than text.
    """
    if not isinstance(raw, dict) or None in raw:  # csv puts surplus fields under the key None
        raise UnusableRow("damaged")
    if any(raw.get(column) for column in _MEDIA_COLUMNS):
        raise UnusableRow("pictures or sound")

    values = {column: raw.get(column) for column in columns}
    if columns == MESSAGES:
        values["messages"] = _first_value(raw, _CHAT_COLUMNS) or _from_alpaca(raw)
    missing = [column for column, value in values.items() if value in (None, "", [])]
    if missing:
        raise UnusableRow(f"no {' and '.join(missing)}")

    row: dict[str, Any]
    try:
        if columns == MESSAGES:
            row = {"messages": _normalize_conversation(values["messages"], _system_prompt(raw))}
        elif is_chat:
            row = {column: _to_messages(value, column) for column, value in values.items()}
        else:
            row = {column: _to_string(value) for column, value in values.items()}
        row["tools"] = _normalize_tools(raw.get("tools") or raw.get("functions"))
        row["chat_template_kwargs"] = dict(_parse(raw.get("chat_template_kwargs") or {})) or None
    except (TypeError, ValueError, LookupError, AttributeError):
        raise UnusableRow("damaged") from None
    return row


def _first_value(raw: dict[str, Any], keys: tuple[str, ...]) -> Any:
    for key in keys:
        value = raw.get(key)
        if value not in (None, "", []):
            return value
    return None


def _parse(value: Any) -> Any:
    """Tables and some APIs hold objects as JSON text."""
    return json.loads(value) if isinstance(value, str) else value


def _from_alpaca(raw: dict[str, Any]) -> list[ChatMessage] | None:
    """Also reads Dolly's names, `context` and `response`, and earlier turns in `history`."""
    if "instruction" not in raw:
        return None
    question_parts = [raw["instruction"], _first_value(raw, ("input", "context"))]
    question = "\n\n".join(_to_string(part) for part in question_parts if part not in (None, ""))
    answer = _first_value(raw, ("output", "response"))
    if not question or answer is None:
        raise UnusableRow("no instruction or no output")
    messages = []
    try:
        for asked, answered in [*_parse(raw.get("history") or []), (question, answer)]:
            messages.append({"role": "user", "content": _to_string(asked)})
            messages.append({"role": "assistant", "content": _to_string(answered)})
    except (TypeError, ValueError):
        raise UnusableRow("damaged") from None
    return messages


def _system_prompt(raw: dict[str, Any]) -> Any:
    """ShareGPT, Alpaca and Gemini have a column for it."""
    prompt = _first_value(raw, ("system", "systemInstruction", "system_instruction"))
    return _join_text_parts(prompt["parts"]) if isinstance(prompt, dict) else prompt


def _normalize_conversation(conversation: Any, system_prompt: Any) -> list[ChatMessage]:
    messages = _to_messages(_parse(conversation), "messages")
    if isinstance(system_prompt, str) and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": system_prompt})
    return messages


def _to_messages(value: Any, column: str) -> list[ChatMessage]:
    """A string becomes one message: the assistant's in a completion, and else the user's."""
    if isinstance(value, str):
        role = "assistant" if column == "completion" else "user"
        value = [{"role": role, "content": value}]
    return [_normalize_message(message) for message in value]


def _normalize_message(raw: Any) -> ChatMessage:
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
    fields["reasoning_content"] = _replace_surrogates(reasoning) if reasoning else None
    fields["tool_calls"] = _normalize_calls(calls)
    fields = {key: value for key, value in fields.items() if value is not None}
    if not fields.keys() & {"content", "tool_calls", "reasoning_content"}:
        raise UnusableRow("an empty message")
    if "tool_calls" not in fields:
        fields.setdefault("content", "")
    return {"role": role, **fields}


def _normalize_content(content: Any, role: str) -> str | None:
    if content is None:
        return None
    if isinstance(content, str):
        return _replace_surrogates(content)
    is_parts = isinstance(content, list) and all(map(_is_text_part, content))
    if role == "tool" and not (is_parts and content):
        return json.dumps(content, ensure_ascii=False)
    if isinstance(content, list):
        return _replace_surrogates(_join_text_parts(content))
    return _to_string(content)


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
        calls = _parse(calls) or []
        normalized = []
        for call in [calls] if isinstance(calls, dict) else calls:
            function = call.get("function") or call
            arguments = _first_value(function, ("arguments", "parameters", "args"))
            function = {
                "name": function["name"].strip(),
                "arguments": dict(_parse(arguments or {})),
            }
            call_id = {"id": call["id"]} if call.get("id") else {}
            normalized.append(call_id | {"type": "function", "function": function})
    except (TypeError, ValueError, LookupError, AttributeError):
        raise UnusableRow("a tool call without a name and a JSON object of arguments") from None
    return normalized or None


def _normalize_tools(tools: Any) -> list[dict[str, Any]] | None:
    """ShareGPT lists bare functions, which templates expect inside a tool."""
    normalized = []
    for tool in map(_parse, _parse(tools or []) or []):
        is_bare = "name" in tool and "function" not in tool
        normalized.append({"type": "function", "function": tool} if is_bare else tool)
    return normalized or None


def _to_string(value: Any) -> str:
    if not isinstance(value, str | int | float):
        raise UnusableRow("unlike the first rows")
    return _replace_surrogates(str(value))


def _replace_surrogates(text: str) -> str:
    """JSON may hold half of a surrogate pair, which UTF-8 cannot encode."""
    if text.isascii():
        return text
    return text.encode("utf-8", "replace").decode()
