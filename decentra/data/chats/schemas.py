"""The objects that a chat consists of, as typed schemas, and the names of their keys. No I/O.

Exports freely combine the names that different vendors use for a key, so each field lists all of
them. Differences in structure are the job of `vendors`. A key that has a value and is neither a
field nor `is_metadata` is reported by `Schema.unknown_keys`, and is never dropped silently.
"""

import re
import unicodedata
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, ClassVar, Self

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError

from decentra.data.skipping import UnusableRow
from decentra.data.values import filled

ChatMessage = dict[str, Any]

ROLE_ALIASES = frozendict(
    human="user",
    gpt="assistant",
    chatgpt="assistant",
    model="assistant",
    bot="assistant",
    ai="assistant",
    developer="system",
    observation="tool",
    function="tool",
    function_response="tool",
    tool_response="tool",
)
CALL_ROLES = ("function_call", "tool_call")  # Messages with these roles contain a JSON tool call.
KNOWN_ROLES = {*ROLE_ALIASES, *ROLE_ALIASES.values(), *CALL_ROLES}

ROLE_KEYS = ("role", "from")
CONTENT_KEYS = ("content", "value", "parts")
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
TEXT_KEYS = ("text", "value", "content")
CALL_KEYS = ("tool_calls", "function_call")
CONVERTED_KEYS = frozenset((*ROLE_KEYS, *CONTENT_KEYS, *REASONING_KEYS, *CALL_KEYS))
# Factors of a turn's loss, as in LLaMA-Factory and ms-swift. Only 0 and 1 are supported.
LOSS_FACTORS = ("loss_weight", "loss_scale", "loss_mask", "step_loss_mask")
# For each flag, the value that excludes a turn from the loss. The first are those of OpenAI,
# ms-swift, axolotl (two) and torchtune.
EXCLUDING_FLAGS = frozendict(
    dict.fromkeys(LOSS_FACTORS, False),
    weight=False,
    loss=False,
    train=False,
    training=False,
    masked=True,
)

# These keys identify a message or describe how it was sent, and say nothing about what to learn.
_METADATA = frozenset(
    """
    id uuid message_id index name tool_name tool_call_id type timestamp created_at create_time model
    usage annotations citations logprobs caller cache_control signature encrypted_content
    """.split()  # noqa: SIM905
)
# In Gemini and Bedrock, these may also be the only key of a content part.
MARKER_KEYS = frozenset(("thought_signature", "thoughtSignature", "cachePoint"))
_COMPLETE = ("completed", "success", "stop", "end_turn", "tool_calls", "tool_use", "function_call")
# The values with which these keys say that a message is complete. The last two are Mistral's.
_STATUSES: Mapping[str, tuple[Any, ...]] = frozendict(
    status=_COMPLETE,
    finish_reason=_COMPLETE,
    stop_reason=_COMPLETE,
    prefix=(False,),
    closed=(True,),
)
_FLAG_VALUES = frozendict(
    {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}
)
_MEDIA = re.compile(
    r"(input_)?(image|video|audio|file|inline)(_?(url|data|file))?|document", re.IGNORECASE
)
_UNSUPPORTED = re.compile(
    r"redactedthinking|refusal|(guard|citations)content|"
    r"(server|mcp|web.+|.*codeexecution)tool(use|result)"
)


