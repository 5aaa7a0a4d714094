"""Renders a chat with a model's chat template, and locates the assistant's answers in the text.

Each answer is rendered as it would appear at inference time: after the generation prompt for the
preceding turns, and followed by a stop token. The template therefore needs no generation markers.
TRL can add such markers only to templates that it recognises by their exact text.

Most templates only append text for each new turn, so a single text contains all answers. Some
templates rewrite earlier turns, for example to remove reasoning. In that case the chat is rendered
as several texts, and each answer is trained in exactly one of those texts.

Each rendered answer is checked against its message (`verification`). The trained text is the
template's own. It is completed in only three ways, each of which gives the text of inference: with
a missing stop token, with reasoning after a prompt that opens it, and with a prompt that has
messages which the template omits once they are answered.

Locating an answer takes four calls of the template. For plain chats, that is done once for each
sequence of roles, with placeholders as the contents. A chat then needs one call, which confirms
that the template only inserts its contents at the placeholders.

Chat templates are untrusted, so call this module only in a subprocess with CPU and memory limits
(`run_with_limits`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, chain, pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from decentra.data.chats import ChatMessage, find_template_keys
from decentra.data.chats.schemas import LOSS_FACTORS, REASONING_KEYS, is_excluded
from decentra.data.context import are_described
from decentra.data.skipping import (
    ExcludedRow,
    RejectedRow,
    UnansweredRow,
    UnusableRow,
    describe_unknown_keys,
)
from decentra.models.hf.tokenizer import MAX_ADDED_LENGTH, Chat, check_growth
from decentra.runtime.devices import is_out_of_memory
from decentra.train.rows import verification
from decentra.train.rows.clock import with_fixed_time
from decentra.train.rows.reasoning import (
    THINK_END,
    THINK_START,
    check_is_finished,
    split_reasoning,
    without_repeated_reasoning,
)
from decentra.train.rows.spelling import TrainingText
from decentra.train.rows.tool_calls import iter_call_variants

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MAX_REASON_CHARACTERS = 200

_QUESTION = {"role": "user", "content": "?"}
_PROBE = "~probe~"  # Placeholder content that is used to locate a message in the rendered text.
_PLACEHOLDER = re.compile(r"_content(\d+)_")


class _TemplateError(UnusableRow):
    """The template has raised an error of its own."""


class _TemplateCrash(_TemplateError):
    """The template has failed, as it does on a value of a type that it does not expect."""


# The first three of these errors often concern only one of the `iter_call_variants`.
_LEAST_TELLING_FIRST = (_TemplateCrash, verification.GarbledArguments, _TemplateError, UnusableRow)


class _Exchange(NamedTuple):
    """A rendered answer, with everything after it, and the text that precedes it."""

    context: str
    answer: str


@dataclass(frozen=True)
class ChatLayout:
    """The training text of all plain chats with the same roles and whitespace before answers.

    Attributes:
        segments: Alternating masked and trained parts of the text. Each is a list of the template's
            own text and the indices of the messages whose contents go between that text.
        notes: The notes on such a chat.
    """

    segments: list[list[str | int]]
    notes: frozenset[str]

    def fill(self, chat: Chat) -> TrainingText:
        """Returns the text with the contents of `chat`."""
        contents = [
            message["content"].removeprefix(_leading_whitespace(message)) for message in chat
        ]
        parts = [
            "".join(item if isinstance(item, str) else contents[item] for item in segment)
            for segment in self.segments
        ]
        ends = list(accumulate(map(len, parts)))
        return TrainingText("".join(parts), list(zip(ends[::2], ends[1::2], strict=False)))


_Turn = tuple[str, str]  # A message's role and its `_leading_whitespace`.
# Keyed by the number of prompt messages and the turns. None means that there is no such layout.
ChatLayouts = dict[tuple[int, tuple[_Turn, ...]], ChatLayout | None]


@dataclass
class ChatRenderer:
    """Renders one dataset row that contains a chat into training texts.

    Attributes:
        tokenizer: A transformers tokenizer with a chat template.
        stop_tokens: The tokens at which generation stops. The first is the tokenizer's EOS token.
        variables: Additional template variables, such as `tools`.
        layouts: A cache that all renderers with this tokenizer and these stop tokens may share.
        max_characters: Rendering stops once a text exceeds this length. None means no limit.
        ignores: Returns whether a key of a message, such as "reasoning", may have no effect.
        has_fixed_time: Whether the template reads `clock.ROW_TIME` instead of the real time.
        notes: Collects descriptions of the changes that the template makes to the row.
    """

    tokenizer: PreTrainedTokenizerBase
    stop_tokens: Sequence[str]
    variables: dict[str, Any]
    layouts: ChatLayouts = field(default_factory=dict)
    max_characters: int | None = None
    ignores: Callable[[str], bool] = lambda _key: False
    has_fixed_time: bool = False
    notes: set[str] = field(default_factory=set)
    _num_rendered: int = field(default=0, init=False)  # The answers of a variant before its error.

    def render(self, chat: Chat, num_prompt_messages: int = 0) -> list[TrainingText]:
        """Returns the training texts for the chat's answers, with the longest text first.

        Args:
            chat: The messages, from `normalize_row` and `spelling.escape`.
            num_prompt_messages: The number of leading messages that are excluded from the loss.

        Raises:
            UnusableRow: If the chat has no answer, or the template rejects it, drops a part of
                it, or leaves a key without effect.
            IntegrityError: If the rendered text is far longer than the chat.
        """
        for index in _find_answers(chat):
            if index >= num_prompt_messages:
                check_is_finished(chat[index])
        if self._is_plain(chat) and (layout := self._find_layout(chat, num_prompt_messages)):
            candidate = layout.fill(chat)
            is_short = self.max_characters is None or len(candidate.text) <= self.max_characters
            if is_short and candidate.text == self._apply(chat):
                self.notes = set(layout.notes)
                return [candidate]
        return self._render_each_answer(chat, num_prompt_messages)

    def _render_each_answer(self, chat: Chat, num_prompt_messages: int) -> list[TrainingText]:
        answers = [index for index in _find_answers(chat) if index >= num_prompt_messages]
        if not answers:
            # Rows that only a factor excludes have always counted in the split.
            has_factor = any(message.keys() & LOSS_FACTORS for message in chat)
            raise (UnansweredRow if has_factor else ExcludedRow)("no answer from the assistant")
        chat = [self._with_reasoning_field(message) for message in chat]

        errors = []
        for variant in iter_call_variants(chat):
            self.notes.clear()
            self._num_rendered = 0
            try:
                texts = self._render_answers(variant, answers)
            except UnusableRow as error:
                rank = [isinstance(error, kind) for kind in _LEAST_TELLING_FIRST].index(True)
                errors.append(((self._num_rendered, error.keeps_place, rank), error))
            else:
                self._check_keys_are_used(variant[: answers[-1] + 1])
                return texts
        # The real cause is the error of the variant that got furthest. Later ones have valid IDs.
        raise max(reversed(errors), key=lambda ranked: ranked[0])[1]

    def render_prompt(self, chat: Chat, *, may_reason: bool) -> str:
        """Returns the prompt for the chat's next answer. Raises the same exceptions as `render`.

        Args:
            chat: The messages. The last message must be from the user.
            may_reason: Whether the model may reason before answering. If False, the prompt extends
                to the first word of the answer, including the empty reasoning block that some
                templates insert.
        """
        text = self.render([*chat, {"role": "assistant", "content": _PROBE}], len(chat))[0].text
        if may_reason:
            return self._apply(chat, is_prompt=True)
        return text.rpartition(_PROBE)[0]

    def render_frame(self) -> str:
        """Returns the text that the template writes around messages of the usual roles."""
        answer = {"role": "assistant", "content": "!"}
        frame = ""
        for start in ([], [{"role": "system", "content": "!"}]):
            with suppress(UnusableRow):
                frame += self._apply([*start, _QUESTION, answer, _QUESTION], is_prompt=True)
        return frame

    def _render_answers(self, chat: Chat, answers: list[int]) -> list[TrainingText]:
        texts: list[TrainingText] = []
        num_checked = 0
        for index in answers:
            current = self._render_answer(chat[: index + 1], num_checked)
            num_checked = index + 1
            self._num_rendered += 1
            if texts and _continues(current, texts[-1]):
                current = TrainingText(current.text, texts.pop().spans + current.spans)
            texts.append(current)
            if self.max_characters is not None and len(current.text) > self.max_characters:
                break

        if len(texts) > 1:
            self.notes.add("split into several sequences, since the template rewrites past turns")
        if answers[-1] < len(chat) - 1:
            self.notes.add("the turns after the last answer are left out")
        return texts[::-1]

    def _apply(self, chat: Chat, *, is_prompt: bool = False, **variables: Any) -> str:
        variables = self.variables | variables
        try:
            if self.has_fixed_time:
                name, tools = variables.get("chat_template"), variables.get("tools")
                template = self.tokenizer.get_chat_template(name, tools)
                if (fixed := with_fixed_time(template)) != template:
                    variables["chat_template"] = fixed
            text = self.tokenizer.apply_chat_template(
                chat, tokenize=False, add_generation_prompt=is_prompt, **variables
            )
        except Exception as error:  # A template can raise any exception.
            if is_out_of_memory(error):
                raise
            reason = " ".join(str(error)[:MAX_REASON_CHARACTERS].split())
            kind = _TemplateError if type(error).__name__ == "TemplateError" else _TemplateCrash
            raise kind(f"the chat template rejects the chat: {reason}") from None
        assert isinstance(text, str)
        if len(text) > MAX_ADDED_LENGTH:  # Measuring the input is slow, and rarely needed.
            check_growth("the chat template", len(str([chat, variables])), len(text))
        return text

    # ------------------------------------------------------------ Layouts of plain chats

    def _is_plain(self, chat: Chat) -> bool:
        """Returns whether a chat has only roles, and contents that cannot move an answer's span."""
        if any(value is not None for value in self.variables.values()):
            return False
        marks = (THINK_START, THINK_END, *self.stop_tokens)
        for message in chat:
            content = message.get("content")
            if len(message) != 2 or not content or content.isspace():
                return False
            if any(mark in content for mark in marks):
                return False
        return True

    def _find_layout(self, chat: Chat, num_prompt_messages: int) -> ChatLayout | None:
        turns = tuple((message["role"], _leading_whitespace(message)) for message in chat)
        key = (num_prompt_messages, turns)
        if key not in self.layouts:
            self.layouts[key] = self._make_layout(*key)
        return self.layouts[key]

    def _make_layout(self, num_prompt_messages: int, turns: Sequence[_Turn]) -> ChatLayout | None:
        chat = [
            {"role": role, "content": f"{indent}_content{index}_"}
            for index, (role, indent) in enumerate(turns)
        ]
        try:
            template, *others = self._render_each_answer(chat, num_prompt_messages)
            if others or template.text != self._apply(chat):
                return None
        except UnusableRow:
            return None
        if _PLACEHOLDER.findall(template.text) != list(map(str, range(len(chat)))):
            return None
        segments: list[list[str | int]] = []
        for start, end in pairwise([0, *chain.from_iterable(template.spans), len(template.text)]):
            items = _PLACEHOLDER.split(template.text[start:end])
            segments.append(
                [int(item) if position % 2 else item for position, item in enumerate(items)]
            )
        return ChatLayout(segments, frozenset(self.notes))

    # ------------------------------------------------------------ What the template supports

    def _check_keys_are_used(self, chat: Chat) -> None:
        """Raises RejectedRow for the unknown keys without which the text would be the same."""
        keys = {key for message in chat for key in find_template_keys(message)}
        keys = {key for key in keys if not self.ignores(key)}
        if not keys:
            return
        text = self._apply(chat)

        def is_used(key: str) -> bool:
            without_key = [{name: turn[name] for name in turn if name != key} for turn in chat]
            try:
                return self._apply(without_key) != text
            except UnusableRow:
                return True

        if unused_keys := [key for key in keys if not is_used(key)]:
            raise RejectedRow(describe_unknown_keys(unused_keys))

    def _with_reasoning_field(self, message: ChatMessage) -> ChatMessage:
        """Moves reasoning from think tags to `reasoning_content` if the template supports it."""
        message = without_repeated_reasoning(message)
        reasoning, content = split_reasoning(message)
        if message["role"] != "assistant" or not reasoning or "reasoning_content" in message:
            return message
        if not self._writes_reasoning(message):
            return message
        if not message["content"].lstrip().startswith(THINK_START) and self._adds_opening_tag():
            return message
        return message | {"reasoning_content": reasoning, "content": content}

    def _writes_reasoning(self, answer: ChatMessage) -> bool:
        """Returns whether the template writes `reasoning_content`. Some do only before a call."""
        probe = {"role": "assistant", "content": "!", "reasoning_content": _PROBE}
        if _PROBE in self._apply([_QUESTION, probe]):
            return True
        with suppress(UnusableRow):
            return "tool_calls" in answer and _PROBE in self._apply([_QUESTION, answer | probe])
        return False

    def _adds_opening_tag(self) -> bool:
        """Returns whether the template itself recognises reasoning before a lone closing tag."""
        answer = {"role": "assistant", "content": f"{_PROBE}{THINK_END}!"}
        before, _, _ = self._apply([_QUESTION, answer]).partition(_PROBE)
        return before.rstrip().endswith(THINK_START)

    # ------------------------------------------------------------ Locating answers

    def _render_answer(self, chat: Chat, num_checked: int) -> TrainingText:
        """Renders the chat's last message, and checks it and the messages from `num_checked` on."""
        *history, answer = chat
        ending, has_thought = self._check_structure(chat, num_checked)
        prompt = self._apply(history, is_prompt=True)
        text = self._apply(chat)
        verification.check_arguments_are_json(answer, text)
        context, answer_text = self._split_at_answer(chat, prompt, text)
        if ending is not None:
            answer_text = _cut_after(ending, context) + answer_text
            context = prompt

        reasoning, _ = split_reasoning(answer)
        is_dropped = bool(reasoning) and not has_thought
        if is_dropped and prompt.rstrip().endswith(THINK_START):
            # DeepSeek-R1 generates reasoning, but its template strips reasoning from messages.
            context = prompt
            words = answer_text.split(THINK_END)[-1].lstrip()
            answer_text = f"{reasoning.strip()}\n{THINK_END}\n\n{words}"
            is_dropped = False
        may_drop = any(map(self.ignores, REASONING_KEYS))
        if is_dropped and not may_drop:
            raise RejectedRow(verification.DROPS_REASONING)
        if is_dropped:
            self.notes.add("the reasoning is left out, since the template does not support it")

        end = self._find_stop(answer_text, answer)
        if end is None:
            answer_text = self._add_stop(answer_text, chat, text)
            end = len(answer_text)
        verification.check_answer(answer, answer_text[:end], needs_reasoning=not is_dropped)
        return TrainingText(context + answer_text, [(len(context), len(context) + end)])

    def _check_structure(self, chat: Chat, num_checked: int) -> tuple[str | None, bool]:
        """Renders the chat with tags, and raises UnusableRow if a piece is missing or misplaced.

        Returns:
            A pair. The first item is None if the answer's own text has its prompt's messages.
            Otherwise the answer has to follow the prompt, and it is the prompt's text after its
            last message. The second item is whether the answer has its reasoning.
        """
        tagged = [verification.add_tags(message, index) for index, message in enumerate(chat)]
        prompt = self._apply(tagged[:-1], is_prompt=True)
        text = self._apply(tagged)
        for index in range(num_checked, len(chat)):
            rendered = text if index == len(chat) - 1 else prompt
            verification.check_not_dropped(chat[index], index, rendered)
        checks_tools = num_checked == 0 and self.variables.get("tools")
        if checks_tools and prompt == self._apply(tagged[:-1], is_prompt=True, tools=None):
            if not (self.ignores("tools") or are_described(self.variables["tools"], chat)):
                raise RejectedRow(verification.DROPS_TOOLS)
            self.notes.add("the tools are left out, since the template does not support them")

        context, answer_text = self._split_at_answer(tagged, prompt, text)
        verification.check_tags(chat, context, answer_text, self.stop_tokens)
        has_thought = verification.make_tag(len(chat) - 1, "thought") in answer_text
        ending = verification.TAG.split(prompt)[-1]
        for message in tagged[:-1]:
            tags = (tag[0] for tag in verification.TAG.finditer(message.get("content") or ""))
            is_omitted = any(tag in prompt and tag not in context for tag in tags)
            # Mistral omits the system prompt. Without the assistant's own earlier words, the text
            # is still usable, so it is kept unless the answer directly continues the prompt.
            if is_omitted and (message["role"] != "assistant" or context.endswith(ending)):
                return ending, has_thought
        return None, has_thought

    def _split_at_answer(self, chat: Chat, prompt: str, text: str) -> _Exchange:
        """Splits the text of a chat where its last message begins."""
        if text.startswith(prompt):
            return _Exchange(prompt, text[len(prompt) :])
        *history, answer = chat
        starts = (text.lstrip()[:1] for text in split_reasoning(answer))
        probe = f"^{_PROBE}" if _PROBE[0] in starts else _PROBE
        other_text = self._apply([*history, {"role": "assistant", "content": probe}])
        context = text[: common_prefix_length(text, other_text)].rstrip(" ")
        return _Exchange(context, text[len(context) :])

    def _find_stop(self, answer_text: str, answer: ChatMessage) -> int | None:
        """Returns the end offset of the first stop token after the answer's content, or None."""
        reasoning, content = split_reasoning(answer)
        names = [call["function"]["name"] for call in answer.get("tool_calls", [])]
        position = 0
        for words in (reasoning, content, *names):
            start = answer_text.find(words, position)
            if start >= 0:
                position = start + len(words)
        match = re.compile("|".join(map(re.escape, self.stop_tokens))).search(answer_text, position)
        return match.end() if match and match.group() else None

    def _add_stop(self, answer_text: str, chat: Chat, text: str) -> str:
        """Appends a stop token to an answer that the template does not terminate.

        If the next turn starts with a stop token, such as a role marker in GLM, that token is used.
        Otherwise, the EOS token is used.
        """
        try:
            if chat[-1].get("tool_calls"):
                text_with_result = self._apply([*chat, {"role": "tool", "content": "!"}])
                next_turn = text_with_result.removeprefix(text)
            else:
                probe = {"role": "assistant", "content": _PROBE}
                next_turn = self._apply([_QUESTION, probe, _QUESTION]).rpartition(_PROBE)[2]
        except UnusableRow:
            next_turn = ""
        for token in self.stop_tokens:
            if next_turn.startswith(token):
                return answer_text + token
        return answer_text.rstrip() + "".join(self.stop_tokens[:1])


