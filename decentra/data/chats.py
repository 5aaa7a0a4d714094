"""Converts chat messages and tool definitions to the format that chat templates expect.

`normalize` calls these functions for each row of a user's dataset. Messages, content parts and tool
calls must match `message_schemas`. A row that does not raises `UnusableRow`.

The other keys of a message are passed on, because the chat template may use them, and the renderer
checks that it does. The unknown keys of parts and calls are listed under `UNCONVERTED`.

The converted messages are hashed to split and order the rows, so a change to what a correctly read
message is converted to moves rows between training and validation. This module performs no I/O.
"""

import json
import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache, reduce
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

from decentra.data import preferences
from decentra.data.message_schemas import (
    CALL_KEYS,
    CONTENT_KEYS,
    EXCLUDING_FLAGS,
    MARKER_KEYS,
    REASONING_KEYS,
    TEXT_KEYS,
    Media,
    Message,
    Schema,
    Text,
    Thinking,
    ToolCall,
    ToolResult,
    find_part_schema,
    is_excluded,
    is_metadata,
    parse_flag,
)
from decentra.data.skipping import ExcludedRow, UnusableRow
from decentra.data.values import (
    MEDIA_REASON,
    NULL_OR_ABSENT,
    filled,
    is_empty,
    load_json,
    parse_json,
    to_text,
)

UNCONVERTED = "\ufdd0unconverted"  # `normalize_row` removes this key from each message.

_ROLES = {
    "human": "user",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "model": "assistant",
    "bot": "assistant",
    "ai": "assistant",
    "developer": "system",
    "observation": "tool",
    "function": "tool",
    "function_response": "tool",
    "tool_response": "tool",
}
_CALL_ROLES = ("function_call", "tool_call")  # Messages with these roles contain a JSON tool call.
KNOWN_ROLES = {*_ROLES, *_ROLES.values(), *_CALL_ROLES}
CONVERTED_KEYS = frozenset(("role", "from", *CONTENT_KEYS, *REASONING_KEYS, *CALL_KEYS))
_PLAIN_ROLES = ("user", "assistant", "system")

_STRUCTURE_START = re.compile(r"""\s*(\[\s*)?\{\s*["']""")
_ROLE_ENTRY = re.compile(r"""["'](role|from)["']\s*:\s*["']([^"']*)""")
_CONTENT_ENTRY = re.compile(rf"""["']({"|".join((*CONTENT_KEYS, *CALL_KEYS))})["']\s*:""")
_TEXT_PART_ENTRY = re.compile(r"""["']type["']\s*:\s*["'](input_|output_)?text["']""")
_TEXT_ENTRY = re.compile(r"""["']text["']\s*:""")
_AS_STRING = "if the model should write it as JSON, save it as a string"

ChatMessage = dict[str, Any]


# ---------------------------------------------------------------- cells


def is_chat(value: Any) -> bool:
    """Returns whether a value is a chat message or a list of chat messages."""
    first = value[0] if isinstance(value, list) and value else value
    if not isinstance(first, dict):
        return False
    if isinstance(value, list) and {"role", "content"} <= first.keys():
        return True
    roles = (first.get(key) for key in ("role", "from"))
    has_content = any(key in first for key in (*CONTENT_KEYS, *CALL_KEYS))
    return has_content and any(_clean_role(str(role)) in KNOWN_ROLES for role in roles)


def looks_like_chat(text: str) -> bool:
    """Returns whether a text starts like one or more messages, in JSON or Python's notation."""
    start = _STRUCTURE_START.match(text)
    if not (start and _CONTENT_ENTRY.search(text)):
        return False
    roles = _ROLE_ENTRY.findall(text)
    if not start[1]:
        return bool(roles) and _clean_role(roles[0][1]) in KNOWN_ROLES
    # Lists of emails or payments have the key "from" too.
    return any(key == "role" or _clean_role(role) in KNOWN_ROLES for key, role in roles)


def _looks_like_parts(text: str) -> bool:
    start = _STRUCTURE_START.match(text)
    return bool(start and start[1] and _TEXT_PART_ENTRY.search(text) and _TEXT_ENTRY.search(text))


