"""Converts one raw row into a row that TRL trains on. No I/O, and nothing is tokenized."""

from __future__ import annotations

import json
import math
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, Literal

from decentra.config import ColumnMap

EXPECTED_COLUMNS = "messages, conversations, prompt and completion, instruction and output, or text"

_MEDIA_COLUMNS = ("images", "image", "videos", "video", "audio")
_CHAT_COLUMNS = ("messages", "conversations", "contents")  # OpenAI's, ShareGPT's and Gemini's
_SYSTEM_COLUMNS = ("system", "system_prompt", "systemInstruction", "system_instruction")
KNOWN_COLUMNS = (
    *_CHAT_COLUMNS,
    *_SYSTEM_COLUMNS,
    *("prompt", "completion"),
    *("instruction", "input", "context", "output", "response", "history"),
    *("tools", "functions", "chat_template_kwargs"),
)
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
_KNOWN_KEYS = {*_CONVERTED_KEYS, "name", "tool_call_id", "weight"}

ChatMessage = dict[str, Any]
RowFormat = Literal["chat", "alpaca", "completion", "text"]


class UnusableRow(Exception):
    """A row cannot be trained on. The message is a short reason, by which such rows are counted."""


@dataclass(frozen=True)
class DataRow:
    """A row in one of TRL's formats.

    Attributes:
        origin: Its file and line.
        values: `text`, or `messages`, or `prompt` and `completion`. A chat may also have `tools`
            and `chat_template_kwargs`. Empty if the row is unusable.
        skip_reason: Why it cannot be trained on, or None.
        notes: What the raw row had, and `values` has not.
        starts_document: False if it continues the previous row, as the passages of a book do.
        ends_document: False if the next row continues it.
    """

    origin: str
    values: dict[str, Any] = field(default_factory=dict)
    skip_reason: str | None = None
    notes: list[str] = field(default_factory=list)
    starts_document: bool = True
    ends_document: bool = True

    @property
    def question(self) -> str:
        """Its prompt, or the user's first message. Empty if it has neither."""
        prompt = self.values.get("messages") or self.values.get("prompt", "")
        if isinstance(prompt, str):
            return prompt
        return next((turn.get("content", "") for turn in prompt if turn["role"] == "user"), "")


def find_column(names: Collection[str], wanted: str) -> str | None:
    """Returns the column that a user means. Case counts only where it tells two apart."""
    if wanted in names:
        return wanted
    return next((name for name in names if name.strip().lower() == wanted.lower()), None)


def find_format(columns: Collection[str]) -> RowFormat | None:
    """Returns the format of a row with these columns, or None if it has no known one."""
    if any(column in columns for column in _CHAT_COLUMNS):
        return "chat"
    if "instruction" in columns and ("output" in columns or "response" in columns):
        return "alpaca"
    if "prompt" in columns and "completion" in columns:
        return "completion"
    return "text" if "text" in columns else None


def normalize_row(raw: Any, origin: str, columns: ColumnMap | None = None) -> DataRow:
    """Returns a raw row in a format of TRL, or with the reason why it has none.

    Args:
        raw: Any value that a file holds as a row.
        origin: Its file and line.
        columns: What its columns mean. Default: what they do in the known formats.
    """
    try:
        unused = {column: value for column, value in raw.items() if not _is_empty(value)}
        if columns is None:
            values = _take_values(unused, find_format(raw))
        else:
            values = _take_mapped(unused, columns)
        as_json = json.dumps(values, ensure_ascii=False, default=str)
    except UnusableRow as error:
        return DataRow(origin, skip_reason=str(error))
    except (TypeError, ValueError, LookupError, AttributeError, RecursionError):
        return DataRow(origin, skip_reason="damaged")

    notes = []
    if unused:
        notes.append(f"unused columns: {', '.join(sorted(unused)):.500}")
    unknown_keys = {key for message in values.get("messages", []) for key in message} - _KNOWN_KEYS
    if unknown_keys:
        notes.append(f"only the chat template sees the keys {', '.join(sorted(unknown_keys)):.500}")
    encodable = as_json.encode(errors="replace").decode()
    if encodable != as_json:
        notes.append("half of a surrogate pair is replaced by '?'")
    return DataRow(origin, json.loads(encodable), notes=notes)


