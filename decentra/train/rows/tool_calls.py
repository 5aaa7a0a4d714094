"""Writes a chat's tool calls in each of the forms that chat templates expect. No I/O."""

import json
from collections.abc import Iterator
from itertools import product

from decentra.data.chats import ChatMessage
from decentra.ids import compute_digest
from decentra.models.hf.tokenizer import Chat

CALL_ID_CHARACTERS = 9


def iter_call_variants(chat: Chat) -> Iterator[Chat]:
    """Yields the chat in each tool-call format that templates may expect, most common first."""
    if not any("tool_calls" in message for message in chat):
        yield chat
        return
    trimmed = list(map(_without_blank_content, chat))
    for version in [chat] if trimmed == chat else [chat, trimmed]:
        forms = product((version, _number_calls(version)), ("", None), (False, True))
        for messages, empty_content, is_text in forms:
            yield [_format_calls(message, empty_content, is_text=is_text) for message in messages]


def _without_blank_content(message: ChatMessage) -> ChatMessage:
    """Removes whitespace that servers leave beside a call. Some templates allow no text there."""
    is_blank = "tool_calls" in message and message.get("content", "").isspace()
    return message | {"content": ""} if is_blank else message


def _number_calls(chat: Chat) -> Chat:
    """Assigns an ID to each tool call and result. Mistral requires nine alphanumeric characters."""
    numbered = []
    unanswered: dict[str, str] = {}  # Maps original call IDs to new IDs.
    for index, original in enumerate(chat):
        message = dict(original)
        if "tool_calls" in message:
            unanswered = {}
            message["tool_calls"] = []
            for number, call in enumerate(original["tool_calls"]):
                new_id = compute_digest(f"{index} {number} {call}".encode())[:CALL_ID_CHARACTERS]
                unanswered[str(call.get("id", new_id))] = new_id
                message["tool_calls"].append(call | {"id": new_id})
        elif message["role"] == "tool" and unanswered:
            old_id = str(message.get("tool_call_id"))
            if old_id not in unanswered:
                old_id = next(iter(unanswered))
            message["tool_call_id"] = unanswered.pop(old_id)
        numbered.append(message)
    return numbered


def _format_calls(message: ChatMessage, empty_content: str | None, *, is_text: bool) -> ChatMessage:
    if "tool_calls" not in message:
        return message
    calls = []
    for call in message["tool_calls"]:
        function = dict(call["function"])
        if is_text:
            function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
        calls.append(call | {"function": function})
    return message | {"content": message.get("content") or empty_content, "tool_calls": calls}