def parse_if_chat(value: Any) -> Any:
    """Decodes a cell that has messages or content parts as JSON. Other values are unchanged.

    Raises:
        UnusableRow: If they are not valid JSON. pandas writes them to CSV in Python's notation.
    """
    if not isinstance(value, str) or not (looks_like_chat(value) or _looks_like_parts(value)):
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
    is_parts = _has_text_part(parsed) and all(map(_find_schema, parsed))
    return parsed if is_chat(parsed) or is_parts else value


def to_messages(value: Any, role: str) -> list[ChatMessage]:
    """Returns the chat messages in a cell, or wraps any other value in a message from `role`."""
    value = parse_if_chat(value)
    if is_chat(value):
        return normalize_chat(value if isinstance(value, list) else [value])
    if not _has_part(value):
        return [{"role": role, "content": cell_to_text(value)}]
    return _convert_message({"role": role, "content": value})


def cell_to_text(value: Any) -> str:
    """Returns the words of text parts, and writes any other list or object as JSON.

    Raises:
        UnusableRow: If the model would learn the notation of messages or content parts.
    """
    if isinstance(value, str):
        return value
    if not _has_text_part(value):
        return _data_to_text(value)
    turn = _Turn()
    turn.add_parts(value)
    if turn.unknown_keys or turn.reasoning or turn.calls or turn.results:
        raise UnusableRow("content parts with more than text; save the row as 'messages'")
    return turn.text or ""


def _data_to_text(value: Any) -> str:
    pending = [value]
    while pending:
        item = pending.pop()
        if is_chat(item) or _has_text_part(item):
            raise UnusableRow(f"an object or list with messages inside it; {_AS_STRING}")
        if isinstance(item, dict | list):
            pending += item.values() if isinstance(item, dict) else item
    return to_text(value)


# ---------------------------------------------------------------- messages


def normalize_chat(messages: Any) -> list[ChatMessage]:
    """Converts a list of messages, or its JSON text, to the format of chat templates."""
    messages = parse_json(parse_if_chat(messages), "the chat", list)
    converted = [message for raw in messages for message in _convert_message(raw)]
    if not converted:
        raise ExcludedRow("no messages")
    groups = [(role, list(group)) for role, group in groupby(converted, itemgetter("role"))]
    chat: list[ChatMessage] = []
    for (role, group), (next_role, _) in pairwise([*groups, ("", [])]):
        if role != "assistant" or len(group) == 1:
            chat += group
        elif next_role == "tool":
            chat += _join_turn(group)
        else:  # The results are not in the chat, and words after the calls may depend on them.
            ends = [index + 1 for index, message in enumerate(group) if "tool_calls" in message]
            end = max(ends, default=0)
            chat += _join_turn(group[:end]) + _join_turn(group[end:])
    roles = [message["role"] for message in chat]
    for before, role, after in zip(roles, roles[1:], [*roles[2:], None], strict=False):
        if before in ("user", "tool") and role not in KNOWN_ROLES and after in ("user", None):
            # Many templates accept any role, so this answer would silently be left out of the loss.
            raise UnusableRow(f"an answer has the unknown role {role!r:.40}; expected 'assistant'")
    return chat


def find_template_keys(message: ChatMessage) -> set[str]:
    """Returns the keys of a converted message that have no effect unless the template uses them."""
    return {
        key
        for key in message.keys() - CONVERTED_KEYS
        if not (is_empty(message[key]) or _is_understood(key, message[key]))
    }


def _is_understood(key: str, value: Any) -> bool:
    if key in EXCLUDING_FLAGS:
        return parse_flag(value) is not None
    return is_metadata(key, value) or preferences.is_nested_vote(key, value)