def _take_values(raw: dict[str, Any], row_format: RowFormat | None) -> dict[str, Any]:
    """Like all functions named `_take`, it removes from `raw` the columns that it uses."""
    if any(column in raw for column in _MEDIA_COLUMNS):
        raise UnusableRow("pictures or sound")
    if row_format is None:
        raise UnusableRow("no known columns")
    if row_format == "chat":
        return _take_chat(raw, messages=_parse(_take_required(raw, *_CHAT_COLUMNS)))
    if row_format == "alpaca":
        return _take_chat(raw, messages=_take_alpaca(raw))
    if row_format == "completion":
        prompt = _take_required(raw, "prompt")
        completion = _take_required(raw, "completion")
        if isinstance(prompt, list) or isinstance(completion, list):
            return _take_chat(raw, prompt=prompt, completion=completion)
        return {"prompt": _to_string(prompt), "completion": _to_string(completion)}
    text = _take_required(raw, "text")
    return _take_chat(raw, messages=text) if isinstance(text, list) else {"text": _to_string(text)}


def _take_mapped(raw: dict[str, Any], columns: ColumnMap) -> dict[str, Any]:
    """A prompt and its answer become a chat."""
    cells = {name: raw.pop(found) for name in columns.names if (found := find_column(raw, name))}
    if columns.text is not None:
        return {"text": _to_string(_take_required(cells, columns.text))}
    system = {"system": cells.get(columns.system or "")}
    if columns.messages is not None:
        chat = _take_chat(raw, messages=_parse(_take_required(cells, columns.messages)))
        return chat | _take_chat(system, messages=chat["messages"])

    assert columns.answer is not None
    paragraphs = [_cell_text(cells[name]) for name in columns.prompt if name in cells]
    if not paragraphs:
        raise UnusableRow(f"no {columns.prompt[0]}")
    question = {"role": "user", "content": "\n\n".join(paragraphs)}
    answer = {"role": "assistant", "content": _cell_text(_take_required(cells, columns.answer))}
    return _take_chat(system, messages=[question, answer])


def _cell_text(value: Any) -> str:
    """A cell may hold several labels."""
    return ", ".join(map(_to_string, value)) if isinstance(value, list) else _to_string(value)


def _take(raw: dict[str, Any], *columns: str) -> Any:
    return next((raw.pop(column) for column in columns if column in raw), None)


def _take_required(raw: dict[str, Any], *columns: str) -> Any:
    value = _take(raw, *columns)
    if value is None:
        raise UnusableRow(f"no {columns[0]}")
    return value


def _take_alpaca(raw: dict[str, Any]) -> list[ChatMessage]:
    """Also reads Dolly's names, `context` and `response`, and earlier turns in `history`."""
    question_parts = [_take(raw, "instruction"), _take(raw, "input", "context")]
    question = "\n\n".join(_to_string(part) for part in question_parts if part is not None)
    answer = _take(raw, "output", "response")
    if not question or answer is None:
        raise UnusableRow("no instruction or no output")
    messages = []
    for pair in [*_parse(raw.pop("history", [])), [question, answer]]:
        if not isinstance(pair, list) or len(pair) != 2:
            raise UnusableRow("a history that is not pairs of a question and an answer")
        messages.append({"role": "user", "content": _to_string(pair[0])})
        messages.append({"role": "assistant", "content": _to_string(pair[1])})
    return messages


def _take_chat(raw: dict[str, Any], **turns: Any) -> dict[str, Any]:
    """Returns `messages`, or `prompt` and `completion`, with the columns that go with a chat."""
    row: dict[str, Any] = {column: _to_messages(value, column) for column, value in turns.items()}
    first_turns = row.get("prompt") or row["messages"]
    if first_turns[0]["role"] != "system" and (system := _take(raw, *_SYSTEM_COLUMNS)):
        content = system["parts"] if isinstance(system, dict) else system
        first_turns.insert(0, _normalize_message({"role": "system", "content": content}))
    if tools := _normalize_tools(_take(raw, "tools", "functions")):
        row["tools"] = tools
    if variables := _take(raw, "chat_template_kwargs"):
        row["chat_template_kwargs"] = dict(_parse(variables))
    return row


def _is_empty(value: Any) -> bool:
    """pandas writes an empty cell as NaN."""
    return value in (None, "", [], {}) or (isinstance(value, float) and math.isnan(value))


def _first_value(raw: dict[str, Any], keys: tuple[str, ...]) -> Any:
    return next((raw[key] for key in keys if not _is_empty(raw.get(key))), None)


def _parse(value: Any) -> Any:
    """Tables and some APIs hold objects as JSON text."""
    return json.loads(value) if isinstance(value, str) else value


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
    fields["reasoning_content"] = _to_string(reasoning) if reasoning else None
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
        raise UnusableRow(f"a value of the type {type(value).__name__}; expected text")
    return value if isinstance(value, str) else json.dumps(value)
