"""Assembles a chat from messages, or from exchanges of a question and its answer. No I/O."""

from functools import reduce
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

from decentra.data import preferences
from decentra.data.chats.schemas import (
    CONVERTED_KEYS,
    EXCLUDING_FLAGS,
    KNOWN_ROLES,
    ROLE_ALIASES,
    ROLE_KEYS,
    ChatMessage,
    clean_role,
    is_excluded,
    is_metadata,
    parse_flag,
)
from decentra.data.chats.shapes import find_schema, has_part, is_chat, parse_if_chat
from decentra.data.chats.standard import UNCONVERTED, cell_to_text
from decentra.data.chats.vendors import LangChain, convert_message
from decentra.data.skipping import ExcludedRow, UnusableRow
from decentra.data.values import filled, is_empty, parse_if_json, parse_json

# Besides the roles, these keys name the two sides of an exchange, as in XTuner's format.
_EXCHANGE_KEYS = frozendict(
    dict.fromkeys(("input", "query", "question", "prompt", "instruction"), "user")
    | dict.fromkeys(("output", "response", "answer", "completion", "reply"), "assistant")
)


def to_messages(value: Any, role: str) -> list[ChatMessage]:
    """Returns the chat messages in a cell, or wraps any other value in a message from `role`."""
    value = parse_if_chat(value)
    if is_chat(value):
        return normalize_chat(value if isinstance(value, list) else [value])
    if not has_part(value):
        return [{"role": role, "content": cell_to_text(value)}]
    return convert_message({"role": role, "content": value})


def normalize_chat(messages: Any) -> list[ChatMessage]:
    """Converts a list of messages or exchanges, or its JSON text, for chat templates."""
    messages = _split_exchanges(parse_json(parse_if_chat(messages), "the chat", list))
    converted = [message for raw in messages for message in convert_message(raw)]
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


def normalize_history(history: Any, name: str) -> list[ChatMessage]:
    """Converts the earlier turns in the column `name`. Unlike a chat, they may be empty."""
    items = parse_json(parse_if_chat(history), repr(name), list)
    if not all(isinstance(item, dict) or _is_pair(item) for item in items):
        raise UnusableRow(f"{name!r} is not a list of messages or of question-answer pairs")
    return normalize_chat(items) if items else []


def has_turns(value: Any) -> bool:
    """Returns whether a cell is a chat in any format, judging by the roles that it names."""
    value = parse_if_json(value)
    match value:
        case [dict(first), *_] if not is_chat(value):
            roles = {_get_role(key) for key in first}
            return {"user", "assistant"} <= roles or LangChain.matches(filled(first))
    return is_chat(value)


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


def _split_exchanges(items: list[Any]) -> list[Any]:
    """Replaces each exchange by its messages."""
    if items and all(map(_is_pair, items)):
        return _split_pairs(items)
    return [message for item in items for message in _split_exchange(item)]


def _is_pair(item: Any) -> bool:
    return isinstance(item, list) and len(item) == 2


def _split_pairs(pairs: list[list[Any]]) -> list[ChatMessage]:
    """Converts pairs of a question and its answer (Alpaca), or of a role and its content."""
    roles = {_get_role(str(first)) for first, _ in pairs}
    if {"user", "assistant"} <= roles <= KNOWN_ROLES:
        return [{"role": role, "content": content} for role, content in pairs]
    return [
        {"role": role, "content": cell_to_text(cell)}
        for pair in pairs
        for role, cell in zip(("user", "assistant"), pair, strict=True)
    ]


def _split_exchange(item: Any) -> list[Any]:
    """Splits an object such as {"human": ..., "assistant": ...}. The answer gets its other keys."""
    if not isinstance(item, dict) or any(not is_empty(item.get(key)) for key in ROLE_KEYS):
        return [item]
    if find_schema(item):
        return [item]
    others = filled(item)
    roles = {key: _EXCHANGE_KEYS.get(key.lower()) or _get_role(key) for key in item}
    if not {"user", "assistant"} <= set(roles.values()):
        return [item]
    messages = []
    for role in ("system", "user", "assistant"):
        # `model` is also a key of metadata, so another name for the answer goes first.
        keys = sorted((key for key in others if roles[key] == role), key=lambda key: key == "model")
        if len(set(keys) - {"model"}) > 1:
            raise UnusableRow(f"an exchange has both {keys[0]!r:.40} and {keys[1]!r:.40}")
        if keys:
            messages.append({"role": role, "content": others.pop(keys[0])})
    return [*messages[:-1], others | messages[-1]] if messages else []


def _get_role(name: str) -> str:
    role = clean_role(name)
    return ROLE_ALIASES.get(role, role)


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