@lru_cache(maxsize=64)
def clean_role(role: str) -> str:
    """Returns a role in lower case. A known role also loses surrounding spaces and punctuation."""
    word = "_".join(re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", role).lower()))
    return word if word in KNOWN_ROLES else role.lower()


def is_metadata(key: str, value: Any) -> bool:
    """Returns whether an entry can be dropped. A status can, unless the message was cut off."""
    return key in _METADATA or key in MARKER_KEYS or value in _STATUSES.get(key, ())


def parse_flag(value: Any) -> bool | None:
    """Returns the meaning of true, false, 1 or 0, also as a string, and None for other values."""
    return _FLAG_VALUES.get(str(value).lower())


def is_excluded(message: Mapping[str, Any]) -> bool:
    """Returns whether a flag excludes a message from the loss."""
    flags = EXCLUDING_FLAGS.keys() & message.keys()
    return any(parse_flag(message[key]) is EXCLUDING_FLAGS[key] for key in flags)


def _under(*keys: str, **options: Any) -> Any:
    return Field(validation_alias=AliasChoices(*keys), **options)


class Schema(BaseModel):
    """An object in a chat. Keys without a value count as absent."""

    model_config = ConfigDict(extra="allow", coerce_numbers_to_str=True)
    PROBLEM: ClassVar[str]  # The reason for skipping a row with an object that does not match.

    @classmethod
    def parse(cls, raw: Any) -> Self:
        """Validates an object. Raises UnusableRow if it does not match the schema."""
        try:
            return cls.model_validate(filled(raw) if isinstance(raw, dict) else None)
        except ValidationError:
            raise UnusableRow(cls.PROBLEM) from None

    def unknown_keys(self) -> set[str]:
        """Returns the keys whose values are neither in a field nor metadata."""
        return {
            key
            for key, value in (self.model_extra or {}).items()
            if not is_metadata(key, value) and not self._repeats_field(key, value)
        }

    def _repeats_field(self, key: str, value: Any) -> bool:
        """Returns whether an entry is a field's copy, as in exports with an old and a new name."""
        return any(
            isinstance(field.validation_alias, AliasChoices)
            and key in field.validation_alias.choices
            and getattr(self, name) == value
            for name, field in type(self).model_fields.items()
        )


class Message(Schema):
    """One message. Its content is text, a list of parts, or other data that is written as JSON."""

    PROBLEM = "a message without a role; expected an object with role and content"

    role: str = _under(*ROLE_KEYS)
    content: Any = _under(*CONTENT_KEYS, default=None)
    reasoning: Any = _under(*REASONING_KEYS, default=None)
    calls: Any = _under(*CALL_KEYS, default=None)


class ToolCall(Schema):
    """A tool call, with arguments as an object or as its JSON text."""

    PROBLEM = "a tool call without a name and a JSON object of arguments"

    name: str
    arguments: dict[str, Any] | str = _under("arguments", "parameters", "args", "input", default={})
    id: Any = _under("call_id", "id", "toolUseId", default=None)


class ToolResult(Schema):
    """A content part with the result of a tool call."""

    PROBLEM = "a tool's result that is not an object"

    content: Any = _under("content", "response", "output", default="")
    id: Any = _under("tool_use_id", "toolUseId", "call_id", "id", default=None)
    name: str | None = None
    # Chat templates have no place for this, and the content of a failed call describes the error.
    status: bool | str | None = _under("is_error", "status", default=None)


class Text(Schema):
    """A content part with words, which are reasoning if Gemini marks them as a thought."""

    PROBLEM = "a part of a message without text; expected a string under 'text'"

    text: str = _under(*TEXT_KEYS, default="")
    thought: bool = False


class Thinking(Schema):
    """A content part with reasoning, as text or as a list of `Text` parts."""

    PROBLEM = "a part of a message without reasoning; expected a string under 'thinking'"

    text: str | list[Any] = _under("thinking", "reasoning", *TEXT_KEYS, "summary", default="")


class Media(Schema):
    """A content part with an image, audio, video or a file."""


class Unsupported(Schema):
    """A content part of an API for which chat templates have no place, such as a server's tool."""


PartSchema = type[Text | Thinking | ToolCall | ToolResult | Media | Unsupported]
# A part names its kind in `type`, or has the kind as its key, as in Gemini and Bedrock.
_PARTS: Mapping[str, PartSchema] = frozendict(
    dict.fromkeys(("text", "inputtext", "outputtext", "summarytext", "reasoningtext"), Text)
    | dict.fromkeys(("thinking", "reasoning", "reasoningcontent"), Thinking)
    | dict.fromkeys(("tooluse", "toolcall", "functioncall"), ToolCall)
    | dict.fromkeys(("toolresult", "functionresponse", "functioncalloutput"), ToolResult)
)


def find_part_schema(kind: Any) -> PartSchema | None:
    """Returns the schema for a kind of content part in any spelling, or None if it is unknown."""
    if not isinstance(kind, str):
        return None
    if _MEDIA.fullmatch(kind):
        return Media
    word = re.sub("[_-]", "", kind).lower()
    return Unsupported if _UNSUPPORTED.fullmatch(word) else _PARTS.get(word)
