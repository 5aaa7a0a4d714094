"""Checks a rendered answer against the message that it came from. No I/O.

Searching a rendered text for a message is not enough, because a short message may match by chance
or occur twice in the data. So each chat is also rendered with a unique *tag* after each piece of
text. The tags show what the template drops, repeats or moves. The untagged text then shows what it
changes in this particular row.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from decentra.data.chats import ChatMessage
from decentra.data.context import HOW_TO_IGNORE
from decentra.data.skipping import RejectedRow, UnusableRow, suggest_ignoring
from decentra.models.hf.tokenizer import Chat
from decentra.train.rows.reasoning import THINK_END, has_reasoning, split_reasoning

DROPS_REASONING = (
    "the chat template has no place for the reasoning; to train on the answers alone, pass "
    f"{suggest_ignoring(['reasoning'])}"
)
DROPS_TOOLS = (
    "the chat template has no place for the column 'tools'; use a model that supports tools, or, "
    f"{HOW_TO_IGNORE}"
)
TAG = re.compile(r"_qzxturn(\d+)(thought|call\d+|)_")  # No real text has this, unlike "_turn1_".


class GarbledArguments(UnusableRow):
    """The template expects the arguments of a tool call in another form."""


def make_tag(message_index: int, piece: str = "") -> str:
    """Returns the tag of a message's content, or of its "thought" or a call such as "call0"."""
    return f"_qzxturn{message_index}{piece}_"


def add_tags(message: ChatMessage, index: int) -> ChatMessage:
    """Returns a copy of a message with a tag after its content, reasoning and called names."""
    tagged = dict(message)
    if message.get("reasoning_content"):
        tagged["reasoning_content"] += make_tag(index, "thought")
    elif has_reasoning(message):
        tagged_end = make_tag(index, "thought") + THINK_END
        tagged["content"] = message["content"].replace(THINK_END, tagged_end, 1)
    if message.get("content"):
        tagged["content"] += make_tag(index)
    if "tool_calls" in message:
        tagged["tool_calls"] = []
        for number, call in enumerate(message["tool_calls"]):
            name = call["function"]["name"] + make_tag(index, f"call{number}")
            tagged["tool_calls"].append(call | {"function": call["function"] | {"name": name}})
    return tagged


def check_not_dropped(message: ChatMessage, index: int, tagged_text: str) -> None:
    """Raises UnusableRow unless a rendered text has the tags of a message's calls and content."""
    calls = message.get("tool_calls", [])
    for number in range(len(calls)):
        if make_tag(index, f"call{number}") not in tagged_text:
            problem = "a tool call" if number == 0 else "all tool calls of a turn but the first"
            has_words = number == 0 and message.get("content") and make_tag(index) in tagged_text
            raise UnusableRow(
                f"the chat template drops {problem}{' beside text' * bool(has_words)}"
            )
    if message.get("content") and make_tag(index) not in tagged_text:
        where = "beside a tool call" if calls else f"of the role '{message['role']}'"
        raise UnusableRow(f"the chat template drops text {where}")


def check_tags(chat: Chat, context: str, trained: str, stop_tokens: Sequence[str]) -> None:
    """Raises RejectedRow unless the loss covers the chat's last message, in order and once.

    Args:
        chat: The messages, without tags.
        context: The text that precedes the answer, with tags.
        trained: The text from the start of the answer on, with tags.
        stop_tokens: The tokens at which generation stops.
    """
    index = len(chat) - 1
    tags = list(TAG.finditer(trained))
    pieces = [tag[2] for tag in tags if int(tag[1]) == index]
    if any(int(tag[1]) < index for tag in tags):
        raise RejectedRow("the chat template writes an earlier message into the answer")
    if any(int(tag[1]) == index for tag in TAG.finditer(context)):
        raise RejectedRow("the chat template writes a part of the answer into its prompt")
    if pieces.count("") > 1 or pieces.count("thought") > 1:
        raise RejectedRow("the chat template repeats the answer or its reasoning")
    # A template may name a function twice, and chooses whether words go before or after calls.
    calls = list(dict.fromkeys(piece for piece in pieces if piece.startswith("call")))
    if "thought" in pieces[1:] or calls != [f"call{number}" for number in range(len(calls))]:
        raise RejectedRow("the chat template reorders the reasoning, words or calls of an answer")
    between = trained[tags[0].end() : tags[-1].start()] if tags else ""
    if stop := next((token for token in stop_tokens if len(token) > 1 and token in between), None):
        raise RejectedRow(f"the chat template writes {stop!r:.40} before the answer is complete")


def check_answer(answer: ChatMessage, trained: str, *, needs_reasoning: bool) -> None:
    """Raises RejectedRow unless the text in the loss has all that a message says.

    Whitespace is the template's choice, and so is the notation of a call's arguments.
    """
    reasoning, words = split_reasoning(answer)
    rest = trained
    if needs_reasoning and reasoning:
        rest = _remove_through(reasoning, trained) or ""
        if not rest:
            raise RejectedRow("the chat template cuts or changes the reasoning of an answer")
    if THINK_END in words and words not in trained:
        raise RejectedRow(f"the chat template splits the text of an answer at {THINK_END}")
    if _remove_through(words, rest) is None:
        raise RejectedRow("the chat template cuts or changes the text of an answer")
    for call in answer.get("tool_calls", []):
        name, arguments = call["function"]["name"], call["function"]["arguments"]
        arguments = json.loads(arguments) if isinstance(arguments, str) else arguments
        if not all(_has_value(trained, value) for value in (name, *_iter_leaves(arguments))):
            raise RejectedRow("the chat template drops or changes an argument of a tool call")


def check_arguments_are_json(answer: ChatMessage, text: str) -> None:
    """Raises GarbledArguments if they are rendered as a Python repr or JSON-encoded twice."""
    for call in answer.get("tool_calls", []):
        arguments = call["function"]["arguments"]
        is_text = isinstance(arguments, str)
        misencoded = json.dumps(arguments, ensure_ascii=False) if is_text else repr(arguments)
        if arguments and misencoded in text:
            raise GarbledArguments("the chat template garbles the arguments of a tool call")


def _remove_through(words: str, text: str) -> str | None:
    """Returns the text after the first occurrence of `words`, or None if there is none."""
    start = text.find(words)
    if start < 0:
        words, text = "".join(words.split()), "".join(text.split())
        start = text.find(words)
    return None if start < 0 else text[start + len(words) :]


def _iter_leaves(value: Any) -> Iterator[str]:
    """Yields the keys, strings and numbers in a JSON value. The spelling of constants varies."""
    if isinstance(value, dict):
        yield from value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _iter_leaves(item)
    elif value is not None and not isinstance(value, bool):
        yield str(value)


def _has_value(text: str, value: str) -> bool:
    if value in text:
        return True
    quoted = (
        json.dumps(value, ensure_ascii=False),
        json.dumps(value),
        repr(value),
        repr(f'{value}"'),
    )
    spellings = (*(each[1:-1] for each in quoted[:3]), quoted[3][1:-2], value)
    return any(_remove_through(spelling, text) is not None for spelling in spellings)
