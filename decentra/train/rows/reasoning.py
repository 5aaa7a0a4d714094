"""Finds a message's reasoning, in its own field or between think tags in the content. No I/O."""

import re

from decentra.data.chats import ChatMessage
from decentra.data.skipping import UnansweredRow

THINK_START = "<think>"
THINK_END = "</think>"
# Many prompts end with the opening tag, so that saved answers have only the closing one. A tag
# that follows a space or a quotation mark is a word in a sentence.
_BEFORE_WORD = tuple(" `'\"(")
# An opening tag is also a word after emphasis, a typographic quote, a pattern's anchor, or a letter
# of a script without spaces.
_BEFORE_MENTION = re.compile(r"[ `'\"(*_^\u2018\u201c\u300c\u3040-\u9fff]")
# The tags around reasoning in other model families and datasets. They are trained on as text.
_TAG_PAIRS = frozendict(
    {f"<{name}>": f"</{name}>" for name in ("think", "thinking", "thought", "reasoning")}
    | {
        "<seed:think>": "</seed:think>",
        "[THINK]": "[/THINK]",
        "<|begin_of_thought|>": "<|end_of_thought|>",
        "<|START_THINKING|>": "<|END_THINKING|>",
        "<|channel>thought": "<channel|>",
        "\u25c1think\u25b7": "\u25c1/think\u25b7",
    }
)
_OPENING_TAG = re.compile("|".join(map(re.escape, _TAG_PAIRS)))
_UNFINISHED = "an answer stops within its reasoning or right after it, as if it was cut off"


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


def check_is_finished(answer: ChatMessage, prompt: str = "") -> None:
    """Raises UnansweredRow if an answer would teach the model to stop before it has answered.

    Args:
        answer: A message of the assistant.
        prompt: The plain text that the answer continues, which may end with the opening tag.
    """
    content = answer.get("content") or ""
    reasoning, words = split_reasoning(answer)
    has_tags = reasoning or content.lstrip().startswith(THINK_START)
    if has_tags and not (words.strip() or answer.get("tool_calls")):
        raise UnansweredRow(_UNFINISHED)
    opened = next((tag for tag in _TAG_PAIRS if prompt.rstrip().endswith(tag)), "")
    text = (opened + content).lstrip()
    last_tags = {tag[0]: tag for tag in _OPENING_TAG.finditer(text) if not _is_mention(tag)}
    for name, tag in last_tags.items():
        is_quoted = text.count("```", 0, tag.start()) % 2 and "```" in text[tag.end() :]
        if _TAG_PAIRS[name] not in text[tag.end() :] and not is_quoted:
            raise UnansweredRow(_UNFINISHED)


def _is_mention(tag: re.Match[str]) -> bool:
    before, after = tag.string[: tag.start()][-1:], tag.string[tag.end() :][:1]
    starts_text = after == "\n" or (before == " " and after.isascii() and after.isalpha())
    return _BEFORE_MENTION.match(before) is not None and not starts_text


def without_repeated_reasoning(message: ChatMessage) -> ChatMessage:
    """Removes `reasoning_content` if the content has the same reasoning between think tags."""
    if "reasoning_content" not in message:
        return message
    rest = {key: value for key, value in message.items() if key != "reasoning_content"}
    in_content = split_reasoning(rest)[0].strip()
    return rest if in_content and in_content == split_reasoning(message)[0] else message
