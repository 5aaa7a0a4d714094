"""One converter for each vendor whose messages differ in structure from the standard. No I/O.

The converter is chosen for each message, because a chat may combine the output of several tools.
"""

from typing import Any, override

from decentra.data.chats.schemas import (
    CALL_ROLES,
    CONTENT_KEYS,
    ROLE_KEYS,
    TEXT_KEYS,
    ChatMessage,
    Thinking,
    ToolCall,
    ToolResult,
    clean_role,
    find_part_schema,
)
from decentra.data.chats.shapes import find_keys, looks_like_parts
from decentra.data.chats.standard import Converter, unwrap
from decentra.data.values import NULL_OR_ABSENT, filled, parse_if_json, parse_json, to_text

_PLAIN_ROLES = ("user", "assistant", "system")


class ResponsesApi(Converter):
    """OpenAI's Responses API, in which reasoning, calls and results stand among the messages."""

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        is_part = find_part_schema(raw.get("type")) in (Thinking, ToolCall, ToolResult)
        return is_part and raw.keys().isdisjoint(ROLE_KEYS)

    @override
    def convert(self, raw: Any) -> list[ChatMessage]:
        self.add_parts([raw])
        is_encrypted_reasoning = self == ResponsesApi()
        return [] if is_encrypted_reasoning else self.to_messages({"role": "assistant"})


class LangChain(Converter):
    """LangChain's serialized messages, which have a `type` instead of a role."""

    _TYPES = ("human", "ai", "system", "tool")
    _METADATA = ("type", "example", "usage_metadata", "response_metadata", "additional_kwargs")

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        has_type = LangChain._get_fields(raw).get("type") in LangChain._TYPES
        return has_type and raw.keys().isdisjoint(ROLE_KEYS)

    @override
    def convert(self, raw: Any) -> list[ChatMessage]:
        fields = self._get_fields(raw)
        extras = parse_json(fields.get("additional_kwargs"), "'additional_kwargs'", dict)
        response = parse_json(fields.get("response_metadata"), "'response_metadata'", dict)
        statuses = {
            key: response[key] for key in response.keys() & {"finish_reason", "stop_reason"}
        }
        entries = {key: value for key, value in fields.items() if key not in self._METADATA}
        message = {"role": fields["type"], "content": ""} | extras | statuses | filled(entries)
        return super().convert(message)

    @staticmethod
    def _get_fields(raw: dict[str, Any]) -> dict[str, Any]:
        match raw:
            case {"type": "constructor", "kwargs": dict(fields)}:  # From `dumpd`.
                return fields
            case {"type": kind, "data": dict(fields)}:  # From `messages_to_dict`.
                return fields | {"type": kind}
        return raw


class ShareGpt(Converter):
    """ShareGPT and ms-swift, in which a tool call is a message with a role of its own."""

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        return clean_role(str(raw.get("role", raw.get("from")))) in CALL_ROLES

    @override
    def convert_role(self, role: str) -> str:
        return "assistant"

    @override
    def add_blank(self, raw: dict[str, Any]) -> None:
        """Adds nothing, because the content of such a message is not text."""

    @override
    def add_content(self, content: Any, role: str) -> None:
        self.add_calls(content)


class ChatGpt(Converter):
    """The messages in ChatGPT's exports, whose content is an object with a list of parts."""

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        content = _get_content(raw)
        return isinstance(content, dict) and {"content_type", "parts"} <= content.keys()

    @override
    def add_content(self, content: Any, role: str) -> None:
        self.add_parts(parse_json(content["parts"], "'parts'", list))


class Gemini(Converter):
    """Gemini, whose messages have `parts` that are never data, whatever the role."""

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        return isinstance(raw.get("parts"), list | dict) and _get_content(raw) is raw["parts"]

    @override
    def add_content(self, content: Any, role: str) -> None:
        self.add_parts(content if isinstance(content, list) else [content])


