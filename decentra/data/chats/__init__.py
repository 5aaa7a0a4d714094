"""Converts chats and tool definitions to the format that chat templates expect. No I/O.

`shapes` recognises chats and content parts in a table's cells. For each message, `vendors` chooses
one converter, which extends the one in `standard`. `conversation` assembles the converted messages.
Anything that does not match `schemas` raises `UnusableRow`.

The other keys of a message are passed on, because the chat template may use them, and the renderer
checks that it does. The unknown keys of parts and calls are listed under `UNCONVERTED`.

The converted messages are hashed to split and order the rows, so a change to what a correctly read
message is converted to moves rows between training and validation.
"""

from decentra.data.chats.conversation import (
    find_template_keys,
    has_turns,
    normalize_chat,
    normalize_history,
    to_messages,
)
from decentra.data.chats.schemas import KNOWN_ROLES, ChatMessage
from decentra.data.chats.shapes import is_chat, looks_like_chat, parse_if_chat
from decentra.data.chats.standard import UNCONVERTED, cell_to_text
from decentra.data.chats.tools import has_tool_definitions, normalize_tools

__all__ = [
    "KNOWN_ROLES",
    "UNCONVERTED",
    "ChatMessage",
    "cell_to_text",
    "find_template_keys",
    "has_tool_definitions",
    "has_turns",
    "is_chat",
    "looks_like_chat",
    "normalize_chat",
    "normalize_history",
    "normalize_tools",
    "parse_if_chat",
    "to_messages",
]
