"""Converts a message in the format that transformers, OpenAI, Anthropic and Ollama share. No I/O.

Such a message has a role, and text or a list of typed parts as its content. Reasoning and tool
calls may be parts, or fields beside the content.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from decentra.data.chats.schemas import (
    CONTENT_KEYS,
    CONVERTED_KEYS,
    MARKER_KEYS,
    REASONING_KEYS,
    ROLE_ALIASES,
    TEXT_KEYS,
    ChatMessage,
    Media,
    Message,
    Schema,
    Text,
    Thinking,
    ToolCall,
    ToolResult,
    clean_role,
    find_part_schema,
)
from decentra.data.chats.shapes import (
    find_kind,
    find_schema,
    has_part,
    has_text_part,
    is_chat,
    looks_like_parts,
    parse_if_chat,
)
from decentra.data.skipping import ExcludedRow, UnusableRow
from decentra.data.values import (
    MEDIA_REASON,
    NULL_OR_ABSENT,
    filled,
    load_json,
    parse_json,
    to_text,
)

UNCONVERTED = "\ufdd0unconverted"  # `normalize_row` removes this key from each message.

_AS_STRING = "if the model should write it as JSON, save it as a string"


@dataclass
class Converter:
    """Collects what one message says. A vendor's converter overrides the steps that differ."""

    text: str | None = None
    reasoning: str = ""
    calls: list[dict[str, Any]] = field(default_factory=list)
    results: list[ChatMessage] = field(default_factory=list)
    unknown_keys: set[str] = field(default_factory=set)

    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        """Returns whether a message, without its empty entries, is in this converter's format."""
        return True

    def convert(self, raw: Any) -> list[ChatMessage]:
        """Converts the message. Each tool result among its parts becomes a message of its own."""
        message = Message.parse(raw)
        self.unknown_keys |= message.unknown_keys() & CONVERTED_KEYS
        role = self.convert_role(clean_role(message.role))
        if message.content is None:
            self.add_blank(raw)
        else:
            self.add_content(message.content, role)
        self._add_fields(raw, message)
        if self.reasoning and role != "assistant":
            self.unknown_keys.add("reasoning")
        is_only_text = role != "tool" and not (self.reasoning or self.calls or self.results)
        if is_only_text and find_part_schema(raw.get("type")) not in (None, Text):
            self.unknown_keys.add("type")  # It says that the text is reasoning, a call or a link.

        other_entries = {
            key: value
            for key, value in raw.items()
            if key not in CONVERTED_KEYS and value not in (None, NULL_OR_ABSENT)
        }
        return self.to_messages({"role": role} | other_entries)

    def convert_role(self, role: str) -> str:
        """Returns the name that chat templates have for a role."""
        return ROLE_ALIASES.get(role, role)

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

    # ------------------------------------------------------------ Content

    def add_blank(self, raw: dict[str, Any]) -> None:
        """Adds the content of a message in which it is empty or absent."""
        blanks = (raw[key] for key in CONTENT_KEYS if raw.get(key) in ("", [], {}))
        self.text = next(("{}" if blank == {} else "" for blank in blanks), None)

    def add_content(self, content: Any, role: str) -> None:
        """Adds the content of a message with the converted `role`."""
        if role == "tool" and _are_results(content):
            self.add_parts(content)
        elif role == "tool":
            self.text = self.result_to_text(content)
        elif not isinstance(content, str):
            self._add_structure(content)
        elif looks_like_parts(content) and has_text_part(parts := parse_if_chat(content)):
            self.add_parts(parts)
        else:
            self.text = content

    def _add_fields(self, raw: dict[str, Any], message: Message) -> None:
        """Adds the reasoning and the calls beside the content, unless they repeat its parts."""
        if isinstance(message.reasoning, str) or has_text_part(message.reasoning):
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
        if is_typed or is_strings or has_part(content):
            self.add_parts(items)
        else:
            self.text = _data_to_text(content)

    # ------------------------------------------------------------ Parts

    def add_parts(self, parts: Iterable[Any]) -> None:
        """Adds content parts. Raises UnusableRow for a part of an unknown kind."""
        for part in parts:
            self._add_part({"text": part} if isinstance(part, str) else part)

    def _add_part(self, part: Any) -> None:
        kind = find_kind(part) if isinstance(part, dict) else None
        schema = find_part_schema(kind)
        if schema is Media:
            raise ExcludedRow(MEDIA_REASON)
        if schema is Text:
            self._add_text(part)
        elif schema is Thinking:
            self.add_reasoning(part)
        elif schema is ToolCall:
            self.add_call_part(unwrap(part, kind))
        elif schema is ToolResult:
            self.add_result(unwrap(part, kind))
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

    def add_reasoning(self, part: dict[str, Any]) -> None:
        """Adds a part with reasoning."""
        self.reasoning += cell_to_text(self._parse(Thinking, part).text)

    def add_call_part(self, part: dict[str, Any]) -> None:
        """Adds a part with a tool call."""
        self.add_calls(part)

    def add_result(self, part: dict[str, Any]) -> None:
        """Adds a part with the result of a tool call."""
        result = self._parse(ToolResult, part)
        message = {"role": "tool", "content": self.result_to_text(result.content)}
        self.results.append(message | filled({"tool_call_id": result.id, "name": result.name}))

    def result_to_text(self, content: Any) -> str:
        """Returns the words of a tool's result, or its data as JSON."""
        if not _is_result_in_parts(content):
            return to_text(content)
        inner = Converter(unknown_keys=self.unknown_keys)
        inner.add_parts(content)
        return inner.reasoning + (inner.text or "")

    def add_calls(self, calls: Any) -> None:
        """Adds one call or a list of calls, in the format of transformers."""
        try:
            calls = (load_json(calls) if isinstance(calls, str) else calls) or []
        except ValueError:
            raise UnusableRow(ToolCall.PROBLEM) from None
        for raw in calls if isinstance(calls, list) else [calls]:
            call = self._parse(ToolCall, unwrap(raw, "function"))
            arguments = parse_json(call.arguments, "the arguments of a tool call", dict)
            function = {"name": call.name.strip(), "arguments": arguments}
            call_id = {"id": call.id} if call.id else {}
            self.calls.append(call_id | {"type": "function", "function": function})

    def _parse[S: Schema](self, schema: type[S], raw: Any) -> S:
        parsed = schema.parse(raw)
        self.unknown_keys |= parsed.unknown_keys()
        return parsed


