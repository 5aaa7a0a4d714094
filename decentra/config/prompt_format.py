"""The format of the rows that a model was trained on, and so of the prompts that it expects."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Literal

PromptKind = Literal["chat", "completion", "text"]


@dataclass(frozen=True, slots=True)
class PromptFormat:
    """How rows are laid out. It has none of their text, so a peer may share it.

    Attributes:
        kind: A chat in the model's template, a bare prompt with its completion, or a document.
        has_system_prompt: The chats begin with a system prompt of their own.
        has_reasoning: The assistant reasons before it answers.
        enable_thinking: The chat template's variable of that name, if the rows set it.
    """

    kind: PromptKind
    has_system_prompt: bool = False
    has_reasoning: bool = False
    enable_thinking: bool | None = None


def usual_format(counts: Counter[PromptFormat]) -> PromptFormat | None:
    """Returns the most frequent format, or None without any.

    Documents count only if there is nothing else, since they do not teach a model to answer.
    """
    return max(counts, key=lambda item: (item.kind != "text", counts[item]), default=None)
