"""Finds a message's reasoning, in its own field or between think tags in the content. No I/O."""

from decentra.data.chats import ChatMessage

THINK_START = "<think>"
THINK_END = "</think>"
# Many prompts end with the opening tag, so that saved answers have only the closing one. A tag
# that follows a space or a quotation mark is a word in a sentence.
_BEFORE_WORD = tuple(" `'\"(")


def split_reasoning(message: ChatMessage) -> tuple[str, str]:
    """Returns a message's reasoning, which may be empty, and the rest of its content."""
    content = (message.get("content") or "").strip()
    if "reasoning_content" in message:
        return message["reasoning_content"].strip(), content
    reasoning, end, rest = content.partition(THINK_END)
    if end and reasoning.startswith(THINK_START):
        return reasoning.removeprefix(THINK_START).strip(), rest.strip()
    if end and THINK_START not in reasoning and not reasoning.endswith(_BEFORE_WORD):
        return reasoning.strip("\n"), message["content"].partition(end)[2].lstrip("\n")
    return "", content


def has_reasoning(message: ChatMessage) -> bool:
    """Returns whether a message is an answer with reasoning."""
    return message["role"] == "assistant" and bool(split_reasoning(message)[0])


def without_repeated_reasoning(message: ChatMessage) -> ChatMessage:
    """Removes `reasoning_content` if the content has the same reasoning between think tags."""
    if "reasoning_content" not in message:
        return message
    rest = {key: value for key, value in message.items() if key != "reasoning_content"}
    in_content = split_reasoning(rest)[0].strip()
    return rest if in_content and in_content == split_reasoning(message)[0] else message