def common_prefix_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Returns the length of the longest common prefix of two sequences."""
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def _find_answers(chat: Chat) -> Iterator[int]:
    """Yields the indices of assistant turns to train on, starting after the first user turn."""
    roles = [message["role"] for message in chat]
    first_question = roles.index("user") if "user" in roles else 0
    for index in range(first_question + 1, len(chat)):
        message = chat[index]
        has_words = any(message.get(key) for key in ("content", "tool_calls", "reasoning_content"))
        if message["role"] == "assistant" and has_words and not is_excluded(message):
            yield index


def _leading_whitespace(message: ChatMessage) -> str:
    """Returns the whitespace that starts an answer, where it can move the start of the span."""
    content: str = message["content"]
    return content.removesuffix(content.lstrip()) if message["role"] == "assistant" else ""


def _continues(later: TrainingText, earlier: TrainingText) -> bool:
    _, end = earlier.spans[-1]
    return later.text.startswith(earlier.text[:end])


def _cut_after(ending: str, context: str) -> str:
    """Returns the part of an answer's context that follows the `ending` of its prompt."""
    start = context.rfind(ending.rstrip(" "))
    if start < 0 or not ending.strip():
        raise RejectedRow("the chat template omits messages from a chat once it is answered")
    return context[start + len(ending) :]
