"""Turns one row into the tokens that the model reads, and the labels that it learns.

The tokenizer and its template may be hostile, so run this module only under `run_with_limits`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from decentra.data.normalize import UnusableRow
from decentra.hf.tokenizer import check_growth
from decentra.recipes.rendering import ChatRenderer, TrainingText, common_prefix_length

IGNORED_LABEL = -100  # torch's cross-entropy skips it
MAX_CHARACTERS_PER_TOKEN = 32  # on average over a text; real tokenizers have about 4


@dataclass
class EncodedRow:
    """The result for one row.

    Attributes:
        sequences: Each has `input_ids` and `labels` of equal length. Most rows have one.
        skip_reason: Why the row is left out, if it is.
        cut_reason: Why the row is cut, if it is.
        notes: What else is changed about the row.
    """

    sequences: list[dict[str, list[int]]] = field(default_factory=list)
    skip_reason: str | None = None
    cut_reason: str | None = None
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class RowEncoder:
    """Encodes rows from `normalize_row`.

    Attributes:
        tokenizer: A tokenizer of transformers, with its chat template.
        stop_tokens: The tokens at which generation stops. The first is the tokenizer's EOS token.
        is_answers_only: The loss counts only answers and completions. Plain text always counts.
        max_length: Longer sequences are cut. None cuts nothing.
        keeps_end: A sequence loses its start when it is cut, instead of its end.
        vocab_size: The model's embeddings. A token beyond them would crash a GPU without a reason.
    """

    tokenizer: Any
    stop_tokens: Sequence[str]
    is_answers_only: bool = True
    max_length: int | None = None
    keeps_end: bool = False
    vocab_size: int | None = None

    def encode(self, row: dict[str, Any]) -> EncodedRow:
        """Returns the sequences of a row, or the reason why it has none.

        Raises:
            IntegrityError: The template or the tokenizer makes far too much of the row.
        """
        is_chat = "messages" in row or isinstance(row.get("prompt"), list)
        try:
            texts, notes = self._render_chat(row) if is_chat else ([self._join(row)], [])
        except UnusableRow as error:
            return EncodedRow(skip_reason=str(error))

        encoded = EncodedRow(notes=notes)
        counts_all = "text" in row or not self.is_answers_only
        for text in texts:
            tokens, labels = self._tokenize(text, is_chat=is_chat)
            if counts_all:
                labels = tokens
            if self.max_length is not None and len(tokens) > self.max_length:
                encoded.cut_reason = f"longer than {self._describe_limit()}"
                kept = slice(-self.max_length, None) if self.keeps_end else slice(self.max_length)
                tokens = tokens[kept]
                labels = labels[kept]
            if self.vocab_size is not None and max(tokens, default=0) >= self.vocab_size:
                return EncodedRow(skip_reason="a token for which the model has no embedding")
            if any(label != IGNORED_LABEL for label in labels[1:]):  # nothing predicts the first
                encoded.sequences.append({"input_ids": tokens, "labels": labels})

        if encoded.sequences:
            return encoded
        if encoded.cut_reason:
            return EncodedRow(skip_reason=f"no answer within {self._describe_limit()}")
        return EncodedRow(skip_reason="no tokens to learn")

    def _describe_limit(self) -> str:
        return f"{self.max_length} tokens, which --sft max_length=N changes"

    def _render_chat(self, row: dict[str, Any]) -> tuple[list[TrainingText], list[str]]:
        variables = {"tools": row.get("tools")} | (row.get("chat_template_kwargs") or {})
        renderer = ChatRenderer(self.tokenizer, self.stop_tokens, variables)
        if self.max_length is not None and not self.keeps_end:
            renderer.max_characters = MAX_CHARACTERS_PER_TOKEN * self.max_length
        if "messages" in row:
            texts = renderer.render(row["messages"])
        else:
            texts = renderer.render(row["prompt"] + row["completion"], len(row["prompt"]))
        return texts, sorted(renderer.notes)

    def _join(self, row: dict[str, Any]) -> TrainingText:
        """Returns a plain text, or a prompt with its completion. It ends with the EOS token."""
        prompt = row.get("prompt", "")
        text = prompt + (row["text"] if "text" in row else row["completion"])
        eos_token = "".join(self.stop_tokens[:1])
        text = text.removesuffix(eos_token) + eos_token
        return TrainingText(text, [(len(prompt), len(text))])

    def _tokenize(self, text: TrainingText, *, is_chat: bool) -> tuple[list[int], list[int]]:
        """Returns the tokens, and as labels those that overlap a span."""
        has_offsets = getattr(self.tokenizer, "is_fast", False)
        options = {"add_special_tokens": not is_chat, "verbose": False}  # templates write their own
        encoding = self.tokenizer(text.text, return_offsets_mapping=has_offsets, **options)
        tokens = encoding["input_ids"]
        check_growth("the tokenizer", len(text.text), len(tokens))

        def count_tokens_before(position: int) -> int:
            prefix = self.tokenizer(text.text[:position], **options)["input_ids"]
            return common_prefix_length(prefix, tokens)

        labels = [IGNORED_LABEL] * len(tokens)
        for start, end in text.spans:
            if has_offsets:
                span = _find_tokens(encoding["offset_mapping"], start, end)
            else:
                span = slice(count_tokens_before(start), count_tokens_before(end))
            labels[span] = tokens[span]
        return tokens, labels


def _find_tokens(offsets: list[tuple[int, int]], start: int, end: int) -> slice:
    """Returns the tokens that overlap the characters from `start` to `end`."""
    num_tokens = len(offsets)
    while num_tokens and offsets[num_tokens - 1] == (0, 0):  # the tokenizer appended it
        num_tokens -= 1
    first = bisect_right(offsets, start, hi=num_tokens, key=lambda offset: offset[1])
    last = bisect_left(offsets, end, hi=num_tokens, key=lambda offset: offset[0])
    return slice(first, last)
