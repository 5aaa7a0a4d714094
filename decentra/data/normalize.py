"""Converts one raw row into a row that TRL trains on. No I/O, and nothing is tokenized."""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, Literal

from decentra.config import ColumnMap
from decentra.data.chats import (
    KNOWN_KEYS,
    ChatMessage,
    UnusableRow,
    is_empty,
    normalize_message,
    normalize_tools,
    parse_json,
    to_messages,
    to_text,
)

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

RowFormat = Literal["chat", "alpaca", "completion", "text"]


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
        unused = {column: value for column, value in raw.items() if not is_empty(value)}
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
    unknown_keys = {key for message in values.get("messages", []) for key in message} - KNOWN_KEYS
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
        return _take_chat(raw, messages=parse_json(_take_required(raw, *_CHAT_COLUMNS)))
    if row_format == "alpaca":
        return _take_chat(raw, messages=_take_alpaca(raw))
    if row_format == "completion":
        prompt = _take_required(raw, "prompt")
        completion = _take_required(raw, "completion")
        if isinstance(prompt, list) or isinstance(completion, list):
            return _take_chat(raw, prompt=prompt, completion=completion)
        return {"prompt": to_text(prompt), "completion": to_text(completion)}
    text = _take_required(raw, "text")
    return _take_chat(raw, messages=text) if isinstance(text, list) else {"text": to_text(text)}


def _take_mapped(raw: dict[str, Any], columns: ColumnMap) -> dict[str, Any]:
    """A prompt and its answer become a chat."""
    cells = {name: raw.pop(found) for name in columns.names if (found := find_column(raw, name))}
    if columns.text is not None:
        return {"text": to_text(_take_required(cells, columns.text))}
    system = {"system": cells.get(columns.system or "")}
    if columns.messages is not None:
        chat = _take_chat(raw, messages=parse_json(_take_required(cells, columns.messages)))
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
    return ", ".join(map(to_text, value)) if isinstance(value, list) else to_text(value)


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
    question = "\n\n".join(to_text(part) for part in question_parts if part is not None)
    answer = _take(raw, "output", "response")
    if not question or answer is None:
        raise UnusableRow("no instruction or no output")
    messages = []
    for pair in [*parse_json(raw.pop("history", [])), [question, answer]]:
        if not isinstance(pair, list) or len(pair) != 2:
            raise UnusableRow("a history that is not pairs of a question and an answer")
        messages.append({"role": "user", "content": to_text(pair[0])})
        messages.append({"role": "assistant", "content": to_text(pair[1])})
    return messages


def _take_chat(raw: dict[str, Any], **turns: Any) -> dict[str, Any]:
    """Returns `messages`, or `prompt` and `completion`, with the columns that go with a chat."""
    row: dict[str, Any] = {column: to_messages(value, column) for column, value in turns.items()}
    first_turns = row.get("prompt") or row["messages"]
    if first_turns[0]["role"] != "system" and (system := _take(raw, *_SYSTEM_COLUMNS)):
        content = system["parts"] if isinstance(system, dict) else system
        first_turns.insert(0, normalize_message({"role": "system", "content": content}))
    if tools := normalize_tools(_take(raw, "tools", "functions")):
        row["tools"] = tools
    if variables := _take(raw, "chat_template_kwargs"):
        row["chat_template_kwargs"] = dict(parse_json(variables))
    return row