def cell_to_text(value: Any) -> str:
    """Returns the words of text parts, and writes any other list or object as JSON.

    Raises:
        UnusableRow: If the model would learn the notation of messages or content parts.
    """
    if isinstance(value, str):
        return value
    if not has_text_part(value):
        return _data_to_text(value)
    parts = Converter()
    parts.add_parts(value)
    if parts.unknown_keys or parts.reasoning or parts.calls or parts.results:
        raise UnusableRow("content parts with more than text; save the row as 'messages'")
    return parts.text or ""


def _data_to_text(value: Any) -> str:
    pending = [value]
    while pending:
        item = pending.pop()
        if is_chat(item) or has_text_part(item):
            raise UnusableRow(f"an object or list with messages inside it; {_AS_STRING}")
        if isinstance(item, dict | list):
            pending += item.values() if isinstance(item, dict) else item
    return to_text(value)


def unwrap(raw: Any, key: Any) -> Any:
    """Merges the object under `key` into its parent, which holds the ID in some formats."""
    if not isinstance(raw, dict) or not isinstance(raw.get(key), dict):
        return raw
    outer = filled({name: value for name, value in raw.items() if name != key})
    inner = filled(raw[key])
    if any(outer[name] != inner[name] for name in outer.keys() & inner.keys() - {"id", "type"}):
        raise UnusableRow(f"a tool call or result has different values inside and beside '{key}'")
    return inner | outer


def _is_result_in_parts(content: Any) -> bool:
    """Returns whether a tool's result is a list of content parts, rather than data like them."""
    if not isinstance(content, list):
        return False
    schemas = set(map(find_schema, content))
    if schemas == {Media}:
        return all(item.keys() & {"source", "image_url", "data"} for item in content)
    return Text in schemas and schemas <= {Text, Media}


def _are_results(content: Any) -> bool:
    return isinstance(content, list) and set(map(find_schema, content)) == {ToolResult}