class Bedrock(Converter):
    """Bedrock's Converse API, which nests reasoning and wraps a result that is data."""

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        parts = _get_parts(raw)
        results = [_get_content(raw), *(part.get("content") for part in parts)]
        keys = {key for part in parts for key in part}
        has_own_key = not keys.isdisjoint(("reasoningContent", "reasoningText", "toolResult"))
        return has_own_key or any(map(Bedrock._is_json, results))

    @override
    def add_reasoning(self, part: dict[str, Any]) -> None:
        super().add_reasoning(unwrap(unwrap(part, "reasoningContent"), "reasoningText"))

    @override
    def result_to_text(self, content: Any) -> str:
        if self._is_json(content):
            return to_text(content[0]["json"])
        return super().result_to_text(content)

    @staticmethod
    def _is_json(content: Any) -> bool:
        match content:
            case [dict(part)]:
                return find_keys(part) == ["json"]
        return False


class AiSdk(Converter):
    """Vercel's AI SDK, which names a part's tool and call differently, and types each result."""

    _KEYS = frozendict(toolCallId="id", toolName="name", result="output")
    _OUTPUT_TYPES = ("text", "json", "error-text", "error-json", "content")

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        return any("toolName" in part and "name" not in part for part in _get_parts(raw))

    @override
    def add_call_part(self, part: dict[str, Any]) -> None:
        super().add_call_part(self._rename(part))

    @override
    def add_result(self, part: dict[str, Any]) -> None:
        part = self._rename(part)
        match part.get("output"):
            case {"type": kind, "value": value} if kind in self._OUTPUT_TYPES:
                part["output"] = value
        super().add_result(part)

    def _rename(self, part: dict[str, Any]) -> dict[str, Any]:
        return {self._KEYS.get(key, key): value for key, value in filled(part).items()}


class LlamaFactory(Converter):
    """LLaMA-Factory, in which every part is a `type` and a `value`, also a call as JSON text."""

    @override
    @staticmethod
    def matches(raw: dict[str, Any]) -> bool:
        kinds = (part.get("type") for part in _get_parts(raw) if LlamaFactory._find_value_key(part))
        return any(find_part_schema(kind) is ToolCall for kind in kinds)

    @override
    def add_call_part(self, part: dict[str, Any]) -> None:
        if key := self._find_value_key(part):
            self.unknown_keys |= filled(part).keys() - {"type", key}
            self.add_calls(part[key])
        else:
            super().add_call_part(part)

    @staticmethod
    def _find_value_key(part: dict[str, Any]) -> str | None:
        entries = filled(part)
        has_own_name = not entries.keys().isdisjoint(("name", "function", "tool_call", "tool_use"))
        return None if has_own_name else next((key for key in TEXT_KEYS if key in entries), None)


_CONVERTERS = (ResponsesApi, LangChain, ShareGpt, ChatGpt, Bedrock, Gemini, AiSdk, LlamaFactory)


def convert_message(raw: Any) -> list[ChatMessage]:
    """Converts one message with the first converter that matches it."""
    match raw:  # Most messages need no conversion, and validating them would slow down reading.
        case {"role": str(role), "content": str(text)} if len(raw) == 2 and role in _PLAIN_ROLES:
            if text != NULL_OR_ABSENT and not looks_like_parts(text):
                return [{"role": role, "content": text}]
    entries = filled(raw) if isinstance(raw, dict) else {}
    converter = next((vendor for vendor in _CONVERTERS if vendor.matches(entries)), Converter)
    return converter().convert(raw)


def _get_content(raw: dict[str, Any]) -> Any:
    return next((raw[key] for key in CONTENT_KEYS if key in raw), None)


def _get_parts(raw: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the objects in a message's content, without their empty entries."""
    content = _get_content(raw)
    if isinstance(content, str) and looks_like_parts(content):
        content = parse_if_json(content)
    items = content if isinstance(content, list) else [content]
    return [filled(item) for item in items if isinstance(item, dict)]
