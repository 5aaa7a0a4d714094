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
OPTIONAL_COLUMNS = ("tools", "chat_template_kwargs")

_MEDIA_COLUMNS = ("images", "image", "videos", "video", "audio")
_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant", "chatgpt": "assistant"}
_ROLE_AND_CONTENT_KEYS = ("role", "from", "content", "value")

ChatMessage = dict[str, Any]


class UnusableRow(Exception):
    """A row cannot be trained on. The message is a short reason, by which such rows are counted."""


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
        values["messages"] = raw.get("messages") or raw.get("conversations")
    missing = [column for column, value in values.items() if value in (None, "", [])]
    if missing:
        raise UnusableRow(f"no {' and '.join(missing)}")

    row: dict[str, Any]
    try:
        if columns == MESSAGES:
            row = {"messages": _normalize_conversation(values["messages"], raw.get("system"))}
        elif is_chat:
            row = {column: _to_messages(value, column) for column, value in values.items()}
        else:
            row = {column: _to_string(value) for column, value in values.items()}
    except (TypeError, ValueError, LookupError, AttributeError):
        raise UnusableRow("damaged") from None
    return row | {column: raw.get(column) for column in OPTIONAL_COLUMNS}


def _normalize_conversation(conversation: Any, system_prompt: Any) -> list[ChatMessage]:
    if isinstance(conversation, str):
        conversation = json.loads(conversation)
    messages = _to_messages(conversation, "messages")
    # ShareGPT has a column for the system prompt.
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
    """Returns a message with `role` and `content`, which ShareGPT calls `from` and `value`."""
    role = raw.get("role") or raw["from"]
    content = raw.get("content", raw.get("value"))
    if isinstance(content, list):
        content = _join_text_parts(content)
    if content:
        content = _replace_surrogates(content)

    fields = {key: value for key, value in raw.items() if key not in _ROLE_AND_CONTENT_KEYS}
    fields["content"] = content
    fields = {key: value for key, value in fields.items() if value is not None}
    if not fields:
        raise UnusableRow("an empty message")
    return {"role": _SHAREGPT_ROLES.get(role, role), **fields}


def _join_text_parts(content: list[Any]) -> str:
    parts = [{"text": part} if isinstance(part, str) else part for part in content]
    if any(part.get("type", "text") != "text" for part in parts):
        raise UnusableRow("pictures or sound")
    return "".join(part["text"] for part in parts)


def _to_string(value: Any) -> str:
    if not isinstance(value, str | int | float):
        raise UnusableRow("unlike the first rows")
    return _replace_surrogates(str(value))


def _replace_surrogates(text: str) -> str:
    """JSON may hold half of a surrogate pair, which UTF-8 cannot encode."""
    if text.isascii():
        return text
    return text.encode("utf-8", "replace").decode()