@lru_cache(maxsize=64)
def _clean_role(role: str) -> str:
    """Returns a role in lower case. A known role also loses surrounding spaces and punctuation."""
    word = "_".join(re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", role).lower()))
    return word if word in KNOWN_ROLES else role.lower()


def _convert_message(raw: Any) -> list[ChatMessage]:
    """Converts one message. Each tool result among its parts becomes a message of its own."""
    match raw:  # Most messages need no conversion, and validating them would slow down reading.
        case {"role": str(role), "content": str(text)} if len(raw) == 2 and role in _PLAIN_ROLES:
            if text != NULL_OR_ABSENT and not _looks_like_parts(text):
                return [{"role": role, "content": text}]

    if _is_item(raw):
        return _convert_item(raw)
    message = Message.parse(raw)
    role = _clean_role(message.role)
    turn = _Turn(unknown_keys=message.unknown_keys() & CONVERTED_KEYS)
    if role in _CALL_ROLES:
        role = "assistant"
        turn.add_calls(message.content)
    else:
        role = _ROLES.get(role, role)
        turn.add_content(raw, message.content, is_result=role == "tool")
    turn.add_fields(raw, message)
    if turn.reasoning and role != "assistant":
        turn.unknown_keys.add("reasoning")
    is_only_text = role != "tool" and not (turn.reasoning or turn.calls or turn.results)
    if is_only_text and find_part_schema(raw.get("type")) not in (None, Text):
        turn.unknown_keys.add("type")  # It says that the text is reasoning, a call or a link.

    other_entries = {
        key: value
        for key, value in raw.items()
        if key not in CONVERTED_KEYS and value not in (None, NULL_OR_ABSENT)
    }
    return turn.to_messages({"role": role} | other_entries)


def _is_item(raw: Any) -> bool:
    """Returns whether a content part stands among the messages, as in OpenAI's Responses API."""
    return (
        isinstance(raw, dict)
        and find_part_schema(raw.get("type")) in (Thinking, ToolCall, ToolResult)
        and filled(raw).keys().isdisjoint(("role", "from"))
    )


def _convert_item(raw: dict[str, Any]) -> list[ChatMessage]:
    turn = _Turn()
    turn.add_parts([raw])
    is_encrypted_reasoning = turn == _Turn()
    return [] if is_encrypted_reasoning else turn.to_messages({"role": "assistant"})


def _join_turn(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Joins consecutive messages of the assistant if they are parts of one turn.

    Some formats store reasoning, words and each call in a message of their own. As separate turns,
    they would teach the model to stop before it calls a tool or answers.
    """
    is_split = len(messages) > 1 and any(
        "tool_calls" in message or ("reasoning_content" in message and not message["content"])
        for message in messages
    )
    if not is_split:
        return messages
    if len(set(map(is_excluded, messages))) > 1:
        raise UnusableRow("only some of the messages that form one turn are excluded from the loss")
    joined = reduce(dict.__or__, messages)
    for key in joined.keys() & {"content", "reasoning_content"}:
        joined[key] = "\n\n".join(filter(None, (message.get(key) for message in messages)))
    for key in joined.keys() & {"tool_calls", UNCONVERTED}:
        joined[key] = [item for message in messages for item in message.get(key, ())]
    return [joined]


# ---------------------------------------------------------------- content parts and calls


def _find_kind(part: dict[str, Any]) -> Any:
    """Returns a part's `type`, or else its first key that names a kind of part."""
    if not is_empty(part.get("type")):
        return part["type"]
    return next(filter(find_part_schema, _find_keys(part)), None)


def _find_keys(part: dict[str, Any]) -> list[str]:
    """Returns the keys that are not null. Exports pad parts with nulls, but not with [] or ""."""
    return [key for key, value in part.items() if value not in (None, NULL_OR_ABSENT)]


def _find_schema(item: Any) -> type[Schema] | None:
    """Returns the schema of a content part, or None if `item` may be ordinary data.

    For example, an entity annotation with the keys `text` and `label` is not a content part.
    """
    if not isinstance(item, dict):
        return None
    kind = _find_kind(item)
    if not is_empty(item.get("type")):
        return find_part_schema(kind)
    others = set(_find_keys(item)) - {kind, *MARKER_KEYS}
    if isinstance(item.get("thought"), bool):
        others.discard("thought")
    return None if others else find_part_schema(kind)


def _has_part(value: Any) -> bool:
    """Returns whether a value is a content part, or a list with one."""
    if isinstance(value, dict) and is_empty(value.get("type")) and len(value) > 1:
        return False  # Only the parts in a list are padded, so a null here is data.
    return any(map(_find_schema, value if isinstance(value, list) else [value]))


def _has_text_part(value: Any) -> bool:
    """Returns whether a value is a list with a part that declares its type as text."""
    return isinstance(value, list) and any(
        isinstance(item, dict)
        and find_part_schema(item.get("type")) is Text
        and not item.keys().isdisjoint(TEXT_KEYS)
        for item in value
    )


def _is_result_in_parts(content: Any) -> bool:
    """Returns whether a tool's result is a list of content parts, rather than data like them."""
    if not isinstance(content, list):
        return False
    schemas = set(map(_find_schema, content))
    if schemas == {Media}:
        return all(item.keys() & {"source", "image_url", "data"} for item in content)
    return Text in schemas and schemas <= {Text, Media}


def _are_results(content: Any) -> bool:
    return isinstance(content, list) and set(map(_find_schema, content)) == {ToolResult}


@dataclass
class _Turn:
    """Collects what one message says, from its fields and its content parts."""

    text: str | None = None
    reasoning: str = ""
    calls: list[dict[str, Any]] = field(default_factory=list)
    results: list[ChatMessage] = field(default_factory=list)
    unknown_keys: set[str] = field(default_factory=set)

    def to_messages(self, other_entries: ChatMessage) -> list[ChatMessage]:
        """Returns the tool results, followed by the message itself unless it has nothing else."""
        message = dict(other_entries)
        if self.text is not None or not self.calls:
            message["content"] = self.text or ""
        if self.reasoning:
            message["reasoning_content"] = self.reasoning
        if self.calls:
            message["tool_calls"] = self.calls
        if self.text is None and not (self.reasoning or self.calls):
            if not self.results:
                raise UnusableRow("an empty message; expected its text under 'content'")
            message |= self.results.pop()
        elif self.results and (self.calls or message["role"] == "assistant"):
            raise UnusableRow("a tool's result inside an answer; save it as a message of its own")
        if self.unknown_keys:
            message[UNCONVERTED] = sorted(self.unknown_keys)
        return [*self.results, message]

    def add_content(self, raw: dict[str, Any], content: Any, *, is_result: bool) -> None:
        """Adds the `content` of the message `raw`."""
        if content is None:
            blanks = (raw[key] for key in CONTENT_KEYS if raw.get(key) in ("", [], {}))
            self.text = next(("{}" if blank == {} else "" for blank in blanks), None)
        elif isinstance(content, dict) and {"content_type", "parts"} <= content.keys():  # ChatGPT
            self.add_parts(parse_json(content["parts"], "'parts'", list))
        elif isinstance(content, list | dict) and content is raw.get("parts"):
            self.add_parts(content if isinstance(content, list) else [content])
        elif is_result and _are_results(content):
            self.add_parts(content)
        elif is_result:
            self.text = self._result_to_text(content)
        elif isinstance(content, str):
            self.text = content
            if _looks_like_parts(content) and _has_text_part(parts := parse_if_chat(content)):
                self.text = None
                self.add_parts(parts)
        else:
            self._add_structure(content)

    def add_fields(self, raw: dict[str, Any], message: Message) -> None:
        """Adds the reasoning and the calls beside the content, unless they repeat its parts."""
        if isinstance(message.reasoning, str) or _has_text_part(message.reasoning):
            reasoning = cell_to_text(message.reasoning)
            if reasoning.split() != self.reasoning.split() or not self.reasoning:
                self.reasoning = reasoning + self.reasoning
        elif message.reasoning:  # A setting, such as `"thinking": true`.
            self.unknown_keys.add(next(key for key in REASONING_KEYS if key in filled(raw)))
        from_parts, self.calls = self.calls, []
        self.add_calls(message.calls)
        self.calls = from_parts + [call for call in self.calls if call not in from_parts]

    def _add_structure(self, content: Any) -> None:
        """Adds content parts, or an answer that is data and is written as JSON."""
        items = content if isinstance(content, list) else [content]
        is_typed = isinstance(content, list) and any(
            isinstance(item, dict) and "type" in filled(item) for item in items
        )
        is_strings = all(isinstance(item, str) for item in items)
        if is_strings and len(items) > 1:
            raise UnusableRow(f"content that is a list of strings; join them, or {_AS_STRING}")
        if is_typed or is_strings or _has_part(content):
            self.add_parts(items)
        else:
            self.text = _data_to_text(content)

    def add_parts(self, parts: Iterable[Any]) -> None:
        """Adds content parts. Raises UnusableRow for a part of an unknown kind."""
        for part in parts:
            self._add_part({"text": part} if isinstance(part, str) else part)

    def _add_part(self, part: Any) -> None:
        kind = _find_kind(part) if isinstance(part, dict) else None
        schema = find_part_schema(kind)
        if schema is Media:
            raise ExcludedRow(MEDIA_REASON)
        if schema is Text:
            self._add_text(part)
        elif schema is Thinking:
            unwrapped = _unwrap(_unwrap(part, "reasoningContent"), "reasoningText")  # Bedrock
            self.reasoning += cell_to_text(self._parse(Thinking, unwrapped).text)
        elif schema is ToolCall:
            self.add_calls(_unwrap(part, kind))
        elif schema is ToolResult:
            result = self._parse(ToolResult, _unwrap(part, kind))
            message = {"role": "tool", "content": self._result_to_text(result.content)}
            self.results.append(message | filled({"tool_call_id": result.id, "name": result.name}))
        elif not (isinstance(part, dict) and filled(part).keys() <= MARKER_KEYS):
            name = kind or (", ".join(filled(part)) if isinstance(part, dict) else "unknown")
            raise UnusableRow(
                f"a content part of the kind {name!r:.80}; expected text, reasoning, a tool call "
                f"or a result. Remove the part, or {_AS_STRING}"
            )

    def _add_text(self, part: dict[str, Any]) -> None:
        parsed = self._parse(Text, part)
        if not parsed.text and "" not in map(part.get, TEXT_KEYS):
            raise UnusableRow(Text.PROBLEM)
        if parsed.thought:
            self.reasoning += parsed.text
        else:
            self.text = (self.text or "") + parsed.text

    def _result_to_text(self, content: Any) -> str:
        match content:
            case [dict(part)] if _find_keys(part) == ["json"]:  # Bedrock
                return to_text(part["json"])
        if not _is_result_in_parts(content):
            return to_text(content)
        inner = _Turn(unknown_keys=self.unknown_keys)
        inner.add_parts(content)
        return inner.reasoning + (inner.text or "")

    def add_calls(self, calls: Any) -> None:
        """Adds one call or a list of calls, in the format of transformers."""
        try:
            calls = (load_json(calls) if isinstance(calls, str) else calls) or []
        except ValueError:
            raise UnusableRow(ToolCall.PROBLEM) from None
        for raw in calls if isinstance(calls, list) else [calls]:
            call = self._parse(ToolCall, _unwrap(raw, "function"))
            arguments = parse_json(call.arguments, "the arguments of a tool call", dict)
            function = {"name": call.name.strip(), "arguments": arguments}
            call_id = {"id": call.id} if call.id else {}
            self.calls.append(call_id | {"type": "function", "function": function})

    def _parse[S: Schema](self, schema: type[S], raw: Any) -> S:
        parsed = schema.parse(raw)
        self.unknown_keys |= parsed.unknown_keys()
        return parsed


def _unwrap(raw: Any, key: Any) -> Any:
    """Merges the object under `key` into its parent, which holds the ID in some formats."""
    if not isinstance(raw, dict) or not isinstance(raw.get(key), dict):
        return raw
    outer = filled({name: value for name, value in raw.items() if name != key})
    inner = filled(raw[key])
    if any(outer[name] != inner[name] for name in outer.keys() & inner.keys() - {"id", "type"}):
        raise UnusableRow(f"a tool call or result has different values inside and beside '{key}'")
    return inner | outer


# ---------------------------------------------------------------- tools


def normalize_tools(tools: Any) -> list[dict[str, Any]] | None:
    """Converts the tool definitions of the formats in `message_schemas` to one format."""
    normalized = []
    for raw_tool in parse_json(tools, "'tools'", list):
        tool = parse_json(raw_tool, "a tool", dict)
        declarations = tool.get("functionDeclarations") or tool.get("function_declarations")
        for each in declarations if isinstance(declarations, list) else [tool]:
            normalized.append(_wrap_function(parse_json(each, "a tool", dict)))
    return normalized or None


def _wrap_function(tool: dict[str, Any]) -> dict[str, Any]:
    match tool:
        case {"toolSpec": {"inputSchema": {"json": schema}} as spec}:  # Bedrock
            tool = {key: spec[key] for key in spec if key != "inputSchema"} | {"parameters": schema}
    if "name" not in tool or "function" in tool:
        return tool
    function = {"parameters" if key == "input_schema" else key: tool[key] for key in tool}
    return {"type": "function", "function": function}
